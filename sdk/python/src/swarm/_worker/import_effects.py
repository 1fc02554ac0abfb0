"""Keeps the import of the caller's script from having effects outside this process.

The caller has already printed what the top level prints, and written what it writes. The node
reverts changes to a workspace. Where it cannot, `WriteGuard` refuses them.
"""

from __future__ import annotations

import contextlib
import fcntl
import gc
import io
import os
import sys
from collections.abc import Iterator, Sequence, Set
from typing import Any, NamedTuple

from .._errors import WorkspaceError, refuse
from .files import (
    TEMPORARY_DIRECTORIES,
    descriptor_path,
    flush_streams,
    is_writable_file,
    log_descriptors,
    writable_descriptors,
)

# For each audit event that changes files, the positions of its paths, each with that of its
# directory descriptor.
CHANGING_EVENTS: dict[str, list[tuple[int, int | None]]] = {
    "open": [(0, None)],
    "os.chmod": [(0, 2)],
    "os.chown": [(0, 3)],
    "os.link": [(1, 3)],
    "os.mkdir": [(0, 2)],
    "os.remove": [(0, 1)],
    "os.rename": [(0, 2), (1, 3)],
    "os.rmdir": [(0, 1)],
    "os.symlink": [(1, 2)],
    "os.truncate": [(0, None)],
    "os.utime": [(0, 3)],
}


class OpenFile(NamedTuple):
    """A file that is open for writing, and that the node may replace before the next call."""

    descriptor: int
    path: str
    flags: int

    @classmethod
    def of(cls, descriptor: int) -> OpenFile:
        flags = fcntl.fcntl(descriptor, fcntl.F_GETFL)
        return cls(descriptor, descriptor_path(descriptor), flags)


@contextlib.contextmanager
def discarded_output() -> Iterator[None]:
    """Drop what this process and its children print."""
    flush_streams()
    saved = {descriptor: os.dup(descriptor) for descriptor in (1, 2)}
    with open(os.devnull, "wb") as null:
        for descriptor in saved:
            os.dup2(null.fileno(), descriptor)
    try:
        yield
    finally:
        flush_streams()
        for descriptor, copy in saved.items():
            os.dup2(copy, descriptor)
            os.close(copy)


def flush_open_files() -> list[OpenFile]:
    """Write out what files have buffered, so that it is reverted too, and return them."""
    descriptors = writable_descriptors()
    for stream in streams_of(descriptors):
        with contextlib.suppress(OSError, ValueError):
            stream.flush()
    return list(map(OpenFile.of, descriptors))


def streams_of(descriptors: Set[int]) -> Iterator[Any]:
    """Yield the file objects that write to some descriptors."""
    for candidate in gc.get_objects() if descriptors else ():
        if issubclass(type(candidate), (io.TextIOWrapper, io.BufferedIOBase)):
            with contextlib.suppress(OSError, ValueError):
                if candidate.fileno() in descriptors:
                    yield candidate


def find_logs() -> list[io.TextIOWrapper]:
    """Return the plain text files that are open for appending, and flushed after each line."""
    flushed = log_descriptors()
    return [
        it
        for it in streams_of(writable_descriptors())
        if type(it) is io.TextIOWrapper
        and type(it.buffer) is io.BufferedWriter
        and OpenFile.of(it.fileno()).flags & os.O_APPEND
        and (it.line_buffering or it.fileno() in flushed)
    ]


def follow_rotation(logs: list[io.TextIOWrapper]) -> list[io.TextIOWrapper]:
    """Replace the logs that have been closed or removed with those that have their names now."""
    if all(not it.closed and is_writable_file(it.fileno()) for it in logs):
        return logs
    names = {it.name for it in logs}
    return [it for it in find_logs() if it.name in names]


def release_logs(logs: Sequence[io.TextIOWrapper]) -> list[OpenFile]:
    """Point logs at `/dev/null`. The node restarts a worker that has a delivered file open."""
    files = []
    for log in logs:
        log.flush()
        files.append(OpenFile.of(log.fileno()))
        with open(os.devnull, "wb") as null:
            os.dup2(null.fileno(), log.fileno(), inheritable=False)
    return files


def reopen_replaced(files: Sequence[OpenFile]) -> None:
    """Point the descriptors of reverted and released files at their paths again."""
    for descriptor, path, flags in files:
        if is_writable_file(descriptor):
            continue
        # It now has the caller's content, which a call must not overwrite from the start.
        if flags & os.O_ACCMODE == os.O_WRONLY:
            flags |= os.O_APPEND
        os.makedirs(os.path.dirname(path), exist_ok=True)
        # A test for its existence would keep the appends of calls from being merged.
        try:
            reopened = os.open(path, flags)
        except FileNotFoundError:
            reopened = os.open(path, flags | os.O_CREAT, 0o666)
        os.dup2(reopened, descriptor, inheritable=os.get_inheritable(descriptor))
        os.close(reopened)


class WriteGuard:
    """Fails a block that uses Python to change a file which could not be restored.

    Args:
        shared_directories: The directories that are not copies.
        can_revert: Whether the node will revert the other changes.
    """

    def __init__(self, shared_directories: Sequence[str], *, can_revert: bool) -> None:
        directories = [*shared_directories, *([] if can_revert else [os.getcwd()])]
        self._protected = tuple(
            os.path.join(os.path.realpath(it), "") for it in directories
        )
        self._scratch = (
            *TEMPORARY_DIRECTORIES,
            "/dev/",
            "/proc/",
            os.path.expanduser("~/."),
        )
        self._can_revert = can_revert
        self._is_active = False

    def __enter__(self) -> None:
        if self._protected:
            self._is_active = True
            sys.addaudithook(self._check)

    def __exit__(self, *_: object) -> None:
        self._is_active = False

    def _check(self, event: str, args: tuple[Any, ...]) -> None:
        if not self._is_active or event not in CHANGING_EVENTS:
            return
        if event == "open" and not opens_for_change(args[2]):
            return
        for path_position, directory_position in CHANGING_EVENTS[event]:
            directory = -1 if directory_position is None else args[directory_position]
            path = resolve(args[path_position], directory)
            if path and self._is_protected(path) and has_effect(event, path):
                text = f"the script's top level changes `{path}`, which a worker cannot revert"
                refuse(WorkspaceError(text))

    def _is_protected(self, path: str) -> bool:
        if "/__pycache__" in path:
            return False
        is_revertible = self._can_revert or path.startswith(self._scratch)
        return f"{path}/".startswith(self._protected) or not is_revertible


def opens_for_change(flags: int) -> bool:
    # The records that the import logs are dropped, so a log file stays as it is.
    is_log = sys._getframe(2).f_globals.get("__name__") == "logging"
    return flags & os.O_ACCMODE != os.O_RDONLY and not (is_log and flags & os.O_APPEND)


def resolve(path: Any, directory: int) -> str | None:
    """Return the absolute form of an audited path, unless it is a descriptor."""
    if isinstance(path, int):
        return None
    base = f"/proc/self/fd/{directory}" if directory >= 0 else ""
    return os.path.realpath(os.path.join(base, os.fsdecode(path)))


def has_effect(event: str, path: str) -> bool:
    if event == "os.mkdir":
        return not os.path.lexists(path)
    return os.path.lexists(path) or event not in ("os.remove", "os.rmdir")
