"""Keeps this process from overwriting what calls have appended to a file that it has open.

A forked worker shares the offset of each descriptor, so its writes advance the caller's too.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import stat
import threading
from collections.abc import Iterator

inherited_descriptors: set[int] = set()
delivery_lock = threading.Lock()


def note_open_files() -> None:
    """Remember the descriptors through which a worker that was forked now could append."""
    global inherited_descriptors
    descriptors = set(map(int, os.listdir("/dev/fd"))) - {0, 1, 2}
    inherited_descriptors = {it for it in descriptors if offset_of(it) is not None}


@contextlib.contextmanager
def following_appends() -> Iterator[None]:
    """Keep those that are at the end of their files there, if a block makes the files grow."""
    if not inherited_descriptors:
        yield
        return
    with delivery_lock:
        at_end = {}
        for descriptor in inherited_descriptors:
            with contextlib.suppress(OSError):  # it has been closed
                status = os.fstat(descriptor)
                if offset_of(descriptor) == status.st_size:
                    at_end[descriptor] = status
        yield
        for descriptor, before in at_end.items():
            with contextlib.suppress(OSError):
                now = os.fstat(descriptor)
                has_grown = (
                    os.path.samestat(before, now) and now.st_size > before.st_size
                )
                if has_grown and offset_of(descriptor) == before.st_size:
                    os.lseek(descriptor, 0, os.SEEK_END)


def offset_of(descriptor: int) -> int | None:
    """Return the offset in a regular file that is open only for writing, and not appending."""
    with contextlib.suppress(OSError):
        flags = fcntl.fcntl(descriptor, fcntl.F_GETFL) & (os.O_ACCMODE | os.O_APPEND)
        if flags == os.O_WRONLY and stat.S_ISREG(os.fstat(descriptor).st_mode):
            return os.lseek(descriptor, 0, os.SEEK_CUR)
    return None
