"""What a node has acknowledged survives a loss of power."""

import collections
import pathlib
import random
import re
import time

import pytest

pytestmark = [pytest.mark.trial, pytest.mark.xdist_group("vm-power-loss")]

CUTS = 30
INIT = "/usr/local/bin/power-loss-init"


class Expectations:
    """What the machine has acknowledged on its console, in all boots so far."""

    def __init__(self):
        self.acknowledged = collections.defaultdict(set)
        self.job_outputs = {}
        self.state = None

    def record(self, console):
        for line in console.splitlines():
            assert line.startswith("acknowledged") or "acknowledged" not in line, line
            match line.split():
                case ["begin", "state"]:
                    self.state = None
                case ["acknowledged" | "found", "state", state]:
                    self.state = state
                case ["acknowledged", "job", job, output]:
                    self.acknowledged["job"].add(job)
                    self.job_outputs[job] = output
                case ["acknowledged", kind, value]:
                    self.acknowledged[kind].add(value)

    def check(self, console):
        """Return what was found, having checked that it includes what was acknowledged."""
        found = collections.defaultdict(set)
        for kind, value in re.findall(r"(?m)^found (\w+) (\S+)", console):
            found[kind].add(value)
        assert self.acknowledged["synced"] <= found["synced"], (
            "the emulated disk is faulty"
        )
        assert self.acknowledged["job"] <= found["job"], console
        assert self.acknowledged["label"] <= found["label"], console
        assert not self.acknowledged["revocation"] & found["token"]
        assert self.state is None or found["state"] == {self.state}
        return found


def test_nothing_acknowledged_is_lost(vm, stripped_binary):
    vm.put(stripped_binary, "/usr/local/bin/swarm")
    vm.put(pathlib.Path(__file__).with_name("power-loss-init"), INIT)
    expectations = Expectations()

    def wait_for(pattern, count=1):
        def has_printed():
            console = vm.console()
            assert not re.search(r"(?m)^failed", console), console
            return len(re.findall(f"(?m)^{pattern}", console)) >= count

        vm.wait_until(f"it prints {pattern}", has_printed)

    for _ in range(CUTS):
        vm.power_on(memory_mib=1024, init=INIT)
        wait_for("ready")
        expectations.check(vm.console())
        wait_for("acknowledged", random.randint(1, 5))
        # Either just after a change, or during the next one.
        time.sleep(random.choice([0, random.random()]))
        vm.cut_power()
        expectations.record(vm.console())

    vm.power_on(memory_mib=1024, init=f"{INIT} finish")
    wait_for("end")
    found = expectations.check(vm.console())
    outputs = dict(re.findall(r"(?m)^finished (\S+) (\d+)", vm.console()))
    abandoned = dict(re.findall(r"(?m)^abandoned (\S+) (.*)", vm.console()))
    acknowledged = expectations.acknowledged
    lost = acknowledged["unsynced"] - found["unsynced"]
    print(
        {kind: len(values) for kind, values in acknowledged.items()},
        f"unsynced and lost: {len(lost)}; abandoned: {abandoned}",
    )
    for job, output in expectations.job_outputs.items():
        # By default, a task fails once three of its attempts were lost with their node.
        has_given_up = job.startswith("cut-") and "lost" in abandoned.get(job, "")
        assert has_given_up or outputs.get(job) == output, vm.console()
    assert all(acknowledged[kind] for kind in ["job", "revocation", "label", "synced"])
    assert lost, "the cuts have lost no write, so they prove nothing"
