"""Recognizes objects that only the processes of this machine can share."""

from __future__ import annotations

import mmap
import sys
from typing import Any

SYNCHRONIZATION_REMEDY = (
    "calls share no memory; return the data from each call, and combine or write it in the "
    "caller"
)
POOL_REMEDY = "use `swarm.Pool` or `swarm.Executor`, whose calls can reach this process"
# Shared state that stops being shared on another machine: its module, class and remedy.
MACHINE_LOCAL_CLASSES = [
    (
        "partd.core",
        "Interface",
        "Dask's disk-based shuffle with `partd` would lose rows; pass "
        '`shuffle="tasks"` to a bag; for a data frame, pass `shuffle_method="tasks"`, '
        "or create the `swarm.Executor` after `import dask` and before the data frame",
    ),
    ("multiprocessing.managers", "BaseProxy", POOL_REMEDY),
    (
        "multiprocessing.connection",
        "Connection",
        "return the data from the call instead",
    ),
    (
        "multiprocessing.shared_memory",
        "SharedMemory",
        "pass an array, and return changes",
    ),
    (
        "multiprocessing.shared_memory",
        "ShareableList",
        "pass a list, and return changes",
    ),
    ("multiprocessing.queues", "Queue", POOL_REMEDY),
    ("multiprocessing.queues", "SimpleQueue", POOL_REMEDY),
    ("multiprocessing.sharedctypes", "Synchronized", POOL_REMEDY),
    ("multiprocessing.sharedctypes", "SynchronizedBase", SYNCHRONIZATION_REMEDY),
    ("multiprocessing.synchronize", "Barrier", SYNCHRONIZATION_REMEDY),
    ("multiprocessing.synchronize", "Condition", SYNCHRONIZATION_REMEDY),
    ("multiprocessing.synchronize", "Event", POOL_REMEDY),
    ("multiprocessing.synchronize", "SemLock", POOL_REMEDY),
]


class MachineLocalStateError(Exception):
    """An object refers to state that only the processes of this machine share."""


def reject_machine_local(value: Any) -> None:
    """Raise a `MachineLocalStateError` if a copy of an object would silently share nothing."""
    if not is_instance(value, "numpy", "ndarray"):
        reject_shared_object(value)
    elif is_writable_memmap(value):
        raise MachineLocalStateError(
            "a writable `numpy.memmap` cannot be sent to another machine, because "
            "writes to it would be lost\n"
            'hint: return the values from the call, or open it with `mode="r"`'
        )
    elif value.flags.writeable and is_in_shared_memory(value):
        raise MachineLocalStateError(
            "a writable array in shared memory cannot be sent to another machine, "
            "because writes to it would be lost\n"
            "hint: return the values from the call; if calls only read it, set its "
            "`flags.writeable` to `False`"
        )


def reject_shared_object(value: Any) -> None:
    """Like `reject_machine_local`, for the classes that exist to share state."""
    if origin := machine_local_origin(value):
        module, remedy = origin
        raise MachineLocalStateError(
            f"a `{type(value).__name__}` of `{module}` cannot be sent to another "
            f"machine, because it refers to state on this one\nhint: {remedy}"
        )


def machine_local_origin(value: Any) -> tuple[str, str] | None:
    """Return the module and the remedy of an object that only local processes can share."""
    bases = {(it.__module__, it.__name__) for it in type(value).__mro__}
    for module, name, remedy in MACHINE_LOCAL_CLASSES:
        if (module, name) in bases:
            return module, remedy
    if is_writable_mapping(value):
        return "mmap", SYNCHRONIZATION_REMEDY
    # `RawValue` and `RawArray` return plain objects of `ctypes`.
    if ("_ctypes", "_CData") in bases and "_wrapper" in getattr(value, "__dict__", ()):
        return "multiprocessing.sharedctypes", SYNCHRONIZATION_REMEDY
    return None


def keep_with_worker(value: Any) -> None:
    """Raise a `TypeError` for a lock or a mapped file of a module, whose import creates an equivalent."""
    is_lock = is_instance(value, "multiprocessing.synchronize", "SemLock")
    if is_lock or is_instance(value, "numpy", "memmap"):
        raise TypeError("each worker has its own")


def is_writable_mapping(value: Any) -> bool:
    if type(value) is not mmap.mmap or value.closed:
        return False
    with memoryview(value) as view:
        return not view.readonly


def is_writable_memmap(array: Any) -> bool:
    owner = array
    while owner is not None:
        if is_instance(owner, "numpy", "memmap") and owner.mode in ("r+", "w+"):
            return bool(array.flags.writeable)
        owner = getattr(owner, "base", None)
    return False


def is_in_shared_memory(array: Any) -> bool:
    """Return whether an array is a view of a `RawArray`, a `SharedMemory` or another mapping."""
    owner = array
    while isinstance(owner, memoryview) or is_instance(owner, "numpy", "ndarray"):
        if is_instance(owner, "numpy", "memmap"):
            return False
        owner = owner.obj if isinstance(owner, memoryview) else owner.base
    return is_instance(owner, "mmap", "mmap") or machine_local_origin(owner) is not None


def is_instance(value: Any, module: str, name: str) -> bool:
    """Like `isinstance`, for a class whose module may not have been imported."""
    cls = getattr(sys.modules.get(module), name, None)
    return cls is not None and isinstance(value, cls)
