"""Takes the place of an object that cannot be sent, inside a variable.

Invariant: a call that uses a stand-in fails, even if it handles the error.

See also: `_partial_copy` creates them, and `_worker.variables` assigns the variables.
"""

from __future__ import annotations

import io
from typing import Any, NamedTuple, NoReturn

from ._errors import SerializationError, refuse


class Original(NamedTuple):
    """Describes an object that stays with the caller.

    Attributes:
        variable: The name of the variable that contains it.
        reason: Why it cannot be sent.
        text: Its `repr`.
        kind: Its `kind_of`, or empty if no object of a worker may replace it.
    """

    variable: str
    reason: str
    text: str
    kind: str


# The stand-ins that this process has got, by their variables.
received: dict[str, Original] = {}


class UnsentObject:
    """Can be passed around and printed, but raises a `SerializationError` on any other use."""

    __slots__ = ("__original__",)
    __original__: Original

    def __init__(self, original: Original) -> None:
        object.__setattr__(self, "__original__", original)
        received[original.variable] = original

    def __reduce__(self) -> tuple[Any, ...]:
        return UnsentObject, (self.__original__,)

    def __repr__(self) -> str:
        return self.__original__.text

    def __bool__(self) -> bool:
        return True

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("__") and name.endswith("__"):
            raise AttributeError(name)
        self.__call__()

    def __call__(self, *_args: Any, **_kwargs: Any) -> NoReturn:
        refuse(SerializationError(self.__original__.reason))

    __setattr__ = __getitem__ = __setitem__ = __contains__ = __len__ = __call__
    __enter__ = __exit__ = __iter__ = __next__ = __call__


def kind_of(value: Any) -> str:
    """Return what a worker's object must have in common with the caller's, to take its place."""
    name = getattr(value, "name", "") if isinstance(value, io.IOBase) else ""
    return f"{type(value).__qualname__} {name}"


def fill_in(copy: Any, own: Any, visited: set[int], own_parts: set[int]) -> Any:
    """Replace the stand-ins in `copy` with the objects of their kind at the same places in `own`.

    The ids of those are added to `own_parts`.
    """
    if type(copy) is UnsentObject and copy.__original__.kind == kind_of(own):
        own_parts.add(id(own))
        return own
    if type(copy) is not type(own) or copy is own or id(copy) in visited:
        return copy
    visited.add(id(copy))
    if isinstance(copy, dict):
        for key in copy.keys() & own.keys():
            copy[key] = fill_in(copy[key], own[key], visited, own_parts)
    elif isinstance(copy, list):
        for index, own_element in enumerate(own[: len(copy)]):
            copy[index] = fill_in(copy[index], own_element, visited, own_parts)
    elif type(copy) is tuple:
        pairs = zip(copy, own, strict=False)
        return (*(fill_in(*it, visited, own_parts) for it in pairs), *copy[len(own) :])
    elif attributes := attributes_of(copy):
        fill_in(attributes, attributes_of(own), visited, own_parts)
    return copy


def attributes_of(value: Any) -> dict[str, Any]:
    """Return an object's `__dict__`, or an empty one, without running its `__getattr__`."""
    try:
        attributes = object.__getattribute__(value, "__dict__")
    except AttributeError:
        return {}
    return attributes if isinstance(attributes, dict) else {}
