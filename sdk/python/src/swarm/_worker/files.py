"""Observes what the node cannot see of a call's use of its workspace and its variables."""

from __future__ import annotations

import atexit
import concurrent.futures.thread
import contextlib
import fcntl
import functools
import inspect
import logging
import multiprocessing.util
import os
import random
import re
import stat
import sys
import threading
import types
from collections.abc import Callable, Iterator, Mapping, Set
from typing import Any, NoReturn

from .. import _paths, _wire
from .._errors import WorkspaceError, refuse
from .child_variables import PROCESS_EVENTS, unset_child_variables

# The sandbox's own directories, unless the caller has named a path in them.
TEMPORARY_DIRECTORIES = ("/tmp/", "/var/tmp/")
# They look variables up on behalf of their callers, as `expandvars` and `Template.substitute` do.
LOOKUP_MODULES = ("collections", "collections.abc", "os", "posixpath", "string")
# The queue of each thread of a `ThreadPoolExecutor`, and the function in which it waits.
POOL_THREAD_QUEUES = concurrent.futures.thread._threads_queues
POOL_THREAD_LOOP = concurrent.futures.thread._worker.__code__


class WorkspaceObserver:
    """Records how calls use files. A process has one, for as long as it lives."""

    def __init__(self) -> None:
        self._environment = guard_environment()
        self._checks_commands = False
        self._hidden: frozenset[str] = frozenset()
        self._working_directory = os.getcwd()
        self.exit_handlers = ExitHandlers()

    def apply(self, settings: _wire.WorkspaceSettings) -> None:
        """Adopt the settings of the next task."""
        self._environment.withheld = settings.withheld
        if settings.withheld and not self._checks_commands:
            self._checks_commands = True
            sys.addaudithook(self._check_command)
        self._hide_from_imports(settings.unlisted_directories)

    def _check_command(self, event: str, args: tuple[Any, ...]) -> None:
        """Fail before a child process would take a withheld variable for an empty one."""
        if event in PROCESS_EVENTS:
            for name in unset_child_variables(event, args):
                if name in self._environment.withheld:
                    self._environment.refuse(name)

    @contextlib.contextmanager
    def importing_script(self, *, would_fork: bool) -> Iterator[None]:
        """Undo what a block does to the working directory, and ignore its exit handlers.

        The caller's directory and variables already have the effects of its top level. A
        forked worker would not repeat those, so its variables get their values back.
        """
        inherited = dict(os.environ) if would_fork else {}
        try:
            with self.repeating_import(would_fork=would_fork):
                yield
        finally:
            for name in self._environment.changed_by_user & inherited.keys():
                os.environ[name] = inherited[name]
            self._environment.changed_by_user = frozenset()
            os.chdir(self._working_directory)

    @contextlib.contextmanager
    def repeating_import(self, *, would_fork: bool) -> Iterator[None]:
        """Ignore the exit handlers of a block that the caller has run too.

        A fork reseeds `random`, so with `would_fork`, the block's seed does not outlast it.
        """
        if self.exit_handlers.is_ignoring:
            yield
            return
        random_state = random.getstate()
        self.exit_handlers.is_ignoring = True
        try:
            yield
        finally:
            self.exit_handlers.is_ignoring = False
            if would_fork:
                random.setstate(random_state)

    def has_changed_environment(self) -> bool:
        """Return whether the user's code has changed the directory or a variable."""
        try:
            is_moved = os.getcwd() != self._working_directory
        except OSError:  # it has been removed
            is_moved = True
        return is_moved or bool(self._environment.changed_by_user)

    def _hide_from_imports(self, directories: frozenset[str]) -> None:
        finders: dict[str, Any] = sys.path_importer_cache
        for entry in self._hidden - directories:
            finders.pop(entry, None)
        finders.update(dict.fromkeys(directories, EmptyDirectoryFinder()))
        self._hidden = directories


class ExitHandlers:
    """Notices the functions that the user's code wants to run when this process exits.

    Attributes:
        has_any: Whether there is one. It may write results.
        is_ignoring: Whether new ones are dropped.
    """

    def __init__(self) -> None:
        self.has_any = False
        self.is_ignoring = False
        register: Any = atexit.register
        finalizer: Any = multiprocessing.util.Finalize
        create_finalizer = finalizer.__init__

        @functools.wraps(register)
        def register_handler(
            function: Callable[..., Any], /, *args: Any, **kwargs: Any
        ) -> Any:
            return register(function, *args, **kwargs) if self._accept() else function

        @functools.wraps(create_finalizer)
        def create_handler(instance: Any, *args: Any, **kwargs: Any) -> None:
            create_finalizer(instance, *args, **kwargs)
            priority, _ = instance._key
            if priority is not None and not self._accept():
                instance.cancel()

        atexit.register = register_handler
        finalizer.__init__ = create_handler

    def _accept(self) -> bool:
        if not calling_user_frame():
            return True
        self.has_any |= not self.is_ignoring
        return not self.is_ignoring


class EmptyDirectoryFinder:
    """Stands in for a directory of `sys.path` whose listing would fail the task."""

    def find_spec(self, name: str, target: object = None) -> None:
        return None


class GuardedEnvironment(os._Environ):  # type: ignore[type-arg]
    """An `os.environ` that does not let the user's code mistake withheld for unset.

    Attributes:
        withheld: Why the worker lacks each of the caller's variables.
        changed_by_user: The variables that the user's code has changed or removed.
    """

    withheld: Mapping[str, str] = types.MappingProxyType({})
    changed_by_user: frozenset[str] = frozenset()

    def __setitem__(self, name: str, value: str) -> None:
        is_new = os.environb.get(os.fsencode(name)) != os.fsencode(value)
        if is_new and calling_user_frame():
            self.changed_by_user |= {name}
        super().__setitem__(name, value)

    def __delitem__(self, name: str) -> None:
        super().__delitem__(name)
        if calling_user_frame():
            self.changed_by_user |= {name}

    def __getitem__(self, name: str) -> Any:
        try:
            return super().__getitem__(name)
        except KeyError:
            if name not in self.withheld or not calling_user_frame():
                raise
        self.refuse(name)

    def __iter__(self) -> Iterator[str]:
        # Most loops only copy the variables for a subprocess, but settings are selected by prefix.
        if self.withheld and (frame := calling_user_frame()):
            # `"APP_"`, `"APP"` and `"^APP_.*"` are all tests for the same first word.
            words = {it.strip("^_.*$") for it in strings_in_scope(frame)}
            prefixes = tuple(f"{it}_" for it in words if it)
            for name in self.withheld:
                is_selected = name in words or name.startswith(prefixes)
                if is_selected and os.fsencode(name) not in os.environb:
                    self.refuse(name)
        return super().__iter__()

    def refuse(self, name: str) -> NoReturn:
        """Fail the call for its use of a withheld variable."""
        error = WorkspaceError(
            f"a call read the variable `{name}`, which is not passed on because "
            f"{self.withheld[name]}\n"
            f'hint: pass `env={{"{name}": os.environ["{name}"]}}`, or `secrets=["{name}"]`'
        )
        refuse(error)


class TruncationGuard:
    """Fails a block that would empty a file which a local worker would still have open.

    Attributes:
        paths: The files that were closed because an earlier process of the pool had to exit.
    """

    def __init__(self, paths: Set[str]) -> None:
        self._scratch = (*TEMPORARY_DIRECTORIES, os.path.expanduser("~/."))
        self._project = os.path.join(os.getcwd(), "")
        self.paths = set(filter(self._is_result, paths))
        self._is_active = False
        self._has_hook = False
        self._repeated_module: str | None = None
        if self.paths:
            self._install_hook()

    @contextlib.contextmanager
    def repeating_import(self, module: str) -> Iterator[None]:
        """Protect all files from the import of a module that the caller has imported already."""
        if self._is_active:
            self._install_hook()
        outer, self._repeated_module = self._repeated_module, module
        try:
            yield
        finally:
            self._repeated_module = outer

    def __enter__(self) -> None:
        self._is_active = True

    def __exit__(self, *_: object) -> None:
        self._is_active = False

    def _install_hook(self) -> None:
        if not self._has_hook:
            self._has_hook = True
            sys.addaudithook(self._check)

    def _is_result(self, path: str) -> bool:
        return path.startswith(self._project) or not path.startswith(self._scratch)

    def _check(self, event: str, args: tuple[Any, ...]) -> None:
        if not self._is_active or not (self.paths or self._repeated_module):
            return
        is_removal = self._repeated_module and event in ("os.remove", "shutil.rmtree")
        if not is_removal and not (event == "open" and args[2] & os.O_TRUNC):
            return
        name = args[0]
        # `shutil.rmtree` removes entries by way of descriptors, and has been checked as a whole.
        if isinstance(name, int) or (event == "os.remove" and args[1] >= 0):
            return
        directory, entry = os.path.split(os.fsdecode(name))
        path = os.path.join(os.path.realpath(directory), entry)
        if self._repeated_module and self._is_result(path) and has_content(path):
            error = WorkspaceError(
                f"importing `{self._repeated_module}` again in a worker would erase `{path}`\n"
                "hint: do that in a function, or import the module at the top of a script "
                'that has an `if __name__ == "__main__"` block'
            )
            refuse(error)
        if path in self.paths and has_content(path):
            error = WorkspaceError(
                f"opening `{path}` again would erase what earlier calls have written; their "
                "worker had to exit, so that the open file could be delivered\n"
                'hint: open it with mode "a", or return the data and write it in your program'
            )
            refuse(error)


def temporary_paths(result: object) -> tuple[str, ...]:
    """Return the paths in a call's result that exist in a temporary directory."""
    # The limit of `in_result` can end its search early in nested lists.
    strings = {*_paths.in_result(result), *_paths.in_arguments([result]).arguments}
    temporary = (it for it in sorted(strings) if it.startswith(TEMPORARY_DIRECTORIES))
    return tuple(filter(os.path.exists, temporary))


def has_content(path: str) -> bool:
    return os.path.exists(path) and os.path.getsize(path) > 0


def open_result_files() -> set[str]:
    """Return the files that this process has open for writing, and that may be results."""
    paths = set()
    if writable := writable_descriptors():
        for descriptor in writable - log_descriptors():
            with contextlib.suppress(OSError):  # a thread has closed it
                paths.add(descriptor_path(descriptor))
    return paths


def has_busy_thread(earlier: Set[threading.Thread]) -> bool:
    """Return whether the interpreter would wait for a thread that may still write a result.

    The `earlier` threads count only if they belong to a `ThreadPoolExecutor`. Whether
    another one has been given work is unknown, and it may never end.
    """
    for thread in threading.enumerate():
        if thread.daemon or thread is threading.main_thread():
            continue
        frame = sys._current_frames().get(thread.ident or 0)
        work_queue = POOL_THREAD_QUEUES.get(thread)
        if work_queue is None:
            if thread not in earlier:
                return True
        elif not work_queue.empty() or (frame and frame.f_code is not POOL_THREAD_LOOP):
            return True
    return False


def writable_descriptors() -> set[int]:
    descriptors = {int(it) for it in os.listdir("/proc/self/fd")} - {0, 1, 2}
    return set(filter(is_writable_file, descriptors))


def is_writable_file(descriptor: int) -> bool:
    try:
        if fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDONLY:
            return False
        status = os.fstat(descriptor)
        if not stat.S_ISREG(status.st_mode) or status.st_nlink == 0:
            return False
        path = descriptor_path(descriptor)
    except OSError:  # it has been closed
        return False
    return not path.startswith(
        ("/dev/", "/run/swarm/", os.path.expanduser("~/.cache/"))
    )


def descriptor_path(descriptor: int) -> str:
    # With `self` in the path, the access log would say that the call has looked at the file.
    # What it has appended could then not be merged with the appends of other calls.
    return os.readlink(f"/proc/{os.getpid()}/fd/{descriptor}")


def log_descriptors() -> set[int]:
    """Return the descriptors of log files, which are flushed after each record."""
    loggers = [logging.root, *logging.root.manager.loggerDict.values()]
    handlers = [it for logger in loggers for it in getattr(logger, "handlers", ())]
    streams = [it.stream for it in handlers if isinstance(it, logging.FileHandler)]
    return {it.fileno() for it in streams if it and not it.closed}


def guard_environment() -> GuardedEnvironment:
    # Modules have already imported the object, so it cannot be replaced.
    environment: Any = os.environ
    environment.__class__ = GuardedEnvironment
    return environment  # type: ignore[no-any-return]


def calling_user_frame() -> types.FrameType | None:
    """Return the frame that has called into this module, if its code is the user's.

    Libraries probe for many variables, such as `DISPLAY`, and work without them.
    """
    frame: types.FrameType | None = sys._getframe()
    while frame and frame.f_globals.get("__name__") in (__name__, *LOOKUP_MODULES):
        frame = frame.f_back
    return frame if frame and _paths.is_user_code(frame.f_code) else None


def strings_in_scope(frame: types.FrameType) -> set[str]:
    """Return the strings that a frame's code has as constants, in variables or in their attributes."""
    code = frame.f_code
    blocks = [code, *(it for it in code.co_consts if type(it) is type(code))]
    names = {name for block in blocks for name in block.co_names}
    values: list[Any] = [frame.f_globals.get(name) for name in names]
    if frame.f_locals is not frame.f_globals:
        values += frame.f_locals.values()
    attributes = [
        inspect.getattr_static(value, name, None)
        for value in values
        if type(value).__module__ != "builtins"
        or isinstance(value, (type, types.ModuleType))
        for name in names
    ]
    values += [*attributes, *(it for block in blocks for it in block.co_consts)]
    groups = (it if type(it) in (frozenset, tuple) else [it] for it in values)
    patterns = (
        it.pattern if type(it) is re.Pattern else it for group in groups for it in group
    )
    return {it for it in patterns if type(it) is str}


def flush_streams() -> None:
    for stream in (sys.stdout, sys.stderr):
        # A call may have closed or replaced it.
        with contextlib.suppress(Exception):
            stream.flush()
