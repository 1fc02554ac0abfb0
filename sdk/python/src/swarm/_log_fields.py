"""Carries the attributes of a log record as JSON, with their types.

Records travel on standard error, where a call may also print data from anywhere. So they are
not pickled, and decoding constructs only the types that are listed here.
"""

from __future__ import annotations

import contextlib
import logging
import pkgutil
import sys
import types
from typing import Any

DEPTH_MAX = 8
ARRAY_ITEMS_MAX = 10_000
# With longer arguments, only the text of a message is sent.
ARGUMENTS_LENGTH_MAX = 4096
# Those of NumPy's types whose items Python's numbers can hold.
NUMERIC_TYPE_CODES = "?bBhHiIlLqQefd"
PLAIN_TYPES = (bool, float, int, str, types.NoneType)
COLLECTION_TYPES = {it.__name__: it for it in (frozenset, list, set, tuple)}
# The functions that invert `str`, by the package and the name of a class.
PARSERS = {
    "builtins.complex": "builtins:complex",
    "datetime.date": "datetime:date.fromisoformat",
    "datetime.datetime": "datetime:datetime.fromisoformat",
    "datetime.time": "datetime:time.fromisoformat",
    "decimal.Decimal": "decimal:Decimal",
    "pathlib.PosixPath": "pathlib:Path",
    "uuid.UUID": "uuid:UUID",
}


class PrintedValue:
    """Stands for any other object. It prints the same, and any other use raises an error."""

    __slots__ = ("_representation", "_text")

    def __init__(self, text: str, representation: str) -> None:
        self._text = text
        self._representation = representation

    def __str__(self) -> str:
        return self._text

    def __repr__(self) -> str:
        return self._representation

    def __format__(self, specification: str) -> str:
        return format(self._text, specification)


def encode_arguments(record: logging.LogRecord) -> dict[str, Any]:
    """Return a field with the format and arguments of a message, which a filter may redact."""
    if record.args and len(record.message) <= ARGUMENTS_LENGTH_MAX:
        with contextlib.suppress(Exception):  # an object may have no `repr`
            encoded = encode_field((record.msg, record.args))
            if len(repr(encoded)) <= ARGUMENTS_LENGTH_MAX:
                return {"args": encoded}
    return {}


def restore_arguments(fields: dict[str, Any]) -> None:
    """Put them in the place of the decoded message, provided that they give the same text."""
    with contextlib.suppress(Exception):  # they are absent, or do not fit
        template, arguments = fields.pop("args")
        if template % arguments == fields["msg"]:
            fields.update(msg=template, args=arguments)


def encode_field(value: Any, depth: int = 0) -> Any:
    """Return a plain value as it is, and any other as a list that starts with its kind."""
    if type(value) in PLAIN_TYPES:
        return value
    encoded = encode_object(value, depth + 1) if depth < DEPTH_MAX else None
    return encoded or ["printed", str(value), repr(value)]


def encode_object(value: Any, depth: int) -> Any:
    """Return ``None`` for an object that can only be printed."""
    package = str(type(value).__module__).partition(".")[0]
    class_name = f"{package}.{type(value).__name__}"
    if class_name in PARSERS:
        return ["parsed", class_name, str(value)]
    if class_name == "datetime.timedelta":
        return ["timedelta", value.days, value.seconds, value.microseconds]
    if type(value) is bytes:
        return ["bytes", value.hex()]
    if package == "numpy" and is_small_numeric_array(value):
        return ["numpy", value.dtype.name, value.tolist()]
    if isinstance(value, dict):
        pairs = [[encode_field(it, depth) for it in pair] for pair in value.items()]
        return keep_printed_form(value, dict, ["dict", pairs])
    for name, base in COLLECTION_TYPES.items():
        if isinstance(value, base):
            content = [name, [encode_field(it, depth) for it in value]]
            return keep_printed_form(value, base, content)
    if isinstance(value, str):
        return keep_printed_form(value, str, str.__str__(value))
    for number_type in (float, int):
        if isinstance(value, number_type):
            return keep_printed_form(value, number_type, number_type(value))
    return None


def is_small_numeric_array(value: Any) -> bool:
    numpy = sys.modules["numpy"]
    is_array = type(value) is numpy.ndarray or isinstance(value, numpy.generic)
    return (
        is_array
        and value.dtype.char in NUMERIC_TYPE_CODES
        and value.size <= ARRAY_ITEMS_MAX
    )


def keep_printed_form(value: Any, base: type, content: Any) -> Any:
    """Add how a value prints if it is of a subclass, such as an `IntEnum` or a `Counter`."""
    if type(value) is base:
        return content
    return ["subclass", content, str(value), repr(value)]


def decode_field(encoded: Any) -> Any:
    """Invert `encode_field`. Malformed input may raise any exception."""
    match encoded:
        case ["printed", str(text), str(representation)]:
            return PrintedValue(text, representation)
        case ["parsed", class_name, str(text)]:
            return pkgutil.resolve_name(PARSERS[class_name])(text)
        case ["timedelta", *parts]:
            return pkgutil.resolve_name("datetime:timedelta")(*parts)
        case ["bytes", digits]:
            return bytes.fromhex(digits)
        case ["numpy", str(type_name), items]:
            return decode_array(type_name, items)
        case ["dict", pairs]:
            return {decode_field(key): decode_field(item) for key, item in pairs}
        case ["subclass", content, str(text), str(representation)]:
            value = decode_field(content)
            methods = {"__str__": lambda _: text, "__repr__": lambda _: representation}
            return type(type(value).__name__, (type(value),), methods)(value)
        case [name, items]:
            return COLLECTION_TYPES[name](map(decode_field, items))
    return encoded


def decode_array(type_name: str, items: Any) -> Any:
    try:
        numpy = pkgutil.resolve_name("numpy")
    except ImportError:  # only the job's environment has it
        return items
    if numpy.dtype(type_name).char not in NUMERIC_TYPE_CODES:
        raise ValueError(f"`{type_name}` is not a numeric type")
    # The empty index turns an array without dimensions into a scalar.
    return numpy.array(items, type_name)[()]
