"""Stands in a worker for a lock, a queue or another shared object that stays with the caller.

A proxy of a `Manager` keeps its class, and only forwards its methods differently. Any other
object gets the kind of proxy that a `Manager` would make for it.

See also: `_shared_objects` runs the methods, and `_worker.caller` carries them there.
"""

from __future__ import annotations

import functools
import os
import uuid
import weakref
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from ._machine_local import is_instance
from ._own_modules import is_global

LOCK_METHODS = ("acquire", "release")
# These concern one process's end of a queue.
LOCAL_METHODS = ("cancel_join_thread", "close", "join_thread")
SHAREABLE_CLASSES = {
    ("multiprocessing.managers", "BaseProxy"),
    ("multiprocessing.queues", "Queue"),
    ("multiprocessing.queues", "SimpleQueue"),
    ("multiprocessing.sharedctypes", "Synchronized"),
    ("multiprocessing.synchronize", "Event"),
    ("multiprocessing.synchronize", "SemLock"),
}
PROCESS_TOKEN = uuid.uuid4().hex

# In the caller, the shared objects. In a worker, their proxies.
objects_by_key: weakref.WeakValueDictionary[str, Any] = weakref.WeakValueDictionary()


class ProxyShape(NamedTuple):
    """What a proxy's class is made of.

    Attributes:
        base: The class of a `Manager`'s proxy, if it can be pickled.
        methods: Otherwise, the methods to forward.
    """

    name: str
    base: type | None = None
    methods: tuple[str, ...] = ()
    has_value: bool = False


class CallerProxy:
    """Runs the methods of an object in the caller."""

    _key: str
    _shape: ProxyShape

    def _callmethod(
        self,
        method: str,
        args: Sequence[Any] = (),
        kwds: Mapping[str, Any] | None = None,
    ) -> Any:
        from ._worker import caller

        return caller.call_method(self._key, method, args, kwds or {})

    def __reduce__(self) -> tuple[Any, ...]:
        return restore, (self._key, self._shape)

    def __repr__(self) -> str:
        return f"<{self._shape.name} of the caller>"


@functools.lru_cache(maxsize=1024)
def is_shareable(cls: type) -> bool:
    """Return whether calls can use the instances of a class through proxies."""
    return any((it.__module__, it.__name__) in SHAREABLE_CLASSES for it in cls.__mro__)


def is_manager_proxy(value: Any) -> bool:
    return is_instance(value, "multiprocessing.managers", "BaseProxy")


def key_of(value: Any) -> str:
    """Return a name that all references to a shared object have."""
    if is_manager_proxy(value):
        return f"{value._token.address}/{value._token.id}"
    return f"{PROCESS_TOKEN}/{os.getpid()}/{id(value)}"


def shape_of(value: Any) -> ProxyShape:
    cls = type(value)
    if is_manager_proxy(value):
        if is_global(cls):
            return ProxyShape(cls.__name__, base=cls)
        return ProxyShape(cls.__name__, methods=tuple(cls._exposed_))
    if is_instance(value, "multiprocessing.sharedctypes", "Synchronized"):
        methods: tuple[str, ...] = (*LOCK_METHODS, "get_lock")
        return ProxyShape(cls.__name__, methods=methods, has_value=True)
    public = (it for it in dir(value) if not it.startswith("_"))
    methods = tuple(it for it in public if callable(getattr(value, it)))
    return ProxyShape(cls.__name__, methods=methods)


def restore(key: str, shape: ProxyShape) -> Any:
    """Unpickle a shared object: as itself in the caller, and as its proxy elsewhere."""
    if (known := objects_by_key.get(key)) is not None:
        return known
    proxy: CallerProxy = object.__new__(proxy_class(shape))
    proxy._key, proxy._shape = key, shape
    return objects_by_key.setdefault(key, proxy)


@functools.cache
def proxy_class(shape: ProxyShape) -> type[CallerProxy]:
    from multiprocessing import managers

    base = shape.base or managers.MakeProxyType(shape.name, shape.methods)  # type: ignore[attr-defined]
    members: dict[str, Any] = {}
    if "acquire" in shape.methods:
        members["__enter__"] = lambda self: self.acquire()
        members["__exit__"] = lambda self, *_: self.release()
    if {"put", "close"} <= set(shape.methods):
        members |= dict.fromkeys(LOCAL_METHODS, lambda self: None)
    if shape.has_value:
        members["value"] = property(
            lambda self: self._callmethod("__getattribute__", ["value"]),
            lambda self, value: self._callmethod("__setattr__", ["value", value]),
        )
    return type(shape.name, (CallerProxy, base), members)
