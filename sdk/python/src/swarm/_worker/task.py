"""The directory of one task: its calls, the blobs that they read, and those that they write."""

from __future__ import annotations

import base64
import mmap
import pickle
import weakref
from pathlib import Path
from typing import Any

from .. import _wire

# Smaller blobs are copied, which costs about as much as mapping them.
MAPPED_BYTES_MIN = 1 << 20
# A mapping keeps a file open, and a process may have only a thousand. Beyond this number,
# blobs are copied.
MAPPINGS_MAX = 256
# A task may have a thousand outputs. Beyond this number, values stay in its report.
OUTPUT_BLOBS_MAX = 900

mappings: weakref.WeakSet[mmap.mmap] = weakref.WeakSet()


class TaskDirectory:
    """Reads a task's inputs in place.

    Attributes:
        settings: How to run the calls.
        calls: The calls.
        root_call: In a dynamic job, its first call, whose definitions all tasks have.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.own_inputs = path / "in" / _wire.TASK_INPUT
        self.shared_inputs = path / "in" / _wire.SHARED_INPUT
        self.root_call: _wire.WireCall | None = None
        if self.shared_inputs.is_dir():
            shared_task = read_record(self.shared_inputs / _wire.CALLS_FILE)
            self.settings: _wire.WorkerSettings = shared_task.settings
            [self.root_call] = shared_task.calls
        if self.own_inputs.is_dir():
            self.settings, calls = read_record(self.own_inputs / _wire.CALLS_FILE)
        else:  # a line of spawned calls
            calls = read_record(self.own_inputs)
        self.calls: list[_wire.WireCall] = calls

    def read(self, part: _wire.Part) -> bytes:
        """Return the content of a part."""
        return part if isinstance(part, bytes) else self.find_blob(part).read_bytes()

    def map(self, part: _wire.Part) -> bytearray | mmap.mmap:
        """Return a writable view of a part, whose changes no other call sees."""
        if isinstance(part, bytes):
            return bytearray(part)
        path = self.find_blob(part)
        if path.stat().st_size < MAPPED_BYTES_MIN or len(mappings) >= MAPPINGS_MAX:
            return bytearray(path.read_bytes())
        with path.open("rb") as file:
            mapping = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY)
        mappings.add(mapping)
        return mapping

    def find_blob(self, name: str) -> Path:
        path = self.own_inputs / name
        return path if path.exists() else self.shared_inputs / name

    def write(self, content: bytes | memoryview) -> _wire.Part:
        """Store content as an output blob if it is large."""
        if len(content) < _wire.BLOB_BYTES_MIN:
            return bytes(content)
        directory = self.path / _wire.BLOBS_DIRECTORY
        directory.mkdir(exist_ok=True)
        # A process that crashed during this task may have written some.
        number = sum(1 for _ in directory.iterdir())
        if number >= OUTPUT_BLOBS_MAX:
            return bytes(content)
        (directory / str(number)).write_bytes(content)
        return f"{_wire.BLOBS_DIRECTORY}/{number}"


def read_record(file: Path) -> Any:
    """Unpickle a file, which is in Base64 if it was sent as text."""
    content = file.read_bytes()
    is_binary = content.startswith(pickle.PROTO)
    return pickle.loads(content if is_binary else base64.b64decode(content))
