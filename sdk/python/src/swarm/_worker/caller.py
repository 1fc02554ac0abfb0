"""Carries the methods of proxies to the caller, through a socket that the node gives each task.

The two sides take turns, and the caller begins. A request or a reply travels in parts. The side
that has nothing to send answers with an empty one.

See also: `_shared_objects` is the other side.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import pickle
import socket
import threading
import weakref
from collections.abc import Iterator, Mapping, Sequence
from multiprocessing.connection import Connection
from typing import Any

import cloudpickle

from .. import _wire
from .._errors import Error, refuse
from .._journal import UnsafeUseError
from .task import TaskDirectory

SOCKET_FILE = "caller"


class CallerStream:
    """The connection of one thread during one task."""

    def __init__(self, task: TaskDirectory) -> None:
        self.task = task
        self.pid = os.getpid()
        self.lock = threading.Lock()
        self.connection: Connection | None = None
        self.has_marked_lock = False

    def __del__(self) -> None:
        self.close()

    def request(self, request: bytes) -> bytes:
        """Send a request, and wait for its reply."""
        with self.lock:
            # An interrupted request leaves the stream out of turn, so it is dropped.
            connection, self.connection = self.connection or self._connect(), None
            for part in _wire.split_message(request):
                connection.send_bytes(part)
                answer = connection.recv_bytes()
            reply = bytearray(answer[1:])
            while answer[:1] != _wire.LAST_PART:
                connection.send_bytes(_wire.PART)
                answer = connection.recv_bytes()
                reply += answer[1:]
            self.connection = connection
            return bytes(reply)

    def close(self) -> None:
        """Tell the caller that this thread is not lost, unless it is still in a request."""
        if self.pid != os.getpid() or not self.lock.acquire(blocking=False):
            return
        connection, self.connection = self.connection, None
        self.lock.release()
        if connection:
            with connection, contextlib.suppress(EOFError, OSError):
                connection.send_bytes(_wire.FAREWELL)
                # The caller closes the stream, before the end of the task could.
                connection.recv_bytes()

    def mark_lock(self) -> None:
        """Put a lock into the access log, so that the rules on conflicts apply as for a file lock."""
        if self.has_marked_lock or self.task.settings.workspace.is_in_place:
            return
        self.has_marked_lock = True
        directory = os.open(".", os.O_RDONLY)
        with contextlib.suppress(OSError):
            fcntl.flock(directory, fcntl.LOCK_EX | fcntl.LOCK_NB)
        os.close(directory)

    def _connect(self) -> Connection:
        with contextlib.ExitStack() as stack:
            # The directory's own path may be too long for a socket address.
            directory = os.open(self.task.path / "in", os.O_PATH)
            stack.callback(os.close, directory)
            unix = stack.enter_context(socket.socket(socket.AF_UNIX))
            unix.setblocking(True)
            unix.connect(f"/proc/self/fd/{directory}/{SOCKET_FILE}")
            connection = Connection(unix.detach())
        connection.recv_bytes()
        return connection


current_task: TaskDirectory | None = None
# The id of the running call, and a name for this attempt of it.
current_call: tuple[int | None, bytes] = (None, b"")
own = threading.local()
streams: weakref.WeakSet[CallerStream] = weakref.WeakSet()


@contextlib.contextmanager
def during_task(task: TaskDirectory) -> Iterator[None]:
    """Have proxies use the socket of a task."""
    global current_task
    current_task = task
    yield
    for stream in list(streams):
        stream.close()


def begin_call(call_id: int | None) -> bytes:
    """Attribute the following methods to a call, or to none. Returns the name of its attempt."""
    global current_call
    current_call = (call_id, b"" if call_id is None else os.urandom(8))
    return current_call[1]


def call_method(
    key: str, method: str, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> Any:
    """Run a method of one of the caller's objects.

    Raises:
        Error: If the caller cannot be reached. The call then fails even if it handles that.
    """
    if not current_task:
        raise Error("a shared object can be used only in a call, or in a fork of it")
    stream: CallerStream | None = getattr(own, "stream", None)
    if not (stream and stream.task is current_task and stream.pid == os.getpid()):
        stream = own.stream = CallerStream(current_task)
        streams.add(stream)
    arguments = cloudpickle.dumps((tuple(args), dict(kwargs)))
    request = _wire.MethodRequest(*current_call, key, method, arguments)
    try:
        reply = stream.request(pickle.dumps(request))
    except (EOFError, OSError):
        refuse(
            Error(
                f"the call cannot reach your program to run `{method}` on a shared object\n"
                "hint: check with `swarm nodes` that all nodes are connected and up to date"
            )
        )
    value, is_raised = pickle.loads(reply)
    if is_raised and isinstance(value, UnsafeUseError):
        refuse(value)
    if is_raised:
        raise value
    if method == "acquire":
        stream.mark_lock()
    return value
