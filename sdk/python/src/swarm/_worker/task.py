"""The directory of one task: its calls, the blobs that they read, and those that they write."""

from __future__ import annotations

import base64
import mmap
import pickle
import weakref
import zlib
from pathlib import Path
from typing import Any

from .. import _wire
from .scheduling import ITEM_PREFIX, ScheduledCall, parse_item

# Smaller blobs are copied, which costs about as much as mapping them.
MAPPED_BYTES_MIN = 1 << 20
# A mapping keeps a file open, and a process may have only a thousand. Beyond this number,
# blobs are copied.
MAPPINGS_MAX = 256
# A task may have a thousand outputs. Beyond this number, values stay in its report.
OUTPUT_BLOBS_MAX = 900
# Files are compared in chunks of this size, which fit in the CPU's cache.
CHUNK_BYTES = 256 << 10

mappings: weakref.WeakSet[mmap.mmap] = weakref.WeakSet()


class TaskDirectory:
    """Reads a task's inputs in place.

    Attributes:
        settings: How to run the calls.
        calls: The calls.
        root_call: In a dynamic job, its first call, whose definitions all tasks have.
        scheduled: If the node created the task from parents and children, one for each call.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.own_inputs = path / "in" / _wire.TASK_INPUT
        self.shared_inputs = path / "in" / _wire.SHARED_INPUT
        self.settings: _wire.WorkerSettings
        self.root_call: _wire.WireCall | None = None
        self.scheduled: list[ScheduledCall] = []
        self.calls: list[_wire.WireCall]
        try:
            self.settings, self.calls = read_record(path / "in" / _wire.BATCH_FILE)
        except FileNotFoundError:
            self.calls = self._read_own_calls()

    def _read_own_calls(self) -> list[_wire.WireCall]:
        calls: list[_wire.WireCall]
        if self.shared_inputs.is_dir():
            shared_task = read_record(self.shared_inputs / _wire.CALLS_FILE)
            self.settings = shared_task.settings
            [self.root_call] = shared_task.calls
        if self.own_inputs.is_dir():
            self.settings, calls = read_record(self.own_inputs / _wire.CALLS_FILE)
        elif self.root_call and (item := self.own_inputs.read_bytes()).startswith(
            ITEM_PREFIX
        ):
            self.scheduled = parse_item(item)
            calls = [it.call.to_wire(self.root_call) for it in self.scheduled]
        else:  # a line of spawned calls
            calls = read_record(self.own_inputs)
        return calls

    def read(self, part: _wire.Part) -> bytes:
        """Return the content of a part."""
        return part if isinstance(part, bytes) else self.find_blob(part).read_bytes()

    def read_startup(self) -> _wire.Startup:
        """Return what a process does before its first call."""
        data = zlib.decompress(self.read(self.settings.startup.data))
        startup: _wire.Startup = pickle.loads(data)
        return startup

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
        if name.startswith(f"{_wire.BLOBS_DIRECTORY}/"):
            return self.path / name
        path = self.own_inputs / name
        return path if path.exists() else self.shared_inputs / name

    def find_shared_blob(self, content: memoryview) -> str | None:
        """Return the name of a blob with this content that all tasks of the job have."""
        if len(content) < _wire.BLOB_BYTES_MIN:
            return None
        for path in sorted(self.shared_inputs.iterdir()):
            if path.stat().st_size == len(content) and has_content(path, content):
                return path.name
        return None

    def embed_own_blobs(self, payload: _wire.Payload) -> _wire.Payload:
        """Return a payload that every task of the job can read."""

        def embed(part: _wire.Part) -> _wire.Part:
            is_shared = isinstance(part, str) and (self.shared_inputs / part).exists()
            return part if is_shared else self.read(part)

        return _wire.Payload(embed(payload.data), tuple(map(embed, payload.buffers)))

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


def has_content(path: Path, content: memoryview) -> bool:
    """Compare a file with a buffer of the same size, a chunk at a time."""
    with path.open("rb") as file:
        return all(
            file.read(CHUNK_BYTES) == bytes(content[start : start + CHUNK_BYTES])
            for start in range(0, len(content), CHUNK_BYTES)
        )


def read_record(file: Path) -> Any:
    """Unpickle a file, which is in Base64 if it was sent as text."""
    content = file.read_bytes()
    is_binary = content.startswith(pickle.PROTO)
    return pickle.loads(content if is_binary else base64.b64decode(content))
