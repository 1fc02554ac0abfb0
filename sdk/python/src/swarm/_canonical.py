"""Hashes objects so that equal ones usually get the same digest, also in different processes.

Invariant: objects whose pickles would load differently never have the same digest.
"""

from __future__ import annotations

import functools
import hashlib
import io
import pickle
import sys
import types
from typing import Any

import cloudpickle
from cloudpickle import cloudpickle as cloudpickle_internals

from ._library_objects import DEFAULT_GENERATORS, reduce_by_name

CACHED_FUNCTION = type(functools.cache(abs))
# The attributes of a code object that affect what it does.
CODE_ATTRIBUTES = [
    "co_argcount",
    "co_cellvars",
    "co_code",
    "co_consts",
    "co_exceptiontable",
    "co_flags",
    "co_freevars",
    "co_kwonlyargcount",
    "co_name",
    "co_names",
    "co_posonlyargcount",
    "co_varnames",
]
SORTABLE_TYPES = (str, bytes, int, float, complex, bool, types.NoneType)

classes_by_id = cloudpickle_internals._DYNAMIC_CLASS_TRACKER_BY_ID
ids_by_class = cloudpickle_internals._DYNAMIC_CLASS_TRACKER_BY_CLASS


class HashingFile(io.RawIOBase):
    """A file that keeps only the hash of what is written to it."""

    def __init__(self) -> None:
        self.hash = hashlib.sha256()

    def write(self, data: Any) -> int:
        view = pickle.PickleBuffer(data).raw()
        self.hash.update(view)
        return len(view)


class CanonicalPickler(cloudpickle.Pickler):
    """Hashes a pickle that lacks the accidental details. It could not be loaded.

    Attributes:
        classes: The classes that were included by value.
    """

    def __init__(self) -> None:
        self.file = HashingFile()
        super().__init__(self.file)
        self.classes: list[type] = []
        self._sorted_sets: dict[int, tuple[Any, list[Any]]] = {}

    def digest(self, value: Any) -> str:
        """Return the hash of an object. A pickler serves only once."""
        self.dump(value)
        return self.file.hash.hexdigest()

    def persistent_id(self, value: Any) -> Any:
        """Replace the built-in objects for which `reducer_override` is not called."""
        kind = type(value)
        if kind is str:
            # As new objects, equal strings are pickled alike even if they are not identical.
            is_class_id = value in classes_by_id
            return () if is_class_id else value.encode("utf-8", "surrogatepass")
        if kind in (set, frozenset) and all(map(is_sortable, value)):
            if id(value) not in self._sorted_sets:
                items = [kind.__name__, *sorted(value, key=repr)]
                self._sorted_sets[id(value)] = (value, items)
            return self._sorted_sets[id(value)][1]
        return None

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, types.CodeType):
            attributes = [getattr(value, name, None) for name in CODE_ATTRIBUTES]
            return types.CodeType, tuple(attributes)
        if isinstance(value, CACHED_FUNCTION):
            return functools.cache, (value.__wrapped__,)
        if is_special_module(value):
            return types.ModuleType, (value.__name__,)
        if named := reduce_by_name(value, DEFAULT_GENERATORS):
            return named
        reduced = super().reducer_override(value)
        if isinstance(value, type) and value in ids_by_class:
            self.classes.append(value)
            attributes, _ = reduced[2]
            attributes.pop("__firstlineno__", None)
            attributes.pop("__slotnames__", None)  # a cache that pickling adds
        return reduced


def is_special_module(value: Any) -> bool:
    """Return whether an object is an imported module of a class that cloudpickle does not know."""
    kind = type(value)
    is_subclass = kind is not types.ModuleType and issubclass(kind, types.ModuleType)
    return is_subclass and sys.modules.get(value.__name__) is value


def is_sortable(value: Any) -> bool:
    """Return whether `repr` gives a set's element the same position in every process."""
    if type(value) is tuple:
        return all(map(is_sortable, value))
    return type(value) in SORTABLE_TYPES
