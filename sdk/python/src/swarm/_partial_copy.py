"""Pickles a variable without the parts of it that cannot be sent.

Only containers and the user's own classes are taken apart. An object of a library is copied
whole or not at all, since it may not work without any of its parts.

Failing at submission would be needless, since most calls never use the open file in their
`args`. What a program has done to an unpicklable object does not reach its calls.
"""

from __future__ import annotations

import io
import pickle
import re
import reprlib
import sys
from collections.abc import Callable
from typing import Any

from ._canonical import HashingFile
from ._library_objects import PROCESS_OBJECTS, reduce_by_name, reduce_with_getattr
from ._machine_local import (
    MachineLocalStateError,
    keep_with_worker,
    reject_machine_local,
)
from ._own_modules import is_own_module
from ._shared_objects import SharedObjects
from ._stand_ins import Original, UnsentObject, kind_of

RECORD_MODULES = ("argparse", "types", "__main__")
TEXT_LENGTH_MAX = 1000
# It would make equal values differ between runs.
ADDRESS = re.compile(" at 0x[0-9a-f]+")


class PartialPickler(pickle.Pickler):
    """Replaces what cannot be pickled with stand-ins, and passes every object to `visit`."""

    def __init__(
        self,
        variable: str,
        visit: Callable[[Any], None],
        shared_objects: SharedObjects | None,
        *,
        is_of_module: bool,
    ) -> None:
        self.file = io.BytesIO()
        super().__init__(self.file, pickle.HIGHEST_PROTOCOL)
        self.variable = variable
        self.visit = visit
        self.shared_objects = shared_objects
        self.is_of_module = is_of_module

    def reducer_override(self, value: Any) -> Any:
        if self.shared_objects and (reduced := self.shared_objects.reduce(value)):
            return reduced
        try:
            if self.is_of_module:
                keep_with_worker(value)
            reject_machine_local(value)
            if reduced := reduce_by_name(value, PROCESS_OBJECTS):
                return reduced
            self.visit(value)
            if is_divisible(value):
                return reduce_with_getattr(value) or NotImplemented
            pickle.dump(value, HashingFile(), pickle.HIGHEST_PROTOCOL)
        except MachineLocalStateError:
            raise
        except Exception as cause:
            text = describe(value)
            reason = (
                f"a part of `{self.variable}` cannot be sent to another machine: it is "
                f"{text} ({ADDRESS.sub('', str(cause))})\n"
                "hint: create it inside the function, or in the executor's `initializer`"
            )
            return UnsentObject, (
                Original(self.variable, reason, text, kind_of(value)),
            )
        return NotImplemented

    def copy(self, value: Any) -> bytes:
        """Return the pickle of a value with stand-ins, or an empty one if there can be none.

        Raises:
            MachineLocalStateError: If it contains shared state, which no worker can recreate.
        """
        if not is_divisible(value):
            return b""
        try:
            self.dump(value)
        except MachineLocalStateError:
            raise
        except Exception:
            return b""
        return self.file.getvalue()


def is_divisible(value: Any) -> bool:
    """Return whether an object is a container, a record, or of one of the user's classes."""
    module = str(type(value).__module__)
    is_record = module in RECORD_MODULES or is_own_module(sys.modules.get(module))
    return is_record or isinstance(value, (dict, list, tuple))


def describe(value: Any) -> str:
    """Return an object's `repr`, even if that fails."""
    formatter = reprlib.Repr()
    formatter.maxother = TEXT_LENGTH_MAX
    return ADDRESS.sub("", formatter.repr(value))
