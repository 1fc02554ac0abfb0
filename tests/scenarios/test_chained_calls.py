"""What a small Python call waits for, in counts that do not depend on the machine's load."""

import os
import statistics
import subprocess
import sys
import textwrap

import pytest

from swarm._client import NodeClient
from tests.harness.cluster import NodeOptions
from tests.harness.prerequisites import require_installed
from tests.harness.syncs import SYNC_TRACER, count_syncs

pytestmark = pytest.mark.full

CALLER = """
    import sys, swarm

    def increment(value):
        return value + 1

    with swarm.Executor(keep=sys.argv[1] or None) as executor:
        for line in sys.stdin:
            print(executor.submit(increment, int(line)).result(), flush=True)
"""
WARMUP_CALLS = 5
MEASURED_CALLS = 15
# On the submitter and one replica together. About half of them are in series.
SYNCS_PER_CALL_MAX = 22


class TestThreeNodes:
    # A node that is traced itself cannot trace commands.
    nodes = (
        NodeOptions("node1", slots=0, wrapper=SYNC_TRACER),
        NodeOptions("replica", slots=0, wrapper=SYNC_TRACER),
        NodeOptions("worker"),
    )

    @pytest.fixture(scope="class", autouse=True)
    @classmethod
    def prerequisites(cls):
        require_installed("count of syncs", ["strace"])

    def test_call_on_a_held_slot_makes_no_sync(self, cluster, tmp_path):
        assert 0 in syncs_of_chained_calls(cluster, tmp_path, keep="")

    def test_kept_call_makes_few_syncs_and_its_result_is_no_blob(
        self, cluster, tmp_path
    ):
        syncs = syncs_of_chained_calls(cluster, tmp_path, keep="1h")

        assert 0 < statistics.median(syncs) <= SYNCS_PER_CALL_MAX, syncs
        # A blob would cost another five trips between the nodes.
        job = cluster.pool_jobs()[0]["job"]
        client = NodeClient(cluster.data_directory("node1"))
        task = client.get(f"/v1/jobs/{job}/tasks?wait_ms=60000")
        assert "inline_result" in task and task["holders"] == []


def syncs_of_chained_calls(cluster, directory, *, keep):
    """Return the number of syncs during each call after the warm-up."""
    syncs = []
    with subprocess.Popen(
        [sys.executable, "-c", textwrap.dedent(CALLER), keep],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        cwd=directory,
        env=os.environ | {"SWARM_NODE": str(cluster.data_directory("node1"))},
        text=True,
    ) as caller:
        for value in range(WARMUP_CALLS + MEASURED_CALLS):
            before = count_syncs(cluster)
            print(value, file=caller.stdin, flush=True)
            assert caller.stdout.readline() == f"{value + 1}\n"
            syncs.append(count_syncs(cluster) - before)
    return syncs[WARMUP_CALLS:]
