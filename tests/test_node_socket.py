"""Clients do not take another user's socket for that of their node."""

import os
import pathlib
import subprocess
import sys
import tempfile

import pytest

from tests.harness.cluster import NodeOptions, running_cluster
from tests.harness.paths import WORK_ROOT
from tests.harness.prerequisites import skip_missing


@pytest.mark.parametrize("client", ["command", "python"])
def test_node_that_another_user_has_put_in_a_public_directory_is_refused(
    swarm_binary, account, client
):
    if os.geteuid() != 0:
        skip_missing("a node of another user", "needs root")
    command = {
        "command": [swarm_binary, "ls"],
        "python": [sys.executable, "-c", "import swarm; swarm.job('abcdef')"],
    }[client]
    with tempfile.TemporaryDirectory(dir=WORK_ROOT) as name:
        public = pathlib.Path(name)
        public.chmod(0o1777)
        with running_cluster(
            swarm_binary, public / "taken", account, [NodeOptions("node")]
        ) as cluster:
            variables = os.environ | {"SWARM_NODE": str(cluster.data_directory("node"))}
            run = subprocess.run(command, env=variables, capture_output=True, text=True)

    assert run.returncode != 0 and "belongs to another user" in run.stderr, run
