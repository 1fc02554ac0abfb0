"""Volunteers are opt-in, because unpickling their results can run arbitrary code."""

import os
import subprocess
import time
from collections.abc import Iterator

import pytest

import swarm
from swarm import _command, _local


def nice_value(_: object) -> int:
    time.sleep(0.2)
    return os.nice(0)


@pytest.fixture
def volunteer_niceness() -> Iterator[int]:
    """Add a volunteer node, whose processes are identified by their niceness."""
    swarm_command = _command.find_binary()
    invite = [swarm_command, "invite", "--volunteer", "-o", "id"]
    invitation = subprocess.run(
        invite, check=True, capture_output=True, text=True
    ).stdout.strip()
    options = ["--slots", "1", "--name", "volunteer", "--allow-commands"]
    with _local.TemporaryNode(options, invitation) as node:
        try:
            node.wait_until_ready()
            niceness = os.nice(0) + 1
            os.setpriority(os.PRIO_PGRP, node.process.pid, niceness)
            yield niceness
        finally:
            remove = [swarm_command, "remove", "volunteer"]
            subprocess.run(remove, check=False, capture_output=True)


def test_calls_reach_a_volunteer_only_on_request(volunteer_niceness: int) -> None:
    on_volunteer = swarm.map(
        nice_value, [0], volunteers=True, where={"require": ["node = volunteer"]}
    )
    assert list(on_volunteer) == [volunteer_niceness]
    assert volunteer_niceness not in list(swarm.map(nice_value, range(12), chunksize=1))
