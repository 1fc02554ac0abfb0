"""Volunteers are opt-in, because unpickling their results can run arbitrary code."""

import os
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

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


def test_calls_reach_a_volunteer_only_on_request(volunteer_niceness: int) -> None:
    def nice_value(_: object) -> int:
        time.sleep(0.2)
        return os.nice(0)

    on_volunteer = swarm.map(
        nice_value, [0], volunteers=True, where={"require": ["node = volunteer"]}
    )
    assert list(on_volunteer) == [volunteer_niceness]
    assert volunteer_niceness not in list(swarm.map(nice_value, range(12), chunksize=1))


@pytest.mark.usefixtures("volunteer_niceness")
def test_volunteer_gets_only_named_files_and_cannot_create_hidden_ones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def copy(name: str, prefix: str) -> bool:
        Path(prefix + name).write_text(Path(name).read_text())
        return os.path.exists("private")

    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    for name in ("named", "private"):
        Path(name).write_text(name)
    with swarm.Executor(volunteers=True, where="node = volunteer") as pool:
        assert pool.submit(copy, "named", "new-").result() is False
        with pytest.raises(swarm.WorkspaceError, match="may not create"):
            pool.submit(copy, "named", ".").result()
    assert sorted(os.listdir()) == ["named", "new-named", "private"]
