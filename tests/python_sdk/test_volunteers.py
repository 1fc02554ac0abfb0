"""Calls never run on volunteers, because unpickling a result can run arbitrary code."""

import os
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import swarm
from swarm import _command, _job, _local, _wire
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


@pytest.mark.usefixtures("volunteer_niceness")
def test_pickle_of_a_volunteer_is_never_loaded(tmp_path: Path) -> None:
    canary = tmp_path / "canary"
    (tmp_path / "forged").write_text(f"cos\nmkdir\n(V{canary}\ntR.")
    (tmp_path / "job.toml").write_text(f"""
        name = "forged"
        volunteers = true
        [labels]
        {_job.FORMAT_LABEL} = "{_wire.FORMAT_VERSION}"
        {_job.CALLS_LABEL} = "1"
        {_job.CALLS_PER_TASK_LABEL} = "1"
        [task.calls]
        command = ["cp", "/in/forged", "/out/{_wire.RESULTS_FILE}"]
        inputs.forged = {{ file = "forged" }}
        outputs = ["{_wire.RESULTS_FILE}"]
        where.require = ["node = volunteer"]
    """)
    submit = [_command.find_binary(), "submit", "--wait", str(tmp_path / "job.toml")]
    job_id = subprocess.check_output(submit, text=True).strip()

    with pytest.raises(swarm.Error, match="allows volunteers"):
        list(swarm.job(job_id))
    assert not canary.exists()
