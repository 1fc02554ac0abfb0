"""Calls never run on volunteers, because unpickling a result can run arbitrary code."""

import os
import subprocess
import time
from collections.abc import Iterator

import pytest

import swarm
from swarm import _command, _local
from tests.python_sdk.support import SECOND_WORKER

pytestmark = SECOND_WORKER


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


def test_calls_never_reach_a_volunteer(volunteer_niceness: int) -> None:
    def nice_value(_: object) -> int:
        time.sleep(0.2)
        return os.nice(0)

    assert volunteer_niceness not in list(swarm.map(nice_value, range(12), chunksize=1))
