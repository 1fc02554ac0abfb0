"""Captures a call at its submission, as payloads that calls can share.

A call is split into its definitions (functions and classes that the worker cannot import),
its large arguments, and a small body that refers to both.

Invariants:
- A captured call does not change when the caller modifies its function or arguments.
- Splitting preserves identity: if two parts share a mutable object, the call is not split.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import logging
import site
import sys
import sysconfig
import types
import uuid
import warnings
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, TypeVar

from . import _paths, _wire
from ._blobs import BlobPool
from ._errors import Error
from ._future import Future
from ._machine_local import MachineLocalStateError, is_instance
from ._main_script import MainScript
from ._pickle import (
    BodyPickler,
    DependencyPickler,
    Pickled,
    StableArrays,
    pickling_error,
)
from ._shared_objects import SharedObjects
from ._variables import RemainingVariables, UnsentValue, UsedVariables
from ._workspace import InheritedState

# Before Python 3.12, threads that make their first calls at once would race to fill this cache.
sysconfig.get_config_vars()

K = TypeVar("K")
P = TypeVar("P", bound=DependencyPickler)
# The function, the positional arguments, and the items of the keyword arguments.
CallBody = tuple[Any, tuple[Any, ...], tuple[tuple[str, Any], ...]]

# An argument of at least this size is pickled separately. If it is too small for a blob, it
# is still sent only once per task.
SEPARATE_BYTES_MIN = 4 << 10
# Large arguments are also found inside tuples, lists and dicts up to this length and depth.
CONTAINER_ITEMS_MAX = 8
CONTAINER_DEPTH_MAX = 2
# A call with more arguments, such as a chunk of a `Pool`, has them all in its body.
SEPARATE_ARGUMENTS_MAX = 32
# The number of large arguments, and of sets of definitions, whose pickles a pass reuses.
CACHED_PICKLES_MAX = 32
INERT_ITERABLES = {list, tuple, range, set, frozenset, dict, str, itertools.repeat}


class CapturedDefinitions(NamedTuple):
    """The caller's side of `_wire.Definitions`, with the variables that it has of modules."""

    scope: str
    generation: int
    keys: tuple[int, ...]
    pickled: Pickled
    module_variables: list[tuple[_wire.VariableKey, Any]]


@dataclass
class CapturedCall:
    """The caller's side of `_wire.WireCall`.

    Attributes:
        name: The function's name.
        inherited: The working directory and variables with which it runs.
        argument_paths: Its arguments that may name files.
        reuse_key: The digests of its function and its arguments, if it may be reused.
        id: Tells it from the other calls of this process.
    """

    name: str
    body: Pickled
    definitions: CapturedDefinitions | None
    arguments: dict[int, Pickled]
    context: _wire.CallerContext
    inherited: InheritedState
    argument_paths: _paths.CallPaths = _paths.NO_PATHS
    reuse_key: tuple[str, str] | None = None
    id: int = field(default_factory=itertools.count().__next__)

    @property
    def parts(self) -> list[Pickled]:
        """All pickles of the call."""
        definitions = [self.definitions.pickled] if self.definitions else []
        return [self.body, *self.arguments.values(), *definitions]

    @property
    def argument_bytes(self) -> int:
        """The size of the call without its definitions."""
        parts = [self.body, *self.arguments.values()]
        return sum(it.size + sum(blob.size for blob in it.buffers) for it in parts)

    @functools.cached_property
    def futures(self) -> dict[int, Future[Any]]:
        """The futures whose results the call needs, by their ids."""
        return {
            key: value for part in self.parts for key, value in part.futures.items()
        }


class CallCapturer:
    """Captures the calls of one executor or one `swarm.map`.

    Args:
        pool: Takes the large values.
        script: The script that workers import, if any.
        shares_caches: Whether a function with `functools.cache` keeps its state on a
            worker for the calls of other capturers.
        would_fork: Whether a local pool would fork its workers.
        inherits_state: Whether calls get warning filters, log levels and the variables of modules.
        shared_objects: Takes the locks and queues. Without it, they are refused.

    Attributes:
        unsent_values: The variables that cannot be pickled.
        expects_large_arguments: Whether the last call had any, so the next probably has.
        generation: Raising this gives later calls fresh global variables, unless their
            functions use `functools.cache`.
        converts_arrays: Whether arguments get the arrays of pickle's default protocol.
        copies_thread_locks: Whether arguments are those that a fork would inherit.
    """

    def __init__(
        self,
        pool: BlobPool,
        script: MainScript | None,
        *,
        shares_caches: bool = False,
        would_fork: bool = False,
        inherits_state: bool = True,
        shared_objects: SharedObjects | None = None,
    ) -> None:
        self.shared_objects = shared_objects
        self.copies_thread_locks = False
        self.pool = pool
        self.script = script
        self.unsent_values: dict[_wire.VariableKey, UnsentValue] = {}
        self.scope = uuid.uuid4().hex
        self.shares_caches = shares_caches
        self.generation = 0
        self.expects_large_arguments = False
        self.inherits_state = inherits_state
        self.converts_arrays = True
        self._context = spawned_context()
        self._would_fork = would_fork

    @functools.cached_property
    def inherited(self) -> InheritedState:
        """This process's state at the first call, when a local pool would start."""
        return InheritedState.current()

    def start_pass(self) -> CapturePass:
        """Start capturing calls during which their functions do not change."""
        context = forked_context() if self.inherits_state else spawned_context()
        # Keeping the old object lets a task's pickle have one copy for all of its calls.
        if context != self._context:
            self._context = context
        return CapturePass(self, self._context)

    def new_variables(self) -> UsedVariables | None:
        """Return a collector for the variables of one pickle, if workers get any."""
        if not (self.script or self.inherits_state):
            return None
        return UsedVariables(
            self.script,
            self.unsent_values,
            would_fork=self._would_fork,
            sends_modules=self.inherits_state,
            shared_objects=self.shared_objects,
        )


class CapturePass:
    """Captures a series of calls, and pickles each object that they share only once."""

    def __init__(self, capturer: CallCapturer, context: _wire.CallerContext) -> None:
        self._capturer = capturer
        self._context = context
        self._stable_arrays = StableArrays()
        # Each pickler keeps its objects alive, so the ids in these keys stay unique.
        self._definitions: dict[Hashable, DependencyPickler] = {}
        self._arguments: dict[int, DependencyPickler] = {}

    def forget_arguments(self, *, keep_large_arrays: bool = False) -> None:
        """Note that user code has run, which may have modified the arguments."""
        self._arguments.clear()
        if not keep_large_arrays:
            self._stable_arrays = StableArrays()

    def zip(self, iterables: Sequence[Iterable[Any]]) -> Iterator[tuple[Any, ...]]:
        """Like the built-in `zip`, but note whether producing each item ran user code."""
        runs_user_code = not all(map(is_inert, iterables))
        for args in zip(*iterables, strict=False):
            if runs_user_code:
                self.forget_arguments()
            yield args

    def capture(
        self,
        function: Callable[..., Any],
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
    ) -> CapturedCall:
        """Capture the next call.

        Raises:
            SerializationError: If the function or an argument cannot be sent.
        """
        name = _wire.function_name(function)
        body = (function, tuple(args), tuple(kwargs.items()))
        try:
            call, picklers = self._split(name, body)
            pairs = itertools.combinations(picklers, 2)
            if any(one.shares_objects(other) for one, other in pairs):
                picklers = [self._pickle(body, is_self_contained=True)]
                # The variables of a script or module are never part of the body.
                has_variables = call.definitions and call.definitions.module_variables
                if not (self._capturer.script or has_variables):
                    call.definitions = None
                call.body, call.arguments = picklers[0].output, {}
        except Exception as cause:
            positional = {f"args[{index}]": value for index, value in enumerate(args)}
            error = pickling_error(cause, {name: function, **positional, **kwargs})
            raise error from None
        call.argument_paths = _paths.in_arguments([*args, *kwargs.values()])
        return call

    def capture_definitions(self, function: Callable[..., Any]) -> None:
        """Capture a function's variables now, for the calls that are captured later."""
        with contextlib.suppress(Exception):  # each call reports it
            self._split("", (function, (), ()))

    def _split(
        self, name: str, body: CallBody
    ) -> tuple[CapturedCall, list[DependencyPickler]]:
        """Pickle the parts of a call. Returns the call, and their picklers."""
        main, arguments = self._pickle_body(body)
        picklers = [main, *arguments.values()]
        referenced = {
            key: it for part in picklers for key, it in part.definitions.items()
        }
        definitions = None
        keys = tuple(referenced)
        variables = tuple(
            key for it in picklers if it.variables for key in it.variables.keys
        )
        if keys or variables:
            pickler = self._definitions.get(
                (keys, variables)
            ) or self._pickle_definitions(list(referenced.values()), variables)
            remember(self._definitions, (keys, variables), pickler)
            is_shared = pickler.has_cache and self._capturer.shares_caches
            scope = "" if is_shared else self._capturer.scope
            generation = 0 if pickler.has_cache else self._capturer.generation
            sent = pickler.variables.sent_of_modules if pickler.variables else []
            definitions = CapturedDefinitions(
                scope, generation, keys, pickler.output, sent
            )
            picklers.append(pickler)
        pickles = {key: pickler.output for key, pickler in arguments.items()}
        call = CapturedCall(
            name,
            main.output,
            definitions,
            pickles,
            self._context,
            self._capturer.inherited,
        )
        return call, picklers

    def _pickle_definitions(
        self, definitions: list[Any], keys: Sequence[_wire.VariableKey]
    ) -> DependencyPickler:
        """Pickle functions and classes with their variables, and with `keys`."""
        while True:
            pickler = self._new_pickler(DependencyPickler, None, is_self_contained=True)
            if not (variables := pickler.variables):
                pickler.serialize((definitions, []))
                return pickler
            for key in keys:
                variables.add(key)
            try:
                pickler.serialize((definitions, RemainingVariables()))
            except (Error, MachineLocalStateError):
                raise
            except Exception as cause:
                if not variables.current:
                    raise
                # The import may create such a value, as it does a lock or a connection.
                key, value = variables.current
                known = self._capturer.unsent_values.get(key)
                if known and known.value is value:
                    raise
                reason = str(pickling_error(cause, {key.name: value}))
                self._capturer.unsent_values[key] = UnsentValue(value, reason)
            else:
                return pickler

    def _pickle_body(
        self, body: CallBody
    ) -> tuple[DependencyPickler, dict[int, DependencyPickler]]:
        """Pickle a call without its definitions. Large arguments get their own pickles."""
        function, args, keyword_items = body
        roots = [function, *args, *(value for _, value in keyword_items)]
        if len(roots) > SEPARATE_ARGUMENTS_MAX:
            roots = [function]
        if isinstance(function, _wire.FunctionWrapper):
            function = function.function
        if not self._capturer.expects_large_arguments:
            whole = self._pickle(body, function=function)
            if whole.output.size < SEPARATE_BYTES_MIN:
                return whole, {}
        arguments = {}
        for value in separable_objects(roots):
            pickler = self._arguments.get(id(value)) or self._pickle(value, function)
            if pickler.output.size >= SEPARATE_BYTES_MIN:
                arguments[id(value)] = pickler
                remember(self._arguments, id(value), pickler)
        self._capturer.expects_large_arguments = bool(arguments)
        main = self._new_pickler(BodyPickler, function, is_self_contained=False)
        main.separate_ids = arguments.keys()
        main.serialize(body)
        return main, arguments

    def _pickle(
        self, value: Any, function: object = None, *, is_self_contained: bool = False
    ) -> DependencyPickler:
        pickler = self._new_pickler(
            DependencyPickler, function, is_self_contained=is_self_contained
        )
        pickler.serialize(value)
        return pickler

    def _new_pickler(
        self, kind: type[P], function: object, *, is_self_contained: bool
    ) -> P:
        return kind(
            self._capturer.pool,
            self._stable_arrays,
            function=function,
            is_self_contained=is_self_contained,
            variables=self._capturer.new_variables(),
            converts_arrays=self._capturer.converts_arrays,
            shared_objects=self._capturer.shared_objects,
            copies_thread_locks=self._capturer.copies_thread_locks,
        )


def remember(
    cache: dict[K, DependencyPickler], key: K, value: DependencyPickler
) -> None:
    """Add an entry to a cache, and evict the least recently added one if it is full."""
    cache.pop(key, None)
    cache[key] = value
    if len(cache) > CACHED_PICKLES_MAX:
        del cache[next(iter(cache))]


def separable_objects(values: Iterable[Any], depth: int = 0) -> Iterator[Any]:
    """Yield the objects that may be large, looking into small containers."""
    for value in values:
        kind = type(value)
        is_container = kind in (tuple, list, dict) and len(value) <= CONTAINER_ITEMS_MAX
        is_short = kind in (str, bytes) and len(value) < SEPARATE_BYTES_MIN
        if is_container and depth < CONTAINER_DEPTH_MAX:
            items = value.values() if kind is dict else value
            yield from separable_objects(items, depth + 1)
        elif not (is_short or kind in (int, float, bool, types.NoneType)):
            yield value


def is_inert(iterable: Iterable[Any]) -> bool:
    """Return whether iterating over an object runs no user code."""
    return type(iterable) in INERT_ITERABLES or is_instance(
        iterable, "numpy", "ndarray"
    )


def spawned_context() -> _wire.CallerContext:
    """Return the state that a spawned child process would inherit from this one."""
    argv = tuple(map(str, sys.argv))
    return _wire.CallerContext(argv, own_search_path(tuple(sys.path)))


def forked_context() -> _wire.CallerContext:
    """Like `spawned_context`, with how this process reports warnings and log records."""
    loggers = list(logging.root.manager.loggerDict.items())
    levels = [(name, it.level) for name, it in loggers if getattr(it, "level", 0)]  # type: ignore[union-attr]
    filters: tuple[Any, ...] = tuple(warnings.filters)
    return spawned_context()._replace(
        warning_filters=describe_filters(filters),
        log_levels=(("", logging.root.level), *levels),
        disabled_loggers=tuple(
            name for name, it in loggers if getattr(it, "disabled", False)
        ),
        has_root_handler=bool(logging.root.handlers),
        handler_counts=tuple(
            (name, len(it.handlers))
            for name, it in loggers
            if isinstance(it, logging.Logger) and not it.propagate
        ),
    )


@functools.lru_cache(maxsize=1)
def own_search_path(entries: tuple[str, ...]) -> tuple[str, ...]:
    """Return the entries of `sys.path` that do not belong to the Python installation."""
    installation = (
        sysconfig.get_path("stdlib"),
        *site.getsitepackages(),
        site.getusersitepackages(),
    )
    return tuple(
        entry
        for entry in entries
        if isinstance(entry, str) and not entry.startswith(installation)
    )


@functools.lru_cache(maxsize=1)
def describe_filters(filters: tuple[Any, ...]) -> tuple[_wire.WarningFilter, ...]:
    described = []
    for action, message, categories, module, line in filters:
        # `warnings.simplefilter` accepts a tuple, as `issubclass` does.
        for category in categories if isinstance(categories, tuple) else [categories]:
            names = (category.__module__, category.__qualname__)
            described.append(_wire.WarningFilter(action, message, *names, module, line))
    return tuple(described)
