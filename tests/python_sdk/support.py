"""Helpers of the tests."""

import contextlib
import json
import os
import subprocess
import sys
import textwrap
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

# The shared swarm has this many nodes, with one slot each.
SLOTS = 2
DEADLINE_SECONDS = 300
# Marks about half of the tests. On one xdist worker, this suite would finish long after the others.
SECOND_WORKER = pytest.mark.xdist_group("python_sdk_2")


def write_script(script: str, directory: Path) -> list[str]:
    """Write a script that may use `swarm`, and return the command that runs it there."""
    (directory / "main.py").write_text(f"import swarm\n{textwrap.dedent(script)}\n")
    return [sys.executable, "main.py"]


def run_script(script: str, directory: Path) -> subprocess.CompletedProcess[str]:
    """Run a script in a new process, and check that it succeeds."""
    run = subprocess.run(
        write_script(script, directory),
        cwd=directory,
        capture_output=True,
        text=True,
        timeout=DEADLINE_SECONDS,
    )
    assert run.returncode == 0, run.stderr
    return run


def script_result(script: str, directory: Path) -> Any:
    """Run a script in a new process, and return its variable `result`."""
    script = f"{textwrap.dedent(script)}\nimport json\nprint(json.dumps(result))"
    return json.loads(run_script(script, directory).stdout)


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + DEADLINE_SECONDS
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def host_pid(sandbox_pid: int) -> int:
    """Return this machine's id of a worker process.

    Raises:
        ProcessLookupError: If the worker has exited.
    """
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with contextlib.suppress(OSError):
            if namespace_pids(pid)[1:][-1:] == [sandbox_pid]:
                return pid
    raise ProcessLookupError(sandbox_pid)


def namespace_pids(pid: int) -> list[int]:
    """Return the ids of a process in each PID namespace, from the outermost."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return [
        int(it)
        for line in lines
        if line.startswith("NSpid:")
        for it in line.split()[1:]
    ]
