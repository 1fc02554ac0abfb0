"""Keeps this process from overwriting what calls have appended to a file that it has open.

A forked worker shares the offset of each descriptor, so its writes advance the caller's too.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import stat
import threading
from collections.abc import Callable, Iterable, Iterator

inherited_descriptors: set[int] = set()
delivery_lock = threading.Lock()


def note_open_files() -> None:
    """Remember the descriptors through which a worker that was forked now could append."""
    global inherited_descriptors
    with delivery_lock:  # a delivery changes their flags
        descriptors = set(map(int, os.listdir("/dev/fd"))) - {0, 1, 2}
        inherited_descriptors = {it for it in descriptors if offset_of(it) is not None}


@contextlib.contextmanager
def following_appends(list_paths: Callable[[], Iterable[str]]) -> Iterator[None]:
    """Keep those that are at the end of their files there, while a block appends to the files.

    Args:
        list_paths: Returns the files to which the block appends. Other files are left alone,
            because their writers may seek.
    """
    if not inherited_descriptors:
        yield
        return
    with delivery_lock, contextlib.ExitStack() as cleanup:
        for path in list_paths():
            for descriptor in inherited_descriptors:
                # The descriptor may have been closed, and the file may be new.
                with contextlib.suppress(OSError):
                    if os.path.samestat(os.fstat(descriptor), os.stat(path)):
                        cleanup.enter_context(appending(descriptor))
        yield


@contextlib.contextmanager
def appending(descriptor: int) -> Iterator[None]:
    """Direct the writes of all threads to the end of a file, if that is where they would go now."""
    # A duplicate shares the offset and the flags, and outlives the caller's `close`.
    duplicate = os.dup(descriptor)
    with contextlib.ExitStack() as cleanup:
        cleanup.callback(os.close, duplicate)
        # In this order, a concurrent write cannot make the offset seem to lag.
        size = os.fstat(duplicate).st_size
        offset = offset_of(duplicate)
        if offset is not None and offset >= size:
            flags = fcntl.fcntl(duplicate, fcntl.F_GETFL)
            fcntl.fcntl(duplicate, fcntl.F_SETFL, flags | os.O_APPEND)
            cleanup.callback(fcntl.fcntl, duplicate, fcntl.F_SETFL, flags)
            cleanup.callback(os.lseek, duplicate, 0, os.SEEK_END)
        yield


def offset_of(descriptor: int) -> int | None:
    """Return the offset in a regular file that is open only for writing, and not appending."""
    with contextlib.suppress(OSError):
        flags = fcntl.fcntl(descriptor, fcntl.F_GETFL) & (os.O_ACCMODE | os.O_APPEND)
        if flags == os.O_WRONLY and stat.S_ISREG(os.fstat(descriptor).st_mode):
            return os.lseek(descriptor, 0, os.SEEK_CUR)
    return None
