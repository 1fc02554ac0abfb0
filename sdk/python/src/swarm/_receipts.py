"""Tells the node when this process needs nothing more of a job, so that its data can go.

Invariant: a job is reported only once no future or result that could still download one of
its values, or pass it to another call, is alive.
"""

from __future__ import annotations

import collections
import contextlib
import queue
import threading
import weakref
from dataclasses import dataclass, field

from ._client import NodeClient
from ._errors import Error

# A job finishes within this time after its last task.
FINISH_WAIT_MS = 5000
# How long an exiting process spends on reports. Other jobs are kept until they expire.
EXIT_TIMEOUT_SECONDS = 2


@dataclass
class DeliveredJobs:
    """What is reported for one receipt.

    Attributes:
        ids: The jobs whose output and files have all arrived.
        repeated_failures: How many of a job's failed tasks have run again in a later one.
    """

    ids: list[str] = field(default_factory=list)
    repeated_failures: collections.Counter[str] = field(
        default_factory=collections.Counter
    )


class Receipt:
    """Keeps its `jobs` from being reported while it is alive."""

    def __init__(self) -> None:
        self.jobs = DeliveredJobs()


class DeliveryReporter:
    """Reports the jobs of one node on a background thread."""

    def __init__(self, client: NodeClient) -> None:
        self._client = client
        # A finalizer may run at any point, and only this queue allows that.
        self._released: queue.SimpleQueue[DeliveredJobs | None] = queue.SimpleQueue()
        self._receipts: weakref.WeakSet[Receipt] = weakref.WeakSet()
        self._thread = threading.Thread(target=self._run, name="swarm", daemon=True)
        with contextlib.suppress(RuntimeError):  # the interpreter is exiting
            self._thread.start()

    def new_receipt(self) -> Receipt:
        """Return a receipt whose jobs are reported when it is freed, or at exit."""
        receipt = Receipt()
        self._receipts.add(receipt)
        weakref.finalize(receipt, self._released.put, receipt.jobs).atexit = False
        return receipt

    def close(self) -> None:
        """Report the remaining jobs, because the process is exiting."""
        for receipt in list(self._receipts):
            self._released.put(receipt.jobs)
        self._released.put(None)
        if self._thread.is_alive():
            self._thread.join(EXIT_TIMEOUT_SECONDS)

    def _run(self) -> None:
        while (jobs := self._released.get()) is not None:
            for job_id in jobs.ids:
                # A failure only means that the job is kept for longer.
                with contextlib.suppress(Error):
                    self._report(job_id, jobs.repeated_failures[job_id])

    def _report(self, job_id: str, repeated_failures: int) -> None:
        details = self._client.get(f"/v1/jobs/{job_id}?wait_ms={FINISH_WAIT_MS}")
        # A job with failures is kept, for `swarm logs` and `swarm retry`.
        if details["state"] == "done":
            self._client.post(f"/v1/jobs/{job_id}/delivered")
        elif repeated_failures and details["failed"] == repeated_failures:
            # Otherwise `swarm ls` would list a failure although all calls have returned.
            with self._client.open("DELETE", f"/v1/jobs/{job_id}?part=true"):
                pass
