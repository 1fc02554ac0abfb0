"""What the caller and the worker send each other.

Invariant: these records hold only built-in values and each other. The user's objects are
nested pickles, so reading a record neither runs user code nor imports user modules.
"""

from __future__ import annotations

import contextlib
import enum
import functools
import importlib
import io
import itertools
import json
import logging
import pickle
import sys
import types
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Literal, NamedTuple

from ._log_fields import decode_field

# Identifies this format in a job's labels, for `swarm.job`.
FORMAT_VERSION = "5"
# A pickle or buffer of at least this size is a blob of its own.
BLOB_BYTES_MIN = 64 << 10
# The variable that identifies the calling process. It is set in every worker. Jobs share a worker
# only if their variables are equal, so a script never sees the state that its previous run left.
CALLER_VARIABLE = "PYTHON_CALLER_ID"
# The variable that is set if the worker runs on the node's own Python. Its value is a JSON
# object with the version of each package that could not be shipped.
NODE_PACKAGES_VARIABLE = "NODE_PYTHON_PACKAGES"
# Holds the shipped files that do not keep their paths.
RELOCATED_DIRECTORY = "/run/swarm-python"
OWN_MODULES_DIRECTORY = f"{RELOCATED_DIRECTORY}/modules"
PORTABLE_SITE = f"{RELOCATED_DIRECTORY}/packages"

# A task's inputs: its own directory, and in a dynamic job one that all tasks share. Each
# has a `WireTask` in `CALLS_FILE`, and the blobs that it names.
TASK_INPUT = "task"
SHARED_INPUT = "shared"
CALLS_FILE = "calls"
# The input in which a server finds the calls that replace those of its task.
BATCH_FILE = "batch"
# A task's outputs: its `TaskReport`, and the blobs that it names.
RESULTS_FILE = "results"
# Replaces `RESULTS_FILE` up to this size. It is part of the task's record, and not a blob.
INLINE_RESULT_FILE = "swarm-result"
INLINE_RESULT_BYTES_MAX = 1024
BLOBS_DIRECTORY = "blobs"
# In a dynamic job, what a task tells the node about calls that fork or join.
FORK_JOIN_FILE = "swarm-calls.jsonl"

# The name under which workers import the caller's script, as in `multiprocessing`.
SCRIPT_MODULE = "__mp_main__"
# Starts a line of a task's standard error that is a JSON object, as in RFC 7464. Unlike the
# task's report, such a line reaches the caller while the task runs.
RECORD_PREFIX = b'\x1e{"swarm": '
# What follows this record is only for `swarm logs`. The caller gets it with the exceptions.
TRACEBACKS_RECORD = RECORD_PREFIX + b'"tracebacks"}\n'
WRAPPED_STREAM_PREFIX = RECORD_PREFIX + b'"wrapped stream", '

# Content, or the name of the blob that has it.
Part = bytes | str
# Identifies a call by its first run: the task's number across all generations, and the
# call's position in that task.
CallOrigin = tuple[int, int]


class Payload(NamedTuple):
    """A pickle with its out-of-band buffers."""

    data: Part
    buffers: tuple[Part, ...] = ()


class Definitions(NamedTuple):
    """The functions and classes that a call uses, which a worker loads only once.

    Attributes:
        scope: Calls share the loaded objects, and so their state, only within one scope.
        generation: Within a scope, they are loaded again whenever this changes.
        keys: The `reference` of each object.
        payload: The list of objects, and that of their `Variable` records.
        function_name: Names the called function. Other definitions for it are superseded.
    """

    scope: str
    generation: int
    keys: tuple[int, ...]
    payload: Payload
    function_name: str


class Script(NamedTuple):
    """The caller's main module.

    Attributes:
        code: Its marshalled code object.
        path: Its `__file__`.
        module_name: Its name, if it was started with ``python -m``.
        constant_names: The variables that its import assigns, and nothing else does.
    """

    code: bytes
    path: str
    module_name: str | None
    constant_names: tuple[str, ...]


class Startup(NamedTuple):
    """What a worker process does before its initializer.

    Attributes:
        script: The script to import.
        forked_modules: The user's modules that a forked worker would not import again.
        library_settings: What `_settings.write_all` takes.
        would_fork: Whether a local pool would fork its workers.
        would_spawn: Whether they serve a pool or executor whose local workers would be spawned.
    """

    script: Script | None
    forked_modules: frozenset[str]
    library_settings: dict[str, bytes]
    would_fork: bool
    would_spawn: bool


class VariableKey(NamedTuple):
    """An attribute, a bound value of a function or, without an owner, a global of the script."""

    owner: types.ModuleType | type | enum.Enum | types.FunctionType | None
    name: str

    def namespace(self, global_variables: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return the variables among which this one is, by their names."""
        if isinstance(self.owner, types.FunctionType):
            return bound_values(self.owner)
        return global_variables if self.owner is None else vars(self.owner)


class Variable(NamedTuple):
    """A variable with its value at submission. Part of `Definitions.payload`."""

    key: VariableKey
    value: Any


class UnsentVariable(NamedTuple):
    """Stands for a value that workers create themselves, by their imports.

    Attributes:
        reason: The error for a call that needs the variable, if the import has not set it.
            Empty if workers are meant to have other values.
        is_reassigned: Whether the script may have replaced the value of its import.
        partial_copy: A pickle of the value with stand-ins for some parts. May be empty.
        text: The `repr` of an object that its library has created, to compare with the worker's.
    """

    reason: str
    is_reassigned: bool = False
    partial_copy: bytes = b""
    text: str = ""


class WarningFilter(NamedTuple):
    """An entry of `warnings.filters`, whose category the worker need not import."""

    action: str
    message: Any
    category_module: str
    category_name: str
    module: Any
    line: int


class CallerContext(NamedTuple):
    """The interpreter state that a call inherits from the calling process.

    A spawned worker inherits only `argv` and `path`. It has no `warning_filters`, and keeps the
    filters and log levels of its own imports.
    """

    argv: tuple[str, ...]
    path: tuple[str, ...]
    warning_filters: tuple[WarningFilter, ...] | None = None
    log_levels: tuple[tuple[str, int], ...] = ()
    has_root_handler: bool = False
    # The number of handlers of each logger that does not propagate.
    handler_counts: tuple[tuple[str, int], ...] = ()
    disabled_loggers: tuple[str, ...] = ()


class WireCall(NamedTuple):
    """One call.

    Attributes:
        body: The function, the positional arguments, and the items of the keyword arguments.
        definitions: The functions and classes that the other payloads refer to.
        arguments: Large objects that `body` refers to, which other calls may share.
        results: The results of the futures that the other payloads refer to. ``None`` stands
            for that of the previous call in the task.
        context: ``None`` keeps the context of the previous call.
        id: Set if it may use shared objects. All of its attempts have the same.
    """

    body: Payload
    definitions: Definitions | None
    arguments: dict[int, Payload]
    results: dict[int, Payload | None]
    context: CallerContext | None
    id: int | None = None

    @property
    def needs_previous(self) -> bool:
        """Whether it can run only right after the previous call."""
        return None in self.results.values()


class MethodRequest(NamedTuple):
    """Asks the caller to run a method of a shared object.

    Attributes:
        call_id: ``None`` outside a call, as in an initializer.
        arguments: The pickle of the positional and the keyword arguments.
    """

    call_id: int | None
    attempt: bytes
    key: str
    method: str
    arguments: bytes


# The first byte of a message on the stream to a shared object.
PART, LAST_PART, FAREWELL = b"+", b".", b"!"
PART_BYTES_MAX = 256 << 10


def split_message(content: bytes) -> list[bytes]:
    """Return the messages that carry a request or a reply."""
    starts = range(0, len(content), PART_BYTES_MAX)
    return [
        (LAST_PART if it == starts[-1] else PART) + content[it : it + PART_BYTES_MAX]
        for it in starts
    ]


class WorkspaceSettings(NamedTuple):
    """What a worker must know about the copy of the caller's directory.

    Attributes:
        unlisted_directories: The entries of `sys.path` that an import must not list.
        withheld: Why the worker lacks each of these variables of the caller.
        shared_directories: The directories that are not copies.
        is_in_place: Whether there is no copy at all.
    """

    unlisted_directories: frozenset[str]
    withheld: dict[str, str]
    shared_directories: tuple[str, ...]
    is_in_place: bool


class WorkerSettings(NamedTuple):
    """How a worker runs the calls of a job.

    Attributes:
        timeout: The time limit of one call, in seconds.
        batch_seconds_max: After this time, the remaining calls of a task are handed back.
        calls_per_process_max: After this many calls, a new process takes over.
        startup: A pickled `Startup`.
        initializer: The call that each process runs next.
        dynamic: Whether calls may spawn more calls.
        module_files: The caller's path of each own module.
        workspace: What the workspace lacks.
        pool_id: Differs between jobs that would have pools of their own.
        has_memory_limit: Whether what other functions have cached could fail a call.
        worker_number: For `multiprocessing.current_process`, if the task starts a process.
        converts_arrays: Whether results get the arrays of pickle's default protocol, unlike with loky.
    """

    timeout: float | None
    batch_seconds_max: float | None
    calls_per_process_max: int | None
    startup: Payload
    initializer: WireCall | None
    dynamic: bool
    module_files: dict[str, str]
    workspace: WorkspaceSettings
    pool_id: str
    has_memory_limit: bool
    worker_number: int
    converts_arrays: bool


class WireTask(NamedTuple):
    """The calls of one task."""

    settings: WorkerSettings
    calls: list[WireCall]


class WarningRecord(NamedTuple):
    """A warning that passed the filters during a call."""

    message: str
    # The module and name of its category and of the base classes.
    categories: Sequence[Sequence[str]]
    filename: str
    line: int


class LogRecord(NamedTuple):
    """A log record of a call.

    Attributes:
        fields: The input of `logging.makeLogRecord`. Workers apply `encode_field` to each.
        applied_handlers: The `handler_names` of each logger below the root that has emitted it.
        applied_filters: The `filter_name` of each filter of its logger that it has passed.
        context_fields: The fields that the filters of the script's handlers have added.
        exception: Its `exc_info`, as `describe_exception` returns it.
    """

    fields: dict[str, Any]
    applied_handlers: dict[str, list[str]]
    applied_filters: Sequence[str] = ()
    context_fields: Sequence[str] = ()
    exception: dict[str, Any] | None = None


class MissedImport(NamedTuple):
    """The user's code has looked for a top-level module that the worker lacks."""

    module: str


class MissedLibraryImports(NamedTuple):
    """The top-level modules that installed libraries have looked for in vain in a worker."""

    modules: frozenset[str]


class EntryPointLookup(NamedTuple):
    """The user's code has asked for the entry points of a group, or of all groups.

    Attributes:
        group: The group's name, or `None` for all but those of scripts.
        found: The group and the name of each such entry point that the worker has.
    """

    group: str | None
    found: frozenset[tuple[str, str]]


class StateDifference(NamedTuple):
    """A variable that the program has changed cannot be sent, and has the value of the import."""

    name: str


# What a call reports on standard error, as it happens.
LiveEvent = WarningRecord | LogRecord
LIVE_EVENT_TYPES: dict[str, type[LiveEvent]] = {
    "warning": WarningRecord,
    "log": LogRecord,
}
# What it reports with its outcome.
Event = MissedImport | MissedLibraryImports | EntryPointLookup | StateDifference


class CallOutcome(NamedTuple):
    """How a call ended.

    Attributes:
        kind: ``"broken"`` means that the initializer raised, ``"not imported"`` that the
            script did, and ``"suspended"`` that
            the call waits in a gather, so that a later generation has its outcome.
        payload: The return value or the exception.
        details: For a failed call, its traceback or the cause, and its arguments.
        seconds: The time spent on the call, without loading its definitions.
        events: What the worker has noticed during it.
        origin: Set if the call was suspended in an earlier generation.
        temporary_paths: The paths in its return value that exist in a temporary directory.
        attempt: The name under which it has used shared objects.
    """

    kind: Literal[
        "returned",
        "raised",
        "crashed",
        "timed out",
        "broken",
        "not imported",
        "suspended",
    ]
    payload: Payload | None = None
    details: str = ""
    seconds: float = 0
    events: tuple[Event, ...] = ()
    origin: CallOrigin | None = None
    temporary_paths: tuple[str, ...] | None = None
    attempt: bytes = b""


class TaskReport(NamedTuple):
    """The results of one task.

    Attributes:
        outcomes: One for each call that was not handed back, in order. Of the calls
            that the node scheduled, only those that have finished and have no parent.
        workers: A unique token for each process that has run the calls.
        other_events: The events of the calls without an outcome.
    """

    outcomes: list[CallOutcome]
    workers: tuple[str, ...]
    other_events: tuple[Event, ...] = ()


class FileUsage:
    """Unpickles as its first field. The reports that release 0.2.0 has stored refer to it."""

    def __new__(cls, first_field: Any, *_others: Any) -> Any:
        return first_field


SkippedCleanup = InitializerInput = WorkerIdentity = FileUsage


class FunctionWrapper:
    """The base of callables that this package puts around a submitted function."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self.function = function
        self.__name__ = function_name(function)


class ChunkCall(FunctionWrapper):
    """Calls a function on each of its arguments, like a task of `multiprocessing.Pool.map`.

    Attributes:
        unpacks: Whether each argument is a sequence of arguments, as for `starmap`.
    """

    def __init__(self, function: Callable[..., Any], *, unpacks: bool) -> None:
        super().__init__(function)
        self.unpacks = unpacks

    def __call__(self, *items: Any) -> list[Any]:
        apply: Any = itertools.starmap if self.unpacks else map
        return list(apply(self.function, items))


class PayloadUnpickler(pickle.Unpickler):
    """An unpickler whose subclasses can intercept how cloudpickle restores a class.

    cloudpickle identifies a class that it has seen before, but overwrites its methods with
    the unpickled ones, which have the global variables of another call.
    """

    def __init__(self, data: bytes | bytearray, buffers: Iterable[Any]) -> None:
        super().__init__(io.BytesIO(data), buffers=buffers)

    def load(self) -> Any:
        try:
            return self.load_keeping_memo()
        finally:
            # It has functions that refer to this object, and the collector cannot see into it.
            self.memo.clear()

    def load_keeping_memo(self) -> Any:
        """Unpickle the payload. A subclass may then read the memo."""
        return super().load()

    def find_class(self, module: str, name: str) -> Any:
        found = super().find_class(module, name)
        if name == "_class_setstate" and module.startswith("cloudpickle"):
            return lambda cls, state: self.restore_class(cls, lambda: found(cls, state))
        return found

    def restore_class(self, cls: type, set_state: Callable[[], object]) -> None:
        """Fill in the attributes of a class by calling `set_state`, or keep them."""
        raise NotImplementedError


def reference(key: int) -> Any:
    """Stand in for an object in another payload of the call. The worker replaces this."""
    raise pickle.UnpicklingError("only a worker can unpickle a call")


def default_values(function: types.FunctionType) -> dict[str, Any]:
    """Return the default values of a function's parameters, the positional ones first."""
    code = function.__code__
    values = function.__defaults__ or ()
    names = code.co_varnames[code.co_argcount - len(values) : code.co_argcount]
    return dict(zip(names, values, strict=False)) | (function.__kwdefaults__ or {})


def closure_cells(function: types.FunctionType) -> dict[str, types.CellType]:
    """Return the cells of a function's free variables, by their names."""
    return dict(
        zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
    )


def bound_values(function: types.FunctionType) -> dict[str, Any]:
    """Return a function's default values, free variables and, after a dot, attributes."""
    values = default_values(function)
    values.update({f".{name}": it for name, it in vars(function).items()})
    for name, cell in closure_cells(function).items():
        with contextlib.suppress(ValueError):  # it is empty
            values[name] = cell.cell_contents
    return values


def module_sentinel(attributes: Sequence[tuple[str, str]]) -> object:
    """Return the plain `object` at the first of some module attributes that has one, or a new one."""
    for module, name in attributes:
        value = getattr(sys.modules.get(module), name, None)
        if type(value) is object:
            return value
    return object()


def module_namespace(name: str) -> dict[str, Any]:
    """Return the global variables of a module, or of the script that this worker has imported."""
    return vars(importlib.import_module(name))


def set_attributes(instance: Any, attributes: dict[str, Any]) -> None:
    """Restore an object without calling its `__getattr__`, which may need the attributes."""
    object.__getattribute__(instance, "__dict__").update(attributes)


def script_definition(qualified_name: str) -> Any:
    """Return a function or class of that script. The worker replaces this."""
    raise pickle.UnpicklingError("only a worker can unpickle a call")


def handler_names(handlers: Sequence[object]) -> list[str]:
    """Return the class names of a logger's handlers."""
    return [type(it).__qualname__ for it in handlers]


def filter_name(log_filter: object) -> str:
    """Return the name of a log filter's function or class."""
    return str(getattr(log_filter, "__qualname__", type(log_filter).__qualname__))


def last_logger(logger: logging.Logger) -> logging.Logger:
    """Return the last logger to which the records of one propagate."""
    while logger.parent and logger.propagate:
        logger = logger.parent
    return logger


def encode_live_event(event: LiveEvent) -> bytes:
    """Return the line of standard error that reports an event."""
    [kind] = (name for name, it in LIVE_EVENT_TYPES.items() if it is type(event))
    return b"\x1e%s\n" % json.dumps({"swarm": kind, **event._asdict()}).encode()


def wrapped_stream_record(name: str) -> bytes:
    """Describe this process's `sys.stdout` or `sys.stderr`, as a line of standard error.

    A worker sends it if its import of the script has replaced the stream. If the caller's is
    equal, that is the same wrapper, which output must not pass twice.
    """
    stream = getattr(sys, name)
    identity = [name, type(stream).__qualname__, str(getattr(stream, "name", ""))]
    return WRAPPED_STREAM_PREFIX + b'"identity": %s}\n' % json.dumps(identity).encode()


def decode_live_event(line: bytes) -> LiveEvent | None:
    """Read such a line. Returns ``None`` if it was truncated, or mixed with other output."""
    try:
        fields = json.loads(line[1:])
        event = LIVE_EVENT_TYPES[fields.pop("swarm")](**fields)
        if isinstance(event, LogRecord):
            event.fields.update(
                {name: decode_field(it) for name, it in event.fields.items()}
            )
        return event
    except Exception:
        return None


def rebuild_exception(
    cls: type[BaseException], args: tuple[Any, ...], attributes: dict[str, Any]
) -> BaseException:
    """Create an exception without calling the constructor of its class."""
    base = builtin_base(cls)
    error = base.__new__(cls, *args)
    base.__init__(error, *args)
    vars(error).update(attributes)
    return error


def builtin_base(cls: type[BaseException]) -> type[BaseException]:
    """Return the most specific built-in class of an exception."""
    return next(
        base
        for base in cls.__mro__
        if base.__module__ == "builtins" and issubclass(base, BaseException)
    )


def function_name(function: Any) -> str:
    """Return a name for a callable, looking through wrappers such as `functools.partial`."""
    wrapped = function.func if isinstance(function, functools.partial) else function
    name = getattr(wrapped, "__name__", None)
    return name if isinstance(name, str) else type(wrapped).__name__
