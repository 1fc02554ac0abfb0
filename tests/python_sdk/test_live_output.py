"""What a long call prints and logs appears while it runs, from one attempt at a time."""

import contextlib
import os
import pty
import re
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest

from swarm import _output, _wire
from tests.python_sdk.support import (
    DEADLINE_SECONDS,
    host_pid,
    namespace_pids,
    wait_until,
    write_script,
)

# The call runs until the test sends it a signal.
TRAINING = """
    import logging, multiprocessing, os, signal, sys, warnings
    def train(_):
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
        print("printed by", os.getpid())
        warnings.warn("slow")
        logging.getLogger("lab").info("worker %d", os.getpid())
        print("\\r50%", end="", file=sys.stderr, flush=True)
        signal.sigwait([signal.SIGUSR1])
        print("\\r100%", file=sys.stderr)
    if __name__ == "__main__":
        # Only forked workers inherit the level.
        multiprocessing.set_start_method("fork")
        logging.basicConfig(level="INFO", format="<%(name)s: %(message)s>")
        with swarm.Pool() as pool:
            pool.map(train, [0])
"""


def test_terminal_shows_output_logs_and_progress_of_a_running_call(
    tmp_path: Path,
) -> None:
    controller, terminal = pty.openpty()
    shown = ""
    with run_training(tmp_path, stdout=terminal, stderr=terminal) as program:
        os.close(terminal)
        while not all(it in shown for it in ["printed by", "50%"]):
            shown += os.read(controller, 4096).decode()
        [pid] = logged_workers(shown)
        os.kill(host_pid(pid), signal.SIGUSR1)
        assert program.wait(DEADLINE_SECONDS) == 0
    with contextlib.suppress(OSError):  # the terminal has been closed
        while chunk := os.read(controller, 4096):
            shown += chunk.decode()
    os.close(controller)

    for text in [f"printed by {pid}", "UserWarning: slow", "<lab: ", "50%", "100%"]:
        assert shown.count(text) == 1, shown
    assert "\x1e" not in shown and "replaced" not in shown


def test_redirected_output_has_only_the_accepted_attempt(tmp_path: Path) -> None:
    out, log = tmp_path / ".out", tmp_path / ".log"
    with (
        out.open("w") as stdout,
        log.open("w") as stderr,
        run_training(
            tmp_path, stdout=stdout.fileno(), stderr=stderr.fileno()
        ) as program,
    ):
        wait_until(lambda: logged_workers(log.read_text()))
        [first] = logged_workers(log.read_text())
        os.kill(find_bubblewrap(host_pid(first)), signal.SIGKILL)
        wait_until(lambda: len(logged_workers(log.read_text())) == 2)
        _, second = logged_workers(log.read_text())
        assert out.read_text() == ""
        os.kill(host_pid(second), signal.SIGUSR1)
        assert program.wait(DEADLINE_SECONDS) == 0

    assert out.read_text() == f"printed by {second}\n"
    before, after = log.read_text().split("an attempt that was replaced")
    assert (logged_workers(before), logged_workers(after)) == ([first], [second])


@contextlib.contextmanager
def run_training(
    directory: Path, stdout: int, stderr: int
) -> Iterator[subprocess.Popen[bytes]]:
    command = write_script(TRAINING, directory)
    with subprocess.Popen(
        command, cwd=directory, stdout=stdout, stderr=stderr
    ) as program:
        try:
            yield program
        finally:
            program.send_signal(signal.SIGINT)


def logged_workers(text: str) -> list[int]:
    return [int(pid) for pid in re.findall(r"<lab: worker (\d+)>", text)]


def find_bubblewrap(pid: int) -> int:
    """Return the ancestor of a worker that is just outside its sandbox."""
    while len(namespace_pids(pid)) > len(namespace_pids(os.getpid())):
        pid = int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])
    return pid


@pytest.mark.parametrize(
    ("stderr", "is_noted"),
    [(b"text\n", True), (_wire.TRACEBACKS_RECORD + b"Error\n", False)],
)
def test_replaced_attempt_is_noted_only_if_its_output_was_shown(
    stderr: bytes, is_noted: bool, capfd: pytest.CaptureFixture[str]
) -> None:
    output = _output.TaskOutput(mock.Mock(), "job", 0)
    output._stderr.feed(stderr)
    output.discard()
    assert ("was replaced" in capfd.readouterr().err) == is_noted
