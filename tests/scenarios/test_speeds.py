"""Tasks go to the machines that finish them first, and not to slots that cannot start them."""

import json

import pytest

from tests.harness.cluster import NodeOptions
from tests.harness.gate import Gate
from tests.harness.machine import assert_succeeded
from tests.scenarios.test_placement import nodes_of_last_job


class TestSlowMachine:
    nodes = (
        NodeOptions("node1", flags=("--speed", "0.25", "--allow-network")),
        NodeOptions("desktop", flags=("--speed", "2", "--allow-network")),
    )

    def test_nodes_shows_speeds_relative_to_the_fastest(self, cluster):
        nodes = json.loads(cluster.query("nodes", "-o", "json"))["items"]
        speeds = {node["name"]: node["speed"] for node in nodes}

        assert speeds == {"node1": 0.125, "desktop": 1}
        assert " 100% " in cluster.query("nodes")

    def test_slow_machine_is_idle_on_purpose(self, machine, cluster):
        gate = Gate()
        # With side effects, the slow machine is not even given a task to measure it.
        run = machine.start(f"swarm run --network '{gate}; echo {{}}' ::: a b c")
        run.wait_until("two tasks start", lambda: len(gate.waiting()) == 2)

        def is_explained():
            return "idle on purpose" in cluster.query("explain", "@last")

        run.wait_until("the idle node is explained", is_explained)
        assert "node1" in cluster.query("explain", "@last")
        assert len(gate.waiting()) == 2
        assert_succeeded(gate.open_for(run))
        assert nodes_of_last_job(cluster).count("desktop") >= 2


class TestLittleMemory:
    nodes = (NodeOptions("node1", slots=4, flags=("--memory", "512MiB")),)

    def test_all_slots_run_commands(self, machine):
        gate = Gate()
        run = machine.start(f"swarm run '{gate}; echo {{}}' ::: a b c d")

        run.wait_until("all tasks start", lambda: len(gate.waiting()) == 4)
        assert_succeeded(gate.open_for(run))

    @pytest.mark.full
    def test_task_may_use_more_than_its_share(self, machine):
        allocate = "head -c 200M /dev/zero | tail -c 200M | wc -c; sleep 1; : {}"
        run = machine.succeed(f"swarm run '{allocate}' ::: a b c d")

        assert run.stdout.split() == [str(200 << 20)] * 4
