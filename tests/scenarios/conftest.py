"""Each scenario has its own machines, and a job that it leaves running is cancelled."""

import contextlib
import itertools

import pytest

from tests.harness.cluster import running_cluster
from tests.harness.machine import UserMachine
from tests.harness.paths import public_directory


@pytest.fixture(scope="package")
def common_cluster(swarm_binary, account, work_root):
    """Three ordinary nodes."""
    with running_cluster(swarm_binary, work_root / "scenarios", account) as cluster:
        yield cluster


@pytest.fixture(scope="class")
def cluster(request, swarm_binary, account, work_root):
    """A swarm of the class's `nodes` if it has that attribute, or else the common one."""
    if not hasattr(request.cls, "nodes"):
        yield request.getfixturevalue("common_cluster")
        return
    with (
        public_directory(work_root) as directory,
        running_cluster(
            swarm_binary, directory / "nodes", account, request.cls.nodes
        ) as cluster,
    ):
        yield cluster


@pytest.fixture
def new_machine(cluster, swarm_binary, account, scratch_directory):
    """A function that returns a machine with an empty home, and the named node or none."""
    numbers = itertools.count()
    with contextlib.ExitStack() as stack:

        def create(node):
            root = scratch_directory / str(next(numbers))
            node_directory = cluster.data_directory(node) if node else None
            machine = UserMachine(root, account, swarm_binary, node_directory)
            return stack.enter_context(contextlib.closing(machine))

        yield create
    cluster.check_alive()
    cluster.cancel_jobs()


@pytest.fixture
def machine(new_machine):
    """A machine whose node is `node1`."""
    return new_machine("node1")
