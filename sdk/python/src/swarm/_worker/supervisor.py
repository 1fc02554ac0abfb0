"""Takes tasks from the node, and has a child process run their calls.

Invariant: this process runs no user code. A call that crashes or times out therefore fails
alone, and a new child continues with the next.

A timer signal could not interrupt native code, and one task per call would cost 4 ms each. The
memory limit still ends the whole sandbox.
"""

from __future__ import annotations

import base64
import contextlib
import json
import math
import os
import pickle
import signal
import site
import sys
import time
import traceback
import uuid
from collections.abc import Callable, Set
from multiprocessing.connection import Connection, Pipe
from pathlib import Path
from typing import NoReturn

from .. import _wire
from .._errors import import_hint
from .calls import (
    CallFinished,
    CallRunner,
    CallStarted,
    ImportFinished,
    ImportRequest,
    RequestFinished,
    RunRequest,
    system_time,
)
from .progress_log import ProgressLog
from .scheduling import fork_line, return_line
from .task import TaskDirectory

# The file descriptor on which the worker reports each task's exit status to the node.
STATUS_FD = 3
# The status that has the node revert the changes to files, and send the task again.
RESET_STATUS = -1
# How often the child's exit is checked. Its own children may keep its connection open.
EXIT_POLL_SECONDS = 0.5
# How long a child may take to run its exit handlers when it is retired.
EXIT_TIMEOUT_SECONDS = 5
# The same if it has files to complete, so that the task fails otherwise.
CLOSE_TIMEOUT_SECONDS = 60
# Spawned calls are grouped into tasks of about this duration.
TARGET_TASK_SECONDS = 0.2

ChildMessage = ImportFinished | RequestFinished


class CallProcess:
    """A child process that runs calls, with the processes that they start.

    Attributes:
        results: Those of the current request, as far as the log has been read.
        running: The call that had started then, but not finished.
    """

    def __init__(
        self,
        private_fds: list[int],
        number: int | None,
        closed_files: Set[str],
        directory: Path,
    ) -> None:
        """Start the child. Its `number` defaults to its process id, and `directory` is writable."""
        self.connection, child_connection = Pipe()
        self.log = ProgressLog(directory)
        self.results: list[CallFinished] = []
        self.running: CallStarted | None = None
        self.call_count = 0
        self.has_changed_environment = False
        self.exit_code: int | None = None
        self.pid = os.fork()
        if self.pid == 0:
            self.connection.close()
            for fd in private_fds:
                os.close(fd)
            run_child(child_connection, self.log, number or os.getpid(), closed_files)
        child_connection.close()
        self.token = uuid.uuid4().hex

    def run(self, request: RunRequest, timeout: float) -> RequestFinished:
        """Have the child run some calls, and collect their `results`.

        Raises:
            EOFError: If the child has died.
            TimeoutError: If the `running` call has taken more than `timeout` seconds.
        """
        self.results, self.running = [], None
        self.log.clear()
        self.connection.send(request)
        while True:
            started_at = self.running.started_at if self.running else system_time()
            if (remaining := started_at + timeout - system_time()) < 0 and self.running:
                raise TimeoutError
            try:
                message = self.receive(time.monotonic() + remaining)
            except TimeoutError:
                continue
            finally:
                self._read_log()
            assert isinstance(message, RequestFinished)
            return message

    def _read_log(self) -> None:
        for record in self.log.read_new():
            if isinstance(record, CallStarted):
                self.running = record
            else:
                self.results.append(record)
                self.running = None

    def receive(self, deadline: float) -> ChildMessage:
        """Return the next message.

        Raises:
            EOFError: If the child has died.
            TimeoutError: If the deadline, in `time.monotonic`, has passed.
        """
        while not self.connection.poll(
            min(EXIT_POLL_SECONDS, deadline - time.monotonic())
        ):
            if self.has_exited():
                raise EOFError
            if time.monotonic() > deadline:
                raise TimeoutError
        message: ChildMessage = self.connection.recv()
        return message

    def has_exited(self) -> bool:
        if self.exit_code is None:
            pid, status = os.waitpid(self.pid, os.WNOHANG)
            self.exit_code = os.waitstatus_to_exitcode(status) if pid else None
        return self.exit_code is not None

    def stop(self, grace_seconds: float) -> int:
        """Let the child exit for a while, then kill its process group. Returns its status."""
        self.connection.close()
        self.log.close()
        deadline = time.monotonic() + grace_seconds
        while not self.has_exited() and time.monotonic() < deadline:
            time.sleep(0.001)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGKILL)
        if self.exit_code is None:
            os.kill(self.pid, signal.SIGKILL)
            self.exit_code = os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])
        return self.exit_code


class Supervisor:
    """Runs one task after the other."""

    def __init__(self, private_fds: list[int]) -> None:
        self.private_fds = private_fds
        self.process: CallProcess | None = None
        self.pool_id = ""
        self.function: object = None
        self.used_number = 0
        # What the pool's processes had open when they were made to exit.
        self.closed_files: set[str] = set()

    def run_task(self, path: Path, reset_files: Callable[[], None]) -> bool:
        """Run a task's calls and write its outputs. Returns whether the task succeeded.

        `reset_files` has the node revert all changes so far. It works only once.
        """
        task = TaskDirectory(path)
        self.retire_if_unsuitable(task)
        finished: list[CallFinished] = []
        workers = set()
        budget = task.settings.batch_seconds_max or math.inf
        can_reset = not task.settings.workspace.is_in_place
        while len(finished) < len(task.calls) and budget > 0:
            if task.calls[len(finished)].needs_previous:
                break
            if self.process and self.process.has_exited():
                self.retire_process(grace_seconds=0)
            if not self.process:
                # The task that gets the other calls can revert the effects of the import.
                if finished and task.settings.batch_seconds_max:
                    break
                is_first = can_reset and not finished
                can_reset = False
                if failure := self.start_process(
                    task, reset_files if is_first else None
                ):
                    finished += [failure] * (len(task.calls) - len(finished))
                    break
            assert self.process
            token = self.process.token
            results = self.run_calls(task, len(finished), budget)
            budget -= sum(result.outcome.seconds for result in results)
            finished += results
            workers.update([token] if results else [])
        outcomes = [result.outcome for result in finished]
        failures = [it for it in outcomes if it.kind not in ("returned", "suspended")]
        log = "".join(f"{it.details}\n" for it in failures).encode(errors="replace")
        sys.stderr.buffer.write(log and _wire.TRACEBACKS_RECORD + log)
        sys.stderr.flush()
        report = pickle.dumps(report_for_caller(task, outcomes, tuple(workers)))
        is_inline = len(report) <= _wire.INLINE_RESULT_BYTES_MAX
        name = _wire.INLINE_RESULT_FILE if is_inline else _wire.RESULTS_FILE
        (path / name).write_bytes(report)
        write_spawned_tasks(path / "tasks.jsonl", finished)
        write_forks_and_returns(task, finished)
        # The node discards what a failed task spawned, including its successful calls' work.
        return task.settings.dynamic or not failures

    def retire_if_unsuitable(self, task: TaskDirectory) -> None:
        """Stop a process whose earlier pool could affect the calls of the next."""
        settings = task.settings
        definitions = task.calls[0].definitions if task.calls else None
        function = definitions and (definitions.function_name, definitions.payload)
        if settings.pool_id != self.pool_id:
            may_lack_memory = settings.has_memory_limit and function != self.function
            if self.process and (
                self.process.has_changed_environment or may_lack_memory
            ):
                self.retire_process(grace_seconds=0)
            self.closed_files.clear()
            self.pool_id, self.function = settings.pool_id, function

    def start_process(
        self, task: TaskDirectory, reset_files: Callable[[], None] | None
    ) -> CallFinished | None:
        """Start a child, and have it import the script. Returns the calls' result if it dies."""
        number = task.settings.worker_number
        # The tasks of a dynamic job all have the same settings.
        is_unique = number != self.used_number and not task.settings.dynamic
        self.used_number = number
        process = self.process = CallProcess(
            self.private_fds,
            number if is_unique else None,
            self.closed_files,
            task.path,
        )
        if not (script := task.read_startup().script):
            return None
        failure = None
        try:
            process.connection.send(ImportRequest(task.path, reset_files is not None))
            process.receive(deadline=math.inf)
        except (EOFError, OSError):
            exit_code = self.retire_process(EXIT_TIMEOUT_SECONDS)
            failure = crashed(
                "the import of the script", exit_code, import_hint(script.path)
            )
        if reset_files:
            reset_files()
        return failure

    def run_calls(
        self, task: TaskDirectory, start: int, budget: float
    ) -> list[CallFinished]:
        """Run calls from `start` on, until the budget in seconds or the child is used up."""
        process = self.process
        assert process
        timeout = task.settings.timeout
        calls_max = task.settings.calls_per_process_max or sys.maxsize
        stop = min(len(task.calls), start + calls_max - process.call_count)
        try:
            request = RunRequest(task.path, range(start, stop), budget)
            message = process.run(request, timeout or math.inf)
        except TimeoutError:
            self.retire_process(grace_seconds=0)
            assert process.running
            return [
                *process.results,
                timed_out(process.running.description, timeout or 0),
            ]
        except (EOFError, OSError):
            exit_code = self.retire_process(EXIT_TIMEOUT_SECONDS)
            results = process.results
            description = process.running.description if process.running else "the call"
            # A thread of the last call may crash the process after that call.
            is_call_lost = start + len(results) < stop
            return (
                [*results, crashed(description, exit_code)] if is_call_lost else results
            )
        results = process.results
        process.call_count += len(results)
        process.has_changed_environment = message.has_changed_environment
        if message.must_exit:
            # A local pool would replace a process that has reached its limit too.
            if process.call_count < calls_max:
                self.closed_files |= message.open_files
            # The node collects the task's files next, and never sees a later write.
            if self.retire_process(CLOSE_TIMEOUT_SECONDS) != 0:
                return [left_file_open()] * len(results)
        elif message.is_stale or process.call_count >= calls_max:
            self.retire_process(EXIT_TIMEOUT_SECONDS)
        return results

    def retire_process(self, grace_seconds: float) -> int:
        assert self.process
        process, self.process = self.process, None
        return process.stop(grace_seconds)


def main() -> None:
    """Run tasks until stdin closes. Each input line is the directory of one task."""
    if node_packages := os.environ.get(_wire.NODE_PACKAGES_VARIABLE):
        adapt_node_python(json.loads(node_packages))
    # Move the control descriptors, so that user code and its child processes cannot
    # consume the next task or report a status.
    task_fd = os.dup(0)
    status_fd = os.dup(STATUS_FD)
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.close(STATUS_FD)
    supervisor = Supervisor([task_fd, status_fd])
    lines = os.fdopen(task_fd, closefd=False)

    def reset_files() -> None:
        os.write(status_fd, b"%d\n" % RESET_STATUS)
        if not lines.readline():
            sys.exit()

    for line in lines:
        succeeded = supervisor.run_task(Path(line.strip()), reset_files)
        os.write(status_fd, b"0\n" if succeeded else b"1\n")


def run_child(
    connection: Connection, log: ProgressLog, number: int, closed_files: Set[str]
) -> NoReturn:
    """Serve the supervisor in a forked process, and exit normally, with flushes and handlers."""
    try:
        os.setpgid(0, 0)
        CallRunner(connection, log, number, closed_files).serve()
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    sys.exit(0)


def crashed(description: str, exit_code: int, advice: str = "") -> CallFinished:
    if exit_code >= 0:
        cause = f"exited with code {exit_code}"
        hint = "raise an exception instead of calling `os._exit`"
    else:
        cause = f"was killed by signal {-exit_code} ({signal.strsignal(-exit_code)})"
        hint = "run the call on this machine to debug it"
        if exit_code == -signal.SIGKILL:
            hint = 'if it ran out of memory, allow more, as in `memory="8GiB"`'
    details = f"the worker process {cause} during {description}\nhint: {hint}\n{advice}"
    return CallFinished(_wire.CallOutcome("crashed", details=details.rstrip()))


def left_file_open() -> CallFinished:
    details = (
        "the worker process had a file open for writing, a running thread or an exit handler, "
        f"and did not exit normally within {CLOSE_TIMEOUT_SECONDS} s, so its files may be incomplete\n"
        "hint: close files and join threads before the call returns, or make them daemon threads"
    )
    return CallFinished(_wire.CallOutcome("crashed", details=details))


def timed_out(description: str, seconds: float) -> CallFinished:
    details = (
        f"{description} exceeded its timeout of {seconds:g} s\n"
        "hint: pass a longer `timeout`"
    )
    return CallFinished(_wire.CallOutcome("timed out", None, details, seconds))


def report_for_caller(
    task: TaskDirectory, outcomes: list[_wire.CallOutcome], workers: tuple[str, ...]
) -> _wire.TaskReport:
    """Leave out the outcomes that go to a parent, and those of parents that wait again."""
    if not task.scheduled:
        return _wire.TaskReport(outcomes, workers)
    resumed = []
    other_events: list[_wire.Event] = []
    for scheduled, outcome in zip(task.scheduled, outcomes, strict=True):
        if scheduled.origin and outcome.kind != "suspended":
            resumed.append(outcome._replace(origin=scheduled.origin))
        else:
            other_events += outcome.events
    return _wire.TaskReport(resumed, workers, tuple(other_events))


def write_forks_and_returns(task: TaskDirectory, finished: list[CallFinished]) -> None:
    """Tell the node which calls wait for children, and which of those it knows have ended."""
    lines = []
    for position, (outcome, _, fork) in enumerate(finished):
        if fork:
            lines.append(fork_line(position, fork))
        elif task.scheduled and task.scheduled[position].origin:
            lines.append(return_line(position, None))
        elif task.scheduled:
            payload = outcome.payload and task.embed_own_blobs(outcome.payload)
            for_parent = _wire.CallOutcome(outcome.kind, payload, outcome.details)
            lines.append(return_line(position, for_parent))
    if lines:
        (task.path / _wire.FORK_JOIN_FILE).write_text("".join(lines))


def write_spawned_tasks(file: Path, finished: list[CallFinished]) -> None:
    """Group the spawned calls into tasks, and write one line per task."""
    spawned = [call for result in finished for call in result.spawned]
    if not spawned:
        return
    seconds_per_call = sum(it.outcome.seconds for it in finished) / len(finished)
    chunksize = max(1, int(TARGET_TASK_SECONDS / max(seconds_per_call, 1e-6)))
    with file.open("wb") as output:
        for start in range(0, len(spawned), chunksize):
            chunk = spawned[start : start + chunksize]
            output.write(base64.b64encode(pickle.dumps(chunk)) + b"\n")


def adapt_node_python(required_versions: dict[str, str]) -> None:
    """Make the node's Python import the same packages as the caller's, or exit."""
    if required_versions:
        check_versions(required_versions)
    else:
        node_sites = tuple(site.getsitepackages())
        sys.path[:] = [path for path in sys.path if not path.startswith(node_sites)]
    site.addsitedir(_wire.PORTABLE_SITE)  # for its `.pth` files


def check_versions(required_versions: dict[str, str]) -> None:
    from importlib import metadata  # slow to import, and rarely needed

    for name, required in required_versions.items():
        try:
            installed = metadata.version(name)
        except metadata.PackageNotFoundError:
            installed = "none"
        if installed != required:
            sys.exit(
                f"{name} has native code, so the node's own Python needs version "
                f"{required}, but it has {installed}"
            )
