"""The record of a process's calls, which its supervisor reads only when it has to.

A message on a pipe would wake the supervisor twice per call, which takes longer than a short call.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import pickle
from pathlib import Path
from typing import Any


class ProgressLog:
    """A file without a name, to which a forked child appends. It survives the child's crash."""

    def __init__(self, directory: Path) -> None:
        path = directory / "progress"
        self._file = path.open("a+b")
        path.unlink()
        self._read_bytes = 0

    def append(self, record: object) -> None:
        """Add a record, in the child."""
        pickle.dump(record, self._file, pickle.HIGHEST_PROTOCOL)
        self._file.flush()

    def read_new(self) -> list[Any]:
        """Return the complete records that have not been returned yet."""
        records: list[Any] = []
        if os.fstat(self._file.fileno()).st_size > self._read_bytes:
            content = mmap.mmap(self._file.fileno(), 0, access=mmap.ACCESS_READ)
            with content, contextlib.suppress(EOFError, pickle.UnpicklingError):
                content.seek(self._read_bytes)
                while True:
                    records.append(pickle.load(content))
                    self._read_bytes = content.tell()
        return records

    def clear(self) -> None:
        """Remove all records, while the child is waiting."""
        os.ftruncate(self._file.fileno(), 0)
        self._read_bytes = 0

    def close(self) -> None:
        self._file.close()
