"""Notices the state that an object's own pickling drops, and that a forked worker would have."""

from __future__ import annotations

import collections
from typing import Any

from ._machine_local import is_instance
from ._module_state import attributes_of, digest_deeply
from ._paths import holds_user_data

PICKLING_METHODS = ("__getstate__", "__reduce__", "__reduce_ex__")
SCALAR_TYPES = (bool, bytes, float, int, str)
CONTAINER_TYPES = (collections.deque, dict, frozenset, list, set, tuple)


def digest_droppable_attributes(value: Any) -> dict[str, bytes]:
    """Return the digests of an object's data, if its class is the user's and customizes pickling.

    Connections and the like are left out: those are dropped on purpose, and created anew.
    """
    kind = type(value)
    is_customized = any(
        getattr(kind, name, None) is not getattr(object, name, None)
        for name in PICKLING_METHODS
    )
    if not is_customized or isinstance(value, type) or not holds_user_data(kind):
        return {}
    attributes = attributes_of(value).items()
    return {name: digest_deeply(it) for name, it in attributes if is_data(it)}


def find_dropped_attributes(value: Any, digests: dict[str, bytes]) -> list[str]:
    """Return the attributes of a copy that do not have the `digests` of its original's."""
    attributes = attributes_of(value)
    return [
        name
        for name, digest in digests.items()
        if digest_deeply(attributes.get(name)) != digest
    ]


def is_data(value: Any) -> bool:
    if issubclass(type(value), CONTAINER_TYPES):
        return len(value) > 0
    return (
        type(value) in SCALAR_TYPES
        or is_instance(value, "numpy", "ndarray")
        or is_instance(value, "pandas", "DataFrame")
    )
