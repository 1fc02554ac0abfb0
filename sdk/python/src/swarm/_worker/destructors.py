"""Keeps a worker from running the user's destructors on its copies of the caller's objects.

The original is still in use, so a `__del__` that removes its files would be premature.
"""

from __future__ import annotations

import copy
import types
from collections.abc import Callable, Sequence
from typing import Any

from .._paths import is_user_code

# The live objects whose destructors are skipped.
copy_ids: set[int] = set()


class GuardedDestructor:
    """Replaces the `__del__` of a class. Calls may return that class, so it pickles as before."""

    def __init__(self, destructor: Callable[[Any], None]) -> None:
        self.destructor = destructor

    def __get__(self, instance: Any, _owner: type) -> Callable[..., None]:
        if instance is None:
            return self.destructor
        if id(instance) in copy_ids:
            return lambda: copy_ids.discard(id(instance))
        return types.MethodType(self.destructor, instance)

    def __reduce__(self) -> tuple[Any, ...]:
        return copy.copy, (self.destructor,)


def skip_destructors(objects: Sequence[Any]) -> None:
    """Exempt these objects, but no others of their classes."""
    kinds = {id(kind): kind for kind in map(type, objects)}
    guarded = {key for key, kind in kinds.items() if guard_destructor(kind)}
    if guarded:
        copy_ids.update(id(it) for it in objects if id(type(it)) in guarded)


def guard_destructor(kind: type) -> bool:
    """Return whether a class has a destructor of the user's, which is now guarded."""
    owner = next((it for it in kind.__mro__ if "__del__" in vars(it)), object)
    destructor = vars(owner).get("__del__")
    if type(destructor) is types.FunctionType and is_user_code(destructor.__code__):
        type.__setattr__(owner, "__del__", GuardedDestructor(destructor))
        return True
    return type(destructor) is GuardedDestructor
