"""Selects the user's modules and the installed packages that a job's calls need.

This runs for every job, so it reads only the user's modules again.
"""

from __future__ import annotations

import ast
import functools
import importlib.util
import os
import re
import sys
import types
from collections.abc import Callable, Iterator, Set
from dataclasses import dataclass, field
from pathlib import Path
from typing import TypeVar

from . import _managers
from ._installation import (
    NATIVE_FILE,
    SITE_ENTRY,
    Files,
    Installation,
    Package,
    current_installation,
    normalize_name,
    tree_files,
)

T = TypeVar("T")

# Workers get this package without its dependencies, which only the caller needs.
THIS_PACKAGE = "swarm"
STANDARD_DIRECTORIES = (os.path.dirname(os.__file__), f"{sys.base_exec_prefix}/lib")
NO_EXTRA = ""
# Selects every extra that is not for development. Packages import optional dependencies
# lazily: pandas, for example, imports the reader of a file format on first use.
ALL_USER_EXTRAS = "*"
DEVELOPMENT_EXTRA = re.compile("dev|test|doc|lint|typ|bench|build|example|quality")
# The conditions of code that never runs in an imported module.
DEAD_CONDITION = re.compile(r"(\w+\.)?TYPE_CHECKING|__name__ == '__main__'")


@dataclass(frozen=True)
class PackageExtra:
    """A node of the dependency graph: a distribution with one of its extras."""

    name: str
    extra: str


@dataclass(frozen=True)
class ModuleName:
    """A node of the dependency graph: a top-level module."""

    name: str


@dataclass(frozen=True)
class ManagedName:
    """A node of the dependency graph: a package of conda or dpkg."""

    name: str


Node = PackageExtra | ModuleName | ManagedName


@dataclass
class Selection:
    """What a task needs in order to import some modules.

    Attributes:
        own_modules: The files of each module that is not installed, or only as an editable
            install. Their paths are relative to a directory on `sys.path`.
        own_locations: The file or directory of each of those modules.
        metadata_sites: Where those entries of `own_modules` are from that hold metadata.
        packages: The installed packages.
        interpreter_packages: The other packages that the interpreter needs.
        distributions: The names of the selected Python distributions.
    """

    own_modules: dict[str, Files] = field(default_factory=dict)
    own_locations: dict[str, str] = field(default_factory=dict)
    metadata_sites: dict[str, str] = field(default_factory=dict)
    packages: set[Package] = field(default_factory=set)
    interpreter_packages: set[Package] = field(default_factory=set)
    distributions: set[str] = field(default_factory=set)

    def provides(self, module: str) -> bool:
        """Return whether a task can import a top-level module."""
        providers = current_installation().providers.get(module, ())
        is_installed = not self.distributions.isdisjoint(providers)
        return is_installed or module in self.own_modules or is_standard(module)


def select(modules: Set[str]) -> Selection:
    """Follow the imports and declared dependencies of some top-level modules."""
    selector = Selector(current_installation())
    roots: set[Node] = set(map(ModuleName, modules | {"cloudpickle"}))
    transitive_closure(roots, selector.visit)
    selector.add_interpreter_packages()
    return selector.selection


class Selector:
    """Adds each node of the dependency graph that it visits to a `Selection`."""

    def __init__(self, installation: Installation) -> None:
        self.installation = installation
        self.selection = Selection()
        providers = installation.providers
        imported_modules = [module for module in providers if module in sys.modules]
        self.imported = {it for module in imported_modules for it in providers[module]}

    def visit(self, node: Node) -> set[Node]:
        """Select a node's files, and return its direct dependencies."""
        if isinstance(node, ModuleName):
            return self.visit_module(node.name)
        if isinstance(node, ManagedName):
            self.selection.packages.add(self.installation.managed_package(node.name))
            names = self.managed_dependencies(node.name)
            return set(map(ManagedName, names - {_managers.CONDA_INTERPRETER}))
        self.selection.distributions.add(node.name)
        return (
            self.visit_distribution(node.name)
            | self.requirements(node)
            | self.imported_by(node.name)
        )

    def add_interpreter_packages(self) -> None:
        roots = {_managers.CONDA_INTERPRETER} & self.installation.records.keys()
        names = transitive_closure(roots, self.managed_dependencies)
        packages = set(map(self.installation.managed_package, names))
        self.selection.interpreter_packages = packages - self.selection.packages

    def visit_module(self, name: str) -> set[Node]:
        if name in ("__main__", THIS_PACKAGE) or is_standard(name):
            return set()
        locations = module_locations(name)
        if not locations:  # an installed module may replace itself with another object
            providers = self.installation.providers.get(name, ())
            return {PackageExtra(it, ALL_USER_EXTRAS) for it in providers}
        found: set[Node] = set()
        # A namespace package may have installed portions as well as the user's own.
        for location in locations:
            found |= self.owners(name, location) or self.add_own_module(name, location)
        return found

    def owners(self, module: str, location: str) -> set[Node]:
        """Return what installed a module. A local module may shadow an installed one."""
        installation = self.installation
        site = os.path.realpath(os.path.dirname(location))
        distributions = [
            name
            for name in installation.providers.get(module, ())
            if installation.site(name) == site
            and not installation.source_directory(name)
        ]
        if distributions:
            return {PackageExtra(name, ALL_USER_EXTRAS) for name in distributions}
        return set(map(ManagedName, installation.owners_of_path(location)))

    def add_own_module(self, name: str, location: str) -> set[Node]:
        files = self.selection.own_modules.setdefault(name, {})
        self.selection.own_locations.setdefault(name, location)
        is_package = os.path.isdir(location)
        found: set[Node] = set()
        is_regular = not is_namespace_package(location)
        is_imported = name in sys.modules
        tree = tree_files(location)
        regular_packages = tuple(
            it.removesuffix("__init__.py") for it in tree if it.endswith("/__init__.py")
        )
        for path, source in tree.items():
            # Any directory is a namespace package. Calls find its other files in the workspace.
            has_data = is_regular or (is_imported and path.startswith(regular_packages))
            if not (
                has_data or path.endswith((".py", ".pyc")) or NATIVE_FILE.search(path)
            ):
                continue
            # An editable install or `importlib` may import a path under another name.
            if is_package:
                renamed = f"{name}/{path.partition('/')[2]}"
            else:
                renamed = f"{name}.py" if path.endswith(".py") else path
            files.setdefault(renamed, source)
            if path.endswith(".py"):
                found.update(map(ModuleName, source_imports(Path(source))))
        real_location = Path(location).resolve()
        for distribution in self.installation.editable_distributions():
            project = self.installation.source_directory(distribution) or ""
            is_inside = real_location.is_relative_to(project)
            if is_inside and name in self.editable_modules(distribution):
                found.add(PackageExtra(distribution, NO_EXTRA))
        return found

    def visit_distribution(self, name: str) -> set[Node]:
        installation = self.installation
        if installation.source_directory(name):
            # Many packages read their version from their metadata.
            key = f"{name} (metadata)"
            self.selection.own_modules[key] = installation.metadata_files(name)
            self.selection.metadata_sites[key] = installation.site(name)
            return set(map(ModuleName, self.editable_modules(name)))
        if owners := installation.owners_of_distribution(name):
            return set(map(ManagedName, owners))
        self.selection.packages.add(installation.distribution_package(name))
        return set()

    def editable_modules(self, distribution: str) -> set[str]:
        """Guess the modules of an editable install, since few installers list them."""
        providers = self.installation.providers.items()
        listed = {module for module, names in providers if distribution in names}
        return set(filter(str.isidentifier, {distribution.replace("-", "_"), *listed}))

    def requirements(self, package: PackageExtra) -> set[Node]:
        """Return the direct dependencies, plus optional ones that this process imported."""
        installation = self.installation
        extras = [package.extra]
        if package.extra == ALL_USER_EXTRAS:
            declared = installation.extras(package.name)
            extras = [
                NO_EXTRA,
                *(it for it in declared if not DEVELOPMENT_EXTRA.match(it)),
            ]
        enabled = installation.enabled_requirements(package.name, tuple(extras))
        selected: set[Node] = set()
        for requirement in installation.requirements(package.name):
            name = normalize_name(requirement.name)
            if requirement in enabled:
                requested = map(normalize_name, requirement.extras)
                selected.update(PackageExtra(name, it) for it in (NO_EXTRA, *requested))
            elif name in self.imported:
                selected.add(PackageExtra(name, NO_EXTRA))
        return selected

    def imported_by(self, distribution: str) -> set[Node]:
        """Return what a distribution has imported in this process, declared or not."""
        providers = self.installation.providers
        references = references_between_modules(len(sys.modules))
        imported = {
            it
            for module, others in references.items()
            if distribution in providers.get(module, ())
            for it in others - {module, THIS_PACKAGE}
        }
        return {
            PackageExtra(name, NO_EXTRA)
            for module in imported
            if not is_standard(module)
            for name in providers.get(module, ())
        }

    def managed_dependencies(self, name: str) -> set[str]:
        records = self.installation.records
        return records[name].dependencies & records.keys()


def transitive_closure(roots: set[T], successors: Callable[[T], set[T]]) -> set[T]:
    visited: set[T] = set()
    frontier = roots
    while frontier:
        visited |= frontier
        frontier = set().union(*map(successors, frontier)) - visited
    return visited


@functools.lru_cache(maxsize=1)
def references_between_modules(_module_count: int) -> dict[str, set[str]]:
    """Return for each imported top-level module those whose objects it has as globals.

    The number of imported modules is only part of the cache key.
    """
    references: dict[str, set[str]] = {}
    for name, module in list(sys.modules.items()):
        # Attribute access could run the code of a lazy module or a proxy.
        if type(module) is not types.ModuleType:
            continue
        others = references.setdefault(name.partition(".")[0], set())
        for value in list(vars(module).values()):
            if type(value) is types.ModuleType:
                others.add(str(vars(value).get("__name__")).partition(".")[0])
            elif type(value) in (type, types.FunctionType):
                others.add(str(getattr(value, "__module__", "")).partition(".")[0])
    return references


def is_namespace_package(location: str) -> bool:
    """Return whether a module is a plain directory. An `import` may match any by chance."""
    return not (os.path.isfile(location) or os.path.exists(f"{location}/__init__.py"))


def regular_parts(name: str, location: str) -> list[str]:
    """Return a module's location, or those of the imported modules in a namespace package."""
    if not is_namespace_package(location):
        return [location]
    submodules = [it for it in list(sys.modules) if it.rpartition(".")[0] == name]
    return [
        part
        for submodule in submodules
        for inner in module_locations(submodule)
        if inner.startswith(f"{location}/")
        for part in regular_parts(submodule, inner)
    ]


def is_standard(name: str) -> bool:
    """Return whether a module is in the standard library, and no own module shadows it."""
    if name not in sys.stdlib_module_names:
        return False
    # Setuptools, for example, replaces `distutils`.
    return all(
        location.startswith(STANDARD_DIRECTORIES) or SITE_ENTRY.match(location)
        for location in module_locations(name)
    )


def module_locations(name: str) -> list[str]:
    """Return a module's file or directories. An imported module is not looked up again."""
    locations: list[str | None]
    if module := sys.modules.get(name):
        # Attribute access could run the code of a lazy module.
        attributes = getattr(module, "__dict__", {})
        locations = list(attributes.get("__path__") or [attributes.get("__file__")])
    elif name not in sys.modules and (spec := importlib.util.find_spec(name)):
        locations = list(spec.submodule_search_locations or [spec.origin or ""])
    else:
        return []
    # A module may have no file, or a placeholder such as "built-in".
    return [os.path.abspath(it) for it in locations if it and os.path.exists(it)]


def source_imports(source: Path) -> set[str]:
    """Find the imports of a Python source file without running it.

    Args:
        source: The file to scan.

    Returns:
        The top-level modules that it imports anywhere. Empty if it does not compile.
    """
    return scan_imports(source, source.stat().st_mtime_ns)


@functools.cache
def scan_imports(source: Path, _mtime_ns: int) -> set[str]:
    """The modification time is only part of the cache key."""
    try:
        tree = ast.parse(source.read_bytes())
    except (SyntaxError, ValueError):
        return set()
    return {name.partition(".")[0] for name in imported_names(tree)}


def imported_names(node: ast.AST) -> Iterator[str]:
    """Yield the absolute imports in the code that can run once a module is imported."""
    if isinstance(node, ast.Import):
        yield from (alias.name for alias in node.names)
    elif isinstance(node, ast.ImportFrom):
        if node.module and node.level == 0:
            yield node.module
    elif not isinstance(node, ast.expr):
        children = list(ast.iter_child_nodes(node))
        if isinstance(node, ast.If) and DEAD_CONDITION.fullmatch(
            ast.unparse(node.test)
        ):
            children = list(node.orelse)
        for child in children:
            yield from imported_names(child)
