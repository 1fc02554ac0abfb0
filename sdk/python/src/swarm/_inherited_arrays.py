"""Pickles the NumPy arrays of a script's variables with what a fork keeps, and a pickle loses."""

from __future__ import annotations

import pickle
import sys
from typing import Any

# A view is sent with the array that owns its memory if that has at most this size, or is sent anyway.
OWNER_BYTES_MAX = 1 << 20


class InheritedArrays:
    """Reduces the arrays of one pickle."""

    def __init__(self) -> None:
        # The pickler keeps them alive, so the ids stay unique.
        self._pickled_ids: set[int] = set()

    def reduce(self, array: Any) -> Any:
        """Reduce an array, or return ``None`` if its ordinary pickle will do."""
        if type(array) is not sys.modules["numpy"].ndarray:
            return None
        self._pickled_ids.add(id(array))
        if array.dtype.kind == "O":
            return reduce_with_missing_values(array)
        return self._reduce_view(array)

    def _reduce_view(self, view: Any) -> Any:
        """Keep a view attached, so that a write to either array changes both."""
        owner = view.base
        if type(owner) is not type(view) or owner.dtype.hasobject:
            return None
        is_sent = owner.nbytes <= OWNER_BYTES_MAX or id(owner) in self._pickled_ids
        is_writable = view.flags.writeable and owner.flags.writeable
        if not (is_sent and is_writable and owner.flags.forc and view.size):
            return None
        offset = view.ctypes.data - owner.ctypes.data
        return restore_view, (owner, view.shape, view.dtype, offset, view.strides)


def restore_view(
    owner: Any,
    shape: tuple[int, ...],
    dtype: Any,
    offset: int,
    strides: tuple[int, ...],
) -> Any:
    """Return a view of `owner`. The `offset` and the `strides` are in bytes."""
    return type(owner)(shape, dtype, owner.ravel(order="A"), offset, strides)


def reduce_with_missing_values(array: Any) -> Any:
    """Keep `value is numpy.nan` true for the missing values in an array of objects."""
    nan = sys.modules["numpy"].nan
    positions = [index for index, value in enumerate(array.flat) if value is nan]
    if not positions:
        return None
    constructor, arguments, state = array.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
    return (
        constructor,
        arguments,
        (state, positions),
        None,
        None,
        restore_missing_values,
    )


def restore_missing_values(array: Any, state: tuple[Any, list[int]]) -> None:
    """Set the state that `reduce_with_missing_values` has given an array."""
    own_state, positions = state
    array.__setstate__(own_state)
    nan = sys.modules["numpy"].nan
    for position in positions:
        array.flat[position] = nan
