"""Decides which of an executor's batches go to servers, and which get a job of their own.

Servers have the software, files and large values of the job that started them. So they get a
batch only if its job would equal the executor's previous one, apart from the calls.

See also: `_servers` runs the batches; decision 0226.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Sequence

from ._errors import Error
from ._servers import BatchOwner, ServedBatch, ServerGroup
from ._submit import Batch, JobSubmitter, PreparedJob

# A longer batch gains little from a server.
SERVED_SECONDS_MAX = 0.5
# A node's limit on the size of a batch, and half of its limit on the number of servers.
SERVED_BYTES_MAX = 512 << 10
SERVERS_MAX = 128


class HeldSlots:
    """The servers of one executor. Only its dispatcher's thread may send batches."""

    def __init__(self, submitter: JobSubmitter) -> None:
        options = submitter.options
        self._submitter = submitter
        # A single worker's state would be lost if a job arrived before its server has ended.
        self._may_serve = not (
            options.has_side_effects or options.keep or options.max_workers == 1
        )
        self._recorded_functions: set[str] = set()
        self._latest_common_part: object = None
        self._current: ServerGroup | None = None
        self._groups: weakref.WeakSet[ServerGroup] = weakref.WeakSet()

    def suit(self, batch: Batch, seconds: float, busy_slots: int) -> bool:
        """Return whether servers are worth trying for a batch of this expected duration."""
        if self._current and self._current.is_unusable:
            self._may_serve = False
        return (
            self._may_serve
            and seconds <= SERVED_SECONDS_MAX
            and busy_slots <= SERVERS_MAX
            and self._recorded_functions.isdisjoint(call.name for call in batch)
        )

    def keep_to_jobs(self, functions: Iterable[str]) -> None:
        """Note that the results of some functions are large, or change files."""
        self._recorded_functions.update(functions)

    def send(
        self, batches: Sequence[Batch], owners: Sequence[BatchOwner], slots: int
    ) -> PreparedJob | None:
        """Give some batches to servers, or else return their job, as `prepare_job` does."""
        if self._current and self._current.is_open:
            draft = self._submitter.prepare(batches, skips_upload=True)
            if self._is_like_latest(draft) and self._add(draft, owners, slots):
                return None
        self.release()
        job = self._submitter.prepare(batches)
        is_taken = self._is_like_latest(job) and self._open(job)
        if is_taken and self._add(job, owners, slots):
            return None
        self._latest_common_part = job.common_part()
        return job

    def prepare_job(self, batches: Sequence[Batch]) -> PreparedJob:
        """Return the job of some batches, for the caller to submit."""
        self.release()
        job = self._submitter.prepare(batches)
        self._latest_common_part = job.common_part()
        return job

    def release(self) -> None:
        """End the current servers once they have run their batches."""
        if group := self._current:
            group.close()

    def cancel(self) -> None:
        """Return the waiting batches to their owners, and stop the running ones."""
        for group in self._groups.copy():
            group.cancel()

    def _is_like_latest(self, job: PreparedJob) -> bool:
        return (
            self._latest_common_part is not None
            and job.common_part() == self._latest_common_part
            and all(len(task.calls) <= SERVED_BYTES_MAX for task in job.tasks)
        )

    def _open(self, template: PreparedJob) -> bool:
        try:
            self._current = ServerGroup(self._submitter, template)
        except Error:
            return False
        # A new set, since another thread may be reading the old one.
        self._groups = self._groups | {self._current}
        return True

    def _add(self, job: PreparedJob, owners: Sequence[BatchOwner], slots: int) -> bool:
        assert self._current
        pairs = zip(job.tasks, owners, strict=True)
        batches = [ServedBatch(task.calls, owner) for task, owner in pairs]
        return self._current.add(batches, min(slots, SERVERS_MAX))
