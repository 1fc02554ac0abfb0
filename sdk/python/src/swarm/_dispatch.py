"""An executor's queue: holds calls until the swarm has room, and sends them in batches.

Invariants:
- A call stays here, where it can be cancelled, until it is about to start.
- Only the dispatcher's thread submits jobs, so calls are sent in order.
- No future is completed while the lock is held, because its callbacks may submit calls.

Calls wait here because cancelling single tasks in the core would need a new replicated fact, and
a round trip in `Future.cancel`. So do calls with futures as arguments: a dependency between jobs
would tie each to the expiry and the failures of earlier ones.

See also: `_held_slots` spares short batches their jobs.
"""

from __future__ import annotations

import collections
import contextlib
import functools
import math
import threading
import time
from collections.abc import Iterable
from concurrent.futures import CancelledError
from dataclasses import dataclass, field
from typing import Any

from . import _node
from ._capture import CapturedCall
from ._client import Submission
from ._errors import CallCancelledError, Error
from ._future import Future
from ._held_slots import HeldSlots
from ._remote import RemoteJob, TaskRecord, TaskResult
from ._results import InitializerError
from ._servers import BatchOwner
from ._submit import JobSubmitter, PreparedJob

# A slot has a task waiting behind the one that it runs.
TASKS_PER_SLOT = 2
# More tasks are sent if they are short: up to this many, and this much work, per slot.
SHORT_TASKS_PER_SLOT = 16
LOOKAHEAD_SECONDS = 1
# Short calls are batched into tasks of about this duration. A task has 4 ms of overhead.
TARGET_BATCH_SECONDS = 0.15
BATCH_CALLS_MAX = 2000
# A call that waits for only one future joins its batch, with up to this many before it.
CHAINED_CALLS_MAX = 64
# Calls are batched only while this many batches per slot remain, so that a call that is
# unexpectedly slow holds up few others.
QUEUED_BATCHES_PER_SLOT = 6
# While all slots are busy and calls keep arriving, they are collected for up to this long. Small
# batches would take the interpreter from the loop that submits them.
COLLECTING_SECONDS_MAX = 0.1
ARRIVAL_GAP_SECONDS = 0.002
# A worker hands back the rest of a batch that has taken this long.
BATCH_SECONDS_MAX = 1
# Each job in flight has a connection to the node, which accepts 512.
JOBS_IN_FLIGHT_MAX = 128
# The weight of the latest call in the estimated duration of a function's calls.
ESTIMATE_WEIGHT = 0.2


@dataclass(eq=False)
class QueuedCall:
    """A call with its future.

    Attributes:
        runs_alone: Whether it was in a batch that failed as a whole.
        repeat_count: How often it has been in a batch that missed files.
        needs_job: Whether servers have returned it without a result.
    """

    call: CapturedCall
    future: Future[Any]
    runs_alone: bool = False
    repeat_count: int = 0
    needs_job: bool = False


@dataclass(eq=False)
class Task:
    """A batch of calls, and how long it is expected to take.

    Attributes:
        followers: The calls that get the result of the call before them.
    """

    calls: list[QueuedCall]
    seconds: float
    followers: set[QueuedCall] = field(default_factory=set)


class Dispatcher:
    """Runs the calls of one executor. Threads may share it."""

    def __init__(self, submitter: JobSubmitter) -> None:
        self.submitter = submitter
        self.broken: InitializerError | None = None
        self._changed = threading.Condition()
        self._ready: collections.deque[QueuedCall] = collections.deque()
        # The calls that wait for futures among their arguments, and for how many.
        self._blocked: dict[QueuedCall, int] = {}
        # For a future, the first call that waits for no other.
        self._followers: dict[Future[Any], QueuedCall] = {}
        self._in_flight: set[Task] = set()
        self._jobs: dict[str, RemoteJob] = {}
        self._seconds_by_function: dict[str, float] = {}
        self._is_dispatching = False
        self._submission: Submission | None = None
        # Counts the calls of `cancel`, so that calls which return afterwards are dropped.
        self._cancellations = 0
        self._accepts_returns = True
        self.held_slots = HeldSlots(submitter)
        self._served_count = 0

    def add(self, queued: QueuedCall) -> None:
        """Queue a call. It waits until the futures among its arguments are done."""
        dependencies = queued.call.futures.values()
        with self._changed:
            _node.state.unfinished.add(self)
            if dependencies:
                self._blocked[queued] = len(dependencies)
                if len(dependencies) == 1:
                    self._followers.setdefault(next(iter(dependencies)), queued)
            else:
                self._ready.append(queued)
                if self._is_dispatching:
                    return
        if dependencies:
            queued.future._when_done(functools.partial(self._on_blocked_done, queued))
        for dependency in dependencies:
            dependency._when_done(functools.partial(self._on_dependency, queued))
        self._wake()

    def wait(self, timeout: float | None = None) -> bool:
        """Wait until all futures are done, and return whether they are."""
        with self._changed:
            return self._changed.wait_for(self._is_idle, timeout)

    def cancel_waiting(self, *, is_final: bool = False) -> None:
        """Cancel the calls that have not started. If `is_final`, also those handed back."""
        with self._changed:
            waiting = [*self._blocked, *self._ready]
            self._blocked.clear()
            self._ready.clear()
            self._accepts_returns &= not is_final
        cancel_all(waiting)
        self._wake()

    def cancel(self) -> None:
        """Cancel the waiting calls, and stop the running ones."""
        self.cancel_waiting()
        with self._changed:
            self._cancellations += 1
            submission = self._submission
            jobs = list(self._jobs.values())
        self.held_slots.cancel()
        if submission:
            submission.cancel()
        for job in jobs:
            with contextlib.suppress(Error):
                job.cancel()

    def _is_idle(self) -> bool:
        is_running = self._jobs or self._served_count
        return not (self._ready or self._blocked or is_running or self._is_dispatching)

    def _on_blocked_done(self, queued: QueuedCall) -> None:
        with self._changed:
            was_blocked = self._blocked.pop(queued, None)
        if was_blocked:
            cancel_all([queued])
            self._wake()

    def _on_dependency(self, queued: QueuedCall) -> None:
        # A failed dependency is handled on the dispatcher's thread. Doing it here would
        # recurse through a long chain of calls.
        with self._changed:
            if len(queued.call.futures) == 1:
                self._followers.pop(next(iter(queued.call.futures.values())), None)
            if queued not in self._blocked:
                return
            self._blocked[queued] -= 1
            if self._blocked[queued] == 0:
                del self._blocked[queued]
                self._ready.append(queued)
        self._wake()

    def _wake(self) -> None:
        """Start the dispatcher's thread if there is work for it, and notify all waiters."""
        with self._changed:
            must_start = bool(self._ready) and not self._is_dispatching
            self._is_dispatching |= must_start
            if self._is_idle():
                _node.state.unfinished.discard(self)
            self._changed.notify_all()
        if must_start and not _node.start_thread(self._dispatch):
            self._dispatch()

    def _dispatch(self) -> None:
        """Submit jobs until no call is ready."""
        while True:
            with self._changed:
                if not self._ready:
                    self._is_dispatching = False
                    break
            try:
                self._dispatch_once()
            except Exception as error:
                self._fail_ready(error)
        self._wake()

    def _dispatch_once(self) -> None:
        slots = self.submitter.count_slots()
        submission = Submission(self.submitter.connection.client)
        is_burst = self._collect_burst(slots)
        failed: list[tuple[QueuedCall, BaseException]] = []
        with self._changed:
            if self._ready and not self._has_room(slots):
                # The timeout lets new nodes be noticed.
                self._changed.wait(LOOKAHEAD_SECONDS)
                return
            tasks = self._take_tasks(slots, failed, is_burst=is_burst)
            cancellations = self._cancellations
            self._submission = submission if tasks else None
        if tasks:
            self._start(tasks, slots, submission, cancellations)
        for queued, error in failed:
            queued.future._resolve(error)

    def _collect_burst(self, slots: int) -> bool:
        """Wait while a loop is submitting calls, and return whether one is."""
        deadline = time.monotonic() + COLLECTING_SECONDS_MAX
        count = first_count = len(self._ready)
        while (count > 1 and len(self._in_flight) >= slots) or count > first_count:
            time.sleep(ARRIVAL_GAP_SECONDS)
            previous, count = count, len(self._ready)
            if count <= previous:
                break
            if time.monotonic() > deadline:
                return True
        return False

    def _task_limits(self, slots: int) -> tuple[int, int]:
        """Return how many tasks may be in flight: of any duration, and of short ones."""
        max_workers = self.submitter.options.max_workers
        if max_workers and max_workers < slots:
            return max_workers, max_workers
        # Tasks do not always start in order, which a single worker must guarantee.
        if max_workers == 1:
            return 1, 1
        return TASKS_PER_SLOT * slots, SHORT_TASKS_PER_SLOT * slots

    def _has_room(self, slots: int) -> bool:
        limit, _ = self._task_limits(slots)
        # In a large swarm, waiting for more room yields fewer and larger jobs.
        job_size_min = limit * len(self._jobs) // JOBS_IN_FLIGHT_MAX
        is_room = limit - len(self._in_flight) > job_size_min
        return is_room and len(self._jobs) < JOBS_IN_FLIGHT_MAX

    def _take_tasks(
        self,
        slots: int,
        failed: list[tuple[QueuedCall, BaseException]],
        *,
        is_burst: bool,
    ) -> list[Task]:
        """Move calls in flight. Those that cannot run are added to `failed` instead."""
        limit, short_limit = self._task_limits(slots)
        batches = (1 if is_burst else QUEUED_BATCHES_PER_SLOT) * min(slots, limit)
        size_max = min(BATCH_CALLS_MAX, max(1, len(self._ready) // batches))
        seconds = sum(task.seconds for task in self._in_flight)
        tasks = []
        while self._ready and len(self._in_flight) < short_limit:
            is_short = (
                seconds + self._estimate(self._ready[0]) <= slots * LOOKAHEAD_SECONDS
            )
            if len(self._in_flight) >= limit and not is_short:
                break
            task = self._take_batch(size_max, failed)
            if task.calls:
                tasks.append(task)
                self._in_flight.add(task)
                seconds += task.seconds
        return tasks

    def _take_batch(
        self, size_max: int, failed: list[tuple[QueuedCall, BaseException]]
    ) -> Task:
        task = Task([], seconds=0)
        while self._ready and len(task.calls) < size_max:
            queued = self._ready[0]
            estimate = self._estimate(queued)
            if task.calls and task.seconds + estimate > TARGET_BATCH_SECONDS:
                break
            self._ready.popleft()
            if not queued.future.set_running_or_notify_cancel():
                continue
            if (error := self.broken or dependency_error(queued.call)) is not None:
                failed.append((queued, error))
            else:
                task.calls.append(queued)
                task.seconds += estimate
                self._take_followers(task)
        return task

    def _take_followers(self, task: Task) -> None:
        """Add the chain of short calls that waits for a task's last one, to save round trips."""
        for _ in range(CHAINED_CALLS_MAX):
            follower = self._followers.get(task.calls[-1].future)
            if not follower or follower not in self._blocked:
                return
            if task.seconds + self._estimate(follower) > TARGET_BATCH_SECONDS:
                return
            del self._blocked[follower]
            if not follower.future.set_running_or_notify_cancel():
                return
            task.calls.append(follower)
            task.followers.add(follower)
            task.seconds += self._estimate(follower)

    def _estimate(self, queued: QueuedCall) -> float:
        """Return the expected seconds of a call. Infinity keeps it out of any batch."""
        if queued.runs_alone:
            return math.inf
        return self._seconds_by_function.get(queued.call.name, math.inf)

    def _start(
        self, tasks: list[Task], slots: int, submission: Submission, cancellations: int
    ) -> None:
        """Give some tasks to servers if they suit them, and otherwise submit them as a job."""
        try:
            if not (prepared := self._serve_or_prepare(tasks, slots, cancellations)):
                return
            job = self.submitter.post(prepared, submission)
            with self._changed:
                self._jobs[job.id] = job
        except Exception as error:
            self._fail_tasks(tasks, error)
            return
        finally:
            with self._changed:
                self._submission = None
        follow = functools.partial(
            self._follow, job, dict(enumerate(tasks)), cancellations
        )
        if not _node.start_thread(follow):
            follow()

    def _serve_or_prepare(
        self, tasks: list[Task], slots: int, cancellations: int
    ) -> PreparedJob | None:
        """Return the job of some tasks, unless servers have taken them."""
        batches = [[queued.call for queued in task.calls] for task in tasks]
        busy_slots = min(slots, len(self._in_flight))
        needs_job = any(queued.needs_job for task in tasks for queued in task.calls)
        if needs_job or not all(
            self.held_slots.suit(batch, task.seconds, busy_slots)
            for batch, task in zip(batches, tasks, strict=True)
        ):
            return self.held_slots.prepare_job(batches)
        owners = [
            BatchOwner(
                functools.partial(self._receive_served, task, cancellations),
                functools.partial(self._give_up_served, task, cancellations),
            )
            for task in tasks
        ]
        # Results may come before these are counted, but this thread keeps the executor busy.
        if prepared := self.held_slots.send(batches, owners, slots):
            return prepared
        self._count_served(len(tasks))
        if cancellations != self._cancellations:
            self.held_slots.cancel()
        return None

    def _count_served(self, change: int) -> None:
        with self._changed:
            self._served_count += change
        self._wake()

    def _receive_served(
        self,
        task: Task,
        cancellations: int,
        job: RemoteJob,
        index: int,
        record: TaskRecord,
    ) -> None:
        if not record.get("is_streamed"):
            self.held_slots.keep_to_jobs(it.call.name for it in task.calls)
        try:
            self._receive(task, job, index, record, cancellations)
        except Exception as error:
            self._fail_tasks([task], error)
        self._count_served(-1)

    def _give_up_served(
        self, task: Task, cancellations: int, error: Exception | None
    ) -> None:
        if error:
            self._fail_tasks([task], error)
        else:
            for queued in task.calls:
                queued.needs_job = True
            self._finish_task(task, TaskResult(), cancellations)
        self._count_served(-1)

    def _follow(
        self, job: RemoteJob, tasks: dict[int, Task], cancellations: int
    ) -> None:
        try:
            for index, record in job.finished_tasks():
                self._receive(tasks[index], job, index, record, cancellations)
                del tasks[index]
        except Exception as error:
            with contextlib.suppress(Error):
                job.cancel()
            self._fail_tasks(list(tasks.values()), error)
        finally:
            with self._changed:
                del self._jobs[job.id]
            self._wake()

    def _receive(
        self,
        task: Task,
        job: RemoteJob,
        index: int,
        record: TaskRecord,
        cancellations: int,
    ) -> None:
        repeat_count = max(queued.repeat_count for queued in task.calls)
        may_repeat = self.submitter.may_repeat(repeat_count)
        shared = self.submitter.shared_objects
        has_effects = bool(
            shared and any(shared.has_effects(it.call.id) for it in task.calls)
        )
        result = job.read_task(
            index,
            record,
            len(task.calls),
            may_repeat=may_repeat,
            has_effects=has_effects,
        )
        if result.has_missed_files and not self.submitter.options.keep:
            job.note_repeated(record)
        self._finish_task(task, result, cancellations)

    def _finish_task(self, task: Task, result: TaskResult, cancellations: int) -> None:
        finished = list(zip(task.calls, result.calls, strict=False))
        unfinished = task.calls[len(finished) :]
        if result.error and not result.needs_isolation(len(task.calls)):
            self._fail_tasks([task], result.error)
            return
        for queued in unfinished:
            queued.runs_alone |= bool(result.error)
            queued.repeat_count += result.has_missed_files
            queued.future._return_to_pending()
        with self._changed:
            self._in_flight.remove(task)
            for queued, call in finished:
                self._record_duration(queued.call.name, call.seconds)
                if isinstance(call.result, InitializerError):
                    self.broken = call.result
            is_accepted = self._accepts_returns and cancellations == self._cancellations
            if is_accepted:
                self._blocked |= {it: 1 for it in unfinished if it in task.followers}
                ready = [it for it in unfinished if it not in task.followers]
                self._ready.extendleft(reversed(ready))
        self._wake()
        for queued, call in finished:
            # The result that a follower has used may have failed to arrive here.
            error = dependency_error(queued.call) if queued in task.followers else None
            if shared := self.submitter.shared_objects:
                repetition = shared.finish_call(queued.call.id, call.attempt)
                # A call that has failed keeps its own error.
                if error is None and not isinstance(call.result, BaseException):
                    error = repetition
            queued.future._resolve(call.result if error is None else error)
        if not is_accepted:
            cancel_all(unfinished)

    def _record_duration(self, name: str, seconds: float) -> None:
        previous = self._seconds_by_function.get(name, seconds)
        self._seconds_by_function[name] = previous + ESTIMATE_WEIGHT * (
            seconds - previous
        )

    def _fail_tasks(self, tasks: list[Task], error: Exception) -> None:
        with self._changed:
            self._in_flight.difference_update(tasks)
        self._wake()
        for task in tasks:
            for queued in task.calls:
                queued.future._resolve(error)

    def _fail_ready(self, error: Exception) -> None:
        with self._changed:
            calls = list(self._ready)
            self._ready.clear()
        for queued in calls:
            if queued.future.set_running_or_notify_cancel():
                queued.future._resolve(error)


def cancel_all(calls: Iterable[QueuedCall]) -> None:
    """Cancel calls that have left the queue, and wake `concurrent.futures.wait`."""
    for queued in calls:
        if queued.future.cancel():
            queued.future.set_running_or_notify_cancel()


def dependency_error(call: CapturedCall) -> BaseException | None:
    """Wait for the futures among a call's arguments, and return the first one's error."""
    for future in call.futures.values():
        try:
            error = future._error()
        except CancelledError:
            return CallCancelledError(
                "a future among the call's arguments was cancelled"
            )
        if error is not None:
            return error
    return None
