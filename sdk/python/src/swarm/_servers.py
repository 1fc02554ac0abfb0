"""Runs short batches on slots that their executor holds, without a job for each.

Invariant: a batch that gets no result here goes back to its executor, which sends it as a job.
So nothing fails because servers cannot be submitted or reached.

See also: `_routing` makes the decisions, and the node's `call_routers` is the other side.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import json
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from . import _node, _wire
from ._client import DuplexRequest, Submission
from ._errors import Error
from ._remote import RemoteJob, TaskRecord
from ._routing import Router, ServerId
from ._submit import EncodedTask, JobSubmitter, PreparedJob

# The label by which a job's tasks find their router.
ROUTER_LABEL = "call-router"
# A node ends a server after a batch that has taken this long, so what it prints is that batch's.
LAST_BATCH_SECONDS = 0.75
# How long an exiting process waits for its servers' jobs, which it then reports as delivered.
EXIT_TIMEOUT_SECONDS = 1


class BatchOwner(NamedTuple):
    """What is told of a batch's end, by one call of either function.

    Attributes:
        receive: Gets the result, as a task of the server's job.
        give_up: Gets the error if there is no result, or ``None`` if the calls need a job.
    """

    receive: Callable[[RemoteJob, int, TaskRecord], None]
    give_up: Callable[[Exception | None], None]


@dataclass(eq=False)
class ServedBatch:
    """The encoded calls of a task, and when a server first got them."""

    calls: bytes
    owner: BatchOwner
    sent_at: float = 0


class ServerGroup:
    """The servers for batches whose jobs would differ only in their calls. Threads may share it.

    Attributes:
        is_unusable: Whether a server could not be submitted, or has not reached this process.

    Raises:
        Error: If the node is unavailable, or of an older version.
    """

    def __init__(self, submitter: JobSubmitter, template: PreparedJob) -> None:
        self.is_unusable = False
        self._submitter = submitter
        self._template = template
        self._pid = os.getpid()
        self._lock = threading.RLock()
        self._router = Router[ServedBatch]()
        self._jobs: dict[str, RemoteJob] = {}
        self._slots = 1
        self._finished = threading.Event()
        self._request = DuplexRequest(submitter.connection.client, "/v1/call-routers")
        self._router_id = json.loads(self._request.read_line())["router"]
        self._groups = _node.state.slot_holders
        self._groups.add(self)
        if not _node.start_thread(self._read_events):
            self._disconnect()

    @property
    def is_open(self) -> bool:
        """Whether it takes batches. The copy in a fork has no threads."""
        return self._pid == os.getpid() and not self._router.is_closed

    def add(self, batches: Sequence[ServedBatch], slots: int) -> bool:
        """Run some batches on up to this many slots. Returns whether it has taken them."""
        with self._routing() as router:
            if router.is_closed:
                return False
            self._slots = slots
            router.add(batches)
            return True

    def release_idle(self) -> None:
        """Let other tasks have the slots of the servers that wait for a batch."""
        with self._routing() as router:
            router.release_idle()

    def close(self) -> None:
        """End the servers once they have run the batches that it has taken."""
        if self.is_open:
            with self._routing() as router:
                router.close()

    def finish(self) -> None:
        """Close, and wait briefly for the servers to end."""
        self.close()
        self._finished.wait(EXIT_TIMEOUT_SECONDS)

    def cancel(self) -> None:
        """Return the waiting batches, and stop the running ones."""
        with self._routing() as router:
            router.abandon()
            busy = {it.id[0] for it in router.servers.values() if it.batch}
            jobs = [self._jobs[job_id] for job_id in busy]
        for job in jobs:
            with contextlib.suppress(Error):
                job.cancel()

    @contextlib.contextmanager
    def _routing(self) -> Iterator[Router[ServedBatch]]:
        """Lock the router, and afterwards do what it has decided."""
        router = self._router
        with self._lock:
            yield router
            commands, router.commands = router.commands, []
            returned, router.returned = router.returned, []
            self._send(commands)
            count = router.request_servers(self._slots)
            if router.is_finished:
                router.close()
                self._request.interrupt()
                self._jobs.clear()
                self._groups.discard(self)
                self._finished.set()
        if count and not _node.start_thread(lambda: self._run_servers(count)):
            self._give_up_submission()
        for batch in returned:
            run_in_background(functools.partial(batch.owner.give_up, None))

    def _send(self, commands: Sequence[tuple[int, ServedBatch | None]]) -> None:
        for stream, batch in commands:
            if batch:
                batch.sent_at = batch.sent_at or time.monotonic()
            command = {"stream": stream, "batch": batch and batch.calls.hex()}
            self._request.write_line(json.dumps(command).encode())

    def _read_events(self) -> None:
        try:
            with contextlib.suppress(Error):
                while True:
                    self._on_event(json.loads(self._request.read_line()))
        finally:
            self._disconnect()

    def _disconnect(self) -> None:
        self._request.interrupt()
        with self._routing() as router:
            self._request.close()
            router.on_disconnected()

    def _on_event(self, event: dict[str, Any]) -> None:
        finished = None
        with self._routing() as router:
            if event["event"] == "opened":
                router.on_opened(event["stream"], (event["job"], event["task"]))
            elif event["event"] == "closed":
                router.on_closed(event["stream"])
            elif finished := router.on_finished(
                event["stream"], is_last=event["is_last"]
            ):
                (job_id, index), batch = finished
                job = self._jobs[job_id]
        if finished:
            record = to_task_record(event)
            run_in_background(lambda: batch.owner.receive(job, index, record))

    def _run_servers(self, count: int) -> None:
        """Submit a job of servers, and follow it."""
        submission = Submission(self._submitter.connection.client)
        try:
            job = self._submitter.post(self._job_of_servers(count), submission, self)
        except Exception:
            self._give_up_submission()
            return
        job_id, remaining = job.full_id, set(range(count))
        job.may_follow = lambda index: self._has_last_batch((job_id, index))
        with self._routing() as router:
            self._jobs = {it: self._jobs[it] for it, _ in router.servers}
            self._jobs[job_id] = job
            router.on_submitted(job_id, count)
        try:
            for index, record in job.finished_tasks():
                remaining.remove(index)
                self._on_ended(job, index, record)
        except Exception as error:
            self._request.interrupt()
            with self._routing() as router:
                router.abandon()
                lost = [
                    router.on_ended((job_id, it), has_outcome=True) for it in remaining
                ]
            for batch in filter(None, lost):
                batch.owner.give_up(error)

    def _job_of_servers(self, count: int) -> PreparedJob:
        template = self._template
        # A node that cannot reach the router runs the task's own calls, so it has none.
        task = EncodedTask(template.encode([]).calls, template.tasks[0].files)
        labels = {**template.definition["labels"], ROUTER_LABEL: self._router_id}
        definition = {**template.definition, "labels": labels}
        return dataclasses.replace(
            template, definition=definition, tasks=[task] * count
        )

    def _give_up_submission(self) -> None:
        self.is_unusable = True
        with self._routing() as router:
            router.abandon()
            router.on_submitted("", 0)

    def _on_ended(self, job: RemoteJob, index: int, record: TaskRecord) -> None:
        server_id = (job.full_id, index)
        has_result = record.get("inline_result") or record["outputs"]
        has_outcome = bool(has_result) or record["state"] != "done"
        with self._routing() as router:
            if has_outcome:
                has_started = router.servers[server_id].has_connected
                self.is_unusable |= not (has_started or router.is_closed)
                # Later calls may change the files of this one, which is a conflict within a job.
                router.abandon()
            batch = router.on_ended(server_id, has_outcome=has_outcome)
        if batch:
            run_in_background(lambda: batch.owner.receive(job, index, record))

    def _has_last_batch(self, server_id: ServerId) -> bool:
        server = self._router.servers.get(server_id)
        batch = server.batch if server else None
        return bool(batch and time.monotonic() - batch.sent_at > LAST_BATCH_SECONDS)


def run_in_background(target: Callable[[], None]) -> None:
    """Run what resolves futures on a thread of its own, since a callback may wait for others."""
    if not _node.start_thread(target):
        target()


def to_task_record(result: dict[str, Any]) -> TaskRecord:
    """Describe a streamed result as the API describes a finished task."""
    outputs = result.pop("outputs")
    return {
        **result,
        "is_streamed": True,
        "state": "failed" if result["exit_code"] else "done",
        "inline_result": outputs.get(_wire.INLINE_RESULT_FILE)
        or outputs.get(_wire.RESULTS_FILE),
        "outputs": [],
        "holders": [],
    }
