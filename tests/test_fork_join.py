"""The recursive Fibonacci examples of the SDKs give the right answer, also after failures."""

import json
import os
import subprocess
import sys
import tempfile
import time

import pytest

from tests.harness.cluster import Cluster, NodeOptions, running_cluster
from tests.harness.paths import REPOSITORY

# Takes 13,529 calls.
FULL_SIZE = 19
TIMEOUT_SECONDS = 1200
NODE_FLAGS = ("--disk", "2GiB", "--http", "off")

pytestmark = pytest.mark.parametrize(
    ("language", "n"),
    [
        ("rust", 7),
        pytest.param("rust", FULL_SIZE, marks=pytest.mark.trial),
        pytest.param("python", FULL_SIZE, marks=pytest.mark.trial),
    ],
)


@pytest.fixture
def example(language, pytestconfig):
    """The command that runs the example."""
    if language == "rust":
        return [str(pytestconfig.getoption("swarm").with_name("swarm-fibonacci"))]
    return [sys.executable, str(REPOSITORY / "examples/python/fibonacci.py")]


@pytest.fixture
def cluster(node_count, swarm_binary, account, scratch_directory):
    nodes = [
        NodeOptions(f"node{number}", slots=1, flags=NODE_FLAGS)
        for number in range(1, node_count + 1)
    ]
    directory = scratch_directory / "nodes"
    with running_cluster(swarm_binary, directory, account, nodes) as cluster:
        yield cluster
        cluster.check_alive()


@pytest.mark.parametrize("node_count", [1])
def test_recursion_needs_only_one_slot(cluster, example, n):
    check_answer(start_caller(cluster, [*example, str(n)]), n)


@pytest.mark.parametrize("node_count", [5])
@pytest.mark.full
def test_job_survives_its_caller_and_two_nodes(cluster, example, n):
    with start_caller(cluster, [*example, str(n)]) as caller:
        job = caller.stdout.readline().removeprefix("job ").strip()
        caller.kill()
    assert job, "the caller did not submit a job"
    # The computation takes 2n - 1 generations. The first kill is at about the widest of
    # them, and the second when the deepest calls have returned.
    current, number = job, 1
    killed_in = []
    for node, target in (("node1", n * 2 // 3), ("node2", n)):
        target = max(target, number + 1)
        while number < target and (following := next_generation(cluster, current)):
            current, number = following, number + 1
        cluster.destroy_node(node)
        killed_in.append(len(cluster.jobs("--all")))
    # A small computation may finish before this process gets to kill a node.
    if n >= FULL_SIZE:
        assert killed_in[-1] < 2 * n - 1, "the job finished before the kills"
    check_answer(start_caller(cluster, [*example, "--job", job]), n)


def next_generation(cluster: Cluster, job: str) -> str | None:
    """Wait until one generation has finished, and return the id of the next."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        details = json.loads(cluster.query("show", job, "-o", "json"))
        if details["state"] not in ("running", "stopping"):
            return details.get("next_generation")
        time.sleep(0.05)
    pytest.fail(f"{job} did not finish:\n{cluster.query('explain', job)}")


def start_caller(cluster: Cluster, command: list[str]) -> subprocess.Popen[str]:
    """Start an example in an empty directory, with the first running node as its own."""
    data_directory = cluster.data_directory(cluster.running_nodes[0])
    environment = os.environ | {"SWARM_NODE": str(data_directory)}
    directory = tempfile.mkdtemp(dir=data_directory.parents[1])
    return subprocess.Popen(
        command, stdout=subprocess.PIPE, text=True, env=environment, cwd=directory
    )


def check_answer(caller: subprocess.Popen[str], n: int) -> None:
    try:
        output, _ = caller.communicate(timeout=TIMEOUT_SECONDS)
    finally:
        caller.kill()
    assert caller.returncode == 0, output
    assert output.splitlines()[1:] == [str(fibonacci(n))]


def fibonacci(n: int) -> int:
    current, following = 0, 1
    for _ in range(n):
        current, following = following, current + following
    return current
