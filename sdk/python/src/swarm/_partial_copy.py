"""Pickles a variable of the script without the parts of it that cannot be sent.

Only containers and the user's own classes are taken apart. An object of a library is copied
whole or not at all, since it may not work without any of its parts.
"""

from __future__ import annotations

import io
import pickle
import reprlib
import sys
from collections.abc import Callable
from typing import Any

from ._installation import SITE_ENTRY
from ._library_objects import reduce_environment
from ._machine_local import MachineLocalStateError, reject_machine_local
from ._module_state import RECORD_MODULES, digest_deeply
from ._packages import STANDARD_DIRECTORIES
from ._stand_ins import Original, UnsentObject

# The copy is sent although the import usually creates an equal value, so it must be small.
PARTIAL_COPY_BYTES_MAX = 1 << 20
TEXT_LENGTH_MAX = 1000


class CopyTooLargeError(Exception):
    """A pickle exceeds `PARTIAL_COPY_BYTES_MAX`."""


class BoundedFile(io.BytesIO):
    """Stops a pickler that writes more than `PARTIAL_COPY_BYTES_MAX`."""

    def write(self, data: Any) -> int:
        view = pickle.PickleBuffer(data).raw()
        if self.tell() + len(view) > PARTIAL_COPY_BYTES_MAX:
            raise CopyTooLargeError
        return super().write(view)


class PartialPickler(pickle.Pickler):
    """Replaces what cannot be pickled with stand-ins, and passes every object to `visit`."""

    def __init__(self, variable: str, visit: Callable[[Any], None]) -> None:
        self.file = BoundedFile()
        super().__init__(self.file, pickle.HIGHEST_PROTOCOL)
        self.variable = variable
        self.visit = visit

    def reducer_override(self, value: Any) -> Any:
        reject_machine_local(value)
        if reduced := reduce_environment(value):
            return reduced
        self.visit(value)
        if is_divisible(value):
            return NotImplemented
        try:
            pickle.dump(value, BoundedFile(), pickle.HIGHEST_PROTOCOL)
        except CopyTooLargeError:
            raise
        except Exception as cause:
            text = describe(value)
            reason = (
                f"a part of `{self.variable}` cannot be sent to another machine: it is "
                f"{text} ({cause})\n"
                "hint: create it inside the function, or in the executor's `initializer`"
            )
            original = Original(self.variable, reason, text, digest_deeply(value))
            return UnsentObject, (original,)
        return NotImplemented


def partial_copy(variable: str, value: Any, visit: Callable[[Any], None]) -> bytes:
    """Return the pickle of a value with stand-ins, or an empty one if there can be none.

    Raises:
        MachineLocalStateError: If it contains shared state, which no worker can recreate.
    """
    if not is_divisible(value):
        return b""
    pickler = PartialPickler(variable, visit)
    try:
        pickler.dump(value)
    except MachineLocalStateError:
        raise
    except Exception:
        return b""
    return pickler.file.getvalue()


def is_divisible(value: Any) -> bool:
    """Return whether an object is a container, a record, or of one of the user's classes."""
    if isinstance(value, (dict, list, tuple)):
        return True
    module = str(type(value).__module__)
    if module in RECORD_MODULES:
        return True
    file = getattr(sys.modules.get(module), "__file__", None)
    return bool(file) and not (
        str(file).startswith(STANDARD_DIRECTORIES) or SITE_ENTRY.match(str(file))
    )


def describe(value: Any) -> str:
    """Return an object's `repr`, even if that fails."""
    formatter = reprlib.Repr()
    formatter.maxother = TEXT_LENGTH_MAX
    return formatter.repr(value)
