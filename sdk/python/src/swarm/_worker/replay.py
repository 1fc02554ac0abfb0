"""Suspends a call at its first `swarm.gather` without results, and replays it with them.

Invariants:
- A gather receives recorded outcomes only if it asks for the calls that produced them.
- Once a run is interrupted, nothing that the function catches or returns changes its end.

See also: `scheduling` exchanges these calls with the node.
"""

from __future__ import annotations

import hashlib
import io
import os
import pickle
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, NoReturn

import cloudpickle

from .. import _wire
from .._errors import (
    CallTimeoutError,
    Error,
    RemoteError,
    ReplayError,
    SerializationError,
    WorkerCrashError,
)
from .loading import LoadedCall
from .scheduling import Fork, RecordedJoin, ReplayableCall
from .task import TaskDirectory

FINGERPRINT_BYTES = 8
DETERMINISM_HINT = (
    "hint: code before a `swarm.gather` runs more than once and must ask for the same "
    "calls each time; do not let them depend on clocks, caches or unseeded random "
    "numbers, or move those into a call of their own"
)

# A call's value, or its exception.
CallResult = tuple[Any, BaseException | None]


class Suspension(BaseException):
    """Unwinds a call that has to wait. `except Exception` does not catch it."""


class ChildCall(NamedTuple):
    """A call that the running one has created."""

    name: str
    body: _wire.Payload
    fingerprint: bytes


class Replay:
    """One run of a call in a dynamic job.

    Args:
        history: The gathers that earlier runs have completed.

    Attributes:
        fork: What to hand over to the node, if the run has been suspended.
    """

    def __init__(self, loaded: LoadedCall, history: Sequence[RecordedJoin]) -> None:
        self.loaded = loaded
        self.references = loaded.references
        self.task = loaded.references.task
        self.keys_by_id = loaded.references.definitions.keys_by_id
        self.history = tuple(history)
        self.replayed_count = 0
        self.fork: Fork | None = None
        self.interruption: Suspension | ReplayError | None = None
        self.thread = (os.getpid(), threading.get_ident())

    @property
    def is_interrupted(self) -> bool:
        """Whether the run has been suspended, or has diverged from the earlier one."""
        return self.interruption is not None

    def is_current_thread(self) -> bool:
        """Return whether an exception raised here would unwind the call."""
        return self.thread == (os.getpid(), threading.get_ident())

    def run(self) -> Any:
        """Call the function. Its value is meaningless if `fork` is set afterwards.

        Raises:
            ReplayError: If it does not repeat the gathers of the earlier runs.
            BaseException: Whatever it raises before it is interrupted.
        """
        value = None
        try:
            value = self.loaded.function(*self.loaded.args, **self.loaded.kwargs)
        except BaseException:
            if not self.is_interrupted:
                raise
        if isinstance(self.interruption, ReplayError):
            raise self.interruption
        if self.interruption:
            self.interruption.__traceback__ = None  # frees the call's variables now
        elif self.replayed_count < len(self.history):
            self.diverge(
                f"it returned without reaching gather {self.replayed_count + 1}"
            )
        return value

    def capture(
        self,
        function: Callable[..., Any],
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
    ) -> ChildCall:
        """Pickle a call.

        Raises:
            SerializationError: If the function or an argument cannot be pickled.
        """
        name = _wire.function_name(function)
        body = (function, tuple(args), tuple(kwargs.items()))
        payload = self.serialize(body, f"the call of `{name}`")
        canonical = FingerprintPickler(self.task, self.keys_by_id).serialize(body)
        digest = hashlib.blake2b(pickle.dumps(canonical), digest_size=FINGERPRINT_BYTES)
        return ChildCall(name, payload, digest.digest())

    def serialize(self, value: Any, description: str) -> _wire.Payload:
        """Pickle a value for this call's parent or children, which have its definitions.

        Raises:
            SerializationError: If the value cannot be pickled.
        """
        try:
            return RelativePickler(self.task, self.keys_by_id).serialize(value)
        except Error:
            raise
        except Exception as cause:
            raise SerializationError(
                f"{description} cannot be sent to another machine: {cause}\n"
                "hint: pass plain data, and create other objects where they are used"
            ) from cause

    def join(self, children: Sequence[ChildCall]) -> Iterator[CallResult]:
        """Return the results of some calls if they have run, or else interrupt this run."""
        if self.interruption:
            raise self.interruption
        if self.replayed_count == len(self.history):
            self.suspend(children)
        recorded = self.history[self.replayed_count]
        self.replayed_count += 1
        if difference := find_difference(recorded.fingerprints, children):
            self.diverge(f"gather {self.replayed_count} {difference}")
        return map(self.load_result, recorded.outcomes)

    def suspend(self, children: Sequence[ChildCall]) -> NoReturn:
        name = _wire.function_name(self.loaded.function)
        own = make_replayable(self.task, name, self.references.call)
        pending = RecordedJoin(tuple(child.fingerprint for child in children))
        self.fork = Fork(
            own._replace(history=(*self.history, pending)),
            [own._replace(name=it.name, body=it.body, arguments={}) for it in children],
        )
        self.interruption = Suspension()
        raise self.interruption

    def diverge(self, difference: str) -> NoReturn:
        self.interruption = ReplayError(
            f"`{_wire.function_name(self.loaded.function)}` is not deterministic: when it "
            f"was replayed, {difference}\n{DETERMINISM_HINT}"
        )
        raise self.interruption

    def load_result(self, outcome: _wire.CallOutcome) -> CallResult:
        if outcome.payload is None:
            is_timeout = outcome.kind == "timed out"
            error_class = CallTimeoutError if is_timeout else WorkerCrashError
            return None, error_class(outcome.details)
        loaded = self.references.unpickle(outcome.payload)
        if outcome.kind == "returned":
            return loaded, None
        loaded.__cause__ = RemoteError(outcome.details)
        return None, loaded


class RelativePickler(cloudpickle.Pickler):
    """Refers to what the other calls have anyway: definitions, and the job's shared blobs."""

    def __init__(self, task: TaskDirectory, keys_by_id: Mapping[int, int]) -> None:
        self.file = io.BytesIO()
        self.keys_by_id = keys_by_id
        self.blob_names: list[str] = []
        blob_names = self.blob_names

        def stays_in_pickle(buffer: pickle.PickleBuffer) -> bool:
            if name := task.find_shared_blob(buffer.raw()):
                blob_names.append(name)
            return not name

        super().__init__(self.file, buffer_callback=stays_in_pickle)

    def serialize(self, value: Any) -> _wire.Payload:
        """Pickle an object. A pickler serves only once."""
        self.dump(value)
        return _wire.Payload(self.file.getvalue(), tuple(self.blob_names))

    def persistent_id(self, value: Any) -> int | bytes | None:
        return self.keys_by_id.get(id(value))


class FingerprintPickler(RelativePickler):
    """Pickles equal calls to equal bytes in every process. They cannot be unpickled."""

    def persistent_id(self, value: Any) -> int | bytes | None:
        # Whether equal strings are one object depends on what the process has interned.
        if type(value) is str:
            return value.encode(errors="surrogatepass")
        key = self.keys_by_id.get(id(value))
        # cloudpickle gives a random id to each class that a call defines.
        if key is None and isinstance(value, type):
            return f"{value.__module__}.{value.__qualname__}".encode()
        return key


def find_difference(
    recorded: Sequence[bytes], children: Sequence[ChildCall]
) -> str | None:
    """Describe how a gather differs from the recorded one, if it does."""
    if len(children) != len(recorded):
        return f"asked for {len(children)} calls instead of {len(recorded)}"
    for index, child in enumerate(children):
        if child.fingerprint != recorded[index]:
            return f"asked for a different call at index {index}, now one of `{child.name}`"
    return None


def make_replayable(
    task: TaskDirectory, name: str, call: _wire.WireCall
) -> ReplayableCall:
    """Make a call independent of its task's own blobs, which later generations lack."""
    root = task.root_call
    assert root
    body = task.embed_own_blobs(call.body)
    arguments = {key: task.embed_own_blobs(it) for key, it in call.arguments.items()}
    if (call.definitions, call.results) == (root.definitions, root.results):
        return ReplayableCall(name, body, arguments)
    definitions = call.definitions and call.definitions._replace(
        payload=task.embed_own_blobs(call.definitions.payload)
    )
    results = {key: it and task.embed_own_blobs(it) for key, it in call.results.items()}
    return ReplayableCall(name, body, arguments, (definitions, results))
