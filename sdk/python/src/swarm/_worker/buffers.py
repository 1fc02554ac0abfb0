"""Gives the buffers of the imported script new contents without replacing them.

A `csv.writer`, a log handler or an array's view would otherwise stay attached to the old one.
"""

from __future__ import annotations

import io
import sys
from collections.abc import Mapping
from typing import Any

STREAM_TYPES = (io.BytesIO, io.StringIO)


def find_shared(variables: Mapping[str, Any]) -> dict[str, Any]:
    """Return the streams in memory, and the arrays that share memory. Views come last."""
    streams = {name: it for name, it in variables.items() if type(it) in STREAM_TYPES}
    array_type = getattr(sys.modules.get("numpy"), "ndarray", None)
    arrays = {name: it for name, it in variables.items() if type(it) is array_type}
    owner_ids = {id(it) for it in arrays.values() if it.flags.owndata}
    views = {name: it for name, it in arrays.items() if id(it.base) in owner_ids}
    base_ids = {id(it.base) for it in views.values()}
    owners = {name: it for name, it in arrays.items() if id(it) in base_ids}
    return streams | owners | views


def update(own: Any, sent: Any) -> bool:
    """Return whether `own` now equals `sent`. A view gets its values only through its array."""
    if type(own) is not type(sent):
        return False
    if type(own) in STREAM_TYPES:
        if own.closed:
            return False
        own.__setstate__(sent.__getstate__())
        return True
    if (own.shape, own.dtype) != (sent.shape, sent.dtype):
        return False
    if own.flags.owndata and own.flags.writeable:
        own[...] = sent
        return True
    return bool(own.tobytes() == sent.tobytes())
