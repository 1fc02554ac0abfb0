"""Warns about global variables that a forked worker would see differently.

It has the values from when its pool started, and its sets have the parent's order.
"""

from __future__ import annotations

import array
import collections
import dataclasses
import datetime
import dis
import enum
import itertools
import pathlib
import sys
import types
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from ._errors import print_message
from ._machine_local import (
    SYNCHRONIZATION_REMEDY,
    holds_shared_data,
    is_writable_mapping,
)
from ._main_script import instructions_of, nested_code
from ._module_state import RECORD_MODULES, attributes_of, digest_deeply
from ._paths import is_user_code
from ._string_hashes import has_fixed_seed

SCALAR_TYPES = (bool, bytes, float, int, str, types.NoneType)
SEQUENCE_TYPES = (array.array, bytearray, collections.deque, list, set, tuple)
# Only this many items of a container are compared, since that is repeated for each submission.
SAMPLE_ITEMS_MAX = 32
NESTING_MAX = 2
# The functions and methods whose results have the order of their first argument.
ORDERING_FUNCTIONS = ("enumerate", "fromkeys", "iter", "join", "list", "tuple", "zip")
# After these, pyplot draws on an empty figure.
FIGURE_FUNCTIONS = frozenset({"clf", "figure", "subplot_mosaic", "subplots"})


class ForkSnapshot:
    """A summary of a script's global variables when a local pool would fork."""

    def __init__(self, namespace: Mapping[str, Any]) -> None:
        self._namespace = namespace
        self._summaries = {name: summarize(it) for name, it in list(namespace.items())}
        self._checked_code: set[types.CodeType] = set()
        self._reported_objects: set[int] = set()
        self._pyplot = sys.modules.get("matplotlib.pyplot")
        self._has_open_figure = bool(self._pyplot and self._pyplot.get_fignums())

    def check_variable(self, name: str) -> None:
        """Warn once if a variable that a call uses has changed."""
        earlier = self._summaries.get(name)
        if earlier is not None and earlier != summarize(self._namespace.get(name)):
            self._summaries.pop(name, None)
            print_message(
                f"warning: `{name}` has changed since the pool started; calls get its "
                "new value, while forked workers would keep the old one\n"
                "hint: pass it as an argument"
            )

    def check_function(self, function: types.FunctionType) -> None:
        """Warn once if a function that a call uses relies on other state of the parent."""
        pending = [function]
        while pending:
            function = pending.pop()
            code, namespace = function.__code__, function.__globals__
            is_of_script = namespace is self._namespace
            if code in self._checked_code or not (is_of_script or is_user_code(code)):
                continue
            self._checked_code.add(code)
            if self._has_open_figure and is_of_script:
                self._check_figure(code)
            if not has_fixed_seed():
                self._check_sets(code, namespace)
            self._check_shared_memory(code, namespace)
            values = named_values(code, namespace)
            pending += [it for _, it in values if type(it) is types.FunctionType]

    def _check_shared_memory(
        self, code: types.CodeType, namespace: Mapping[str, Any]
    ) -> None:
        for name, value in named_values(code, namespace):
            # A call that uses such a variable of the script fails, unless an initializer replaces it.
            is_rejected = self._namespace.get(name) is value
            is_shared = is_writable_mapping(value) or (
                not is_rejected and holds_shared_data(value)
            )
            if is_shared and id(value) not in self._reported_objects:
                self._reported_objects.add(id(value))
                print_message(
                    f"warning: workers are not forked, so each has its own `{name}`, and "
                    f"your program does not see what `{code.co_name}` writes to it\n"
                    f"hint: {SYNCHRONIZATION_REMEDY}"
                )

    def _check_figure(self, code: types.CodeType) -> None:
        draws = any(self._namespace.get(it) is self._pyplot for it in code.co_names)
        if draws and FIGURE_FUNCTIONS.isdisjoint(code.co_names):
            self._has_open_figure = False
            print_message(
                f"warning: workers are not forked, so `{code.co_name}` does not draw on "
                "the figure that your program has open\n"
                "hint: create the figure in the function, or in an `initializer`"
            )

    def _check_sets(self, code: types.CodeType, namespace: Mapping[str, Any]) -> None:
        for name, value in sorted(dict(iterated_values(code, namespace)).items()):
            if has_random_order(value):
                print_message(
                    f"warning: `{code.co_name}` iterates over the set `{name}`, whose "
                    "order differs between workers and your program\n"
                    f"hint: use `sorted({name})`, or start Python with `PYTHONHASHSEED=0`"
                )
        for name in sorted(set(deduplicated_globals(code))):
            if {str, bytes} & set(map(type, summarize(namespace.get(name)))):
                print_message(
                    f"warning: `{code.co_name}` iterates over `set({name})`, whose "
                    "order differs between workers and your program\n"
                    "hint: use `sorted`, or start Python with `PYTHONHASHSEED=0`"
                )


def summarize(value: Any, depth: int = 0) -> tuple[Any, ...]:
    """Return a value's type, length and first scalars, without running any of the user's code."""
    kind = type(value)
    if kind is getattr(sys.modules.get("numpy"), "ndarray", None):
        return (kind, value.shape, hash(value.flat[:SAMPLE_ITEMS_MAX].tobytes()))
    pandas = sys.modules.get("pandas")
    if kind in (getattr(pandas, "DataFrame", None), getattr(pandas, "Series", None)):
        return (kind, value.shape, hash(digest_deeply(value.head(SAMPLE_ITEMS_MAX))))
    if issubclass(kind, dict) or kind.__module__ in RECORD_MODULES:
        table = value if issubclass(kind, dict) else attributes_of(value)
        sample = list(itertools.islice(dict.values(table), SAMPLE_ITEMS_MAX))
        settings = (summarize_setting(it, depth + 1) for it in sample)
        return (kind, dict.__len__(table), *settings)
    if kind not in SEQUENCE_TYPES:
        return (scalar_or_type(value),)
    sample = list(itertools.islice(value, SAMPLE_ITEMS_MAX))
    return (kind, len(value), *map(scalar_or_type, sample))


def summarize_setting(value: Any, depth: int) -> Any:
    """Like `summarize`, for a value in a table. Settings are often nested."""
    kind = type(value)
    is_nested = kind in SEQUENCE_TYPES or issubclass(
        kind, (dict, types.SimpleNamespace)
    )
    if is_nested and depth <= NESTING_MAX:
        return summarize(value, depth)
    return scalar_or_type(value)


def scalar_or_type(value: Any) -> Any:
    return value if type(value) in SCALAR_TYPES else type(value)


def named_values(
    code: types.CodeType, namespace: Mapping[str, Any]
) -> list[tuple[str, Any]]:
    """Return the values that some code refers to as `name` or as `module.name`, with that name."""
    blocks = (code, *nested_code(code))
    names = sorted({it for block in blocks for it in block.co_names})
    values = [(it, namespace.get(it)) for it in names]
    for module in [it for _, it in values if type(it) is types.ModuleType]:
        values += [(it, vars(module).get(it)) for it in names]
    return values


def iterated_values(
    code: types.CodeType, namespace: Mapping[str, Any]
) -> Iterator[tuple[str, Any]]:
    """Yield the global variables, and their attributes and items, whose order some code uses."""
    for block in (code, *nested_code(code)):
        instructions = [it for it in instructions_of(block) if it.opname != "PUSH_NULL"]
        for start, instruction in enumerate(instructions):
            if instruction.opname == "LOAD_GLOBAL":
                text, value, length = evaluate_reference(
                    instructions[start:], namespace
                )
                is_ordered = instructions[start - 1].argval in ORDERING_FUNCTIONS
                if is_ordered or instructions[start + length].opname == "GET_ITER":
                    yield text, value


def evaluate_reference(
    instructions: Sequence[dis.Instruction], namespace: Mapping[str, Any]
) -> tuple[str, Any, int]:
    """Return the text, value and number of instructions of an expression such as `a.b["c"]`."""
    text, length = instructions[0].argval, 1
    value = namespace.get(text)
    for position, (current, following) in enumerate(itertools.pairwise(instructions)):
        if position < length:
            continue
        is_subscript = following.opname == "BINARY_SUBSCR" or following.argrepr == "[]"
        if current.opname == "LOAD_ATTR":
            attributes = vars(value) if type(value) is type else attributes_of(value)
            value = attributes.get(current.argval)
            text, length = f"{text}.{current.argval}", length + 1
        elif type(value) is dict and current.opname == "LOAD_CONST" and is_subscript:
            value = value.get(current.argval)
            text, length = f"{text}[{current.argval!r}]", length + 2
        else:
            break
    return text, value, length


def deduplicated_globals(code: types.CodeType) -> Iterator[str]:
    """Yield `NAME` for expressions such as `list(set(NAME))`."""
    for block in (code, *nested_code(code)):
        names = [
            it.argval if it.opname == "LOAD_GLOBAL" else None
            for it in instructions_of(block)
        ]
        for outer, inner, name in zip(names, names[1:], names[2:], strict=False):
            if outer in ORDERING_FUNCTIONS and inner == "set" and name:
                yield name


def has_random_order(value: Any) -> bool:
    return (
        type(value) in (set, frozenset)
        and len(value) > 1
        and has_random_hash(next(iter(value)))
    )


def has_random_hash(value: Any) -> bool:
    """Return whether the hash of a value depends on that of a string, and so on the process."""
    kind = type(value)
    if issubclass(kind, (tuple, frozenset)):
        return any(map(has_random_hash, value))
    if dataclasses.is_dataclass(kind):
        return any(map(has_random_hash, attributes_of(value).values()))
    is_named = issubclass(kind, enum.Enum) and not issubclass(kind, int)
    return is_named or issubclass(kind, (bytes, datetime.date, pathlib.PurePath, str))
