"""Follows a submitted job, and reads the results of its tasks as they finish.

Invariant: what a task printed, warned and logged is passed on before its results are.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import json
import math
import pickle
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from . import _environment, _node, _wire, _workspace
from ._blobs import StoredBlob
from ._client import NodeClient, parse_error
from ._errors import (
    CallCancelledError,
    Error,
    MissingProgramError,
    NodeUnavailableError,
    WorkerCrashError,
    print_message,
    with_hint,
)
from ._output import TaskOutput, inline_content, without_records
from ._receipts import Receipt
from ._results import (
    RemoteValue,
    TaskOutputs,
    interpret,
    missed_library_modules,
    missed_modules,
    missing_module_error,
    report_differences,
    report_missed_library_modules,
)
from ._worker_pool import WorkerPool

# The API's description of consecutive tasks that have the same state.
TaskRecord = dict[str, Any]

# The interval at which a waiting process asks which nodes can run its job.
PLACEMENT_CHECK_SECONDS = 2
# The interval at which it asks which tasks are running. It follows those that it sees twice.
RUNNING_CHECK_SECONDS = 0.5
# How long one request waits for a generation of a dynamic job to finish.
GENERATION_WAIT_MS = 10_000
# Most optional modules do not affect a result, so a longer task only gets a warning about them.
BRIEF_TASK_SECONDS = 10
# The index of the built-in stage that submits the next generation. It has one task.
EXPANSION_STAGE = 1
# The error of a task whose worker died ends with this many lines of its standard error.
ERROR_OUTPUT_LINES = 20


class CallResult(NamedTuple):
    """The value or exception of a call, and the seconds that it took.

    Attributes:
        is_suspended: Whether it waits in a gather. `result` then applies only if no later
            generation has another.
        origin: Set if this is the result of a call that was suspended.
        attempt: As in `_wire.CallOutcome`.
    """

    result: RemoteValue | BaseException
    seconds: float = 0
    is_suspended: bool = False
    origin: _wire.CallOrigin | None = None
    attempt: bytes = b""


class TaskResult(NamedTuple):
    """How a task ended.

    Attributes:
        calls: The results of its calls, without those that the worker handed back.
        error: What kept the task from reporting on any of its calls.
        problem: Why not all of its files have arrived, or which module a child among its
            calls has missed. Each of `calls` has it too.
        has_missed_files: Whether it is to run again, with files or modules that it did not have.
    """

    calls: Sequence[CallResult] = ()
    error: Error | None = None
    problem: Error | None = None
    has_missed_files: bool = False

    def needs_isolation(self, call_count: int) -> bool:
        """Return whether to repeat each call alone, to find the one that caused `error`."""
        is_failure = self.error and not isinstance(self.error, CallCancelledError)
        return bool(is_failure) and call_count > 1


class PlacementNotes:
    """Tells the user once which nodes cannot run the calls of this process."""

    def __init__(self) -> None:
        self.printed: set[str] = set()
        self.checked_at: dict[object, float] = {}

    def check(self, job: RemoteJob) -> None:
        """Print the job's note, unless that of a similar job has just been read."""
        now = time.monotonic()
        if (
            now - self.checked_at.get(job.placement, -math.inf)
            < PLACEMENT_CHECK_SECONDS
        ):
            return
        self.checked_at[job.placement] = now
        note = job.details().get("placement_note")
        if note and note not in self.printed:
            self.printed.add(note)
            print_message(f"note: {note}")


placement_notes = PlacementNotes()


@dataclass
class RemoteJob:
    """A job on the node.

    Attributes:
        id: The short id, for messages.
        full_id: The id for requests. To resolve the short one, the node must list all jobs.
        task_count: The number of tasks.
        modules: The top-level modules that its calls can import.
        later_modules: Those that its submitter sends with later jobs.
        placement: Equal for jobs that the same nodes can run.
        attached_in: If another process submitted it, the directory that gets its files.
        is_attached: Whether it runs before its inputs are replicated, since this process waits.
        receipt: Set while only this process is expected to read its results.
        unschedulable: Why it was cancelled, if no node can run it.
        first_task: The number of its first task, counted across all generations.
        fork_join_tasks: How many of its first tasks run calls that the node scheduled.
        script_path: The script that its workers import, if that is known.
        workers: Learns which workers have run its tasks.
        would_fork: Whether a local pool would fork its workers.
        systems: As in `_environment.Environment`.
        may_follow: If set, whether the output of a running task is that of the calls it reports.
    """

    connection: _node.Connection
    id: str
    full_id: str
    task_count: int
    modules: frozenset[str] = frozenset()
    placement: object = None
    later_modules: set[str] = field(default_factory=set)
    attached_in: str | None = None
    is_attached: bool = False
    receipt: Receipt | None = None
    unschedulable: Error | None = None
    first_task: int = 0
    fork_join_tasks: int = 0
    script_path: str | None = None
    workers: WorkerPool | None = None
    would_fork: bool = True
    systems: frozenset[str] | None = None
    may_follow: Callable[[int], bool] | None = None

    def __post_init__(self) -> None:
        # Whether it was cancelled because the nodes that suit its environment were upgraded.
        self._is_stranded = False
        self._outputs: dict[int, TaskOutput] = {}
        self._outputs_lock = threading.Lock()

    @property
    def client(self) -> NodeClient:
        """The client for its node."""
        return self.connection.client

    def details(self, wait_ms: int = 0) -> dict[str, Any]:
        """Return the API's description of the job, once it has finished or after a wait."""
        path = f"/v1/jobs/{self.full_id}?wait_ms={wait_ms}"
        details: dict[str, Any] = self.client.retry(lambda: self.client.get(path))
        return details

    def cancel(self) -> None:
        """Cancel the job and its later generations, but not the other jobs of its pool."""
        self.client.post(f"/v1/jobs/{self.full_id}/cancel?part=true")

    def note_repeated(self, record: TaskRecord) -> None:
        """Note that the calls of a finished task run again in a later job."""
        if (
            self.receipt
            and record["state"] == "failed"
            and not record.get("is_streamed")
        ):
            self.receipt.jobs.repeated_failures[self.full_id] += 1

    def next_generation(self) -> RemoteJob | None:
        """Wait for a dynamic job to finish, and return the job that continues it.

        Raises:
            Error: If the job was cancelled, or the node could not create that job.
        """
        details = self.details()
        while details["state"] in ("running", "stopping"):
            details = self.details(GENERATION_WAIT_MS)
        if not (successor_id := details.get("next_generation")):
            if not details["stages"][EXPANSION_STAGE]["done"]:
                raise self._expansion_error()
            return None
        successor = dataclasses.replace(
            self, id=successor_id, full_id=successor_id, task_count=0
        )
        details = successor.details()
        successor.task_count = details["stages"][0]["tasks"]
        successor.first_task = details["stages"][0].get("first_index", 0)
        successor.fork_join_tasks = details["stages"][0].get("fork_join_tasks", 0)
        return successor

    def finished_tasks(self) -> Iterator[tuple[int, TaskRecord]]:
        """Yield the index and record of each task once, when it finishes.

        Raises:
            Error: If the job has expired, or the node is unavailable for 30 seconds.
        """
        remaining = set(range(self.task_count))
        finished = threading.Event()
        _node.start_thread(lambda: self._watch(remaining, finished))
        try:
            while remaining:
                # The node closes the stream if it restarts, or if a callback is slow.
                with contextlib.suppress(NodeUnavailableError):
                    yield from self._stream_tasks(remaining)
                if remaining:
                    self.details(wait_ms=100)
            if self.receipt:
                self.receipt.jobs.ids.append(self.full_id)
        finally:
            finished.set()

    def read_task(
        self,
        index: int,
        record: TaskRecord,
        call_count: int = 1,
        *,
        is_repeated: bool = False,
        may_repeat: bool = False,
        has_effects: bool = False,
    ) -> TaskResult:
        """Download the results of a finished task, and pass on its files and output.

        The files of a failed task are dropped if its calls run again: if `is_repeated`, or
        if `call_count` calls need isolation. If `may_repeat`, nothing is passed on of a task
        that has missed files or modules which another attempt gets. A task that may lack
        the system's files has missed them too, and can run again because it never started.
        One that `has_effects` does not run again for a library's optional module.
        """
        with self._outputs_lock:
            output = self._outputs.pop(index, None)
        output = output or self._new_output(index)
        output.close()
        is_stranded = self._is_stranded and record["state"] == "cancelled"
        if self.systems is not None and (is_stranded or record.get("rejected")):
            self.connection.has_seen_upgrade = True
            output.discard()
            return TaskResult(has_missed_files=True)
        files = [*record["outputs"], *record.get("failed_outputs", [])]
        blobs = {it["path"]: StoredBlob(it["hash"], it["len_bytes"]) for it in files}
        # Small results arrive now, with the report.
        receipt = self.receipt if blobs.keys() - {_wire.RESULTS_FILE} else None
        outputs = TaskOutputs(
            self.client, blobs, record["holders"], self.modules, receipt
        )
        stdout, stderr = (self._read_stream(record, it) for it in ("stdout", "stderr"))
        lacks_program = record.get("remedy", {}).get("kind") == "ship_program"
        inline_result = record.get("inline_result")
        if lacks_program or not (inline_result or _wire.RESULTS_FILE in blobs):
            failure = TaskResult(error=self._task_error(record, stderr))
            if not failure.needs_isolation(call_count):
                delivery = _workspace.DeliveryResult()
                if not is_repeated:
                    delivery = self._deliver_files(index, record, may_repeat)
                if may_repeat and delivery.is_resolved:
                    output.discard()
                    return TaskResult(has_missed_files=True)
                output.finish(stdout, stderr if output.has_shown_stderr else None)
                return TaskResult(error=delivery.error or failure.error)
            output.discard()
            return failure
        part = inline_content(inline_result) if inline_result else _wire.RESULTS_FILE
        report: _wire.TaskReport = pickle.loads(outputs.read(part))
        # The calls of one worker mostly have the same events.
        distinct_events = {outcome.events for outcome in report.outcomes}
        missed_by_events = {it: missed_modules(it) for it in distinct_events}
        missed = set().union(*missed_by_events.values())
        events = [*itertools.chain(*distinct_events), *report.other_events]
        optional = missed_library_modules(events) - self.modules
        if missed or not optional <= self.later_modules:
            _workspace.replace_workers()
        self.later_modules.update(optional)
        is_brief = sum(it.seconds for it in report.outcomes) < BRIEF_TASK_SECONDS
        is_worth_repeating = optional and is_brief and not has_effects
        if may_repeat and (not missed <= self.modules or is_worth_repeating):
            self.later_modules.update(missed)
            output.discard()
            return TaskResult(has_missed_files=True)
        delivery = self._deliver_files(index, record, may_repeat)
        problem: Error | None = delivery.error
        # The results of these calls go to their parents, which cannot judge them.
        if not problem and (missed_by_children := missed_modules(report.other_events)):
            _workspace.replace_workers()
            problem = missing_module_error(missed_by_children[0])
        if may_repeat and delivery.is_resolved:
            output.discard()
            return TaskResult(has_missed_files=True)
        output.finish(None if delivery.has_miss else stdout, stderr)
        if self.workers:
            self.workers.observe(report.workers, record.get("producer"))
        if truncation := record.get("truncation"):
            print_message(f"warning: {truncation}")
        report_differences(events)
        report_missed_library_modules(optional)
        # Some of the files have arrived, so the calls cannot be repeated to find the culprit.
        results = [
            CallResult(
                problem
                or _workspace.lost_file_error(it)
                or interpret(
                    it, outputs, self.script_path, missed_by_events[it.events]
                ),
                it.seconds,
                it.kind == "suspended" and not problem,
                it.origin,
                it.attempt,
            )
            for it in report.outcomes
        ]
        return TaskResult(results, problem=problem)

    def _deliver_files(
        self, index: int, record: TaskRecord, may_repeat: bool
    ) -> _workspace.DeliveryResult:
        delivery = _workspace.deliver(
            self.connection, self.full_id, index, record, self.attached_in
        )
        # The user may fetch the files again.
        if delivery.error and not (may_repeat and delivery.is_resolved):
            self.receipt = None
        return delivery

    def _stream_tasks(self, remaining: set[int]) -> Iterator[tuple[int, TaskRecord]]:
        path = (
            f"/v1/jobs/{self.full_id}/tasks?stage=0&follow=true&from={min(remaining)}"
        )
        path += "&attached=true" if self.is_attached else ""
        with self.client.open("GET", path, timeout=None) as response:
            for line in response:
                if not line.endswith(b"\n"):
                    return
                record = json.loads(line)
                if "detail" in record:
                    raise parse_error(record)
                covered = range(record["first"], record["first"] + record["count"])
                for index in filter(remaining.__contains__, covered):
                    if len(remaining) == 1:
                        # A missing note is no reason to lose the result.
                        with contextlib.suppress(Error):
                            placement_notes.check(self)
                    remaining.remove(index)
                    yield index, record

    def _watch(self, remaining: set[int], finished: threading.Event) -> None:
        """Follow long tasks, name the nodes that are left out, and cancel if none remains."""
        running: set[int] = set()
        checked_at = time.monotonic()
        while not finished.wait(RUNNING_CHECK_SECONDS):
            # If the node stays unavailable, `finished_tasks` reports that.
            with contextlib.suppress(Error):
                running = self._follow_long_tasks(remaining, running)
                if time.monotonic() - checked_at >= PLACEMENT_CHECK_SECONDS:
                    checked_at = time.monotonic()
                    placement_notes.check(self)
                    self._cancel_if_unschedulable()

    def _new_output(self, index: int) -> TaskOutput:
        return TaskOutput(self.client, self.id, index, inherits_streams=self.would_fork)

    def _follow_long_tasks(
        self, remaining: set[int], running_before: set[int]
    ) -> set[int]:
        """Follow the tasks that are still running, and return all that are running now."""
        first = min(remaining.copy(), default=0)
        listed = self.client.get(
            f"/v1/jobs/{self.full_id}/running?stage=0&from={first}"
        )
        running = {it["task"] for it in listed["items"]}
        with self._outputs_lock:
            for index in sorted(running & running_before & remaining):
                if self.may_follow and not self.may_follow(index):
                    continue
                if index not in self._outputs:
                    self._outputs[index] = self._new_output(index)
                self._outputs[index].start_following()
        return running

    def _cancel_if_unschedulable(self) -> None:
        details = self.details()
        has_progress = details["done"] or details["failed"]
        is_outdated = self.systems is not None and not self.systems.issuperset(
            _environment.live_systems(self.client.list_nodes())
        )
        # A job that has made progress waits for its nodes to return.
        if has_progress and not is_outdated:
            return
        for reason in self.client.get(f"/v1/jobs/{self.full_id}/explain")["reasons"]:
            if is_outdated and reason["cause"] in ("no_node", "nodes_gone"):
                self._is_stranded = True
                self.cancel()
            elif reason["cause"] == "no_node":
                self.unschedulable = Error(
                    f"no node can run the calls: {reason['text']}\n"
                    "hint: run `swarm nodes` to see what the nodes offer"
                )
                self.cancel()

    def _read_stream(self, record: TaskRecord, name: str) -> bytes:
        if not (blob := record[name].get("blob")):
            return inline_content(record[name])
        size = blob["len_bytes"]
        return bytes(self.client.download_blob(blob["hash"], size, record["holders"]))

    def _expansion_error(self) -> Error:
        """Describe why the task that submits the next generation did not succeed."""
        path = f"/v1/jobs/{self.full_id}/tasks?stage={EXPANSION_STAGE}"
        return self._task_error(self.client.retry(lambda: self.client.get(path)), b"")

    def _task_error(self, record: TaskRecord, stderr: bytes) -> Error:
        """Describe a failure that affects all calls of a task."""
        status = record["status"]
        remedy = record.get("remedy", {})
        if record["state"] == "cancelled":
            return self.unschedulable or CallCancelledError("the call was cancelled")
        if remedy.get("kind") == "ship_program":
            return MissingProgramError(remedy["value"])
        text = without_records(stderr).decode(errors="replace")
        last_lines = text.splitlines()[-ERROR_OUTPUT_LINES:]
        if remedy.get("kind") == "raise_memory":
            return WorkerCrashError(with_hint("\n".join([status, *last_lines]), record))
        hint = f"hint: run `swarm explain {self.id}` to see why"
        return Error("\n".join([status, *last_lines, hint]))
