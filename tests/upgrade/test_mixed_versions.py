"""This build works together with the previous release, and undoes its runs."""

import contextlib
import json
import os
import shutil

import pytest

from tests.harness.cluster import NodeOptions, running_cluster
from tests.harness.gate import Gate
from tests.harness.machine import UserMachine, assert_succeeded
from tests.harness.prerequisites import skip_unsupported
from tests.upgrade.write_fixture import CHANGE, ORIGINAL_FILES

pytestmark = pytest.mark.full

VARIABLE = "SWARM_PREVIOUS_RELEASE"
JOB = """
name = "mixed"
[task.double]
command = ["sh", "-c", "echo {{ item }}{{ item }} > /out/text"]
each = { items = ["a", "b"] }
outputs = ["text"]
where = { require = ["node = FIRST"] }

[task.join]
command = ["sh", "-c", "find /in/parts -type f | xargs cat | sort"]
inputs = { parts = { from = "double" } }
where = { require = ["node = SECOND"] }
"""
# A swap, a backup, and a move over another file.
MOVES = (
    "mv moved t; mv replaced moved; mv t replaced;"
    " cp removed t; mv appended removed; mv t appended.new; sed -i.bak s/o/0/ moved"
)


@pytest.fixture
def binaries(swarm_binary, scratch_directory):
    """The binary of each node, by its name."""
    if not (original := os.environ.get(VARIABLE)):
        reason = f"set {VARIABLE} to the `swarm` binary of the previous release"
        skip_unsupported("a swarm of two versions", reason)
    previous = scratch_directory / "previous"
    shutil.copyfile(original, previous)
    previous.chmod(0o755)
    return {"old": previous, "new": swarm_binary}


@pytest.mark.parametrize(("first", "second"), [("old", "new"), ("new", "old")])
def test_both_versions_finish_jobs_together(
    first, second, binaries, account, scratch_directory
):
    """The `first` node invites the other and submits. Each user has their node's version."""
    nodes = [NodeOptions(it, slots=1, binary=binaries[it]) for it in (first, second)]
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(
            running_cluster(
                binaries["new"], scratch_directory / "nodes", account, nodes
            )
        )
        submitter, collector = (
            UserMachine(
                scratch_directory / it,
                account,
                binaries[it],
                cluster.data_directory(it),
            )
            for it in (first, second)
        )
        stack.callback(submitter.close)
        stack.callback(collector.close)

        gate = Gate()
        submitter.write({"a": "one\n", "b": "two\n"})
        run = submitter.start(f"swarm run '{gate}; tac {{}} > {{}}.out' ::: a b")
        run.wait_until("each node runs a task", lambda: len(gate.waiting()) == 2)
        assert_succeeded(gate.open_for(run))
        assert (submitter.read("a.out"), submitter.read("b.out")) == ("one\n", "two\n")
        job = json.loads(cluster.query("show", "@last", "--tasks", "-o", "json"))
        assert {task["node_name"] for task in job["outcomes"]} == {"old", "new"}

        job_file = JOB.replace("FIRST", first).replace("SECOND", second)
        submitter.write({"job.toml": job_file})
        job_id = submitter.succeed("swarm -o id submit job.toml").stdout.strip()
        collector.succeed(f"swarm wait {job_id}")
        assert collector.succeed(f"swarm logs {job_id}/join").stdout == "aa\nbb\n"

        # Small blobs travel in batches. A large one is compressed, or taken from its
        # earlier version, only between nodes that both can.
        submitter.succeed("seq 1000000 > table; seq 50000 | split --lines=1000 - part")
        for edit in ["true", "echo row >> table"]:
            checksums = submitter.succeed(f"{edit}; cksum table part*").stdout
            run = f"swarm run -k --where 'node = {second}' cksum ::: table part*"
            assert submitter.succeed(run).stdout == checksums
        cluster.check_alive()


@pytest.mark.parametrize("change", [CHANGE, MOVES])
def test_run_of_the_previous_release_is_undone(
    change, binaries, account, scratch_directory
):
    machine = UserMachine(scratch_directory / "user", account, binaries["new"], None)
    with contextlib.closing(machine):
        machine.write(ORIGINAL_FILES)
        machine.succeed(f"{binaries['old']} run --local --once '{change}'")
        assert machine.files() != ORIGINAL_FILES

        machine.succeed("swarm undo")

        assert machine.files() == ORIGINAL_FILES
