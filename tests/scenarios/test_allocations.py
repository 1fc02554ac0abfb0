"""Nodes that all stop at once, as at the end of a cluster allocation, take no result with them."""

import contextlib
import os
import signal

import pytest

from tests.harness.cluster import NodeOptions
from tests.harness.gate import Gate
from tests.harness.machine import INTERRUPTED, assert_failed, assert_succeeded

ALLOCATION = tuple(NodeOptions(f"cn{n}", slots=1, is_temporary=True) for n in range(6))
RANDOM_FILES = (
    "'head -c 200000 /dev/urandom | tee {}.bin | md5sum > {}.sum' ::: $(seq 12)"
)
CHECK_FILES = "for n in $(seq 12); do md5sum < $n.bin | cmp - $n.sum || exit; done"


def kill_at_once(cluster, names):
    for name in names:
        os.kill(cluster.process_ids(name)[0], signal.SIGSTOP)
    for name in names:
        cluster.destroy_node(name)


class TestTemporaryNodes:
    nodes = (NodeOptions("node1", slots=1), *ALLOCATION)

    @pytest.mark.full
    def test_killing_all_of_them_loses_nothing(self, machine, new_machine, cluster):
        on_allocation = new_machine("cn0")
        for command in ["invite", "remove cn1"]:
            assert_failed(on_allocation.run(f"swarm {command}"), "temporary")
        job = machine.detach(f"--where 'node != node1' {RANDOM_FILES}")
        machine.succeed(f"swarm wait {job}")
        gate = Gate()
        unfinished = on_allocation.detach(f"-k '{gate}; echo {{}}' ::: a b c")

        kill_at_once(cluster, [node.name for node in ALLOCATION])

        machine.succeed(f"swarm attach {job} && {CHECK_FILES}")
        attach = gate.open_for(machine.start(f"swarm attach {unfinished} --to other"))
        assert assert_succeeded(attach).stdout == "a\nb\nc\n"
        next_command = machine.succeed("swarm run echo ::: next")
        assert (next_command.stdout, next_command.stderr) == ("next\n", "")


class TestNoPermanentNode:
    nodes = (NodeOptions("node1"), *ALLOCATION[:2])

    @pytest.mark.full
    def test_job_is_not_acknowledged(self, new_machine, cluster):
        cluster.stop_node("node1")
        cluster.wait_until_down(["node1"])

        run = new_machine("cn0").run("swarm run --detach echo ::: a")

        assert_failed(run, "permanent")


@pytest.mark.full
class TestLostPermanentNodes:
    nodes = (NodeOptions("node1", slots=0), *(NodeOptions(f"cn{n}") for n in range(4)))

    def test_client_says_why_it_waits(self, machine, cluster):
        machine.succeed("swarm run echo ::: warm")
        cluster.add([NodeOptions("survivor")])
        kill_at_once(cluster, [f"cn{n}" for n in range(4)])
        cluster.wait_until_down([f"cn{n}" for n in range(4)])

        run = machine.start("swarm run echo ::: hello")
        run.wait_until(
            "it explains or ends", lambda: "majority" in run.stderr or run.stdout
        )


class TestSignalToEveryProcess:
    nodes = (NodeOptions("node1", slots=0), NodeOptions("worker", is_temporary=True))

    @pytest.mark.full
    def test_task_that_traps_it_runs_again(self, machine, cluster):
        gate = Gate()
        script = (
            f"trap 'echo partial; exit 0' TERM\n{gate} & wait $! && echo complete\n"
        )
        machine.write({"solve": f"#!/bin/bash\n{script}"})
        run = machine.start("swarm run -k ./solve ::: 1 2")
        run.wait_until("both tasks start", lambda: len(gate.waiting()) == 2)

        # The node comes last, so it does not know yet that it is stopping.
        for process in reversed(cluster.process_ids("worker")):
            with contextlib.suppress(ProcessLookupError):
                os.kill(process, signal.SIGTERM)
        cluster.wait_for_exit("worker")
        cluster.add([NodeOptions("next", is_temporary=True)])

        assert assert_succeeded(gate.open_for(run)).stdout == "complete\n" * 2


class TestSignalToTheClient:
    def test_job_continues_after_sigterm(self, machine):
        gate = Gate()
        run = machine.start(f"swarm run '{gate}; echo done > {{}}' ::: a")
        run.wait_until("the task starts", gate.waiting)
        run.send_signal(signal.SIGTERM)

        assert run.wait().exit_code == INTERRUPTED
        assert "swarm attach" in run.stderr
        assert "swarm cancel" in run.stderr
        assert_succeeded(gate.open_for(machine.start("swarm attach @last")))
        assert machine.files() == {"a": "done\n"}


class TestOnlyCopyIsLost:
    nodes = (NodeOptions("node1", slots=0), NodeOptions("node2"))

    @pytest.mark.full
    def test_result_is_computed_again(self, machine, cluster):
        job = machine.detach("'seq 50000 > {}' ::: a")
        machine.succeed(f"swarm wait {job}")
        blobs = cluster.data_directory("node1") / "blobs"
        size = len(machine.succeed("seq 50000").stdout)
        cluster.destroy_node("node2")
        for blob in blobs.rglob("*"):
            if blob.is_file() and abs(blob.stat().st_size - size) < 1000:
                blob.unlink()
        cluster.add([NodeOptions("node3")])

        assert_failed(machine.run(f"swarm attach {job}"), "node2", "retry", "--missing")
        machine.succeed(f"swarm retry {job} --missing && swarm attach @last")
        machine.succeed("seq 50000 | cmp - a")
