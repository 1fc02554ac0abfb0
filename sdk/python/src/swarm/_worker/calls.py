"""Runs calls in the supervisor's child process, and reports how each one ended.

Invariant: a call's result is pickled before the next call runs.
"""

from __future__ import annotations

import contextlib
import faulthandler
import gc
import io
import os
import pickle
import reprlib
import sys
import threading
import time
import traceback
import types
from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NamedTuple

import cloudpickle

from .. import _paths, _settings, _wire
from .._errors import SerializationError, failing_after_refusal
from .._library_objects import reduce_irregular_array, reduce_swapped_array
from . import caller
from .context import InheritedContext
from .destructors import skip_destructors
from .files import (
    TruncationGuard,
    WorkspaceObserver,
    descriptor_path,
    flush_streams,
    has_busy_thread,
    open_result_files,
    temporary_paths,
)
from .identity import become_worker
from .import_effects import (
    OpenFile,
    WriteGuard,
    discarded_output,
    find_logs,
    flush_open_files,
    follow_rotation,
    release_logs,
    reopen_replaced,
)
from .loading import CallLoader, LoadedCall
from .progress_log import ProgressLog
from .replay import RelativePickler, Replay
from .scheduling import Fork, ScheduledCall
from .script import ImportedScript
from .task import TaskDirectory
from .variables import StaleProcessError

WORKER_DIRECTORY = os.path.dirname(os.path.dirname(__file__))
# The description of a call shows arguments of these types, and others only if they are small.
ABBREVIATED_TYPES = (str, float, bool, list, tuple, type(None))
FORMATTED_ARGUMENTS_MAX = 8
FORMATTED_ITEMS_MAX = 100
FORMATTED_NUMBER_BYTES_MAX = 100


class RunRequest(NamedTuple):
    """Asks for some calls of a task. No call starts once they have taken `budget` seconds."""

    directory: Path
    indexes: range
    budget: float


class ImportRequest(NamedTuple):
    """Asks a new process to import the script. `can_revert` if the node then resets its files."""

    directory: Path
    can_revert: bool


class ImportFinished(NamedTuple):
    """The import has ended. If it has failed, so does each call."""


class CallStarted(NamedTuple):
    """A call has been loaded.

    Attributes:
        description: Names its function and arguments.
        started_at: The `system_time`.
    """

    description: str
    started_at: float


class CallFinished(NamedTuple):
    """A call has ended, and has spawned these calls or waits for those of `fork`."""

    outcome: _wire.CallOutcome
    spawned: Sequence[_wire.WireCall] = ()
    fork: Fork | None = None


class RequestFinished(NamedTuple):
    """No more calls of a request will start.

    Attributes:
        must_exit: Whether a file may lack data until the process exits.
        open_files: The paths of the results that it has open for writing.
        has_changed_environment: Whether calls have changed the directory or a variable.
        is_stale: Whether the remaining calls need a new process.
    """

    must_exit: bool
    open_files: set[str]
    has_changed_environment: bool
    is_stale: bool


@dataclass
class RunningCall:
    """The call that this process is running."""

    task: TaskDirectory
    loader: CallLoader
    spawned: list[_wire.WireCall] = field(default_factory=list)
    replay: Replay | None = None

    def invoke_dynamic(
        self, loaded: LoadedCall, scheduled: ScheduledCall | None
    ) -> _wire.CallOutcome:
        """Call a function that may gather other calls, or be gathered."""
        replay = self.replay = Replay(
            loaded, scheduled.call.history if scheduled else ()
        )
        value = replay.run()
        if replay.fork:
            self.spawned.clear()  # the replay spawns them again
            return _wire.CallOutcome("suspended")
        if scheduled and not scheduled.origin:
            description = f"the call's result, a `{type(value).__name__}`,"
            return _wire.CallOutcome("returned", replay.serialize(value, description))
        return _wire.CallOutcome("returned", serialize_result(value, self.task))

    def spawn(
        self,
        function: Callable[..., Any],
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
    ) -> None:
        """Queue a call. The job's own functions and classes are not pickled again."""
        assert self.task.root_call
        keys = self.loader.definition_keys(self.task.root_call)
        call = (function, tuple(args), tuple(kwargs.items()))
        body = RelativePickler(self.task, keys).serialize(call)
        self.spawned.append(_wire.WireCall(body, None, {}, {}, None))


current: RunningCall | None = None


class CallRunner:
    """Keeps the state that the calls of one process share."""

    def __init__(
        self,
        connection: Connection,
        log: ProgressLog,
        worker_number: int,
        closed_files: Set[str],
    ) -> None:
        become_worker(worker_number)
        self.connection = connection
        self.log = log
        self.context = InheritedContext(self.importing_module)
        self.forked_modules: Set[str] = set()
        self.workspace = WorkspaceObserver()
        self.truncation_guard = TruncationGuard(closed_files)
        self.loader = CallLoader()
        self.startup_payload: _wire.Payload | None = None
        self.library_settings: dict[str, bytes] = {}
        self.pending_settings: dict[str, bytes] = {}
        self.pool_id: str | None = None
        self.import_failure: _wire.CallOutcome | None = None
        self.files_to_reopen: list[OpenFile] = []
        # Those that were open before the first call. A later one may belong to one call only.
        self.logs: list[io.TextIOWrapper] | None = None
        self.initializer_outcome: _wire.CallOutcome | None = None
        self.pid = os.getpid()

    def serve(self) -> None:
        """Run the supervisor's requests until it closes the connection."""
        faulthandler.enable()
        while True:
            try:
                request: ImportRequest | RunRequest = self.connection.recv()
            except EOFError:
                return
            task = TaskDirectory(request.directory)
            self.adopt_settings(task)
            if isinstance(request, ImportRequest):
                self.import_script(task, can_revert=request.can_revert)
                self.connection.send(ImportFinished())
            else:
                self.context.begin_task()
                with caller.during_task(task):
                    finished = self.run_calls(task, request)
                self.connection.send(finished)

    def adopt_settings(self, task: TaskDirectory) -> None:
        settings = task.settings
        self.context.finder.module_files = settings.module_files
        self.workspace.apply(settings.workspace)
        if settings.startup != self.startup_payload:
            self.startup_payload = settings.startup
            startup = task.read_startup()
            self.forked_modules = startup.forked_modules
            if startup.library_settings != self.library_settings:
                self.library_settings = self.pending_settings = startup.library_settings
        if settings.pool_id != self.pool_id:
            if self.pool_id is not None:
                self.truncation_guard.paths.clear()
            self.pool_id = settings.pool_id
            self.loader.begin_pool()

    @contextlib.contextmanager
    def importing_module(self, module: types.ModuleType) -> Iterator[None]:
        """Wrap the execution of one of the user's modules, which a fork might have inherited."""
        with contextlib.ExitStack() as stack:
            if module.__name__ in self.forked_modules:
                stack.enter_context(self.workspace.repeating_import(would_fork=True))
                stack.enter_context(
                    self.truncation_guard.repeating_import(module.__name__)
                )
            yield

    def import_script(self, task: TaskDirectory, *, can_revert: bool) -> None:
        """Run the top level of the caller's script, whatever it raises."""
        startup = task.read_startup()
        script = startup.script
        assert script
        self.loader.script = ImportedScript(script)
        self.loader.variables.keeps_own_values = startup.would_spawn
        self.context.apply((task.root_call or task.calls[0]).context)
        shared_directories = task.settings.workspace.shared_directories
        try:
            with (
                failing_after_refusal(),
                discarded_output(),
                self.context.importing_script(),
                self.workspace.importing_script(would_fork=startup.would_fork),
                WriteGuard(shared_directories, can_revert=can_revert),
            ):
                namespace = self.loader.script.execute(would_fork=startup.would_fork)
                self.loader.variables.add_script(namespace, script.constant_names)
                if startup.would_fork:
                    _settings.reset_all()
        except BaseException as error:
            payload = task.embed_own_blobs(serialize_exception(error, task))
            self.import_failure = _wire.CallOutcome(
                "not imported",
                payload,
                f"{format_traceback(error)}during the import of `{script.path}`",
                events=self.context.take_events(),
            )
        if os.getpid() != self.pid:
            os._exit(0)
        skip_destructors(gc.get_objects())
        self.files_to_reopen = flush_open_files()

    def run_calls(self, task: TaskDirectory, request: RunRequest) -> RequestFinished:
        reopen_replaced(self.files_to_reopen)
        self.files_to_reopen = []
        threads = set(threading.enumerate())
        seconds = 0.0
        is_stale = False
        try:
            for index in request.indexes:
                if task.calls[index].needs_previous:
                    break
                finished = self.initialize(task) or self.run_at(task, index)
                self.log.append(finished)
                seconds += finished.outcome.seconds
                if seconds >= request.budget:
                    break
        except StaleProcessError:
            is_stale = True
        # A thread may open a file just before it ends, so threads are examined first.
        is_busy = has_busy_thread(threads)
        open_files = open_result_files()
        must_exit = is_busy or self.workspace.exit_handlers.has_any
        self.logs = self.logs and follow_rotation(self.logs)
        logs = self.logs or []
        has_only_logs = open_files <= {descriptor_path(it.fileno()) for it in logs}
        # Another thread could write to a log while it is released.
        if has_only_logs and not must_exit and threading.active_count() == 1:
            self.files_to_reopen, open_files = release_logs(logs), set()
        return RequestFinished(
            must_exit=must_exit or bool(open_files),
            has_changed_environment=self.workspace.has_changed_environment(),
            open_files=open_files,
            is_stale=is_stale,
        )

    def initialize(self, task: TaskDirectory) -> CallFinished | None:
        """Prepare this process for its first call. Returns the result if that has failed."""
        if self.import_failure:
            return CallFinished(self.import_failure)
        if task.settings.initializer and not self.initializer_outcome:
            with self.loader.initializing():
                finished = self.run(
                    task, task.settings.initializer, is_initializer=True
                )
            self.initializer_outcome = finished.outcome
        if self.initializer_outcome and self.initializer_outcome.kind != "returned":
            return CallFinished(self.initializer_outcome._replace(kind="broken"))
        return None

    def run_at(self, task: TaskDirectory, index: int) -> CallFinished:
        """Run one of a task's calls, unless the node has found that it fails its task."""
        scheduled = task.scheduled[index] if task.scheduled else None
        if scheduled and scheduled.aborted:
            reason = scheduled.aborted
            details = f"a call of `{scheduled.call.name}` did not return: {reason}"
            return CallFinished(_wire.CallOutcome("crashed", details=details))
        following = task.calls[index + 1 : index + 2]
        if not (following and following[0].needs_previous):
            return self.run(task, task.calls[index], scheduled)

        def pass_on(value: Any, payload: _wire.Payload) -> None:
            # Only the caller can send the files that a value names.
            if _paths.in_arguments([value]) == _paths.NO_PATHS:
                results = dict.fromkeys(following[0].results, payload)
                task.calls[index + 1] = following[0]._replace(results={**results})

        return self.run(task, task.calls[index], on_return=pass_on)

    def run(
        self,
        task: TaskDirectory,
        call: _wire.WireCall,
        scheduled: ScheduledCall | None = None,
        *,
        is_initializer: bool = False,
        on_return: Callable[[Any, _wire.Payload], None] | None = None,
    ) -> CallFinished:
        """Load and run one call, whatever it raises."""
        global current
        running = current = RunningCall(task, self.loader)
        if call.context is None and task.root_call:  # a spawned call
            root = task.root_call
            call = root._replace(body=call.body, arguments={})
        description = "the call"
        value = None
        attempt = caller.begin_call(None if is_initializer else call.id)
        started_at = time.monotonic()
        try:
            self.context.apply(call.context)
            with failing_after_refusal(), self.truncation_guard:
                with self.context.loading():
                    _settings.write_all(self.pending_settings)
                    self.pending_settings = {}
                    loaded = self.loader.load(task, call)
                description = describe(loaded)
                if not is_initializer:
                    self.logs = find_logs() if self.logs is None else self.logs
                    self.log.append(CallStarted(description, system_time()))
                # Imports happen only once, so they would distort the estimate for later calls.
                started_at = time.monotonic()
                if task.settings.dynamic:
                    outcome = running.invoke_dynamic(loaded, scheduled)
                else:
                    value = loaded.function(*loaded.args, **loaded.kwargs)
                    payload = serialize_result(None if is_initializer else value, task)
                    outcome = _wire.CallOutcome("returned", payload)
                    if on_return:
                        on_return(value, payload)
        except StaleProcessError:
            raise
        except BaseException as raised:
            # Even `SystemExit` must not stop the other calls.
            running.spawned.clear()
            error = self.loader.variables.explain(raised)
            details = f"{format_traceback(error)}during {description}"
            outcome = _wire.CallOutcome(
                "raised", serialize_exception(error, task), details
            )
        finally:
            current = None
            caller.begin_call(None)
        flush_streams()
        if os.getpid() != self.pid:
            # The call has forked, and has returned in both processes.
            os._exit(0)
        seconds = time.monotonic() - started_at
        paths = () if is_initializer else temporary_paths(value)
        events = self.context.take_events()
        if not is_initializer:
            differences = self.loader.variables.take_differences()
            events += tuple(map(_wire.StateDifference, differences))
        outcome = outcome._replace(
            seconds=seconds, events=events, temporary_paths=paths, attempt=attempt
        )
        fork = running.replay.fork if running.replay else None
        return CallFinished(outcome, running.spawned, fork)


def system_time() -> float:
    """Return the monotonic time of all processes. A call may have patched `time.monotonic`."""
    return time.clock_gettime(time.CLOCK_MONOTONIC)


class ArgumentFormatter(reprlib.Repr):
    """Formats arguments quickly, and without running user code."""

    def __init__(self) -> None:
        super().__init__()
        self.maxlevel = 2
        self.maxstring = self.maxother = 80

    def repr1(self, value: Any, level: int) -> str:
        kind = type(value)
        module = kind.__module__.partition(".")[0]
        # These are sorted or formatted in full before they are abbreviated.
        if kind in (bytes, dict, set) and len(value) <= FORMATTED_ITEMS_MAX:
            return super().repr1(value, level)
        if kind in ABBREVIATED_TYPES or module == "pathlib":
            return super().repr1(value, level)
        is_number = kind is int or (module == "numpy" and not hasattr(kind, "__len__"))
        if is_number and sys.getsizeof(value) <= FORMATTED_NUMBER_BYTES_MAX:
            return repr(value)
        return f"<{kind.__name__}>"


argument_formatter = ArgumentFormatter()


def describe(call: LoadedCall) -> str:
    """Return an expression for a call, with abbreviated arguments."""
    arguments = list(map(argument_formatter.repr, call.args[:FORMATTED_ARGUMENTS_MAX]))
    if len(call.args) > FORMATTED_ARGUMENTS_MAX:
        arguments.append("...")
    function_name = _wire.function_name(call.function)
    if isinstance(call.function, _wire.ChunkCall):
        return f"the calls of `{function_name}` on {', '.join(arguments)}"
    for name, value in call.kwargs.items():
        arguments.append(f"{name}={argument_formatter.repr(value)}")
    return f"the call `{function_name}({', '.join(arguments)})`"


class ResultPickler(cloudpickle.Pickler):
    """Gives the caller the arrays that it would get from a local pool."""

    def reducer_override(self, value: Any) -> Any:
        return (
            reduce_swapped_array(value)
            or reduce_irregular_array(value)
            or super().reducer_override(value)
        )


def serialize(value: Any, task: TaskDirectory) -> _wire.Payload:
    buffers: list[_wire.Part] = []

    def take_large_buffer(buffer: pickle.PickleBuffer) -> bool:
        is_small = len(buffer.raw()) < _wire.BLOB_BYTES_MIN
        if not is_small:
            buffers.append(task.write(buffer.raw()))
        return is_small

    file = io.BytesIO()
    pickler = ResultPickler if task.settings.converts_arrays else cloudpickle.Pickler
    pickler(file, buffer_callback=take_large_buffer).dump(value)
    return _wire.Payload(task.write(file.getvalue()), tuple(buffers))


def serialize_result(value: Any, task: TaskDirectory) -> _wire.Payload:
    try:
        return serialize(value, task)
    except Exception as cause:
        raise SerializationError(
            f"the call's result, a `{type(value).__name__}`, cannot be sent back: {cause}\n"
            "hint: return plain data, such as a list in place of a generator"
        ) from cause


def serialize_exception(error: BaseException, task: TaskDirectory) -> _wire.Payload:
    """Pickle an exception so that it keeps its type, message and attributes."""
    with contextlib.suppress(Exception):
        copy = ExceptionCopier(cloudpickle.dumps(error), ()).load()
        if type(copy) is type(error) and str(copy) == str(error):
            return serialize(error, task)
    # Its constructor takes other arguments than `args`, or a part cannot be pickled.
    reduced = _wire.builtin_base(type(error)).__reduce__(error)
    args = tuple(map(picklable_or_text, reduced[1]))
    attributes = {name: picklable_or_text(it) for name, it in vars(error).items()}
    try:
        return serialize(RebuiltException(type(error), args, attributes), task)
    except Exception:  # its class cannot be pickled
        message = "".join(traceback.format_exception_only(error)).strip()
        return serialize(RuntimeError(message), task)


class ExceptionCopier(_wire.PayloadUnpickler):
    """Unpickles an exception of this process without modifying its class."""

    def restore_class(self, cls: type, set_state: Callable[[], object]) -> None:
        pass


@dataclass
class RebuiltException:
    """Unpickles as an exception, without a call of its constructor."""

    cls: type[BaseException]
    args: tuple[Any, ...]
    attributes: dict[str, Any]

    def __reduce__(self) -> tuple[Any, ...]:
        return _wire.rebuild_exception, (self.cls, self.args, self.attributes)


def picklable_or_text(value: Any) -> Any:
    try:
        ExceptionCopier(cloudpickle.dumps(value), ()).load()
    except Exception:
        return reprlib.repr(value)
    return value


def format_traceback(error: BaseException) -> str:
    """Format an exception without the leading frames of this package."""
    frames = error.__traceback__
    while frames and frames.tb_frame.f_code.co_filename.startswith(WORKER_DIRECTORY):
        frames = frames.tb_next
    return "".join(traceback.format_exception(type(error), error, frames))
