"""Passes on what a task prints, warns and logs: while it runs, and the rest when it has finished.

Invariants:
- Output is passed on in whole lines, from one attempt at a time. A note marks a change of attempt.
- Standard output that no person is watching gets only the accepted attempt.

The client library has the same rule for attempts, in `printing`. It cannot do this work: what
is shown depends on a task's pickled report, and goes to the caller's `sys.stdout`, warnings and
loggers.
"""

from __future__ import annotations

import contextlib
import hashlib
import io
import re
import sys
import threading
import time
from collections.abc import Callable
from typing import Any, TextIO

from . import _node, _progress, _wire
from ._client import NodeClient
from ._errors import Error, print_message
from ._results import replay_live_event

# The number of tasks that a process follows at once. The others report when they finish.
FOLLOWED_TASKS_MAX = 32
# How many of the received bytes each request asks for again, to notice another attempt.
OVERLAP_BYTES = 256
# An offset beyond the end of any stream.
END_OFFSET = 1 << 62
# The pause after a request that has returned nothing new.
IDLE_INTERVAL_SECONDS = 0.25
RECORD_LINE = re.compile(b"(%s[^\n]*\n)" % re.escape(_wire.RECORD_PREFIX))

follower_permits = threading.BoundedSemaphore(FOLLOWED_TASKS_MAX)


class LineStream:
    """One stream of one attempt.

    Args:
        emit: Gets the complete lines.

    Attributes:
        length: The number of bytes received.
        overlap: The last of them.
    """

    def __init__(self, emit: Callable[[bytes], None]) -> None:
        self.length = 0
        self.overlap = b""
        self._emit = emit
        self._hash = hashlib.sha256()
        self._partial_line = bytearray()

    def feed(self, content: bytes) -> None:
        """Take the next bytes."""
        self.length += len(content)
        self.overlap = (self.overlap + content[-OVERLAP_BYTES:])[-OVERLAP_BYTES:]
        self._hash.update(content)
        self._partial_line += content
        end = self._partial_line.rfind(b"\n") + 1
        # A progress bar starts each update with a carriage return, and never ends its line.
        rest = self._partial_line[end:]
        if rest.startswith(b"\r") and b"\x1e" not in rest:
            end = len(self._partial_line)
        if end:
            self._emit(bytes(self._partial_line[:end]))
            del self._partial_line[:end]

    def is_start_of(self, content: bytes) -> bool:
        """Return whether the bytes so far belong to an attempt with this output."""
        return hashlib.sha256(content[: self.length]).digest() == self._hash.digest()

    def finish(self, content: bytes) -> None:
        """Pass on the rest of the attempt's output."""
        self._emit(bytes(self._partial_line) + content[self.length :])


class TaskOutput:
    """The output of one task. A thread may follow it while another finishes it."""

    def __init__(
        self,
        client: NodeClient,
        job_id: str,
        index: int,
        *,
        inherits_streams: bool = True,
    ) -> None:
        self._client = client
        self._job_id = job_id
        self._index = index
        self._inherits_streams = inherits_streams
        self._lock = threading.RLock()
        self._is_followed = False
        self._is_closed = False
        self._begin_attempt(node=None)

    def start_following(self) -> None:
        """Pass on the output in the background, for as long as the task runs."""
        if not self._is_followed and follower_permits.acquire(blocking=False):
            self._is_followed = True
            if not _node.start_thread(self._follow):
                follower_permits.release()

    @property
    def has_shown_stderr(self) -> bool:
        """Whether a part of standard error has been passed on."""
        return "stderr" in self._reader.shown_streams

    def finish(self, stdout: bytes | None, stderr: bytes | None) -> None:
        """Pass on what is missing of the accepted attempt's streams, except for ``None``."""
        with self._lock:
            streams = [(self._stdout, stdout), (self._stderr, stderr)]
            if not all(it is None or stream.is_start_of(it) for stream, it in streams):
                self._replace_attempt(node=None)
            self._reader.note_wrapped_streams(stderr or b"")
            for stream, content in [(self._stdout, stdout), (self._stderr, stderr)]:
                if content is not None:
                    stream.finish(content)

    def close(self) -> None:
        """Stop following. Then either `finish` or `discard` the output."""
        with self._lock:
            self._is_closed = True

    def discard(self) -> None:
        """Note that the task's calls run again."""
        with self._lock:
            self._replace_attempt(node=None)

    def _follow(self) -> None:
        try:
            # Following is a convenience: whatever it misses is passed on at the end.
            with contextlib.suppress(Error):
                while not self._is_closed and self._poll():
                    pass
        finally:
            self._is_followed = False
            follower_permits.release()

    def _poll(self) -> bool:
        """Wait for more output, and return whether the task is running."""
        streams = {"stderr": self._stderr}
        if is_stdout_watched():
            streams["stdout"] = self._stdout
        offsets = {"stdout": END_OFFSET}
        offsets |= {name: it.length - len(it.overlap) for name, it in streams.items()}
        query = "".join(f"&{name}={offset}" for name, offset in offsets.items())
        path = f"/v1/jobs/{self._job_id}/live-output?stage=0&task={self._index}{query}"
        response = self._client.get(path)
        with self._lock:
            if self._is_closed or not response["runs"]:
                return False
            chunks = {
                it: inline_content(response[name]) for name, it in streams.items()
            }
            is_same_attempt = response["node"] == self._node and all(
                chunk.startswith(stream.overlap) for stream, chunk in chunks.items()
            )
            if not is_same_attempt:
                self._replace_attempt(response["node"])
                return True
            new = {it: chunk[len(it.overlap) :] for it, chunk in chunks.items()}
            for stream, content in new.items():
                stream.feed(content)
        # The node responds at once, since it has the overlap to send.
        if not any(new.values()):
            time.sleep(IDLE_INTERVAL_SECONDS)
        return True

    def _replace_attempt(self, node: str | None) -> None:
        if self._reader.shown_streams:
            with _progress.suspended():
                print_message(
                    f"note: the output so far of task {self._index} of {self._job_id} is from "
                    "an attempt that was replaced; it starts again"
                )
        self._begin_attempt(node)

    def _begin_attempt(self, node: str | None) -> None:
        self._node = node
        reader = self._reader = StandardErrorReader(self._inherits_streams)
        self._stdout = LineStream(lambda content: reader.write("stdout", content))
        self._stderr = LineStream(reader.read)


class StandardErrorReader:
    """Separates the text in a task's standard error from its warnings and log records.

    Attributes:
        shown_streams: The names of those of which something has reached the user.
    """

    def __init__(self, inherits_streams: bool = True) -> None:
        self._inherits_streams = inherits_streams
        self.shown_streams: set[str] = set()
        self._has_reached_tracebacks = False
        self._stream_records: set[bytes] = set()

    def note_wrapped_streams(self, lines: bytes) -> None:
        records = RECORD_LINE.findall(lines)
        self._stream_records.update(
            it for it in records if it.startswith(_wire.WRAPPED_STREAM_PREFIX)
        )

    def write(self, name: str, content: bytes) -> None:
        """Write to `stdout` or `stderr`, bypassing a wrapper that the worker has too, or would lack."""
        if content:
            self.shown_streams.add(name)
        records = self._stream_records
        is_wrapped = bool(records) and _wire.wrapped_stream_record(name) in records
        stream = getattr(sys, name)
        is_private = type(stream) is io.StringIO or (
            is_opened_file(stream) and not self._inherits_streams
        )
        if not is_wrapped and not is_private:
            write_output(stream, content)
            return
        with _progress.suspended(), contextlib.suppress(OSError, ValueError):
            with contextlib.suppress(AttributeError, ValueError):
                stream.flush()
            with open(1 if name == "stdout" else 2, "wb", closefd=False) as file:
                file.write(content)

    def read(self, lines: bytes) -> None:
        if self._has_reached_tracebacks:
            return
        lines, marker, _ = lines.partition(_wire.TRACEBACKS_RECORD)
        self._has_reached_tracebacks = bool(marker)
        for position, part in enumerate(RECORD_LINE.split(lines)):
            if position % 2 and (event := _wire.decode_live_event(part)):
                self.shown_streams.add("stderr")
                with _progress.suspended():
                    replay_live_event(event)
            elif part.startswith(_wire.WRAPPED_STREAM_PREFIX):
                self.note_wrapped_streams(part)
            elif part:
                self.write("stderr", part)


def is_opened_file(stream: object) -> bool:
    """Return whether a stream is a file that was opened by its path, unlike that of a notebook."""
    name = getattr(stream, "name", None) if type(stream) is io.TextIOWrapper else None
    return isinstance(name, str) and name not in ("<stdout>", "<stderr>")


def without_records(stderr: bytes) -> bytes:
    """Return the text in a task's standard error."""
    return RECORD_LINE.sub(b"", stderr)


def is_stdout_watched() -> bool:
    with contextlib.suppress(AttributeError, ValueError):  # it is closed, or no file
        return _progress.is_notebook() or sys.stdout.isatty()
    return False


def inline_content(stream: dict[str, Any]) -> bytes:
    """Decode the API's form of output that is not a blob."""
    return (
        str(stream["text"]).encode()
        if "text" in stream
        else bytes.fromhex(stream["hex"])
    )


def write_output(stream: TextIO | None, content: bytes) -> None:
    """Write a task's output to `sys.stdout` or `sys.stderr`, which may be a notebook's."""
    if not content or stream is None:
        return
    # A closed or broken stream is no reason to lose the results.
    with _progress.suspended(), contextlib.suppress(OSError, ValueError):
        try:
            stream.write(content.decode())
        except UnicodeError:
            stream.flush()
            if buffer := getattr(stream, "buffer", None):
                buffer.write(content)
            else:
                stream.write(content.decode(errors="replace"))
        stream.flush()
