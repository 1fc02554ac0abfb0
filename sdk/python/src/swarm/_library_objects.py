"""Pickles by reference the objects of which a library has one per process, and others as a local pool does.

After `from os import environ`, a copy would carry the withheld variables to the worker, and the
library would not see what a call does to it.
"""

from __future__ import annotations

import pickle
import pkgutil
import sys
from typing import Any

from . import _wire
from ._own_modules import is_own_module

# The generators behind the functions of `random`, whose methods `from random import gauss` imports.
DEFAULT_GENERATORS = [("random", "_inst"), ("numpy.random.mtrand", "_rand")]
PROCESS_OBJECTS = [("os", "environ"), ("os", "environb"), *DEFAULT_GENERATORS]
# `_settings` transfers their state.
SETTINGS_OBJECTS = [("matplotlib", "rcParams"), ("mpmath", "mp")]


def reduce_by_name(value: Any, attributes: list[tuple[str, str]]) -> Any:
    """Reduce an object that is one of some module attributes to its name, or return ``None``."""
    for module, name in attributes:
        if value is getattr(sys.modules.get(module), name, None):
            return pkgutil.resolve_name, (f"{module}:{name}",)
    return None


def reduce_settings(value: Any) -> Any:
    """Reduce the object that holds a library's current settings, or return ``None``."""
    decimal = sys.modules.get("decimal")
    if decimal and type(value) is decimal.Context and value is decimal.getcontext():
        return decimal.getcontext, ()
    return reduce_by_name(value, SETTINGS_OBJECTS)


def is_library_attribute(value: Any) -> bool:
    """Return whether an object is one that its library has created, as in `from loguru import logger`."""
    if type(value).__module__ == "builtins":  # such as `None`
        return False
    package = sys.modules.get(str(type(value).__module__).partition(".")[0])
    if package is None or package is sys.modules["__main__"] or is_own_module(package):
        return False
    hash_method: object = type(value).__hash__
    is_mutable = hash_method is object.__hash__ and not callable(value)
    return is_mutable and any(it is value for it in list(vars(package).values()))


def reduce_with_getattr(value: Any) -> Any:
    """Reduce an object whose `__getattr__` could break its unpickling, or return ``None``.

    A fork needs no pickle, so such classes are common among variables.
    """
    kind = type(value)
    is_default = all(
        getattr(kind, it, None) is getattr(object, it, None)
        for it in (
            "__getstate__",
            "__new__",
            "__reduce__",
            "__reduce_ex__",
            "__setstate__",
            "__slots__",
        )
    )
    if is_default and hasattr(kind, "__getattr__"):
        attributes = object.__getattribute__(value, "__dict__")
        return object.__new__, (kind,), attributes, None, None, _wire.set_attributes
    return None


def reduce_swapped_array(value: Any) -> Any:
    """Reduce a NumPy array in a foreign byte order as a local pool does, or return ``None``.

    Before protocol 5, unpickling converts it to the native order.
    """
    array_type = getattr(sys.modules.get("numpy"), "ndarray", None)
    if type(value) is array_type and not value.dtype.isnative:
        return value.__reduce_ex__(pickle.DEFAULT_PROTOCOL)
    return None


def reduce_irregular_array(value: Any) -> Any:
    """Reduce a NumPy array that is read-only or not contiguous as a local pool does, or return ``None``.

    Before protocol 5, its copy is writable and contiguous, so that `ravel` returns a view.
    """
    array_type = getattr(sys.modules.get("numpy"), "ndarray", None)
    if type(value) is array_type and not (value.flags.forc and value.flags.writeable):
        return value.copy(order="A").__reduce_ex__(pickle.HIGHEST_PROTOCOL)
    return None
