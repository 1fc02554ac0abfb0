"""Fails a call that uses the access time, change time, link count, disk usage, inode or owner of a sent file.

Those belong to the node's copy, so `max(files, key=os.path.getctime)` would pick any file.
"""

from __future__ import annotations

import contextlib
import functools
import os
import sys
import time
from collections.abc import Iterator
from typing import Any

from .._errors import WorkspaceError
from .._paths import is_user_code

UNSENT_FIELDS = (
    "st_atime",
    "st_atime_ns",
    "st_blocks",
    "st_ctime",
    "st_ctime_ns",
    "st_gid",
    "st_ino",
    "st_nlink",
    "st_uid",
)
# The fields of `os.stat_result` as a tuple.
FIELDS_BY_INDEX = (
    "st_mode",
    "st_ino",
    "st_dev",
    "st_nlink",
    "st_uid",
    "st_gid",
    "st_size",
    "st_atime",
    "st_mtime",
    "st_ctime",
)
# These read a field on behalf of their caller.
HELPER_PACKAGES = ("genericpath", "pathlib")
# The kernel stamps files with a coarse clock.
CLOCK_TICK_SECONDS = 0.01


class FileMetadataGuard:
    """Watches the fields of `os.stat_result`. A process has one, for as long as it lives."""

    def __init__(self) -> None:
        self._call_started_at: float | None = None
        self._error: WorkspaceError | None = None
        self._fields = {name: getattr(os.stat_result, name) for name in UNSENT_FIELDS}
        for name in UNSENT_FIELDS:
            setattr(os.stat_result, name, property(functools.partial(self._read, name)))

        def read_item(status: Any, index: Any) -> Any:
            value = tuple.__getitem__(status, index)
            names = FIELDS_BY_INDEX[index]
            for name in [names] if isinstance(names, str) else names:
                if name in UNSENT_FIELDS:
                    self._read(name, status, caller_depth=2)
            return value

        def iterate(status: Any) -> Iterator[Any]:
            for name, value in zip(
                FIELDS_BY_INDEX, tuple.__iter__(status), strict=True
            ):
                if name in UNSENT_FIELDS:
                    self._read(name, status, caller_depth=2)
                yield value

        status_class: Any = os.stat_result
        status_class.__getitem__ = read_item
        status_class.__iter__ = iterate

    @contextlib.contextmanager
    def checking(self, *, has_real_files: bool) -> Iterator[None]:
        """Fail the block even if it catches the error, unless it may also see real files."""
        self._error = None
        self._call_started_at = None if has_real_files else time.time()
        try:
            yield
        finally:
            self._call_started_at = None
        if self._error:
            raise self._error

    def _read(self, name: str, status: os.stat_result, caller_depth: int = 1) -> Any:
        frame = sys._getframe(caller_depth)
        # This also holds for copies, and the client warns about hard links.
        if frame.f_code.co_name == "samestat":
            return self._fields[name].__get__(status)
        while (
            frame.f_back
            and str(frame.f_globals.get("__name__")).partition(".")[0]
            in HELPER_PACKAGES
        ):
            frame = frame.f_back
        # Code that sets the modification time has to pass an access time too.
        is_passed_on = "atime" in name and "utime" in frame.f_code.co_names
        # The delivery warns if a new version of a file lacks its owner.
        is_passed_on |= name.endswith("id") and "chown" in frame.f_code.co_names
        is_called_directly = frame.f_globals.get("__package__") in (
            "swarm",
            __package__,
        )
        is_used = is_called_directly or (
            is_user_code(frame.f_code) and not is_passed_on
        )
        if is_used and self._is_of_copy(status):
            self._error = WorkspaceError(
                f"a call uses the `{name}` of a file, which is not sent\n"
                "hint: read it in the caller; of the times, only `st_mtime` is sent"
            )
            raise self._error
        return self._fields[name].__get__(status)

    def _is_of_copy(self, status: os.stat_result) -> bool:
        """Return whether a file was given an earlier modification time before the call."""
        return (
            self._call_started_at is not None
            and status.st_mtime < self._call_started_at - CLOCK_TICK_SECONDS
            and status.st_mtime_ns != self._fields["st_ctime_ns"].__get__(status)
        )
