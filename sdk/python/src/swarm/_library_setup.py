"""Warns about a script that configures an installed library in code that workers do not run.

A forked worker would inherit that. `_settings` copies it for common libraries; for the others,
the state may be anywhere, so this looks at the statements instead.
"""

from __future__ import annotations

import ast
import functools
import inspect
import re
import sys
import textwrap
import tokenize
import types
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from ._errors import print_message
from ._main_script import MainScript, is_installed
from ._module_state import imported_modules
from ._pickle import is_random_generator

SETUP_FUNCTION = re.compile(
    r"(^|[._])(add|append|config|disable|enable|extend|insert|install|load|patch|register"
    r"|seed|set|update|use)[^.]*$"
)
SETUP_CONTEXT = re.compile(r"(config|context|errstate|grad|mode|options?|settings?)$")
# What workers inherit, and what does not affect their results.
HARMLESS_PACKAGES = frozenset(
    {
        "__main__",
        "atexit",
        "builtins",
        "dask",
        "decimal",
        "faulthandler",
        "gc",
        "joblib",
        "locale",
        "logging",
        "matplotlib",
        "mimetypes",
        "mpmath",
        "multiprocessing",
        "numpy",
        "os",
        "pandas",
        "random",
        "seaborn",
        "signal",
        "sklearn",
        "swarm",
        "sys",
        "tempfile",
        "tqdm",
        "warnings",
    }
)
# The exceptions among the setters of those.
UNCOPIED_SETTER = re.compile(
    r"\.(addfont|colormaps\.register|set_epoch|setLoggerClass|setLogRecordFactory)$"
    # A list or table of one of their classes.
    r"|^[A-Z]\w*\.\w+\.(append|extend|insert|update)$"
)
# These affect code that never mentions their module.
PROCESS_SETTER = re.compile(r"(^|\.)(setrlimit|install_opener)$")
# The functions of pandas, SciPy and scikit-learn that use NumPy's generator without a `random_state`.
IMPLICIT_DRAW = re.compile(r"((?<!random)\.sample|\.rvs|train_test_split)$")
HARMLESS_SETTING = re.compile(
    r"threads|start_method|MAX_IMAGE_PIXELS|LOAD_TRUNCATED", re.IGNORECASE
)


@functools.lru_cache(maxsize=1)
def warn_if_lost(script: MainScript, own_modules: frozenset[str]) -> None:
    """Warn once about the first such statement."""
    tree = parse_script(script.wire.path)
    guards = [
        it
        for it in tree.body
        if isinstance(it, ast.If) and "__name__" in ast.unparse(it.test)
    ]
    if setup := next(
        find_lost_setup(tree, guards, script.namespace, own_modules), None
    ):
        report_lost_setup(setup, "to the top level or into an `initializer`")


@functools.lru_cache(maxsize=1)
def warn_if_lost_without_import(own_modules: frozenset[str]) -> None:
    """Like `warn_if_lost`, if workers get functions by value, and so run no statement of the script."""
    main = sys.modules["__main__"]
    path = getattr(main, "__file__", None)
    if not isinstance(path, str) or is_installed(path):
        return
    tree = parse_script(path)
    definitions = (ast.ClassDef, ast.FunctionDef)
    statements = [it for it in tree.body if not isinstance(it, definitions)]
    if setup := next(find_lost_setup(tree, statements, vars(main), own_modules), None):
        report_lost_setup(setup, "into the function or an `initializer`")


def report_lost_setup(setup: ast.expr, destination: str) -> None:
    print_message(
        f"warning: workers are not forked, so `{ast.unparse(setup)}` in line "
        f"{setup.lineno} of the script does not apply to them\n"
        f"hint: if calls need it, move it {destination}"
    )


def parse_script(path: str) -> ast.Module:
    """Return the syntax tree, which is empty if the script has become invalid since it was started."""
    try:
        with tokenize.open(path) as file:
            return ast.parse(file.read())
    except (OSError, SyntaxError, ValueError):
        return ast.Module([], [])


def find_lost_setup(
    tree: ast.Module,
    skipped: Sequence[ast.stmt],
    namespace: Mapping[str, Any],
    own_modules: frozenset[str],
) -> Iterator[ast.expr]:
    """Yield the settings that only the caller makes, of libraries that the workers' code uses.

    Workers do not run the `skipped` statements of the top level.
    """
    caller_code, worker_code = split_by_process(tree, skipped)
    own_namespace, namespace = namespace, with_local_imports(tree, namespace)
    repeated = set(map(ast.unparse, setup_targets(worker_code)))
    used = {
        package_of(namespace.get(it.id))
        for it in worker_code
        if isinstance(it, ast.Name)
    }
    for _, module in imported_modules(own_modules):
        if vars(module) is not own_namespace:
            used.update(map(package_of, list(vars(module).values())))
    draws = uses_global_generator(caller_code, worker_code, namespace, own_modules)
    yield from lost_registrations(caller_code, worker_code, namespace)
    yield from lost_seeds(caller_code, worker_code, namespace)
    if draws:
        yield from lost_draws(tree, caller_code, namespace)
    libraries = used - HARMLESS_PACKAGES - own_modules - {""}
    for target in setup_targets(caller_code):
        text = ast.unparse(target)
        package = package_of(namespace.get(text.partition(".")[0]))
        if (
            (
                package in libraries
                or (package in used and UNCOPIED_SETTER.search(text))
                or (draws and is_numpy_seed(package, text))
                or PROCESS_SETTER.search(text)
            )
            and text not in repeated
            and not HARMLESS_SETTING.search(text)
        ):
            yield target
    yield from lost_helper_calls(
        caller_code, worker_code, namespace, own_modules, draws
    )


def lost_helper_calls(
    caller_code: list[ast.AST],
    worker_code: list[ast.AST],
    namespace: Mapping[str, Any],
    own_modules: frozenset[str],
    draws: bool,
) -> Iterator[ast.expr]:
    """Yield the functions of the user's modules that set up a library, if only the caller runs them."""
    callees = [it.func for it in caller_code if isinstance(it, ast.Call)]
    shared = set(map(id, values_for_workers(caller_code, worker_code, namespace)))
    for callee in callees:
        function = resolve(callee, namespace)
        if (
            type(function) is not types.FunctionType
            or id(function) in shared
            or function.__module__ == namespace["__name__"]
            or package_of(function) not in own_modules
        ):
            continue
        helpers = with_called_helpers(function, own_modules)
        for package, target in set().union(*map(library_setup_in, helpers)):
            is_library = package not in {*HARMLESS_PACKAGES, *own_modules, ""}
            if is_library or (draws and is_numpy_seed(package, target)):
                yield callee


def values_for_workers(
    caller_code: list[ast.AST], worker_code: list[ast.AST], namespace: Mapping[str, Any]
) -> list[Any]:
    """Return the global values that the workers' code uses, or that the caller may pass to them."""
    callees = (it.func for it in caller_code if isinstance(it, ast.Call))
    uses = {*caller_code}.difference(callees).union(worker_code)
    return [resolve(it, namespace) for it in uses]


def with_called_helpers(
    function: types.FunctionType, own_modules: frozenset[str]
) -> set[types.FunctionType]:
    """Return a function, and those of the user's modules that it calls by name, at any depth."""
    found, pending = {function}, [function]
    while pending:
        caller = pending.pop()
        calls = (it for it in ast.walk(parse(caller)) if isinstance(it, ast.Call))
        for callee in (resolve(it.func, caller.__globals__) for it in calls):
            is_function = type(callee) is types.FunctionType
            if (
                is_function
                and package_of(callee) in own_modules
                and callee not in found
            ):
                found.add(callee)
                pending.append(callee)
    return found


def parse(function: types.FunctionType) -> ast.Module:
    """Return the syntax tree of a function, which is empty if it has no source."""
    try:
        return ast.parse(textwrap.dedent(inspect.getsource(function)))
    except (OSError, SyntaxError, TypeError, tokenize.TokenError):
        return ast.Module([], [])


def with_local_imports(tree: ast.AST, namespace: Mapping[str, Any]) -> dict[str, Any]:
    """Add the modules that some code imports inside its functions, if they are loaded."""
    statements = (it for it in ast.walk(tree) if isinstance(it, ast.Import))
    modules = {}
    for alias in (it for statement in statements for it in statement.names):
        name = alias.name if alias.asname else alias.name.partition(".")[0]
        modules[alias.asname or name] = sys.modules.get(name)
    return {**modules, **namespace}


def resolve(node: ast.AST, namespace: Mapping[str, Any]) -> Any:
    """Return the value of a global name or of a module's attribute, and otherwise `None`."""
    match node:
        case ast.Name(id=name):
            return namespace.get(name)
        case ast.Attribute(value=owner, attr=name):
            module = resolve(owner, namespace)
            return vars(module).get(name) if type(module) is types.ModuleType else None
    return None


def library_setup_in(function: types.FunctionType) -> set[tuple[str, str]]:
    """Return the package and the text of each of a function's `setup_targets`."""
    tree = parse(function)
    namespace = with_local_imports(tree, function.__globals__)
    return {
        (package_of(namespace.get(text.partition(".")[0])), text)
        for text in map(ast.unparse, setup_targets(ast.walk(tree)))
        if not HARMLESS_SETTING.search(text)
    }


def is_numpy_seed(package: str, target: str) -> bool:
    return package == "numpy" and target.endswith(".seed")


def uses_global_generator(
    caller_code: list[ast.AST],
    worker_code: list[ast.AST],
    namespace: Mapping[str, Any],
    own_modules: frozenset[str],
) -> bool:
    """Return whether workers may draw from NumPy's global generator, also in the user's modules."""
    if "numpy.random" not in sys.modules:
        return False
    if any(is_draw(it, namespace) for it in worker_code):
        return True
    entry_points = {
        it
        for it in values_for_workers(caller_code, worker_code, namespace)
        if type(it) is types.FunctionType and package_of(it) in own_modules
    }
    helpers = (with_called_helpers(it, own_modules) for it in entry_points)
    for function in set().union(*helpers):
        tree = parse(function)
        variables = with_local_imports(tree, function.__globals__)
        nodes = list(ast.walk(tree))
        is_seeded = any(
            ast.unparse(it).endswith(".seed") for it in setup_targets(nodes)
        )
        if not is_seeded and any(is_draw(it, variables) for it in nodes):
            return True
    return False


def lost_draws(
    tree: ast.Module, caller_code: list[ast.AST], namespace: Mapping[str, Any]
) -> Iterator[ast.expr]:
    """Yield the caller's draws from a generator that the top level seeds. Workers would repeat them."""
    statements = (it for it in tree.body if isinstance(it, ast.Expr))
    targets = map(ast.unparse, setup_targets(statements))
    if any(
        is_numpy_seed(package_of(namespace.get(it.partition(".")[0])), it)
        for it in targets
    ):
        for node in caller_code:
            if isinstance(node, ast.expr) and is_draw(node, namespace):
                yield node


def is_draw(node: ast.AST, namespace: Mapping[str, Any]) -> bool:
    """Return whether an expression uses NumPy's global generator, whose module must be loaded."""
    match node:
        case ast.Attribute(value=owner, attr=name) if (
            resolve(owner, namespace) is sys.modules["numpy.random"]
        ):
            return name.islower() and name != "default_rng"
        case ast.Call(func=function, keywords=keywords):
            is_seeded = any(it.arg == "random_state" for it in keywords)
            return not is_seeded and (
                bool(IMPLICIT_DRAW.search(ast.unparse(function)))
                or has_unset_random_state(resolve(function, namespace))
            )
    return False


def has_unset_random_state(function: Any) -> bool:
    """Return whether a function or class draws from the global generator by default, as scikit-learn's do."""
    if not package_of(function):
        return False
    try:
        parameter = inspect.signature(function).parameters.get("random_state")
    except (TypeError, ValueError):  # it is not callable, or is implemented in C
        return False
    return parameter is not None and parameter.default is None


def lost_registrations(
    caller_code: Iterable[ast.AST],
    worker_code: list[ast.AST],
    namespace: Mapping[str, Any],
) -> Iterator[ast.expr]:
    """Yield the caller's additions to the `functools.singledispatch` functions that workers import."""
    imported = {it.name for it in worker_code if isinstance(it, ast.FunctionDef)}
    for node in caller_code:
        match node:
            case ast.Attribute(value=ast.Name(id=name), attr="register") if (
                name in imported
            ):
                if node not in worker_code and hasattr(namespace.get(name), "dispatch"):
                    yield node


def lost_seeds(
    caller_code: list[ast.AST], worker_code: list[ast.AST], namespace: Mapping[str, Any]
) -> Iterator[ast.expr]:
    """Yield the caller's seeding of a generator that the import creates anew in each worker."""
    assigned = {
        it.id
        for it in worker_code
        if isinstance(it, ast.Name) and isinstance(it.ctx, ast.Store)
    }
    repeated = set(map(ast.unparse, setup_targets(worker_code)))
    for target in setup_targets(caller_code):
        match target:
            case ast.Attribute(
                value=ast.Name(id=name), attr="seed" | "setstate" | "set_state"
            ):
                is_imported = name in assigned and is_random_generator(
                    namespace.get(name)
                )
                if is_imported and ast.unparse(target) not in repeated:
                    yield target


def split_by_process(
    tree: ast.Module, skipped: Sequence[ast.stmt]
) -> tuple[list[ast.AST], list[ast.AST]]:
    """Return the nodes that the `skipped` statements run, and those that workers may run."""
    functions = functions_by_callee(tree)
    caller_code = with_called_functions(skipped, functions)
    callees = {it.func for it in caller_code if isinstance(it, ast.Call)}
    passed = {callee_name(it) for it in caller_code if it not in callees}
    only_called = {
        function
        for name, alike in functions.items()
        for function in alike
        if name not in passed and function in caller_code
    }
    shared = [
        part
        for it in tree.body
        for part in parts_of(it)
        if part not in skipped and part not in only_called
    ]
    lambdas = [it for it in caller_code if isinstance(it, ast.Lambda)]
    return caller_code, with_called_functions([*shared, *lambdas], functions)


def parts_of(statement: ast.stmt) -> list[ast.AST]:
    if isinstance(statement, ast.ClassDef):
        return list(ast.iter_child_nodes(statement))
    return [statement]


def functions_by_callee(tree: ast.Module) -> dict[str, list[ast.FunctionDef]]:
    """Return the functions and methods that a call may run, by its `callee_name`."""
    functions: dict[str, list[ast.FunctionDef]] = {}
    for statement in tree.body:
        for part in parts_of(statement):
            if not isinstance(part, ast.FunctionDef):
                continue
            name = part.name
            if isinstance(statement, ast.ClassDef):
                name = statement.name if name == "__init__" else f".{name}"
            functions.setdefault(name, []).append(part)
    return functions


def callee_name(node: ast.AST) -> str | None:
    """Return a variable's name, or an attribute's after a dot, since its owner is not known."""
    match node:
        case ast.Name(id=name):
            return name
        case ast.Attribute(attr=name):
            return f".{name}"
    return None


def with_called_functions(
    statements: Iterable[ast.AST], functions: Mapping[str, list[ast.FunctionDef]]
) -> list[ast.AST]:
    """Return the nodes of some statements, and of the functions that those call by name."""
    pending, unvisited = list(statements), dict(functions)
    nodes: list[ast.AST] = []
    while pending:
        for node in ast.walk(pending.pop()):
            nodes.append(node)
            if isinstance(node, ast.Call) and (name := callee_name(node.func)):
                pending += unvisited.pop(name, [])
    return nodes


def setup_targets(nodes: Iterable[ast.AST]) -> Iterator[ast.expr]:
    """Yield the attributes that are assigned, the setters whose results are discarded, and scoped settings."""
    for node in nodes:
        match node:
            case ast.Expr(value=ast.Call(func=function)):
                if SETUP_FUNCTION.search(ast.unparse(function)):
                    yield function
            case ast.withitem(context_expr=ast.Call(func=function)):
                if SETUP_CONTEXT.search(ast.unparse(function)):
                    yield function
            case ast.Attribute(ctx=ast.Store()) | ast.Subscript(ctx=ast.Store()):
                yield node


def package_of(value: Any) -> str:
    """Return the top-level package of a module, class or function, and nothing for other values."""
    kind = type(value)
    if issubclass(kind, types.ModuleType):
        return str(value.__name__).partition(".")[0]
    if issubclass(kind, (type, types.FunctionType, types.BuiltinFunctionType)):
        return str(value.__module__ or "").partition(".")[0]
    return ""
