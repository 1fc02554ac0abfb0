"""Makes a process behave like a worker of `multiprocessing`."""

from __future__ import annotations

import itertools
import multiprocessing
import multiprocessing.process
import os
from typing import Any


def become_worker(number: int) -> None:
    """Set what `current_process` and `parent_process` return."""
    internals: Any = multiprocessing.process
    worker: Any = multiprocessing.Process(name=f"SwarmWorker-{number}")
    worker._identity = (number,)
    # The parent counts as alive until the other end of this pipe is closed.
    sentinel, _never_closed = os.pipe()
    internals._parent_process = internals._ParentProcess(
        "MainProcess", os.getppid(), sentinel
    )
    internals._current_process = worker
    worker._parent_pid = os.getppid()
    internals._process_counter = itertools.count(1)
