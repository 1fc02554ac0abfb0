"""Pickles by reference the objects of which a library has one per process, and others as a local pool does.

After `from os import environ`, a copy would carry the withheld variables to the worker, and the
library would not see what a call does to it.
"""

from __future__ import annotations

import os
import pickle
import pkgutil
import sys
from typing import Any

# `_settings` transfers their state.
SETTINGS_OBJECTS = [("matplotlib", "rcParams"), ("mpmath", "mp")]


def reduce_environment(value: Any) -> Any:
    """Reduce `os.environ` or `os.environb`, or return ``None``."""
    if value is os.environ:
        return pkgutil.resolve_name, ("os:environ",)
    if value is os.environb:
        return pkgutil.resolve_name, ("os:environb",)
    return None


def reduce_settings(value: Any) -> Any:
    """Reduce the object that holds a library's current settings, or return ``None``."""
    for module, name in SETTINGS_OBJECTS:
        if value is getattr(sys.modules.get(module), name, None):
            return pkgutil.resolve_name, (f"{module}:{name}",)
    decimal = sys.modules.get("decimal")
    if decimal and type(value) is decimal.Context and value is decimal.getcontext():
        return decimal.getcontext, ()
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
