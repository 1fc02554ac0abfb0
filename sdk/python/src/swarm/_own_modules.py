"""Tells the user's own modules from installed ones, and finds what code uses of them.

See also: `_variables` follows these uses from a call.
"""

from __future__ import annotations

import contextlib
import dis
import functools
import importlib.util
import itertools
import sys
import types
from collections.abc import Iterator
from typing import Any, NamedTuple

from ._installation import SITE_ENTRY
from ._main_script import imports_in, instructions_of, nested_code
from ._packages import STANDARD_DIRECTORIES
from ._paths import installation_directories

ATTRIBUTE_OPERATIONS = {"IMPORT_FROM", "LOAD_ATTR", "LOAD_METHOD", "STORE_ATTR"}
GLOBAL_OPERATIONS = {"DELETE_GLOBAL", "LOAD_GLOBAL", "LOAD_NAME", "STORE_GLOBAL"}
# With these, code can reach an attribute that it does not name.
REFLECTIVE_NAMES = {"__dict__", "getattr", "setattr", "vars"}


class CodeNames(NamedTuple):
    """The names in a function, and in the functions inside it.

    Attributes:
        variables: Those of its global variables.
        attributes: Those that follow a dot, and strings that could.
        passed: Those whose value is used otherwise than before a dot, as in an argument.
        imports: What it imports, with a dot for each level of a relative import.
        is_reflective: Whether it may compute the name of an attribute.
    """

    variables: tuple[str, ...]
    attributes: frozenset[str]
    passed: frozenset[str]
    imports: tuple[str, ...]
    is_reflective: bool


@functools.lru_cache(maxsize=16384)
def names_in(code: types.CodeType) -> CodeNames:
    """Return the names in some code."""
    blocks = map(instructions_of, (code, *nested_code(code)))
    instructions = list(itertools.chain.from_iterable(blocks))
    variables = {it.argval for it in instructions if it.opname in GLOBAL_OPERATIONS}
    attributes = {it.argval for it in instructions if it.opname in ATTRIBUTE_OPERATIONS}
    constants = (it.argval for it in instructions if it.opcode in dis.hasconst)
    strings = {it for it in constants if type(it) is str}
    passed = {
        name
        for it, following in itertools.pairwise(instructions)
        if it.opname.startswith("LOAD_")
        and following.opname not in ATTRIBUTE_OPERATIONS
        # One instruction may load two local variables.
        for name in (it.argval if type(it.argval) is tuple else [it.argval])
        if type(name) is str
    }
    imports = set(imports_in(instructions))
    if "import_module" in variables | attributes:
        imports |= strings
    return CodeNames(
        tuple(sorted(variables)),
        frozenset(attributes | set(filter(str.isidentifier, strings))),
        frozenset(passed),
        tuple(sorted(imports)),
        not REFLECTIVE_NAMES.isdisjoint(variables | attributes),
    )


def modules_named_by(function: types.FunctionType) -> Iterator[tuple[str, Any]]:
    """Yield the user's modules that a function refers to, each with its name there."""
    names = names_in(function.__code__)
    values = [(it, function.__globals__.get(it)) for it in names.variables]
    for imported in names.imports:
        with contextlib.suppress(ImportError):
            package = function.__globals__.get("__package__")
            name = importlib.util.resolve_name(imported, package)
            for it in dict.fromkeys([name.partition(".")[0], name]):
                values.append((it.rpartition(".")[2], sys.modules.get(it)))
    return (it for it in values if is_own_module(it[1]))


def own_module_of(function: types.FunctionType) -> types.ModuleType | None:
    """Return the user's module whose variables a function has."""
    # `functools.wraps` gives a wrapper the `__module__` of another function.
    module = sys.modules.get(function.__globals__.get("__name__", ""))
    is_own = is_own_module(module) and vars(module) is function.__globals__
    return module if is_own else None


def is_own_module(value: Any) -> bool:
    """Return whether an object is an imported Python module that is not installed, nor the script."""
    if type(value) is not types.ModuleType or value is sys.modules["__main__"]:
        return False
    attributes = vars(value)
    # A namespace package has no file.
    location = attributes.get("__file__") or next(
        iter(attributes.get("__path__", ())), ""
    )
    is_python = "__path__" in attributes or str(location).endswith(".py")
    is_imported = sys.modules.get(attributes.get("__name__", "")) is value
    return is_python and is_imported and is_own_file(str(location))


@functools.lru_cache(maxsize=16384)
def is_own_file(path: str) -> bool:
    """Return whether a file belongs neither to Python nor to an installed package."""
    libraries = (*STANDARD_DIRECTORIES, *installation_directories())
    return bool(path) and not (path.startswith(libraries) or SITE_ENTRY.match(path))


def is_global(definition: Any) -> bool:
    """Return whether a function or class can be found under its name in its module."""
    found: Any = sys.modules.get(definition.__module__)
    for name in getattr(definition, "__qualname__", "").split("."):
        found = getattr(found, name, None)
    return found is definition
