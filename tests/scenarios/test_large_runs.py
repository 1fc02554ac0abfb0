"""What a run costs a node follows the tasks that it runs, and not the size of the job."""

import pathlib
import re
import subprocess

import pytest

from tests.harness.cluster import NodeOptions
from tests.harness.gate import Gate
from tests.harness.machine import assert_failed, assert_succeeded
from tests.harness.prerequisites import require_installed, skip_missing

pytestmark = pytest.mark.full

SYNC_CALL = re.compile(r"\b(fsync|fdatasync|syncfs)\(")


def anonymous_bytes(cluster, node):
    status = pathlib.Path(f"/proc/{cluster.process_ids(node)[0]}/status").read_text()
    return 1024 * int(re.findall(r"RssAnon:\s*(\d+)", status)[0])


class TestManyItems:
    nodes = (NodeOptions("node1", slots=0), NodeOptions("worker"))

    def test_nodes_do_not_keep_the_lists_in_memory(self, machine, cluster):
        count = 100_000
        machine.timeout_seconds = 300
        before = {it.name: anonymous_bytes(cluster, it.name) for it in self.nodes}
        gate = Gate()
        run = machine.start(f"seq {count} | swarm run '{gate}; echo {{}}'")
        run.wait_until("a task starts", gate.waiting)

        # Decoded, a task and its item take over 500 bytes.
        assert anonymous_bytes(cluster, "worker") - before["worker"] < 250 * count


class TestLittleMemory:
    nodes = (NodeOptions("node1", flags=("--memory", "64MiB")),)

    def test_task_that_is_too_large_to_decode_fails_with_the_limit(self, machine):
        machine.timeout_seconds = 300
        machine.write({"items": f"{'x' * 100_000}\n" * 100})
        run = machine.run("swarm run -j1 true :::: items")

        assert_failed(run, "commands or results needs about 77MiB", "--memory")
        assert_succeeded(machine.run("head -n 10 items | swarm run -j1 true"))


class TestManySmallFiles:
    trace = ("strace", "-f", "-qq", "--seccomp-bpf", "--trace=fsync,fdatasync,syncfs")
    nodes = (NodeOptions("node1", slots=0, wrapper=trace), NodeOptions("worker"))

    @pytest.fixture(scope="class", autouse=True)
    @classmethod
    def prerequisites(cls, work_root):
        require_installed("count of syncs", ["strace"])
        query = ["findmnt", "--noheadings", "--output=FSTYPE", "--target", work_root]
        kind = subprocess.check_output(query, text=True).split()[-1]
        if kind not in ("btrfs", "ext4", "f2fs", "tmpfs", "xfs"):
            skip_missing("count of syncs", f"each file on {kind} is synced separately")

    def test_files_share_their_syncs(self, machine, cluster):
        count = 2000
        machine.write({f"in/{number}": f"{number}\n" for number in range(count)})
        before = len(SYNC_CALL.findall(cluster.log("node1")))
        gate = Gate()
        run = machine.start(f"swarm run '{gate}; cat {{}}' ::: in/*")
        run.wait_until("a task starts", gate.waiting)

        syncs = len(SYNC_CALL.findall(cluster.log("node1"))) - before
        assert 0 < syncs < count / 10
