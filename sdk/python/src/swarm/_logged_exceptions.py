"""Carries the exception of a log record as JSON, for formatters that use `exc_info`.

The caller gets a stand-in with the same class name, message, attributes, frames, notes and causes.
"""

from __future__ import annotations

import builtins
import contextlib
import os
import sys
import traceback
import types
from typing import Any

from ._log_fields import decode_field, encode_field
from ._wire import builtin_base

CHAIN_LENGTH_MAX = 8
# A longer one, such as the whole document of a `JSONDecodeError`, is left unset.
ATTRIBUTE_LENGTH_MAX = 4096
SOURCE_SUFFIXES = (".pxd", ".pxi", ".py", ".pyx")
FRAME_CODE = compile("current_frame()", "", "eval")


def describe_exception(
    error: BaseException | None, depth: int = 0
) -> dict[str, Any] | None:
    """Return the input of `rebuild_logged_exception`."""
    if error is None or depth == CHAIN_LENGTH_MAX:
        return None
    message = "<exception str() failed>"
    with contextlib.suppress(Exception):
        message = str(error)
    context = None if error.__suppress_context__ else error.__context__
    base = builtin_base(type(error))
    is_group = base.__name__.endswith("ExceptionGroup")
    members = getattr(error, "exceptions", ()) if is_group else ()
    # Built-in classes keep attributes such as `errno` and `lineno` outside of `vars`.
    built_in = [it for it in dir(base) if not callable(getattr(base, it))]
    names = ["__notes__", *filter(is_public_name, [*built_in, *vars(error)])]
    attributes = {}
    for name in names:
        # It may be unset, or have no `repr`.
        with contextlib.suppress(Exception):
            encoded = encode_field(getattr(error, name))
            if not is_public_name(name) or len(repr(encoded)) <= ATTRIBUTE_LENGTH_MAX:
                attributes[name] = encoded
    return {
        "module": type(error).__module__.replace("__mp_main__", "__main__"),
        "name": type(error).__qualname__,
        "base": base.__name__,
        "message": message,
        "frames": [
            (frame.f_code.co_filename, frame.f_code.co_name, line or 0)
            for frame, line in traceback.walk_tb(error.__traceback__)
        ],
        "attributes": attributes,
        "members": [describe_exception(it, depth + 1) for it in members],
        "cause": describe_exception(error.__cause__, depth + 1),
        "context": describe_exception(context, depth + 1),
    }


def rebuild_logged_exception(description: dict[str, Any]) -> BaseException:
    """Return an exception that is formatted like the described one."""
    message = description["message"]
    members = [rebuild_logged_exception(it) for it in description["members"] if it]
    # A group at the end of a long chain has lost its members, and cannot be empty.
    is_empty_group = description["members"] and not members
    base = (
        Exception
        if is_empty_group
        else getattr(builtins, description["base"], Exception)
    )
    attributes = {
        "__module__": description["module"],
        "__qualname__": description["name"],
        "__init__": BaseException.__init__,
        "__str__": lambda _: message,
    }
    stand_in_class = type(description["name"].rpartition(".")[2], (base,), attributes)
    error: BaseException = stand_in_class(message, *([members] if members else []))
    for name, encoded in description["attributes"].items():
        if name == "__notes__" or is_public_name(name):
            with contextlib.suppress(AttributeError):  # it is read-only
                setattr(error, name, decode_field(encoded))
    for filename, function, line in reversed(description["frames"]):
        code = FRAME_CODE.replace(co_filename=quotable_name(filename), co_name=function)
        frame = eval(code, {"current_frame": sys._getframe})
        error.__traceback__ = types.TracebackType(error.__traceback__, frame, -1, line)
    if description["context"]:
        error.__context__ = rebuild_logged_exception(description["context"])
    if description["cause"]:
        error.__cause__ = rebuild_logged_exception(description["cause"])
    return error


def is_public_name(name: object) -> bool:
    return type(name) is str and not name.startswith("_")


def quotable_name(filename: str) -> str:
    """Return a name by which `linecache` finds nothing but Python source.

    Data that a call copies to standard error can look like a record, and name any file.
    """
    script = getattr(sys.modules["__main__"], "__file__", None)
    is_script = script and os.path.abspath(script) == os.path.abspath(filename)
    is_pseudo_file = filename.startswith("<") and filename.endswith(">")
    if is_script or is_pseudo_file or filename.endswith(SOURCE_SUFFIXES):
        return filename
    return f"<{filename}>"
