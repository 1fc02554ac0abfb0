"""Turns the outcome of a call into a value or an exception, and replays what it reported."""

from __future__ import annotations

import importlib.util
import linecache
import logging
import multiprocessing  # noqa: F401 - lets results refer to the script as `__mp_main__`
import re
import sys
import threading
import warnings
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures.process import BrokenProcessPool
from dataclasses import dataclass
from typing import Any

from . import _wire
from ._blobs import StoredBlob
from ._client import NodeClient
from ._errors import (
    CallTimeoutError,
    Error,
    MissingModuleError,
    RemoteError,
    ScriptImportError,
    SerializationError,
    WorkerCrashError,
    import_hint,
    warn_once,
)
from ._installation import current_installation
from ._log_fields import restore_arguments
from ._logged_exceptions import quotable_name, rebuild_logged_exception
from ._receipts import Receipt

FRAME_WITHOUT_SOURCE = re.compile(r'  File "(.*)", line (\d+), in .*\n(?!    )')
# Tracebacks that the sandbox may have caused, and their remedies.
HINTS = {
    re.compile(r"ImportError: |ModuleNotFoundError: "): (
        'send a missing module with `packages=["NAME"]`, or a library with `with_=["PATH"]`'
    ),
    re.compile(r"ConnectionRefusedError: |gaierror: |Network is unreachable"): (
        "calls have network access only with `network=True`, and their `localhost` is "
        "not this machine"
    ),
    re.compile(r"LocalEntryNotFoundError: |OfflineModeIsEnabled: "): (
        'send a model from your Hugging Face cache with `models=["ORG/NAME"]`'
    ),
    re.compile(r"/bdb\.py"): (
        "workers have no terminal; call the function directly to debug it"
    ),
}

# Local classes that were pickled by value, because workers cannot import them.
classes_sent_by_value: weakref.WeakSet[type] = weakref.WeakSet()


class InitializerError(Error, BrokenProcessPool):
    """An executor's initializer raised, which makes the executor unusable."""


@dataclass(frozen=True)
class TaskOutputs:
    """The blobs that one task wrote.

    Attributes:
        blobs: By the names that the task's payloads use.
        holders: The ids of the nodes that have them.
        modules: The top-level modules that its job could import.
        receipt: Keeps the swarm from releasing the blobs.
    """

    client: NodeClient
    blobs: Mapping[str, StoredBlob]
    holders: list[str]
    modules: frozenset[str]
    receipt: Receipt | None

    def read(self, part: _wire.Part) -> bytearray:
        """Return a writable copy of a payload's part, downloading it if it is a blob."""
        if isinstance(part, bytes):
            return bytearray(part)
        blob = self.blobs[part]
        return self.client.download_blob(blob.hash, blob.size, self.holders)


class RemoteValue:
    """A call's return value, whose large parts stay in the swarm until it is loaded."""

    def __init__(self, payload: _wire.Payload, outputs: TaskOutputs) -> None:
        self.payload = payload
        self.outputs = outputs
        self._lock = threading.Lock()
        self._is_loaded = False
        self._value: Any = None

    @property
    def is_small(self) -> bool:
        """Whether it can be loaded without a download."""
        return isinstance(self.payload.data, bytes) and not self.payload.buffers

    def load(self) -> Any:
        """Download and unpickle the value, unless that has been done before.

        Raises:
            Error: If it cannot be downloaded.
            SerializationError: If it cannot be unpickled.
        """
        with self._lock:
            if not self._is_loaded:
                self._value = self.load_copy()
                self._is_loaded = True
            return self._value

    def load_copy(self) -> Any:
        """Like `load`, but do not keep the value in memory."""
        data = self.outputs.read(self.payload.data)
        buffers = list(map(self.outputs.read, self.payload.buffers))
        try:
            return ResultUnpickler(data, buffers).load()
        except Exception as cause:
            raise SerializationError(
                f"the call's result cannot be unpickled on this machine: {cause!r}\n"
                "hint: return plain data, or import the module or run the script that defines "
                "its class"
            ) from cause


class ResultUnpickler(_wire.PayloadUnpickler):
    """Unpickles a call's result without modifying this process's classes."""

    def restore_class(self, cls: type, set_state: Callable[[], object]) -> None:
        if cls not in classes_sent_by_value:
            set_state()


def interpret(
    outcome: _wire.CallOutcome,
    outputs: TaskOutputs,
    script_path: str | None,
    missed: Sequence[str],
) -> RemoteValue | BaseException:
    """Return the value or the exception of a call.

    Args:
        outcome: What the worker has reported.
        outputs: The blobs of the call's task.
        script_path: The script that the worker has imported, if any.
        missed: The call's `missed_modules`.
    """
    missing = missing_module_error(missed[0], outcome.details) if missed else None
    if outcome.kind == "not imported" and outcome.payload:
        cause = missing or restore_exception(
            RemoteValue(outcome.payload, outputs), outcome.details
        )
        failure = ScriptImportError(
            f"a worker could not import the script: {type(cause).__name__}: {cause}\n"
            + import_hint(script_path or "your script")
        )
        failure.__cause__ = cause
        return failure
    if outcome.kind == "suspended":
        return Error(
            "the job ended while the call was waiting in `swarm.gather`\n"
            "hint: upgrade the nodes whose version of swarm is older than this package"
        )
    if missing:
        return missing
    if outcome.payload is None:
        is_timeout = outcome.kind == "timed out"
        return (CallTimeoutError if is_timeout else WorkerCrashError)(outcome.details)
    value = RemoteValue(outcome.payload, outputs)
    if outcome.kind == "returned":
        return value
    error = restore_exception(value, outcome.details)
    if outcome.kind == "raised":
        name = error.name if type(error) is ModuleNotFoundError else None
        if name and name not in outputs.modules and is_importable(name):
            return missing_module_error(name, outcome.details)
        return error
    broken = InitializerError(f"the executor's initializer raised {error!r}")
    broken.__cause__ = error
    return broken


def missed_modules(events: Iterable[_wire.Event]) -> list[str]:
    """Return the modules that a worker has looked for, and that only this machine has."""
    modules = []
    for event in events:
        if isinstance(event, _wire.MissedImport):
            modules.append(event.module)
        elif isinstance(event, _wire.EntryPointLookup):
            installed = current_installation().entry_points(event.group)
            modules += [installed[it] for it in sorted(installed.keys() - event.found)]
    return [it for it in modules if is_importable(it)]


def missed_library_modules(events: Iterable[_wire.Event]) -> set[str]:
    """Return the optional modules of libraries that only this machine has."""
    reports = [it.modules for it in events if type(it) is _wire.MissedLibraryImports]
    if not reports:
        return set()
    installed = current_installation().providers.keys() & set().union(*reports)
    return {it for it in installed if is_importable(it)}


def report_missed_library_modules(modules: set[str]) -> None:
    """Warn that results may lack what these modules contribute, about each only once."""
    for name in sorted(modules):
        warn_once(
            f"a library has looked for `{name}`, which only your machine has, so its "
            f'results may differ\nhint: pass `packages=["{name}"]`'
        )


def missing_module_error(module: str, details: str = "") -> Error:
    """Return the error for a module that was not shipped, with a remote traceback."""
    error = MissingModuleError(
        f"a call looked for the module `{module}`, which was not shipped\n"
        f'hint: pass `packages=["{module}"]`',
        name=module,
    )
    error.__cause__ = RemoteError(details) if details else None
    return error


def is_importable(module: str) -> bool:
    if not module.isidentifier():
        return False
    if module in sys.modules:
        return sys.modules[module] is not None
    spec = importlib.util.find_spec(module)
    # Any directory could be a namespace package.
    return spec is not None and spec.origin is not None


def restore_exception(value: RemoteValue, details: str) -> BaseException:
    """Unpickle a call's exception, and attach the remote details as its cause."""
    try:
        error: BaseException = value.load_copy()
    except Error as failure:
        error = failure
    hints = [hint for pattern, hint in HINTS.items() if pattern.search(details)]
    details += "".join(f"\nhint: {hint}" for hint in hints)
    error.__cause__ = RemoteError(FRAME_WITHOUT_SOURCE.sub(add_source_line, details))
    return error


def add_source_line(frame: re.Match[str]) -> str:
    """Complete a traceback frame with its source line, which only this machine has."""
    source = linecache.getline(quotable_name(frame[1]), int(frame[2])).strip()
    return f"{frame[0]}    {source}\n" if source else frame[0]


def report_differences(events: Iterable[_wire.Event]) -> None:
    """Warn about the variables that may have other values in a worker, each only once."""
    differences = {it.name for it in events if isinstance(it, _wire.StateDifference)}
    for name in sorted(differences):
        warn_once(
            f"your program's value of `{name}` cannot be sent, so calls use the one "
            "that the script's top level assigns\n"
            "hint: set it in a function that you pass as `initializer=`"
        )


class ContextRecord(logging.LogRecord):
    """A call's record, whose `context_fields` this process's filters cannot overwrite."""

    # Formatters for JSON print all other attributes.
    __slots__ = ("_context_fields",)

    def __init__(
        self, record: logging.LogRecord, context_fields: Iterable[str]
    ) -> None:
        vars(self).update(vars(record))
        self._context_fields = frozenset(context_fields)

    def __setattr__(self, name: str, value: object) -> None:
        if name not in getattr(self, "_context_fields", ()):
            super().__setattr__(name, value)


def replay_live_event(event: _wire.LiveEvent) -> None:
    """Show a call's warning, or pass its log record to this process's handlers."""
    if isinstance(event, _wire.WarningRecord):
        # The worker has already applied this process's filters.
        category = find_category(event.categories)
        # This bypasses a constructor that takes other arguments than the message.
        message = _wire.rebuild_exception(category, (event.message,), {})
        filename = quotable_name(event.filename)
        warnings.showwarning(message, category, filename, event.line)  # type: ignore[arg-type]
        return
    restore_arguments(event.fields)
    record = logging.makeLogRecord(event.fields)
    if event.exception:
        error = rebuild_logged_exception(event.exception)
        record.exc_info = (type(error), error, error.__traceback__)
    if event.context_fields:
        record = ContextRecord(record, event.context_fields)
    logger = logging.getLogger(record.name)
    if record.levelno <= logger.manager.disable or record.levelno < own_level(logger):
        return
    if logger is logging.root and not logger.handlers:
        # Like the handler that `logging.info` would have installed in a local worker.
        handler = logging.StreamHandler()
        handler.setFormatter(logging.Formatter(logging.BASIC_FORMAT))
        handler.handle(record)
    elif not event.applied_handlers:
        without_filters(logger, event.applied_filters).handle(record)
    else:
        handlers = added_handlers(logger, event.applied_handlers)
        if _wire.last_logger(logger) is logging.root:
            handlers += logging.root.handlers
        for added in handlers:
            if record.levelno >= added.level:
                added.handle(record)


def added_handlers(
    logger: logging.Logger, applied: Mapping[str, list[str]]
) -> list[logging.Handler]:
    """Return the handlers below the root that this process has added to those of the worker."""
    added = []
    while logger.parent:
        names = applied.get(logger.name, [])
        # Otherwise the worker has replaced them.
        if _wire.handler_names(logger.handlers[: len(names)]) == names:
            added += logger.handlers[len(names) :]
        logger = logger.parent if logger.propagate else logging.root
    return added


def without_filters(logger: logging.Logger, names: Sequence[str]) -> logging.Logger:
    """Return an equal logger that lacks one filter for each of the names."""
    if not names:
        return logger
    # `copy.copy` would return the logger itself, which other threads may be using.
    duplicate = object.__new__(type(logger))
    vars(duplicate).update(vars(logger), filters=[])
    remaining = list(names)
    for log_filter in logger.filters:
        if (name := _wire.filter_name(log_filter)) in remaining:
            remaining.remove(name)
        else:
            duplicate.addFilter(log_filter)
    return duplicate


def own_level(logger: logging.Logger) -> int:
    """Return a logger's effective level, unless that is the root's, which a call may have lowered."""
    while logger.parent and not logger.level:
        logger = logger.parent
    return logger.level if logger.parent else logging.NOTSET


def find_category(names: Sequence[Sequence[str]]) -> type[Warning]:
    """Return the first of some warning classes that this process has defined."""
    for module, qualified_name in names:
        found: Any = sys.modules.get(module)
        for name in qualified_name.split("."):
            found = getattr(found, name, None)
        if isinstance(found, type) and issubclass(found, Warning):
            # Keep the name of a category whose module only the call has imported.
            is_exact = (module, qualified_name) == tuple(names[0])
            return found if is_exact else type(names[0][1], (found,), {})
    return Warning
