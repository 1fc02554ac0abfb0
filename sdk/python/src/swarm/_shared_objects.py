"""Runs the methods that an executor's calls invoke on this process's locks and queues.

Each thread of a worker has a stream, and a thread here that owns the locks which it takes.

Invariants:
- The locks of a stream that closes without a farewell are released.
- A task that has missed a file can only take and release locks, since its values may be wrong.

See also: `_proxies` stands in for the objects; `_journal` handles calls that run again;
`_worker.caller` describes the messages; decision 0227.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import io
import json
import os
import pickle
import queue
import threading
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import cloudpickle

from . import _node, _proxies, _wire, _workspace
from ._client import DuplexRequest
from ._errors import Error, SerializationError
from ._journal import Journal, RepeatedCallError, UnsafeUseError
from ._output import inline_content
from ._results import ResultUnpickler

# The label by which a job's tasks find these objects.
SHARED_OBJECTS_LABEL = "shared-objects"


class HeldLock(NamedTuple):
    """A lock that a stream has acquired, and the attempt that did."""

    key: str
    journal: Journal | None
    attempt: bytes


class SharedObjects:
    """The objects that one executor's calls have proxies of. Threads may share it.

    Args:
        imports_script: Whether workers find the script's classes by name.
    """

    def __init__(self, connection: _node.Connection, *, imports_script: bool) -> None:
        self.objects: dict[str, Any] = {}
        self.journals: dict[int, Journal] = {}
        self.connection = connection
        self._pickler: Any = pickle.Pickler if imports_script else cloudpickle.Pickler
        self._router: ObjectRouter | None = None

    def reduce(self, value: Any) -> Any:
        """Reduce an object to its proxy, or return ``None`` if it cannot be shared."""
        if not _proxies.is_shareable(type(value)):  # type: ignore[arg-type]
            return None
        key = _proxies.key_of(value)
        self.objects[key] = _proxies.objects_by_key.setdefault(key, value)
        return _proxies.restore, (key, _proxies.shape_of(value))

    def router_id(self) -> str:
        """Return the value of the label for the next job.

        Raises:
            Error: If the node is unavailable.
        """
        if not (self._router and self._router.is_open):
            self._router = self.connection.client.retry(lambda: ObjectRouter(self))
        return self._router.id

    def close(self) -> None:
        """Close the streams of all workers."""
        if self._router and self._router.is_open:
            self._router.close()

    def has_effects(self, call_id: int) -> bool:
        """Return whether a call has used an object."""
        journal = self.journals.get(call_id)
        return bool(journal and not journal.is_empty)

    def finish_call(self, call_id: int, attempt: bytes) -> Error | None:
        """Forget a call, and return an error if the result of this attempt cannot count."""
        journal = self.journals.pop(call_id, None)
        return RepeatedCallError() if journal and not journal.accepts(attempt) else None

    def encode_reply(self, value: Any, *, is_raised: bool = False) -> bytes:
        """Pickle a return value or an exception. Shared objects in it become proxies."""
        shared = self

        class ReplyPickler(self._pickler):  # type: ignore[name-defined, misc]
            def reducer_override(self, value: Any) -> Any:
                inherited = getattr(
                    super(), "reducer_override", lambda _: NotImplemented
                )
                return shared.reduce(value) or inherited(value)

        file = io.BytesIO()
        try:
            is_plain = value is None or type(value) in (bool, float, int, str)
            (pickle.Pickler if is_plain else ReplyPickler)(file).dump(
                (value, is_raised)
            )
        except Exception as cause:
            error = SerializationError(
                f"the shared object's reply cannot be sent: {cause}"
            )
            return pickle.dumps((error, True))
        return file.getvalue()


class ObjectRouter:
    """The connection to the node that carries the streams of workers."""

    def __init__(self, shared: SharedObjects) -> None:
        self._shared = shared
        self._pid = os.getpid()
        self._request = DuplexRequest(shared.connection.client, "/v1/call-routers")
        self.id: str = json.loads(self._request.read_line())["router"]
        self._lock = threading.Lock()
        self._is_closed = False
        self._streams: dict[int, WorkerStream] = {}
        if not _node.start_thread(self._read):
            self.close()

    @property
    def is_open(self) -> bool:
        """Whether new streams reach it. The copy in a fork has no threads."""
        return self._pid == os.getpid() and not self._is_closed

    def close(self) -> None:
        self._is_closed = True
        self._request.interrupt()

    def _send(self, stream: int, message: bytes | None) -> None:
        command = {"stream": stream, "batch": message and message.hex()}
        with self._lock:
            self._request.write_line(json.dumps(command).encode())

    def _read(self) -> None:
        with contextlib.suppress(Error):
            while True:
                self._on_event(json.loads(self._request.read_line()))
        self.close()
        for stream in self._streams.values():
            stream.on_closed()
        with self._lock:
            self._request.close()

    def _on_event(self, event: Mapping[str, Any]) -> None:
        number = event["stream"]
        if event["event"] == "opened":
            send = functools.partial(self._send, number)
            runner = MethodRunner(self._shared, event["job"], event["task"])
            self._streams[number] = WorkerStream(runner, send)
        elif event["event"] == "closed":
            self._streams.pop(number).on_closed()
        else:
            stream = self._streams[number]
            if "changes" in event:
                stream.runner.unchecked_log = event["changes"]
            stream.on_message(inline_content(event["stdout"]))


class WorkerStream:
    """Joins the parts of one stream's requests, and splits their replies."""

    def __init__(
        self, runner: MethodRunner, send: Callable[[bytes | None], None]
    ) -> None:
        self.runner = runner
        self._send = send
        self._request = bytearray()
        self._reply: list[bytes] = []
        self._requests: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
        send(_wire.PART if _node.start_thread(self._serve) else None)

    def on_message(self, message: bytes) -> None:
        tag = message[:1]
        self._request += message[1:]
        if tag == _wire.FAREWELL:
            self.runner.keep_locks()
            self._send(None)
        elif tag == _wire.LAST_PART:
            self._requests.put(bytes(self._request))
            self._request.clear()
        else:
            self._send(self._reply.pop() if self._reply else _wire.PART)

    def on_closed(self) -> None:
        self._requests.put(None)

    def _serve(self) -> None:
        for request in iter(self._requests.get, None):
            self._reply = _wire.split_message(self.runner.run(pickle.loads(request)))[
                ::-1
            ]
            self._send(self._reply.pop())
        self.runner.release_locks()


class MethodRunner:
    """Runs the methods of one stream, and knows the locks that it holds.

    Attributes:
        unchecked_log: The task's access log, if it has grown since the last check.
    """

    def __init__(self, shared: SharedObjects, job_id: str, task_index: int) -> None:
        self.unchecked_log: object = None
        self._task = (job_id, task_index)
        self._shared = shared
        self._held: list[HeldLock] = []

    def run(self, request: _wire.MethodRequest) -> bytes:
        """Return the reply to a request, which an earlier attempt may have made."""
        journal = None
        if request.call_id is not None:
            journal = self._shared.journals.setdefault(request.call_id, Journal())
        # Each attempt takes its locks anew.
        held = [it for it in self._held if it.key == request.key]
        if request.method == "release" and held:
            self._held.remove(held[-1])
            return self._perform(request, journal)
        if request.method == "acquire":
            return self._perform(request, journal)
        operation = f"{request.key} {request.method} ".encode() + request.arguments
        try:
            self._check_misses()
            if not journal:
                return self._perform(request, journal)
            reply, is_new = journal.enter(
                request.attempt, hashlib.sha256(operation).digest()
            )
        except UnsafeUseError as error:
            return self._shared.encode_reply(error, is_raised=True)
        if is_new:
            reply.set_result(self._perform(request, journal))
        return reply.result()

    def keep_locks(self) -> None:
        """Leave the locks acquired, since the calls have meant that."""
        held, self._held = self._held, []
        for _, journal, attempt in held:
            if journal:
                journal.forbid_replay(attempt)

    def release_locks(self) -> None:
        """Release the locks of a lost worker."""
        for key, journal, attempt in reversed(self._held):
            # What it has read under the lock may change now.
            if journal and not journal.is_empty:
                journal.forbid_replay(attempt)
            with contextlib.suppress(Exception):  # the program may have released it
                self._invoke(key, "release", (), {})

    def _check_misses(self) -> None:
        if not (log := self.unchecked_log):
            return
        try:
            if _workspace.has_missed_so_far(self._shared.connection, *self._task, log):
                raise Error("it has missed a file\nhint: name that in `include`")
        except Error as cause:
            raise UnsafeUseError(
                f"the call cannot use a shared object: {cause}"
            ) from None
        self.unchecked_log = None

    def _perform(self, request: _wire.MethodRequest, journal: Journal | None) -> bytes:
        try:
            args, kwargs = ResultUnpickler(request.arguments, ()).load()
            value = self._invoke(request.key, request.method, args, kwargs)
        except Exception as error:
            return self._shared.encode_reply(error, is_raised=True)
        if request.method == "acquire" and value:
            self._held.append(HeldLock(request.key, journal, request.attempt))
        return self._shared.encode_reply(value)

    def _invoke(
        self, key: str, method: str, args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> Any:
        target = _proxies.objects_by_key[key]
        if _proxies.is_manager_proxy(target):
            return target._callmethod(method, args, kwargs)
        return getattr(target, method)(*args, **kwargs)
