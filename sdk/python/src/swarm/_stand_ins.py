"""Takes the place of an object that cannot be sent, inside a variable of the script.

Invariant: a call that uses a stand-in fails, even if it handles the error.

See also: `_partial_copy` creates them, and `_worker.script` assigns the variables.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any, NamedTuple, NoReturn

from ._errors import SerializationError
from ._module_state import attributes_of, digest_deeply


class Original(NamedTuple):
    """Describes an object that stays with the caller.

    Attributes:
        variable: The name of the variable that contains it.
        reason: Why it cannot be sent.
        text: Its `repr`.
        digest: Its `digest_deeply`, or empty if no object of a worker may replace it.
    """

    variable: str
    reason: str
    text: str
    digest: bytes


# The stand-ins that this process has got, by their variables.
received: dict[str, Original] = {}
# Those that the current call has tried to use.
used: set[Original] = set()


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
        used.add(self.__original__)
        raise SerializationError(self.__original__.reason)

    __setattr__ = __getitem__ = __setitem__ = __contains__ = __len__ = __call__
    __enter__ = __exit__ = __iter__ = __next__ = __call__


@contextlib.contextmanager
def failing_on_use() -> Iterator[None]:
    """Raise a `SerializationError` after a block that has handled the error of a stand-in."""
    used.clear()
    yield
    if used:
        raise SerializationError(min(used).reason)


def fill_in(copy: Any, own: Any, visited: set[int]) -> Any:
    """Replace the stand-ins in `copy` with the equal objects at the same places in `own`."""
    if type(copy) is UnsentObject:
        return own if copy.__original__.digest == digest_deeply(own) else copy
    if type(copy) is not type(own) or copy is own or id(copy) in visited:
        return copy
    visited.add(id(copy))
    if isinstance(copy, dict):
        for key in copy.keys() & own.keys():
            copy[key] = fill_in(copy[key], own[key], visited)
    elif isinstance(copy, list):
        for index, own_element in enumerate(own[: len(copy)]):
            copy[index] = fill_in(copy[index], own_element, visited)
    elif attributes := attributes_of(copy):
        fill_in(attributes, attributes_of(own), visited)
    return copy
