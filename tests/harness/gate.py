"""Lets a test act while a task runs."""

import contextlib
import itertools
import os
import pathlib
import signal

from tests.harness.machine import RunningCommand


class Gate:
    """A command that blocks a task until the test lets it continue.

    A sandbox has no channel to the outside, but its processes are visible there. So the
    command is a `sleep` with a unique duration, and opening the gate kills it.
    """

    _numbers = itertools.count()

    def __init__(self) -> None:
        """Create a closed gate."""
        self._duration = f"600.{os.getpid():07}{next(self._numbers):04}"

    def __str__(self) -> str:
        """Return the command for bash, which succeeds once the gate opens."""
        return f"(sleep {self._duration}; [ $? = {128 + signal.SIGPIPE} ])"

    def waiting(self) -> list[int]:
        """Return the process ids of the commands that wait at the gate."""
        expected = f"sleep\0{self._duration}\0".encode()
        found = []
        for name in filter(str.isdigit, os.listdir("/proc")):
            with contextlib.suppress(OSError):
                if pathlib.Path(f"/proc/{name}/cmdline").read_bytes() == expected:
                    found.append(int(name))
        return found

    def release_waiting(self) -> None:
        """Let the tasks continue that are at the gate now."""
        # Unlike most signals, bash does not report this one on standard error.
        self._signal_waiting(signal.SIGPIPE)

    def fail_waiting(self) -> None:
        """Make the command fail in the tasks that are at the gate now."""
        self._signal_waiting(signal.SIGKILL)

    def open_for(self, command: RunningCommand) -> RunningCommand:
        """Let every task pass until `command` exits, and return that."""

        def has_exited() -> bool:
            self.release_waiting()
            return command.exit_code is not None

        command.wait_until("the command exits", has_exited)
        return command

    def _signal_waiting(self, number: signal.Signals) -> None:
        for process in self.waiting():
            with contextlib.suppress(ProcessLookupError):
                os.kill(process, number)
