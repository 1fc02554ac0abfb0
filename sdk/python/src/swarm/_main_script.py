"""Finds the script that workers import, as they do with the `spawn` start method.

Everything here is read from the code object that this process is running, so it stays true if
the file is edited. Workers execute that object.

See also: `_variables` finds the script's variables that a call uses, and
`_worker.script` imports it.
"""

from __future__ import annotations

import bisect
import contextlib
import dis
import functools
import marshal
import os
import sys
import sysconfig
import threading
import types
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from . import _packages, _paths, _wire

IGNORED_OPERATIONS = {"EXTENDED_ARG", "NOP", "NOT_TAKEN", "TO_BOOL"}
# The operations between the code of a function and the function.
DEFINING_OPERATIONS = {"LOAD_CONST", "MAKE_FUNCTION", "SET_FUNCTION_ATTRIBUTE"}
STORING_OPERATIONS = {"STORE_NAME", "STORE_GLOBAL"}
GLOBAL_ASSIGNMENTS = {"STORE_GLOBAL", "DELETE_GLOBAL"}
ASSIGNMENTS = {"STORE_NAME", "DELETE_NAME", *GLOBAL_ASSIGNMENTS}
# The built-in functions through which code can reach a function that it does not name.
REFLECTIVE_FUNCTIONS = {"eval", "exec", "globals"}
JUMP_OPCODES = {*dis.hasjrel, *dis.hasjabs}

running_code: dict[types.ModuleType, types.CodeType] = {}


@dataclass(frozen=True, eq=False)
class MainScript:
    """A script with an ``if __name__ == "__main__"`` guard.

    Attributes:
        namespace: Its global variables in this process.
        wire: What a worker needs to import it.
        modules: The top-level modules that its import may need.
        paths: The strings of that code which may name files.
        constant_names: The variables that the import assigns, and nothing else does.
        reassigned_names: Its other variables.
        guarded_names: The names that the guarded block uses, such as `main`.
        callback_names: The names in the functions that the import may run, or register with a library.
        fingerprint: Changes with the code that the import may run, but not with line numbers.
    """

    namespace: dict[str, Any]
    wire: _wire.Script
    modules: frozenset[str]
    paths: _paths.CallPaths
    constant_names: frozenset[str]
    reassigned_names: frozenset[str]
    guarded_names: frozenset[str]
    callback_names: frozenset[str]
    fingerprint: list[tuple[str, Any]]


class CodeNeeds(NamedTuple):
    """The top-level modules that some code imports, and its string constants."""

    modules: frozenset[str]
    strings: frozenset[str]


def find() -> MainScript | None:
    """Return the script that workers import, or ``None`` if they get functions by value."""
    main = sys.modules["__main__"]
    if main not in running_code and (code := find_running_code(main)):
        running_code[main] = code
    spec = getattr(main, "__spec__", None)
    # `spawn` does not import these either, since they rarely guard all that they do.
    is_package = spec is not None and spec.name.rpartition(".")[2] == "__main__"
    if is_package or main not in running_code:
        return None
    return analyze(main, running_code[main])


def find_running_code(main: types.ModuleType) -> types.CodeType | None:
    """Return the code of a script. A notebook, `python -c` and the prompt have none."""
    path = getattr(main, "__file__", None)
    if not isinstance(path, str) or path.startswith("<"):
        return None
    found = None
    frame = sys._current_frames().get(threading.main_thread().ident or 0)
    while frame:
        if frame.f_globals is vars(main) and frame.f_code.co_name == "<module>":
            found = frame.f_code  # an inner one would be that of `exec`
        frame = frame.f_back
    return found or compile_file(path)


def compile_file(path: str) -> types.CodeType | None:
    """Read a script that has already ended, and whose threads or exit handlers make calls."""
    try:
        with open(path, "rb") as file:
            return compile(file.read(), path, "exec", dont_inherit=True)
    except (OSError, SyntaxError, ValueError):
        return None


@functools.lru_cache(maxsize=1)
def analyze(main: types.ModuleType, code: types.CodeType) -> MainScript | None:
    instructions = instructions_of(code)
    guards = list(guarded_offsets(instructions))
    if not guards:
        return None
    guarded: list[dis.Instruction] = []
    unguarded: list[dis.Instruction] = []
    for instruction in instructions:
        is_guarded = any(instruction.offset in guard for guard in guards)
        (guarded if is_guarded else unguarded).append(instruction)

    called = called_code(unguarded)
    needs = [needs_of(unguarded), *map(needs_of_function, called)]
    modules = {module for it in needs for module in it.modules}
    path = os.path.abspath(str(main.__file__))
    if is_installed(path) and not _packages.select(modules).own_modules:
        return None  # a launcher, such as pytest, which defines nothing of the user's

    assigned = {it.argval for it in unguarded if it.opname in STORING_OPERATIONS}
    reassigned = {it.argval for it in guarded if it.opname in ASSIGNMENTS}
    for function in nested_code(code):
        body = instructions_of(function)
        reassigned |= {it.argval for it in body if it.opname in GLOBAL_ASSIGNMENTS}
    if package := main.__package__:
        modules.add(package.partition(".")[0])
    strings = (text for it in needs for text in it.strings)
    functions = list(nested_code(code))
    reachable = functions if any(map(uses_reflection, [code, *functions])) else called
    spec_name = main.__spec__.name if main.__spec__ else None
    return MainScript(
        namespace=vars(main),
        wire=_wire.Script(
            marshal.dumps(code), path, spec_name, tuple(sorted(assigned - reassigned))
        ),
        modules=frozenset(modules),
        paths=_paths.in_pickled([path, *strings]),
        constant_names=frozenset(assigned - reassigned),
        reassigned_names=frozenset(assigned & reassigned),
        guarded_names=frozenset(
            it.argval for it in guarded if it.opname == "LOAD_NAME"
        ),
        callback_names=frozenset(name for it in called for name in it.co_names),
        fingerprint=fingerprint(unguarded, reachable),
    )


def instructions_of(code: types.CodeType) -> list[dis.Instruction]:
    instructions = dis.get_instructions(code)
    return [it for it in instructions if it.opname not in IGNORED_OPERATIONS]


def imports_in(instructions: Sequence[dis.Instruction]) -> Iterator[str]:
    """Yield the imported modules, with a dot for each level of a relative import."""
    # An import is preceded by its level, and then by the names that it imports.
    for level, instruction in zip(instructions, instructions[2:], strict=False):
        if instruction.opname == "IMPORT_NAME":
            yield "." * level.argval + instruction.argval


def guarded_offsets(instructions: Sequence[dis.Instruction]) -> Iterator[range]:
    """Yield the blocks that run only if `__name__` is ``"__main__"``."""
    for start in range(len(instructions) - 3):
        first, second, comparison, jump = instructions[start : start + 4]
        operands = {it.opname: it.argval for it in (first, second)}
        is_positive = comparison.argval == "==" or (
            comparison.opname in ("CONTAINS_OP", "IS_OP") and not comparison.arg
        )
        if (
            operands.get("LOAD_NAME") == "__name__"
            and operands.get("LOAD_CONST") in ("__main__", ("__main__",))
            and is_positive
            and "IF_FALSE" in jump.opname
        ):
            yield range(jump.offset + 1, jump.argval)


def called_code(top_level: Sequence[dis.Instruction]) -> list[types.CodeType]:
    """Return the code that may run with some statements: all but unused plain functions."""
    pending = []
    functions: dict[str, list[types.CodeType]] = {}
    for position, instruction in enumerate(top_level):
        if isinstance(instruction.argval, types.CodeType):
            following = (top_level[it] for it in range(position, len(top_level)))
            user = next(it for it in following if it.opname not in DEFINING_OPERATIONS)
            if user.opname == "STORE_NAME":
                functions.setdefault(user.argval, []).append(instruction.argval)
            else:
                pending.append(instruction.argval)
    for instruction in top_level:
        if instruction.opname == "LOAD_NAME":
            pending += functions.pop(instruction.argval, [])
    called = []
    while pending:
        outer = pending.pop()
        for code in (outer, *nested_code(outer)):
            called.append(code)
            pending += [it for name in code.co_names for it in functions.pop(name, [])]
    return called


def uses_reflection(code: types.CodeType) -> bool:
    """Return whether some code may look up the script's functions by a computed name."""
    instructions = instructions_of(code)
    loaded = {
        it.argval for it in instructions if it.opname in ("LOAD_GLOBAL", "LOAD_NAME")
    }
    names = set(code.co_names)
    return bool(
        loaded & REFLECTIVE_FUNCTIONS
        or names & {"__main__", "__globals__", "__subclasses__"}
        or names >= {"sys", "modules"}
    )


def nested_code(code: types.CodeType) -> Iterator[types.CodeType]:
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield constant
            yield from nested_code(constant)


@functools.lru_cache(maxsize=4096)
def needs_of_function(code: types.CodeType) -> CodeNeeds:
    """Return what a function needs, with the functions inside it."""
    blocks = map(instructions_of, (code, *nested_code(code)))
    return needs_of([instruction for block in blocks for instruction in block])


def needs_of(instructions: Sequence[dis.Instruction]) -> CodeNeeds:
    modules = frozenset(it.partition(".")[0] for it in imports_in(instructions)) - {""}
    constants = [it.argval for it in instructions if it.opcode in dis.hasconst]
    constants += [it for group in constants if type(group) is tuple for it in group]
    strings = frozenset(it for it in constants if type(it) is str)
    if any(it.argval == "executable" for it in instructions) or any(
        it.startswith("python") for it in strings
    ):
        modules |= imports_of_scripts(strings)
    return CodeNeeds(modules, strings)


def imports_of_scripts(strings: frozenset[str]) -> set[str]:
    """Return the imports of the scripts that a command names. A child process reports no miss."""
    modules: set[str] = set()
    words = " ".join(strings).split()
    if "-m" in words:
        stems = [word.replace(".", "/") for word in words]
        words += [stem + suffix for stem in stems for suffix in (".py", "/__main__.py")]
    # A path may be built from its components, as in `HERE / "tools" / "check.py"`.
    scripts = [it for it in words if it.endswith(".py")]
    directories = ["", *filter(os.path.isdir, strings if scripts else ())]
    for path in (Path(it, name) for it in directories for name in scripts):
        if os.path.isfile(path):
            with contextlib.suppress(OSError):
                modules |= _packages.source_imports(path.absolute())
    return modules


def fingerprint(
    top_level: Sequence[dis.Instruction], called: Sequence[types.CodeType]
) -> list[tuple[str, Any]]:
    offsets = [it.offset for it in top_level]

    def operand(instruction: dis.Instruction) -> Any:
        if instruction.opcode in JUMP_OPCODES:
            return bisect.bisect_left(offsets, instruction.argval)
        is_code = isinstance(instruction.argval, types.CodeType)
        return (
            None if is_code and instruction.argval not in called else instruction.argval
        )

    return [(it.opname, operand(it)) for it in top_level]


def is_installed(path: str) -> bool:
    scripts = sysconfig.get_path("scripts"), sysconfig.get_path("scripts", "posix_user")
    is_command = os.path.dirname(path) in (*scripts, os.path.dirname(sys.executable))
    return is_command or path.startswith(_paths.installation_directories())
