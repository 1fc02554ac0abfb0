"""Tells the node when this process needs nothing more of a job, so that its data can go.

Invariant: a job is reported only once no future or result that could still download one of
its values, or pass it to another call, is alive.
"""

from __future__ import annotations

import contextlib
import queue
import threading
import weakref

from ._client import NodeClient
from ._errors import Error

# A job finishes within this time after its last task.
FINISH_WAIT_MS = 5000
# How long an exiting process spends on reports. Other jobs are kept until they expire.
EXIT_TIMEOUT_SECONDS = 2


class Receipt:
    """Keeps jobs from being reported while it is alive.

    Attributes:
        job_ids: The jobs whose output and files have all arrived.
    """

    def __init__(self) -> None:
        self.job_ids: list[str] = []


class DeliveryReporter:
    """Reports the jobs of one node on a background thread."""

    def __init__(self, client: NodeClient) -> None:
        self._client = client
        # A finalizer may run at any point, and only this queue allows that.
        self._released: queue.SimpleQueue[list[str] | None] = queue.SimpleQueue()
        self._receipts: weakref.WeakSet[Receipt] = weakref.WeakSet()
        self._thread = threading.Thread(target=self._run, name="swarm", daemon=True)
        with contextlib.suppress(RuntimeError):  # the interpreter is exiting
            self._thread.start()

    def new_receipt(self) -> Receipt:
        """Return a receipt whose jobs are reported when it is freed, or at exit."""
        receipt = Receipt()
        self._receipts.add(receipt)
        weakref.finalize(receipt, self._released.put, receipt.job_ids).atexit = False
        return receipt

    def close(self) -> None:
        """Report the remaining jobs, because the process is exiting."""
        for receipt in list(self._receipts):
            self._released.put(receipt.job_ids)
        self._released.put(None)
        if self._thread.is_alive():
            self._thread.join(EXIT_TIMEOUT_SECONDS)

    def _run(self) -> None:
        while (job_ids := self._released.get()) is not None:
            for job_id in job_ids:
                # A failure only means that the job is kept for longer.
                with contextlib.suppress(Error):
                    self._report(job_id)

    def _report(self, job_id: str) -> None:
        details = self._client.get(f"/v1/jobs/{job_id}?wait_ms={FINISH_WAIT_MS}")
        # A job with failures is kept, for `swarm logs` and `swarm retry`.
        if details["state"] == "done":
            self._client.post(f"/v1/jobs/{job_id}/delivered")
