"""Finds the top-level statements of the main script that configure imported modules.

With the `spawn` start method, each worker runs everything outside the script's
``if __name__ == "__main__"`` block, such as ``matplotlib.use("Agg")``. A call already gets the
global variables that it uses, so workers repeat only these statements:

- assignments to an attribute or item of something imported;
- calls of an imported function whose name marks it as a setter;
- imports of the user's own modules whose names the script never uses.

Other statements may print, compute or delete, so repeating them is not safe. Those that could
change a module which calls use cause a warning instead.
"""

from __future__ import annotations

import ast
import functools
import linecache
import re
import sys
import types
from collections.abc import Callable, Iterator, Set
from typing import NamedTuple

from . import _packages
from ._blobs import BlobPool
from ._capture import CallCapturer, CapturedCall
from ._errors import SerializationError, print_message

MAIN_GUARD = re.compile(r"__name__ == '__main__'|'__main__' == __name__")
SETTER_NAME = re.compile(r"set.*|register.*|use|update|rc")
# Calls inherit this state in other ways, or must not.
EXCLUDED_PATHS = re.compile(
    r"(os|logging|warnings|multiprocessing|signal|swarm)\b|sys\.(?!set)|.*\bloky\b"
)
# Calls of these change files or print, but configure no module.
STATELESS_PATHS = re.compile(
    r"(pathlib|shutil|subprocess|time|gc|atexit|dotenv|pprint|faulthandler|nltk)\b"
    r"|.*\.(save|dump|write|to_|plot|show|figure)\w*$"
)
# The number of skipped statements that a warning lists, and the length of each.
LISTED_STATEMENTS_MAX = 5
STATEMENT_LENGTH_MAX = 70


class SetupStatement(NamedTuple):
    """A statement of the main script.

    Attributes:
        module: The top-level module that it configures. ``None`` for an import.
        run: Executes it.
    """

    module: str | None
    run: Callable[[], object]


class SkippedStatement(NamedTuple):
    """A statement of the main script that may configure a module, but is not repeated.

    Attributes:
        module: That top-level module.
        description: The statement's line number and text.
    """

    module: str
    description: str


class CapturedStatement(NamedTuple):
    """A `SetupStatement` as a call, or why it cannot be sent."""

    module: str | None
    call: CapturedCall | SerializationError


reported_statements: set[str] = set()


def capture_setup(pool: BlobPool) -> list[CapturedStatement]:
    """Capture the statements of the main script, with the variables that they use now."""
    captured = []
    for module, run in setup_statements(sys.modules["__main__"]):
        try:
            call = CallCapturer(pool).start_pass().capture(run, (), {})
        except SerializationError as error:
            captured.append(CapturedStatement(module, error))
        else:
            captured.append(CapturedStatement(module, call))
    return captured


def needed_calls(
    statements: list[CapturedStatement], modules: Set[str]
) -> list[CapturedCall]:
    """Leave out the statements about modules that calls with these imports cannot use.

    Raises:
        SerializationError: If one of the others cannot be sent.
    """
    if not statements:
        return []
    selection = _packages.select(modules)
    calls = []
    for module, call in statements:
        if module is None or selection.provides(module):
            if isinstance(call, SerializationError):
                raise SerializationError(
                    f"the script configures `{module}` at its top level, which workers "
                    f"must repeat, but {call}"
                )
            calls.append(call)
    return calls


@functools.cache
def setup_statements(main: types.ModuleType) -> list[SetupStatement]:
    """Return the statements of a script that is written for `spawn`, in order."""
    filename, tree = parse_script(main)
    used_names = {node.id for node in ast.walk(tree) if isinstance(node, ast.Name)}
    origins: dict[str, str] = {}
    statements = []
    for statement in unguarded_statements(tree):
        imported = dict(imported_names(statement))
        origins |= imported
        unused = [path for name, path in imported.items() if name not in used_names]
        for path in filter(is_own_module, unused):
            import_statement = ast.parse(f"import {path}").body[0]
            run = as_function(import_statement, filename, main)
            statements.append(SetupStatement(None, run))
        if module := configured_module(statement, origins):
            run = as_function(statement, filename, main)
            statements.append(SetupStatement(module, run))
    return statements


@functools.cache
def skipped_statements(main: types.ModuleType) -> list[SkippedStatement]:
    """Return the statements of a script that workers may miss."""
    _, tree = parse_script(main)
    origins: dict[str, str] = {}
    functions: dict[str, ast.FunctionDef] = {}
    skipped: list[SkippedStatement] = []
    unguarded = unguarded_statements(tree)
    for outer in tree.body:
        for statement in executed_statements(outer):
            origins |= imported_names(statement)
            if isinstance(statement, ast.FunctionDef):
                functions[statement.name] = statement
            if outer not in unguarded:
                skipped += own_module_assignments(statement, origins, functions)
            elif statement is not outer or not configured_module(statement, origins):
                for module in affected_modules(statement, origins, functions):
                    skipped.append(SkippedStatement(module, describe(statement)))
    return skipped


def own_module_assignments(
    statement: ast.stmt, origins: dict[str, str], functions: dict[str, ast.FunctionDef]
) -> Iterator[SkippedStatement]:
    """Yield the assignments to the user's modules that a forked worker would inherit."""
    match statement:
        case (
            ast.Assign(targets=[ast.Attribute() | ast.Subscript() as target])
            | ast.AugAssign(target=ast.Attribute() | ast.Subscript() as target)
        ):
            module = imported_path(target, origins).partition(".")[0]
            if module and is_own_module(module):
                yield SkippedStatement(module, describe(statement))
        case ast.Expr(value=ast.Call(func=ast.Name(id=name))) if name in functions:
            others = {key: it for key, it in functions.items() if key != name}
            for outer in functions[name].body:
                for inner in executed_statements(outer):
                    yield from own_module_assignments(inner, origins, others)


def describe(statement: ast.stmt) -> str:
    text = ast.unparse(statement).splitlines()[0][:STATEMENT_LENGTH_MAX]
    return f"line {statement.lineno}: {text}"


def warn_about_skipped_statements(modules: Set[str]) -> None:
    """Name the skipped statements that concern calls with these imports, each only once."""
    skipped = skipped_statements(sys.modules["__main__"])
    if not (new := [it for it in skipped if it.description not in reported_statements]):
        return
    selection = _packages.select(modules)
    relevant = [it for it in new if selection.provides(it.module)]
    if descriptions := list(dict.fromkeys(it.description for it in relevant)):
        reported_statements.update(descriptions)
        lines = "".join(f"\n  {it}" for it in descriptions[:LISTED_STATEMENTS_MAX])
        if omitted := descriptions[LISTED_STATEMENTS_MAX:]:
            lines += f"\n  and {len(omitted)} more"
        print_message(
            f"warning: workers do not repeat these statements of the script:{lines}\n"
            "hint: if calls depend on their effects, move them into the function, or "
            "into the executor's `initializer`"
        )


def executed_statements(statement: ast.stmt) -> Iterator[ast.stmt]:
    """Yield a statement and those nested in it, except the bodies of definitions."""
    yield statement
    if isinstance(statement, (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)):
        return
    for child in ast.iter_child_nodes(statement):
        for inner in child.body if isinstance(child, ast.ExceptHandler) else [child]:
            if isinstance(inner, ast.stmt):
                yield from executed_statements(inner)


def affected_modules(
    statement: ast.stmt, origins: dict[str, str], functions: dict[str, ast.FunctionDef]
) -> Iterator[str]:
    """Yield the top-level modules whose state a statement may change."""
    match statement:
        case (
            ast.FunctionDef(decorator_list=decorators)
            | ast.ClassDef(decorator_list=decorators)
        ):
            paths = [imported_path(it, origins) for it in decorators]
            paths = [path for path in paths if "regist" in path.lower()]
        case (
            ast.Assign(targets=[ast.Attribute() | ast.Subscript() as target])
            | ast.AugAssign(target=ast.Attribute() | ast.Subscript() as target)
        ):
            paths = [imported_path(target, origins)]
        case ast.Expr(value=ast.Call(func=ast.Name(id=name))) if name in functions:
            others = {key: it for key, it in functions.items() if key != name}
            for outer in functions[name].body:
                for inner in executed_statements(outer):
                    yield from affected_modules(inner, origins, others)
            return
        case ast.Expr(value=ast.Call(func=function)):
            paths = [imported_path(function, origins)]
        case _:
            return
    for path in filter(None, paths):
        if not (EXCLUDED_PATHS.match(path) or STATELESS_PATHS.match(path)):
            yield path.partition(".")[0]


def imported_path(expression: ast.expr, origins: dict[str, str]) -> str:
    """Return the dotted path of an expression that starts with an imported name, or ``""``."""
    names = dotted_names(expression)
    if not names or names[0] not in origins:
        return ""
    return ".".join([origins[names[0]], *names[1:]])


def parse_script(main: types.ModuleType) -> tuple[str, ast.Module]:
    """Return a script's file name and syntax tree. The tree is empty without a source."""
    filename = getattr(main, "__file__", None) or ""
    try:
        return filename, ast.parse("".join(linecache.getlines(filename)))
    except SyntaxError:  # it has been edited since the program started
        return filename, ast.parse("")


def unguarded_statements(tree: ast.Module) -> list[ast.stmt]:
    """Return the statements before a script's main guard, if it has one."""
    guards = [index for index, it in enumerate(tree.body) if is_main_guard(it)]
    return tree.body[: guards[-1]] if guards else []


def is_main_guard(statement: ast.stmt) -> bool:
    return isinstance(statement, ast.If) and bool(
        MAIN_GUARD.fullmatch(ast.unparse(statement.test))
    )


def imported_names(statement: ast.stmt) -> Iterator[tuple[str, str]]:
    """Yield each name that an import binds, and the dotted path of what it imports."""
    if isinstance(statement, ast.Import):
        for alias in statement.names:
            yield alias.asname or alias.name.partition(".")[0], alias.name
    elif isinstance(statement, ast.ImportFrom) and not statement.level:
        for alias in statement.names:
            yield alias.asname or alias.name, f"{statement.module}.{alias.name}"


def is_own_module(path: str) -> bool:
    name = path.partition(".")[0]
    return path in sys.modules and name in _packages.select({name}).own_modules


def configured_module(statement: ast.stmt, origins: dict[str, str]) -> str | None:
    """Return the top-level module whose state a statement sets, if it does."""
    match statement:
        case ast.Assign(targets=[ast.Attribute() | ast.Subscript() as target]):
            path = imported_path(target, origins)
        case ast.Expr(value=ast.Call(func=function)):
            path = imported_path(function, origins)
        case _:
            return None
    if not path:
        return None
    is_setter = isinstance(statement, ast.Assign) or SETTER_NAME.fullmatch(
        path.split(".")[-1]
    )
    return (
        path.partition(".")[0] if is_setter and not EXCLUDED_PATHS.match(path) else None
    )


def dotted_names(expression: ast.expr) -> list[str]:
    """Return the names in an expression such as ``a.b().c[0]``. Empty for other kinds."""
    match expression:
        case ast.Name(id=name):
            return [name]
        case ast.Attribute(value=inner, attr=name):
            names = dotted_names(inner)
            return [*names, name] if names else []
        case ast.Subscript(value=inner) | ast.Call(func=inner):
            return dotted_names(inner)
    return []


def as_function(
    statement: ast.stmt, filename: str, main: types.ModuleType
) -> Callable[[], object]:
    """Wrap a statement in a function, which is pickled with the globals that it uses."""
    module = ast.parse("def top_level(): pass")
    [definition] = module.body
    assert isinstance(definition, ast.FunctionDef)
    definition.body = [statement]
    constants = compile(module, filename, "exec").co_consts
    code = next(it for it in constants if isinstance(it, types.CodeType))
    return types.FunctionType(code, vars(main))
