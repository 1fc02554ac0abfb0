"""Pickles one object for a worker, and records what the pickle depends on.

See also: `_capture` decides which objects of a call are pickled together.
"""

from __future__ import annotations

import dis
import enum
import functools
import importlib
import inspect
import io
import logging
import operator
import pickle
import sys
import threading
import types
import weakref
from collections.abc import Container, Mapping
from dataclasses import dataclass, field
from typing import Any

import cloudpickle

from . import _paths, _wire
from ._blobs import BlobPool, CapturedBlob, Fingerprint, fingerprint
from ._canonical import CACHED_FUNCTION, is_special_module
from ._errors import Error, SerializationError
from ._future import Future
from ._library_objects import (
    PROCESS_OBJECTS,
    reduce_by_name,
    reduce_irregular_array,
    reduce_settings,
    reduce_swapped_array,
    reduce_with_getattr,
)
from ._machine_local import (
    MachineLocalStateError,
    is_instance,
    keep_with_worker,
    reject_machine_local,
)
from ._main_script import imports_in, instructions_of, nested_code
from ._own_modules import is_global, own_module_of
from ._results import classes_sent_by_value
from ._shared_objects import SharedObjects
from ._variables import (
    ModuleNamespace,
    PendingVariable,
    RemainingVariables,
    UsedVariables,
    is_wrapper,
)

IMPORT_OPCODE = dis.opmap["IMPORT_NAME"]
# The depth to which the culprit of a pickling error is searched.
CULPRIT_DEPTH_MAX = 8
# joblib assumes that an array above this size does not change during a `Parallel` call.
STABLE_ARRAY_BYTES_MIN = 1 << 20
# The number of such arrays that are remembered.
STABLE_ARRAYS_MAX = 64
# A pickle has at most this many blobs. Further buffers stay inside it.
BUFFERS_MAX = 1000
RANDOM_GENERATOR_CLASSES = [
    ("random", "Random"),
    ("numpy.random", "Generator"),
    ("numpy.random", "RandomState"),
]
THREAD_LOCKS: dict[type, str] = {
    type(threading.Lock()): "Lock",
    type(threading.RLock()): "RLock",
}

paths_of_blobs: weakref.WeakKeyDictionary[CapturedBlob, _paths.CallPaths] = (
    weakref.WeakKeyDictionary()
)


@dataclass
class Pickled:
    """A serialized object and its dependencies.

    Attributes:
        data: The pickle.
        buffers: Its out-of-band buffers.
        modules: The top-level modules that the worker must be able to import.
        futures: The futures that it refers to, by their ids.
        paths: Its strings that may name files.
    """

    data: bytes | CapturedBlob = b""
    buffers: list[CapturedBlob] = field(default_factory=list)
    modules: set[str] = field(default_factory=set)
    futures: dict[int, Future[Any]] = field(default_factory=dict)
    paths: _paths.CallPaths = _paths.NO_PATHS

    @property
    def blobs(self) -> list[CapturedBlob]:
        """The parts that are blobs."""
        return (
            self.buffers if isinstance(self.data, bytes) else [self.data, *self.buffers]
        )

    @property
    def size(self) -> int:
        """The size of the pickle, without the buffers."""
        return len(self.data) if isinstance(self.data, bytes) else self.data.size


class StableArrays:
    """The blobs of large arrays that are not expected to change, found by identity."""

    def __init__(self) -> None:
        self._entries: dict[
            int, tuple[weakref.ref[Any], Fingerprint, CapturedBlob]
        ] = {}

    def capture(self, array: Any, view: memoryview, pool: BlobPool) -> CapturedBlob:
        """Return the blob of an array whose buffer is `view`."""
        key = id(array)
        # The fingerprint still notices a buffer that is refilled for each call.
        sample = fingerprint(view)
        entry = self._entries.get(key)
        if not entry or entry[0]() is not array or entry[1] != sample:
            entry = (weakref.ref(array), sample, pool.capture(view))
        self._entries.pop(key, None)
        self._entries[key] = entry
        if len(self._entries) > STABLE_ARRAYS_MAX:
            del self._entries[next(iter(self._entries))]
        return entry[2]


class DependencyPickler(cloudpickle.Pickler):
    """Pickles one object, and records its dependencies in a `Pickled`.

    Args:
        pool: Takes the large buffers.
        stable_arrays: The large arrays that need not be compared again.
        is_self_contained: Whether to include definitions instead of referring to them.
        function: The called function, which is a definition even if it is local.
        variables: Collects the variables of the script and of modules, if workers get any.
        converts_arrays: Whether to give arrays the byte order and layout of the default protocol.
        shared_objects: Takes the locks and queues. Without it, they are refused.
        copies_thread_locks: Whether a lock of `threading` among the arguments becomes a new one.

    Attributes:
        definitions: The functions and classes that the pickle refers to, by their ids.
        has_cache: Whether it contains a function with `functools.cache`.
    """

    def __init__(
        self,
        pool: BlobPool,
        stable_arrays: StableArrays,
        *,
        is_self_contained: bool = False,
        function: object = None,
        variables: UsedVariables | None = None,
        converts_arrays: bool = True,
        shared_objects: SharedObjects | None = None,
        copies_thread_locks: bool = False,
    ) -> None:
        self.file = io.BytesIO()
        self.buffers = BufferCollector(pool, stable_arrays)
        super().__init__(self.file, buffer_callback=self.buffers.add)
        self.is_self_contained = is_self_contained
        self.function = function
        self.variables = variables
        self.converts_arrays = converts_arrays
        self.shared_objects = shared_objects
        self.copies_thread_locks = copies_thread_locks
        # The script's variables start at this index of the memo.
        self.variables_start = sys.maxsize
        self.output = Pickled(buffers=self.buffers.blobs)
        self.definitions: dict[int, Any] = {}
        self.has_cache = False

    def serialize(self, value: Any) -> Pickled:
        """Pickle the object. A pickler serves only once."""
        self.dump(value)
        data = self.file.getvalue()
        self.file.close()
        is_large = len(data) >= _wire.BLOB_BYTES_MIN
        self.output.data = self.buffers.pool.capture(data) if is_large else data
        self.output.paths = self.find_paths()
        if self.variables and (self.variables.constants or self.variables.modules):
            self.output.modules |= self.variables.modules
            named = _paths.in_pickled(self.variables.constants)
            self.output.paths = _paths.CallPaths(
                *map(operator.or_, self.output.paths, named)
            )
        return self.output

    def find_paths(self) -> _paths.CallPaths:
        """Return the paths among the pickled objects, examining a large pickle only once."""
        blob = None if isinstance(self.output.data, bytes) else self.output.data
        if blob and blob in paths_of_blobs:
            return paths_of_blobs[blob]
        paths = _paths.in_pickled(value for _, value in self.memo.copy().values())
        if blob:
            paths_of_blobs[blob] = paths
        return paths

    @functools.cached_property
    def mutable_objects(self) -> dict[int, Any]:
        """The pickled objects whose identity matters, by their ids.

        As with `spawn`, a variable of an imported script shares nothing with an argument.
        """
        return {
            key: value
            for key, (index, value) in self.memo.copy().items()
            if index < self.variables_start
            and type(value) is not str
            and has_identity(value)
        }

    def shares_objects(self, other: DependencyPickler) -> bool:
        """Return whether both pickles have a copy of the same mutable object."""
        # The objects of the larger pickle are listed only if necessary.
        small, large = sorted((self, other), key=lambda pickler: pickler.output.size)
        if not small.mutable_objects or other in self.unrelated:
            return False
        if not small.mutable_objects.keys().isdisjoint(large.mutable_objects.keys()):
            return True
        self.unrelated.add(other)
        return False

    @functools.cached_property
    def unrelated(self) -> weakref.WeakSet[DependencyPickler]:
        """The picklers with which this one is known to share no objects."""
        return weakref.WeakSet()

    def reducer_override(self, value: Any) -> Any:
        if value is _wire.reference:
            return NotImplemented
        if isinstance(value, (types.FunctionType, type, CACHED_FUNCTION)):
            return self.reduce_definition(value)
        if reduced := self.reduce_synchronization(value):
            return reduced
        if self.variables and (
            reduced := self.reduce_for_variables(self.variables, value)
        ):
            return reduced
        self.output.modules |= required_modules(value)
        if isinstance(value, types.CodeType):
            return self.reduce_code(value)
        if is_special_module(value):
            return importlib.import_module, (value.__name__,)
        if isinstance(value, Future):
            self.output.futures[id(value)] = value
            return _wire.reference, (id(value),)
        if type(value) is weakref.WeakKeyDictionary:  # as in `functools.singledispatch`
            return type(value), (dict(value),)
        if is_instance(value, "numpy", "ndarray"):
            return self.reduce_array(value)
        reject_machine_local(value)
        return reduce_by_name(value, PROCESS_OBJECTS) or NotImplemented

    def reduce_synchronization(self, value: Any) -> Any:
        """Reduce a lock, a queue or the like that can be sent, or return ``None``."""
        is_variable = self.variables and self.variables.current
        if self.copies_thread_locks and not is_variable and type(value) in THREAD_LOCKS:
            return operator.methodcaller(THREAD_LOCKS[type(value)]), (threading,)
        return self.shared_objects and self.shared_objects.reduce(value)

    def reduce_for_variables(self, variables: UsedVariables, value: Any) -> Any:
        """Reduce an object that is special if workers get variables, or return ``None``."""
        if type(value) is RemainingVariables:
            if self.variables_start == sys.maxsize:
                self.variables_start = len(self.memo.copy())
            return variables.reduce_remaining()
        if type(value) is PendingVariable:
            is_random = is_random_generator(variables.value(value.key))
            return variables.reduce_variable(value.key, is_random)
        # An argument loses its identity in a local pool too.
        if type(value) is object and variables.current:
            attributes = variables.module_sentinels.get(value)
            return attributes and (_wire.module_sentinel, (tuple(attributes),))
        if is_wrapper(value) and variables.is_defined_by_script(value):
            return self.reduce_definition(value)
        if variables.is_defined_by_module(value):
            if not self.is_self_contained:
                return self.refer_to(value)
            variables.add_those_of(value)
        if not variables.current:
            return None
        if variables.is_of_module(variables.current[0]):
            keep_with_worker(value)
        if reduced := reduce_settings(value) or reduce_with_getattr(value):
            self.output.modules |= required_modules(value)
        return reduced

    def reduce_definition(self, value: Any) -> Any:
        """Reduce a function or class."""
        is_function = isinstance(value, types.FunctionType)
        is_loaded_once = not is_function or value is self.function or is_global(value)
        is_referenced = is_loaded_once and not self.is_self_contained
        is_of_module = self.variables and self.variables.is_defined_by_module(value)
        # This saves building a reduction that would be discarded, and finding the variables.
        if not (is_referenced and (value.__module__ == "__main__" or is_of_module)):
            reduced = self.reduce_by_value(value)
            if reduced is NotImplemented:
                self.output.modules |= required_modules(value)
                if self.variables:
                    self.variables.add_those_of_callbacks()
                if self.variables and is_of_module:
                    self.variables.add_those_of(value)
            if reduced is NotImplemented or not is_referenced:
                return reduced
        return self.refer_to(value)

    def refer_to(self, value: Any) -> Any:
        """Leave an object to the pickle of the call's definitions."""
        self.definitions[id(value)] = value
        return _wire.reference, (id(value),)

    def reduce_by_value(self, value: Any) -> Any:
        """Reduce a function or class, unless the worker can import it."""
        if self.variables and self.variables.is_defined_by_script(value):
            self.variables.add_those_of(value)
            return _wire.script_definition, (value.__qualname__,)
        if isinstance(value, CACHED_FUNCTION):
            if value.__module__ != "__main__" and is_global(value):
                return NotImplemented
            self.has_cache = True
            return functools.lru_cache(**value.cache_parameters()), (value.__wrapped__,)
        reduced = super().reducer_override(value)
        if reduced is not NotImplemented and isinstance(value, type):
            classes_sent_by_value.add(value)
        elif reduced is not NotImplemented and has_relative_imports(value.__code__):
            package = value.__globals__.get("__package__") or "__main__"
            self.output.modules.add(package.partition(".")[0])
        if self.variables and reduced is not NotImplemented:
            return bind_to_module(value, reduced, self.variables)
        return reduced

    def reduce_code(self, code: types.CodeType) -> Any:
        # Restore the file name that cloudpickle drops: tracebacks need it for source.
        constructor, fields = self.dispatch_table[types.CodeType](code)
        restored = (
            code.co_filename if item == "<dynamic-code>" else item for item in fields
        )
        return constructor, tuple(restored)

    def reduce_array(self, array: Any) -> Any:
        reject_machine_local(array)
        # A local pool does not pickle the script's variables.
        reduced = None
        if self.variables and self.variables.current:
            reduced = self.variables.reduce_inherited_array(array)
        elif self.converts_arrays:
            is_small = array.nbytes < _wire.BLOB_BYTES_MIN
            reduced = reduce_swapped_array(array) or (
                is_small and reduce_irregular_array(array)
            )
        if reduced:
            return reduced
        numpy = sys.modules["numpy"]
        is_plain = type(array) in (numpy.ndarray, numpy.memmap)
        if not is_plain or array.nbytes < _wire.BLOB_BYTES_MIN:
            return NotImplemented
        # NumPy pickles subclasses and non-contiguous arrays in band.
        contiguous = numpy.asarray(array if array.flags.forc else array.copy())
        reduced = contiguous.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
        if isinstance(reduced[1][0], pickle.PickleBuffer):
            self.buffers.next_owner = array
        return reduced


class BodyPickler(DependencyPickler):
    """A pickler that refers to some objects by their ids, instead of including them."""

    separate_ids: Container[int]

    def persistent_id(self, value: Any) -> int | None:
        return id(value) if id(value) in self.separate_ids else None


class BufferCollector:
    """Moves the large buffers of a pickle into blobs.

    Attributes:
        next_owner: The array that the next buffer belongs to, if that is known.
    """

    def __init__(self, pool: BlobPool, stable_arrays: StableArrays) -> None:
        self.pool = pool
        self.stable_arrays = stable_arrays
        self.blobs: list[CapturedBlob] = []
        self.next_owner: Any = None

    def add(self, buffer: pickle.PickleBuffer) -> bool:
        """Take a buffer if it is large. Returns whether it stays in the pickle."""
        owner, self.next_owner = self.next_owner, None
        view = buffer.raw()
        if len(view) < _wire.BLOB_BYTES_MIN or len(self.blobs) >= BUFFERS_MAX:
            return True
        if owner is not None and len(view) > STABLE_ARRAY_BYTES_MIN:
            self.blobs.append(self.stable_arrays.capture(owner, view, self.pool))
        else:
            self.blobs.append(self.pool.capture(view))
        return False


def bind_to_module(value: Any, reduced: Any, variables: UsedVariables) -> Any:
    """Make a function that is sent by value share the variables of its imported module.

    That is the script, or the module of a function inside a variable.
    """
    if not isinstance(value, types.FunctionType):
        return reduced
    module = (
        own_module_of(value) if variables.current and variables.sends_modules else None
    )
    if not (module or variables.is_of_script(value)):
        variables.add_attributes_used_by(value)
        return reduced
    constructor, (code, _, *arguments), (attributes, slots), *rest = reduced
    variables.add_those_of(value)
    slots["__globals__"] = {}
    namespace = ModuleNamespace(module.__name__ if module else _wire.SCRIPT_MODULE)
    return constructor, (code, namespace, *arguments), (attributes, slots), *rest


def is_random_generator(value: Any) -> bool:
    return any(is_instance(value, *names) for names in RANDOM_GENERATOR_CLASSES)


def has_identity(value: Any) -> bool:
    """Return whether a program could tell an object from a copy of it."""
    hash_method: object = type(value).__hash__
    if hash_method is None:
        return True
    is_singleton = isinstance(
        value, (types.ModuleType, logging.Logger, enum.Enum, Future)
    )
    return hash_method is object.__hash__ and not (is_singleton or callable(value))


def required_modules(value: Any) -> set[str]:
    """Return the top-level modules that are needed to unpickle and call an object."""
    if isinstance(value, types.CodeType):
        names: list[Any] = [*imports(value)]
    elif isinstance(value, types.ModuleType):
        names = [value.__name__]
    else:
        names = [type(value).__module__]
        if callable(value):
            names.append(getattr(value, "__module__", None))
        if isinstance(value, types.FunctionType):
            # A library's function may import a package that the library does not declare.
            names += filter(sys.modules.__contains__, imports(value.__code__))
    return {name.partition(".")[0] for name in names if isinstance(name, str)} - {""}


@functools.lru_cache(maxsize=1024)
def has_relative_imports(code: types.CodeType) -> bool:
    blocks = map(imports, (code, *nested_code(code)))
    return any(name.startswith(".") for names in blocks for name in names)


@functools.lru_cache(maxsize=1024)
def imports(code: types.CodeType) -> list[str]:
    """Return the `imports_in` some code, without those of nested code."""
    # Disassembling every code object would take seconds.
    has_imports = IMPORT_OPCODE in code.co_code[::2]
    return list(imports_in(instructions_of(code))) if has_imports else []


def pickling_error(cause: Exception, roots: Mapping[str, Any]) -> Error:
    """Return an error that names the part of some named objects that cannot be pickled."""
    if isinstance(cause, MachineLocalStateError):
        return SerializationError(*cause.args)
    if isinstance(cause, Error):
        return cause
    name, culprit = find_unpicklable(next(iter(roots)), None, list(roots.items()))
    return SerializationError(
        f"`{name}` cannot be sent to another machine: it is {culprit!r} ({cause})\n"
        "hint: create it inside the function, or in the executor's `initializer`"
    )


def find_unpicklable(
    name: str, value: Any, children: list[tuple[str, Any]], depth: int = 0
) -> tuple[str, Any]:
    """Return an expression for the innermost unpicklable object, and that object."""
    for child_name, child in children if depth < CULPRIT_DEPTH_MAX else ():
        try:
            if not isinstance(child, Future):
                cloudpickle.dumps(child)
        except Exception:
            grandchildren = named_children(child, child_name)
            return find_unpicklable(child_name, child, grandchildren, depth + 1)
    return name, value


def named_children(value: Any, name: str) -> list[tuple[str, Any]]:
    """Return the objects that a value refers to, each with an expression for it."""
    if isinstance(value, types.FunctionType):
        variables = inspect.getclosurevars(value)
        return [*variables.globals.items(), *variables.nonlocals.items()]
    if isinstance(value, types.MethodType):
        return [("self", value.__self__)]
    if isinstance(value, dict):
        return [(f"{name}[{key!r}]", child) for key, child in value.items()]
    if isinstance(value, (list, tuple)):
        return [(f"{name}[{index}]", child) for index, child in enumerate(value)]
    attributes = getattr(value, "__dict__", {})
    return [(f"{name}.{key}", child) for key, child in attributes.items()]
