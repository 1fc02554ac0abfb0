"""Gives calls the caller's interpreter state, and forwards their warnings and log records."""

from __future__ import annotations

import builtins
import contextlib
import copy
import functools
import io
import itertools
import logging
import os
import re
import sys
import threading
import types
import warnings
from collections.abc import Callable, Iterator, Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from typing import Any

from .. import _wire
from .._entry_points import entry_point_modules
from .._log_fields import encode_arguments, encode_field
from .._logged_exceptions import describe_exception
from .._wire import Event

LIBRARY_FILE = re.compile(rf".*/(site|dist)-packages/|{_wire.PORTABLE_SITE}/")
# A worker repeats its first lookups in each call's outcome. It reports later ones once.
REPEATED_LOOKUPS_MAX = 64
METADATA_MODULES = ("importlib.metadata", "importlib_metadata")
PLAIN_FORMATTER = logging.Formatter()

ImportWrapper = Callable[[types.ModuleType], contextlib.AbstractContextManager[None]]


class InheritedContext:
    """Applies a `_wire.CallerContext` to this process."""

    def __init__(self, around_import: ImportWrapper) -> None:
        """`around_import` wraps the execution of each of the user's modules."""
        self.new_lookups: list[Event] = []
        self.earlier_lookups: tuple[Event, ...] = ()
        self.current: _wire.CallerContext | None = None
        self.startup_filters = self.inherited_filters = list(warnings.filters)
        self.base_path = list(sys.path)
        self.stream_encoding = sys.stdout.encoding
        self.original_streams: dict[str, Any] = {
            "stdout": sys.stdout,
            "stderr": sys.stderr,
        }
        self.stream_records: list[bytes] = []
        self.finder = OwnModuleFinder(around_import)
        sys.meta_path.insert(0, self.finder)
        self.missed_imports = MissedImportFinder(self.new_lookups)
        sys.meta_path.append(self.missed_imports)
        warnings.showwarning = self.record_warning
        self.writer = LiveEventWriter()
        self.forwarder = LogForwarder(self.writer)
        forward_logging(self.forwarder)
        for stream in (sys.stdout, sys.stderr):
            stream.reconfigure(line_buffering=True)  # type: ignore[union-attr]

    def apply(self, context: _wire.CallerContext | None) -> None:
        """Adopt a context. What calls have changed stays while the context is the same."""
        if context is None or context == self.current:
            return
        previous = self.current or _wire.CallerContext((), ())
        self.current = context
        sys.argv[:] = context.argv
        removed = set(previous.path).difference(context.path, self.base_path)
        kept = [entry for entry in sys.path if entry not in removed]
        sys.path[:] = dict.fromkeys([*context.path[:1], *kept, *context.path])
        self.forwarder.handler_counts = dict(context.handler_counts)
        self.finder.known_path = {*self.base_path, *context.path}
        if context.warning_filters != previous.warning_filters:
            self.replace_inherited_filters(context.warning_filters)
        for name in {*previous.disabled_loggers, *context.disabled_loggers}:
            logging.getLogger(name).disabled = name in context.disabled_loggers
        levels = {
            name: logging.NOTSET if name else logging.WARNING
            for name, _ in previous.log_levels
        }
        for name, level in (levels | dict(context.log_levels)).items():
            logging.getLogger(name).setLevel(level)
        self.place_forwarder()

    def replace_inherited_filters(
        self, filters: Sequence[_wire.WarningFilter] | None
    ) -> None:
        """Adopt the caller's warning filters or the interpreter's, behind those that calls have put first."""
        entries: Any = warnings.filters
        inherited_ids = set(map(id, self.inherited_filters))
        own = list(itertools.takewhile(lambda it: id(it) not in inherited_ids, entries))
        set_warning_filters(filters or ())
        if filters is None:
            entries.extend(self.startup_filters)
        self.inherited_filters = list(entries)
        entries[:0] = own

    def loading(self) -> contextlib.AbstractContextManager[None]:
        """Wrap imports, whose warning filters count unless the caller's take their place."""
        if self.current and self.current.warning_filters is None:
            return contextlib.nullcontext()
        return keep_warning_filters()

    def place_forwarder(self) -> None:
        """Give the root logger a handler only if the caller's has one, since calls test for that."""
        is_wanted = self.current and self.current.has_root_handler
        if not (is_wanted or self.forwarder.is_configured):
            logging.root.removeHandler(self.forwarder)
        elif not logging.root.handlers:
            logging.root.addHandler(self.forwarder)

    @contextlib.contextmanager
    def importing_script(self) -> Iterator[None]:
        """Drop the warnings and log records of a block, and how it configures them.

        The caller has run the same code, so it has those handlers and filters.
        """
        self.writer.is_muted = True
        try:
            with self.loading():
                yield
        finally:
            self.writer.is_muted = False
            self.note_wrapped_streams()
            handlers = [it for it in logging.root.handlers if it is not self.forwarder]
            if handlers:
                # Calls may give it to handlers of their own.
                self.forwarder.formatter = handlers[0].formatter
            # Calls may read what these collect.
            in_memory = list(filter(writes_to_memory, handlers))
            for handler in handlers:
                logging.root.removeHandler(handler)
                if handler not in in_memory:
                    self.forwarder.is_configured = True
                    self.forwarder.handler_filters += handler.filters
                    handler.close()
            if self.forwarder.is_configured or not in_memory:
                self.place_forwarder()
            for handler in in_memory:
                logging.root.addHandler(handler)
            for name, level in self.current.log_levels if self.current else ():
                logging.getLogger(name).setLevel(level)

    def note_wrapped_streams(self) -> None:
        """Keep what the script does to its output from being done by the caller again."""
        for name, original in self.original_streams.items():
            stream = getattr(sys, name)
            if stream is not original:
                self.stream_records.append(_wire.wrapped_stream_record(name))
            elif not stream.closed:
                stream.reconfigure(
                    encoding=self.stream_encoding, errors=stream.errors, newline="\n"
                )

    def begin_task(self) -> None:
        for record in self.stream_records:
            self.writer.write_line(record)

    def take_events(self) -> tuple[Event, ...]:
        """Return the lookups of modules on which the latest call may depend.

        They include those of earlier calls, whose answers the process may remember.
        """
        new = tuple(self.new_lookups)
        del self.new_lookups[: len(new)]
        events = tuple(dict.fromkeys(self.earlier_lookups + new))
        self.earlier_lookups = events[:REPEATED_LOOKUPS_MAX]
        if modules := self.missed_imports.library_modules:
            events += (_wire.MissedLibraryImports(modules),)
        return events

    def record_warning(
        self,
        message: Warning | str,
        category: type[Warning],
        filename: str,
        lineno: int,
        file: object = None,
        line: str | None = None,
    ) -> None:
        categories = tuple(map(class_name, category.__mro__))
        filename = self.finder.original_path(filename)
        self.writer.write(
            _wire.WarningRecord(str(message), categories, filename, lineno)
        )


class LiveEventWriter:
    """Writes events to the task's standard error, even if a call redirects that."""

    def __init__(self) -> None:
        self.is_muted = False
        self._descriptor = os.dup(2)
        self._renew_lock()
        # A fork has no thread that could release the lock.
        os.register_at_fork(after_in_child=self._renew_lock)

    def write(self, event: _wire.LiveEvent) -> None:
        self.write_line(_wire.encode_live_event(event))

    def write_line(self, line: bytes) -> None:
        remaining = b"" if self.is_muted else line
        with self._lock:
            while remaining:
                remaining = remaining[os.write(self._descriptor, remaining) :]

    def _renew_lock(self) -> None:
        self._lock = threading.RLock()


class OwnModuleFinder:
    """Imports the user's modules from their shipped copies, but with the caller's `__file__`.

    Code that looks for a file next to itself then finds it in the workspace.
    """

    def __init__(self, around_import: ImportWrapper) -> None:
        self.module_files: dict[str, str] = {}
        # The entries of `sys.path` that the caller has already searched.
        self.known_path = set(sys.path)
        self.around_import = around_import

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: object = None
    ) -> ModuleSpec | None:
        if name.partition(".")[0] not in self.module_files:
            return None
        if path is None and self.is_shadowed(name):
            return None
        spec = PathFinder.find_spec(name, path or [_wire.OWN_MODULES_DIRECTORY])
        if not spec or not (spec.origin or "").endswith(".py"):
            return None
        spec.loader = OwnModuleLoader(name, spec.origin or "")
        spec.loader.around_import = self.around_import
        spec.origin = self.original_path(spec.origin or "")
        return spec

    def is_shadowed(self, name: str) -> bool:
        """Return whether a call has put a directory with another such module first in `sys.path`."""
        added = itertools.takewhile(
            lambda it: it != _wire.OWN_MODULES_DIRECTORY, sys.path
        )
        spec = PathFinder.find_spec(
            name, [it for it in added if it not in self.known_path]
        )
        if not spec or not spec.origin:
            return False
        location = os.path.abspath(spec.origin).removesuffix("/__init__.py")
        return location != self.module_files[name]

    def original_path(self, path: str) -> str:
        """Return the caller's path of a file, if it belongs to one of the user's modules."""
        if not path.startswith(f"{_wire.OWN_MODULES_DIRECTORY}/"):
            return path
        top, *rest = os.path.relpath(path, _wire.OWN_MODULES_DIRECTORY).split("/")
        location = self.module_files.get(top.removesuffix(".py"))
        return os.path.join(location, *rest) if location else path


class OwnModuleLoader(SourceFileLoader):
    """Executes a module inside a context manager."""

    around_import: ImportWrapper

    def exec_module(self, module: types.ModuleType) -> None:
        with self.around_import(module):
            super().exec_module(module)


class MissedImportFinder:
    """The last finder, which reports the modules that the others do not find.

    Attributes:
        events: Receives what the user's code has looked for.
        library_modules: What libraries have, which probe for many optional modules.
    """

    def __init__(self, events: list[Event]) -> None:
        self.events = events
        self.library_modules: frozenset[str] = frozenset()

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: object = None
    ) -> None:
        # A library may have added its own finder after this one.
        later = sys.meta_path[sys.meta_path.index(self) + 1 :]
        if path is not None or any(it.find_spec(name, None) for it in later):
            return
        self.report(name, sys._getframe().f_back)

    def find_distributions(self, context: Any = None) -> Iterator[Any]:
        """Report a lookup by `importlib.metadata` that no other finder could answer."""
        name = getattr(context, "name", None)
        if not name:
            self.report_entry_points(sys._getframe().f_back)
            return iter(())
        module = name.lower().replace("-", "_")
        others = [finder for finder in sys.meta_path if finder is not self]
        lookups = filter(
            None, (getattr(it, "find_distributions", None) for it in others)
        )
        if module.isidentifier() and not any(list(find(context)) for find in lookups):
            self.report(module, sys._getframe().f_back)
        return iter(())

    def report(self, module: str, frame: types.FrameType | None) -> None:
        """Record that the code of `frame` has looked for a missing module."""
        if is_called_by_user(frame):
            self.events.append(_wire.MissedImport(module))
        elif module not in sys.stdlib_module_names:
            self.library_modules |= {module}

    def report_entry_points(self, frame: types.FrameType | None) -> None:
        """Record a call of `entry_points` by the user's code, if `frame` is part of one."""
        while frame and frame.f_globals.get("__name__", "").startswith(
            METADATA_MODULES
        ):
            if frame.f_code.co_name == "entry_points":
                break
            frame = frame.f_back
        else:
            return
        if is_called_by_user(frame.f_back):
            group = frame.f_locals.get("params", {}).get("group")
            installed = frame.f_globals["distributions"]()
            found = frozenset(entry_point_modules(installed, group))
            self.events.append(_wire.EntryPointLookup(group, found))


def is_called_by_user(frame: types.FrameType | None) -> bool:
    """Return whether the first frame outside the standard library is the user's."""
    while frame and is_standard_frame(frame):
        frame = frame.f_back
    return bool(frame and not LIBRARY_FILE.match(frame.f_code.co_filename))


def is_standard_frame(frame: types.FrameType) -> bool:
    module = str(frame.f_globals.get("__name__"))
    return module.partition(".")[0] in sys.stdlib_module_names


class NamedCategory(type):
    """The type of a warning category that matches classes by name, without importing them."""

    def __subclasscheck__(cls, subclass: type) -> bool:
        return class_name(cls) in map(class_name, subclass.__mro__)


class LogForwarder(logging.Handler):
    """A handler of the root logger that sends each record to the caller.

    Attributes:
        is_configured: Whether it stands for the handlers that the script's top level adds.
        handler_filters: Their filters, which may add the context of a call to its records.
        handler_counts: As in `_wire.CallerContext`.
    """

    def __init__(self, writer: LiveEventWriter) -> None:
        super().__init__()
        self.writer = writer
        self.is_configured = False
        self.handler_filters: list[Any] = []
        self.handler_counts: dict[str, int] = {}

    def is_needed_by(self, logger: logging.Logger) -> bool:
        """Return whether the caller may have handlers that a logger's records would not reach."""
        last = _wire.last_logger(logger)
        if last is logging.root:
            return not last.handlers
        return len(last.handlers) < self.handler_counts.get(last.name, 0)

    def emit(self, record: logging.LogRecord) -> None:
        try:
            context = self.find_context(record)
            # This also stores the formatted traceback in the record.
            PLAIN_FORMATTER.format(record)
            exception = describe_exception(
                record.exc_info[1] if record.exc_info else None
            )
            fields = {
                name: encode_field(value)
                for name, value in (vars(record) | context).items()
                if name not in ("args", "exc_info", "msg")
            }
        except Exception:
            self.handleError(record)
            return
        # The message comes first, for those who read `swarm logs`.
        fields = {"msg": fields.pop("message"), **fields, **encode_arguments(record)}
        filters = list(map(_wire.filter_name, logging.getLogger(record.name).filters))
        self.writer.write(
            _wire.LogRecord(
                fields, own_handlers(record.name), filters, list(context), exception
            )
        )

    def find_context(self, record: logging.LogRecord) -> dict[str, Any]:
        """Return the attributes that the filters add. The caller's decide what is emitted."""
        filtered = copy.copy(record)
        for handler_filter in self.handler_filters:
            getattr(handler_filter, "filter", handler_filter)(filtered)
        return {
            name: it for name, it in vars(filtered).items() if name not in vars(record)
        }


def forward_logging(forwarder: LogForwarder) -> None:
    """Send log records to the caller, until a call configures logging itself."""
    call_handlers = logging.Logger.callHandlers
    basic_config = logging.basicConfig

    # It does nothing while the root logger has a handler.
    @functools.wraps(basic_config)
    def configure(**kwargs: Any) -> None:
        # Functions such as `logging.info` call it for a default handler.
        if sys._getframe(1).f_globals is vars(logging):
            logging.root.addHandler(forwarder)
        elif not forwarder.is_configured:
            logging.root.removeHandler(forwarder)
        basic_config(**kwargs)

    # The caller may have handlers on other loggers than the root.
    @functools.wraps(call_handlers)
    def handle(self: logging.Logger, record: logging.LogRecord) -> None:
        is_forwarded = not self.hasHandlers() or forwarder.is_needed_by(self)
        if is_forwarded:
            forwarder.handle(record)
        if not is_forwarded or self.hasHandlers():
            call_handlers(self, record)

    logging.basicConfig = configure
    logging.Logger.callHandlers = handle  # type: ignore[method-assign]


def writes_to_memory(handler: logging.Handler) -> bool:
    """Return whether a handler keeps its records in this process."""
    is_stream_handler = type(handler) is logging.StreamHandler
    return is_stream_handler and type(getattr(handler, "stream", None)) is io.StringIO


def own_handlers(name: str) -> dict[str, list[str]]:
    """Describe those of a logger and its ancestors below the root that emit records."""
    logger = logging.getLogger(name)
    handlers = {}
    while logger.parent:
        if any(type(it) is not logging.NullHandler for it in logger.handlers):
            handlers[logger.name] = _wire.handler_names(logger.handlers)
        logger = logger.parent
    return handlers


def set_warning_filters(filters: Sequence[_wire.WarningFilter]) -> None:
    warnings.resetwarnings()
    entries: Any = warnings.filters
    for action, message, category_module, category_name, module, line in filters:
        if category_module == "builtins":
            category = getattr(builtins, category_name)
        else:
            names = {"__module__": category_module, "__qualname__": category_name}
            category = NamedCategory(category_name, (Warning,), names)
        entries.append((action, message, category, module, line))


@contextlib.contextmanager
def keep_warning_filters() -> Iterator[None]:
    """Undo the filters that imports add. The caller's have them, in the right order.

    Unlike `warnings.catch_warnings`, this remembers which warnings have been shown.
    """
    filters = list(warnings.filters)
    try:
        yield
    finally:
        if warnings.filters != filters:
            warnings.resetwarnings()
            warnings.filters.extend(filters)  # type: ignore[attr-defined]


def class_name(cls: type) -> tuple[str, str]:
    return cls.__module__, cls.__qualname__
