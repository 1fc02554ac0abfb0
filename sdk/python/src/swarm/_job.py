"""The handle of a `swarm.map`, which collects the results of its job in the background.

A job ends with its process unless it is detached, but runs on if a signal other than SIGINT
kills that. A lease that the caller renews would also cancel the jobs of a laptop that sleeps.
"""

from __future__ import annotations

import contextlib
import functools
import threading
import urllib.parse
from collections.abc import Generator, Iterator, Sequence
from typing import Any, Generic, NamedTuple, TypeVar

from . import _node, _progress, _wire, _workspace
from ._capture import CapturedCall
from ._client import Submission
from ._errors import CallCancelledError, Error, print_message
from ._remote import CallResult, RemoteJob, TaskResult
from ._results import RemoteValue
from ._submit import JobSubmitter

T = TypeVar("T")

# The labels from which `job` restores a handle.
FORMAT_LABEL = "python-format"
CALLS_LABEL = "calls"
CALLS_PER_TASK_LABEL = "calls_per_task"


class Result(Generic[T]):
    """The result of one call of a `Job`.

    Attributes:
        index: The call's position in the input. Spawned calls are numbered after those.

    Example:
        >>> [result] = swarm.map(int, ["ten"]).as_completed()
        >>> result.index, type(result.error).__name__
        (0, 'ValueError')
    """

    def __init__(self, index: int, outcome: RemoteValue | BaseException) -> None:
        self.index = index
        self._outcome = outcome

    def __repr__(self) -> str:
        state = "finished" if self.error is None else f"raised {self.error!r}"
        return f"<swarm.Result of call {self.index}: {state}>"

    @property
    def error(self) -> BaseException | None:
        """The exception if the call failed, otherwise ``None``."""
        return None if isinstance(self._outcome, RemoteValue) else self._outcome

    @property
    def value(self) -> T:
        """The call's return value. A large one is downloaded on first use.

        Raises:
            Error: If the call could not run, or its value cannot be downloaded.
            BaseException: Whatever the call raised.
        """
        if not isinstance(self._outcome, RemoteValue):
            raise self._outcome
        value: T = self._outcome.load()
        return value


class Batch(NamedTuple):
    """The calls of one task.

    Attributes:
        indexes: Their positions in the input.
        calls: Empty if another process has submitted them.
    """

    indexes: range
    calls: Sequence[CapturedCall] = ()


class Job(Generic[T]):
    """The calls of one `swarm.map`.

    Iterating over a job is equivalent to `results`, and its length is the number of calls
    in the input. It can be iterated more than once. Ctrl-C during an iteration cancels the
    job, unless it is detached.

    Attributes:
        id: The job's id, for `swarm.job` and the command line. Empty if it has no calls.

    Example:
        >>> job = swarm.map(pow, [2, 3], [10, 2])
        >>> len(job), list(job)
        (2, [1024, 9])
    """

    def __init__(
        self, id: str, collector: ResultCollector, progress: bool | None = None
    ) -> None:
        self.id = id
        self._collector = collector
        self._progress = progress

    def __len__(self) -> int:
        return self._collector.call_count

    def __iter__(self) -> Iterator[T]:
        return self.results()

    def __repr__(self) -> str:
        results = list(self._collector.results)
        failed = sum(result.error is not None for result in results)
        total = "" if self._collector.is_dynamic else f" of {len(self)}"
        counts = f"{len(results)}{total} calls finished"
        return (
            f"<swarm.Job {self.id}: {counts}{f', {failed} failed' if failed else ''}>"
        )

    def results(self) -> Iterator[T]:
        """Iterate over the return values in input order, waiting for each.

        Yields:
            Each call's return value. Those of spawned calls come last.

        Raises:
            Error: If a call could not run, or the local node is unavailable.
            BaseException: Whatever a call raised, once the iteration reaches that call.
        """
        buffered: dict[int, RemoteValue | BaseException] = {}
        next_index = 0
        with contextlib.closing(self._arrivals()) as arrivals:
            for result in arrivals:
                buffered[result.index] = result._outcome
                while next_index in buffered:
                    yield Result[T](next_index, buffered.pop(next_index)).value
                    next_index += 1

    def as_completed(self) -> Iterator[Result[T]]:
        """Iterate over the results in order of completion.

        Yields:
            A `Result` for each call, whether it succeeded or failed.

        Raises:
            Error: If the local node is unavailable.
        """
        yield from self._arrivals()

    def done(self) -> bool:
        """Check for completion without waiting.

        Returns:
            Whether all calls have finished, failed or been cancelled.
        """
        return self._collector.wait(timeout=0)

    def cancel(self) -> None:
        """Cancel the job. Its running calls are killed.

        The calls that have not finished fail with `CallCancelledError`.

        Raises:
            Error: If the node rejects the request or is unavailable.
        """
        self._collector.cancel()

    def _arrivals(self) -> Generator[Result[T], None, None]:
        collector = self._collector
        collector.is_read = True
        total = None if collector.is_dynamic else len(self)
        position = 0
        name = self.id.rpartition("-")[0]
        with _progress.progress_bar(name, total, self._progress) as show_progress:
            while True:
                try:
                    arrived = collector.wait_for_results(position)
                except KeyboardInterrupt:
                    if not collector.is_detached:
                        self.cancel()
                    raise
                if not arrived:
                    return
                position += len(arrived)
                show_progress(position)
                # Copies keep the loaded values from accumulating in the collector.
                yield from (Result(it.index, unloaded(it._outcome)) for it in arrived)


class ResultCollector:
    """Follows a job, and the jobs that derive from it, on background threads.

    Attributes:
        results: In order of arrival.
        is_read: Whether the user has looked at the results, or has cancelled the calls.
    """

    def __init__(
        self,
        call_count: int,
        submitter: JobSubmitter | None = None,
        *,
        is_dynamic: bool = False,
        is_detached: bool = False,
    ) -> None:
        self.call_count = call_count
        self.is_dynamic = is_dynamic
        self.is_detached = is_detached
        self.results: list[Result[Any]] = []
        self.is_read = False
        self._submitter = submitter
        self._changed = threading.Condition()
        self._jobs: dict[str, RemoteJob] = {}
        self._submissions: set[Submission] = set()
        self._failure: Exception | None = None
        self._is_cancelled = False
        self._spawned_count = 0
        # For each call that waits in a gather, its result if it is never resumed.
        self._suspended: dict[_wire.CallOrigin, Result[Any]] = {}

    def follow(
        self, job: RemoteJob, batches: Sequence[Batch], repeat_count: int = 0
    ) -> None:
        """Start collecting the results of a job that has a task for each batch.

        `repeat_count` says how often its calls have missed files before.
        """
        with self._changed:
            self._jobs[job.id] = job
            if not self.is_detached:
                _node.state.unfinished.add(self)
        run = functools.partial(self._run, job, dict(enumerate(batches)), repeat_count)
        if not _node.start_thread(run):
            run()

    def wait(self, timeout: float | None = None) -> bool:
        """Wait until all results have arrived, and return whether they have."""
        with self._changed:
            return self._changed.wait_for(lambda: not self._jobs, timeout)

    def wait_for_results(self, start: int) -> list[Result[Any]]:
        """Return the results from a position on. The list is empty only at the end."""
        with self._changed:
            self._changed.wait_for(lambda: len(self.results) > start or not self._jobs)
            if len(self.results) == start and self._failure:
                raise self._failure
            return self.results[start:]

    def cancel(self) -> None:
        """Cancel all jobs."""
        with self._changed:
            self.is_read = self._is_cancelled = True
            jobs = list(self._jobs.values())
            submissions = list(self._submissions)
        for submission in submissions:
            submission.cancel()
        for job in jobs:
            job.cancel()

    def _run(
        self, job: RemoteJob, batches: dict[int, Batch], repeat_count: int
    ) -> None:
        try:
            if missed := self._collect(job, batches, repeat_count):
                self._submit_again(missed, repeat_count + 1)
            if self.is_dynamic:
                self._follow_generations(job)
        except Exception as error:
            self._failure = error
            if not self.is_detached:
                with contextlib.suppress(Error):
                    job.cancel()
        finally:
            self._finish(job)

    def _collect(
        self, job: RemoteJob, batches: dict[int, Batch], repeat_count: int
    ) -> list[Batch]:
        """Add the results of a job's tasks, and return the batches that need more files."""
        submitter = self._submitter
        may_repeat = submitter is not None and submitter.may_repeat(repeat_count)
        missed: list[Batch] = []
        accepted_count = 0
        is_stopped = False
        for index, record in job.finished_tasks():
            batch = batches.pop(index)
            if is_stopped and record["state"] == "cancelled":
                missed.append(batch)
                continue
            call_count = len(batch.calls) if submitter and not self.is_dynamic else 1
            task = job.read_task(index, record, call_count, may_repeat=may_repeat)
            if task.has_missed_files:
                missed.append(batch)
                if submitter and not submitter.options.keep:
                    job.note_repeated(record)
            elif task.needs_isolation(call_count) and not self._is_cancelled:
                singles = zip(batch.indexes, batch.calls, strict=True)
                self._submit_again(
                    [Batch(range(it, it + 1), [call]) for it, call in singles],
                    repeat_count,
                )
            else:
                accepted_count += 1
                self._add(index, batch.indexes, task)
            # The remaining tasks would probably miss the same files.
            is_hopeless = may_repeat and len(missed) > max(1, accepted_count)
            if batches and not is_stopped and is_hopeless:
                is_stopped = True
                job.client.retry(job.cancel)
        return sorted(missed, key=lambda it: it.indexes.start)

    def _submit_again(self, batches: Sequence[Batch], repeat_count: int) -> None:
        assert self._submitter
        submission = Submission(self._submitter.connection.client)
        with self._changed:
            self._submissions.add(submission)
            is_cancelled = self._is_cancelled
        if is_cancelled:
            submission.cancel()
        try:
            prepared = self._submitter.prepare(
                [batch.calls for batch in batches],
                max_parallel=self._submitter.options.max_workers,
            )
            job = self._submitter.post(prepared, submission)
        except CallCancelledError as error:
            indexes = (index for batch in batches for index in batch.indexes)
            self._publish([Result(index, error) for index in indexes])
        else:
            self.follow(job, batches, repeat_count)
        finally:
            with self._changed:
                self._submissions.remove(submission)

    def _follow_generations(self, first: RemoteJob) -> None:
        """Collect the results of resumed calls, and of spawned ones in order of arrival."""
        generation = first
        while successor := self._next_generation(generation):
            generation = successor
            for index, record in generation.finished_tasks():
                is_spawned = index >= generation.fork_join_tasks
                is_repeated = not is_spawned and record["state"] != "done"
                task = generation.read_task(index, record, is_repeated=is_repeated)
                if is_spawned:
                    self._add_spawned(generation.first_task + index, task)
                elif not is_repeated:
                    self._add_resumed(task)
        self._publish(list(self._suspended.values()))

    def _next_generation(self, job: RemoteJob) -> RemoteJob | None:
        """Return the job that continues another. If that has ended early, fail its calls."""
        try:
            return job.next_generation()
        except Error as error:
            for origin, waiting in self._suspended.items():
                self._suspended[origin] = Result(waiting.index, error)
            is_reported = any(
                isinstance(it.error, CallCancelledError) for it in self.results
            )
            if self._suspended or is_reported:
                return None
            raise  # spawned calls may be missing

    def _add_spawned(self, number: int, task: TaskResult) -> None:
        start = self.call_count + self._spawned_count
        # The number of calls in a task that failed as a whole is unknown.
        count = len(task.calls) or 1
        self._spawned_count += count
        self._add(number, range(start, start + count), task)

    def _add_resumed(self, task: TaskResult) -> None:
        # The children among its calls have no result in which to report a conflict.
        if error := task.error or task.problem:
            raise error
        results = []
        for call in task.calls:
            # A call is unknown if the task that suspended it has been reported as failed.
            if call.origin and (waiting := self._suspended.pop(call.origin, None)):
                results.append(Result[Any](waiting.index, call.result))
        self._publish(results)

    def _add(self, number: int, indexes: range, task: TaskResult) -> None:
        """Add the results of the task with this number across all generations."""
        calls = [CallResult(task.error)] * len(indexes) if task.error else task.calls
        results = []
        for position, (index, call) in enumerate(zip(indexes, calls, strict=True)):
            if call.is_suspended:
                self._suspended[number, position] = Result(index, call.result)
            else:
                results.append(Result[Any](index, call.result))
        self._publish(results)

    def _publish(self, results: Sequence[Result[Any]]) -> None:
        with self._changed:
            self.results += results
            self._changed.notify_all()

    def _finish(self, job: RemoteJob) -> None:
        with self._changed:
            del self._jobs[job.id]
            if not self._jobs:
                errors = [it.error for it in self.results if it.error is not None]
                errors += [self._failure] if self._failure else []
                if errors and not (self.is_read or self.is_detached):
                    report = functools.partial(self._report_unread, errors)
                    _node.state.exit_callbacks.append(report)
                _node.state.unfinished.discard(self)
            self._changed.notify_all()

    def _report_unread(self, errors: Sequence[BaseException]) -> None:
        if not self.is_read:
            print_message(
                f"warning: {len(errors)} of {self.call_count} calls failed, and their "
                f"results were never read; the first raised {errors[0]!r}"
            )


def unloaded(outcome: RemoteValue | BaseException) -> RemoteValue | BaseException:
    if isinstance(outcome, RemoteValue):
        return RemoteValue(outcome.payload, outcome.outputs)
    return outcome


def split_into_batches(
    call_count: int, calls_per_task: int, calls: Sequence[CapturedCall] = ()
) -> list[Batch]:
    """Return the batch of each task of a job."""
    everything = range(call_count)
    starts = range(0, call_count, calls_per_task)
    slices = (slice(start, start + calls_per_task) for start in starts)
    return [Batch(everything[part], calls[part]) for part in slices]


def job(id: str) -> Job[Any]:
    """Reconnect to a job that was submitted earlier, possibly from another machine.

    What the calls printed is shown again. Their files go below the working directory, unless
    they have been delivered there before. Ctrl-C does not cancel such a job.

    Args:
        id: The job's id, as in `Job.id`.

    Returns:
        A handle for reading the job's results or cancelling it.

    Raises:
        Error: If the job does not exist, was not submitted by `swarm.map` or allows
            volunteers, or the local node is unavailable.

    Example:
        >>> job_id = swarm.map(abs, [-1, -2], detach=True).id
        >>> list(swarm.job(job_id))
        [1, 2]
    """
    connection = _node.connect()
    path = f"/v1/jobs/{urllib.parse.quote(id, safe='')}"
    details = connection.client.retry(lambda: connection.client.get(path))
    job_id = details["id"]
    labels = details["labels"]
    if labels.get(FORMAT_LABEL) != _wire.FORMAT_VERSION:
        raise Error(
            f"{job_id} was not submitted by `swarm.map` of this version\n"
            f"hint: run `swarm get {job_id}` to download its outputs"
        )
    if details.get("volunteers"):
        raise Error(
            f"{job_id} allows volunteers, and unpickling their results could run any code\n"
            f"hint: run `swarm get {job_id}` to download its outputs as files"
        )
    call_count = int(labels[CALLS_LABEL])
    batches = split_into_batches(call_count, int(labels[CALLS_PER_TASK_LABEL]))
    is_dynamic = len(details["stages"]) > 1
    collector = ResultCollector(call_count, is_dynamic=is_dynamic, is_detached=True)
    directory = _workspace.working_directory()
    remote_job = RemoteJob(
        connection, job_id, details["job"], len(batches), attached_in=directory
    )
    collector.follow(remote_job, batches)
    return Job(job_id, collector)
