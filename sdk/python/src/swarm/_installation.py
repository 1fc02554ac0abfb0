"""The installed Python packages: which modules they provide, their files and dependencies.

Invariant: a package's files do not depend on what this process has imported, so that all
processes produce the same layers for it.
"""

from __future__ import annotations

import contextlib
import functools
import json
import os
import re
import sys
import urllib.parse
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from . import _managers
from ._entry_points import entry_point_modules
from ._wire import CALLER_VARIABLE

if TYPE_CHECKING:
    from packaging.requirements import Requirement

# Workers lack this package's dependencies, but may import this module.
if sys.version_info >= (3, 11) or CALLER_VARIABLE in os.environ:
    from importlib import metadata
else:
    import importlib_metadata as metadata

# Local files, by their paths in a task's sandbox or in a package.
Files = dict[str, str]

SITE_DIRECTORY_SUFFIXES = ("/site-packages", "/dist-packages")
# A site directory, and the name of one of its entries.
SITE_ENTRY = re.compile(r"(.*?/(?:site|dist)-packages)/([^/]+)")
METADATA_DIRECTORY = re.compile(r"([^-]+)(-.*)?\.(dist|egg)-info$")
NATIVE_FILE = re.compile(r"\.(so(\.\d+)*|dylib)$")
TEST_FILE = re.compile(r"/tests?/(.*/)?test_[^/]*$")
HIDDEN_DIRECTORY = re.compile(r"\..*|__pycache__")


@dataclass(frozen=True, eq=False)
class Package:
    """The files of a Python distribution, or of a package of conda or dpkg.

    Attributes:
        name: Its name.
        site: The directory from which its modules are imported, if it has any.
        files: What it needs at run time, by absolute path, without the next two.
        bytecode: Compiled modules. Python may add more at any time.
        tests: Its test modules, which are large and rarely needed.
    """

    name: str
    site: str | None
    files: Files
    bytecode: Files
    tests: Files

    @classmethod
    def from_files(cls, name: str, site: str | None, files: Files) -> Package:
        """Divide the files, and look for the bytecode, which not all installers list."""
        tests: Files = {}
        others: Files = {}
        for path, source in files.items():
            if "/__pycache__/" not in path:
                is_test = site and TEST_FILE.search(path.removeprefix(site))
                (tests if is_test else others)[path] = source
        sources = (path for path in others if path.endswith(".py"))
        compiled = filter(os.path.isfile, map(bytecode_path, sources))
        bytecode = {path: follow_link(path) for path in compiled}
        return cls(name, site, others, bytecode, tests)

    @functools.cached_property
    def test_packages(self) -> set[str]:
        """The names of the Python packages that hold its test modules."""
        directories = {os.path.dirname(path) for path in self.tests}
        return {os.path.relpath(it, self.site).replace("/", ".") for it in directories}

    @functools.cached_property
    def is_portable(self) -> bool:
        """Whether it works in another directory and on another architecture."""
        for path, source in self.files.items():
            if path.startswith(f"{self.site}/"):
                if NATIVE_FILE.search(path) or is_native_program(source):
                    return False
            # The scripts of a Python package are not needed to import it.
            elif not (self.site and "/bin/" in path):
                return False
        return True


class Installation:
    """The packages on `sys.path` at one moment. Each is read on first use."""

    def __init__(self) -> None:
        self.distributions: dict[str, metadata.Distribution] = {}
        for distribution in metadata.distributions():
            # As with imports, the first on `sys.path` wins.
            if name := distribution_name(distribution):
                self.distributions.setdefault(name, distribution)
        # The distributions that provide each top-level module.
        self.providers = {
            module: {normalize_name(it) for it in names if it}
            & self.distributions.keys()
            for module, names in metadata.packages_distributions().items()
        }
        self.records = _managers.read_records()
        self._owners = index_site_entries(self.records)
        # Caching by instance frees the results together with an outdated installation.
        self.requirements = functools.cache(self._requirements)
        self.extras = functools.cache(self._extras)
        self.enabled_requirements = functools.cache(self._enabled_requirements)
        self.entry_points = functools.cache(self._entry_points)
        self.site = functools.cache(self._site)
        self.source_directory = functools.cache(self._source_directory)
        self.owners_of_distribution = functools.cache(self._owners_of_distribution)
        self.distribution_package = functools.cache(self._distribution_package)
        self.managed_package = functools.cache(self._managed_package)

    def owners_of_path(self, path: str) -> set[str]:
        """Return the managed packages with files in an entry of a site directory."""
        site, name = os.path.split(path)
        return self._owners.get(os.path.realpath(site), {}).get(name, set())

    def editable_distributions(self) -> list[str]:
        return [name for name in self.distributions if self.source_directory(name)]

    def metadata_files(self, name: str) -> Files:
        """Return a distribution's metadata, by path relative to its site directory."""
        site = self.site(name)
        files: Files = {}
        for entry in filter(lambda it: is_metadata_of(name, it), os.listdir(site)):
            files |= tree_files(os.path.join(site, entry))
        return files

    def _entry_points(self, group: str | None) -> dict[tuple[str, str], str]:
        return entry_point_modules(self.distributions.values(), group)

    def _site(self, name: str) -> str:
        return os.path.realpath(str(self.distributions[name].locate_file("")))

    def _source_directory(self, name: str) -> str | None:
        """Return the project directory of an editable install."""
        distribution = self.distributions[name]
        origin = json.loads(distribution.read_text("direct_url.json") or "{}")
        if origin.get("dir_info", {}).get("editable"):
            url = urllib.parse.urlparse(origin.get("url", ""))
            return os.path.realpath(urllib.parse.unquote(url.path))
        # Setuptools leaves an `.egg-info` directory next to a project's sources.
        is_installed = self.site(name).endswith(SITE_DIRECTORY_SUFFIXES)
        if not is_installed and distribution.read_text("SOURCES.txt"):
            return self.site(name)
        return None

    def _requirements(self, name: str) -> list[Requirement]:
        """Return the declared dependencies that are installed, including optional ones."""
        from packaging.requirements import InvalidRequirement, Requirement

        requirements = []
        for line in self.distributions[name].requires or []:
            # A call that needs such a dependency misses its module, and gets it then.
            with contextlib.suppress(InvalidRequirement):
                requirements.append(Requirement(line))
        return [
            it for it in requirements if normalize_name(it.name) in self.distributions
        ]

    def _extras(self, name: str) -> list[str]:
        return list(self.distributions[name].metadata.get_all("Provides-Extra") or [])

    def _enabled_requirements(
        self, name: str, extras: tuple[str, ...]
    ) -> set[Requirement]:
        """Return the dependencies that apply to this platform with one of some extras."""
        return {
            requirement
            for requirement in self.requirements(name)
            if not (marker := requirement.marker)
            or any(marker.evaluate({"extra": extra}) for extra in extras)
        }

    def _owners_of_distribution(self, name: str) -> set[str]:
        site = self.site(name)
        return {
            owner
            for entry, owners in self._owners.get(site, {}).items()
            # The metadata is gone if pip has replaced the package.
            if is_metadata_of(name, entry) and os.path.exists(f"{site}/{entry}")
            for owner in owners
        }

    def _distribution_package(self, name: str) -> Package:
        site = self.site(name)
        distribution = self.distributions[name]
        if distribution.read_text("RECORD"):
            listed = (os.path.normpath(str(it)) for it in distribution.files or [])
            # Leave out scripts such as `../../../bin/f2py`.
            names = [it for it in listed if not it.startswith(("../", "/"))]
        else:  # system package managers delete that file
            names = list(self.metadata_files(name))
            for module, providers in self.providers.items():
                if name in providers:
                    names += top_level_files(site, module)
        paths = (os.path.normpath(f"{site}/{it}") for it in names)
        real_directory = functools.cache(os.path.realpath)
        files: Files = {}
        for path in filter(os.path.isfile, paths):
            # The helper decides by the real location whether a file may be shipped.
            directory, entry = os.path.split(path)
            files[path] = follow_link(os.path.join(real_directory(directory), entry))
        return Package.from_files(name, site, files)

    def _managed_package(self, name: str) -> Package:
        paths = self.records[name].paths
        site = next((it[1] for it in map(SITE_ENTRY.match, paths) if it), None)
        # Links are kept, because most are aliases of shared libraries.
        files = {it: it for it in paths if os.path.isfile(it) or os.path.islink(it)}
        parents = {parent for it in files for parent in ancestors(it)}
        return Package.from_files(
            name, site, {it: it for it in files if it not in parents}
        )


def current_installation() -> Installation:
    """Return the installed packages, reading them again after `pip install` and the like."""
    directories = dict.fromkeys(map(str, sys.path))
    stamps = tuple(
        (path, os.stat(path).st_mtime_ns if is_site_directory(path) else 0)
        for path in directories
    )
    return read_installation(stamps)


@functools.lru_cache(maxsize=1)
def read_installation(_stamps: tuple[tuple[str, int], ...]) -> Installation:
    """The stamps are only the cache key."""
    return Installation()


def distribution_name(distribution: metadata.Distribution) -> str | None:
    """Return the normalized name, unless an interrupted installation left no metadata."""
    text = distribution.read_text("METADATA") or distribution.read_text("PKG-INFO")
    # An `.egg-info` may be a file instead of a directory.
    match = re.search(r"(?m)^Name: *(\S+)", text or distribution.read_text("") or "")
    return normalize_name(match[1]) if match else None


def is_site_directory(path: str) -> bool:
    return path.endswith(SITE_DIRECTORY_SUFFIXES) and os.path.isdir(path)


def index_site_entries(
    records: dict[str, _managers.ManagedRecord],
) -> dict[str, dict[str, set[str]]]:
    """Map each site directory to the owners of each of its entries."""
    index: dict[str, dict[str, set[str]]] = defaultdict(lambda: defaultdict(set))
    for name, record in records.items():
        for match in filter(None, map(SITE_ENTRY.match, record.paths)):
            index[match[1]][match[2]].add(name)
    return index


def is_metadata_of(distribution: str, entry: str) -> bool:
    match = METADATA_DIRECTORY.match(entry)
    return match is not None and normalize_name(match[1]) == distribution


def top_level_files(site: str, module: str) -> Iterable[str]:
    """List a module's files in a site directory, relative to it."""
    for entry in os.listdir(site):
        if entry.partition(".")[0] == module and not METADATA_DIRECTORY.match(entry):
            yield from tree_files(os.path.join(site, entry))


def tree_files(root: str) -> Files:
    """Return a file, or those below a directory, by path relative to its parent.

    Links are followed. Bytecode and hidden directories such as `.git` are left out.
    """
    files = {}
    pending: list[tuple[str, str, tuple[str, ...]]] = [
        (os.path.basename(root), root, ())
    ]
    while pending:
        name, path, parents = pending.pop()
        path = follow_link(path)
        if os.path.isfile(path):
            files[name] = path
        elif os.path.isdir(path) and path not in parents:  # a link may form a cycle
            for entry in os.scandir(path):
                if not (entry.is_dir() and HIDDEN_DIRECTORY.fullmatch(entry.name)):
                    child = f"{name}/{entry.name}"
                    pending.append((child, entry.path, (*parents, path)))
    return files


def ancestors(path: str) -> Iterator[str]:
    while path := path.rpartition("/")[0]:
        yield path


def follow_link(path: str) -> str:
    return os.path.realpath(path) if os.path.islink(path) else path


def bytecode_path(source: str) -> str:
    """Return where a task looks for bytecode, whatever options this process has."""
    directory, name = os.path.split(source.removesuffix(".py"))
    return f"{directory}/__pycache__/{name}.{sys.implementation.cache_tag}.pyc"


def is_native_program(path: str) -> bool:
    if path.endswith(".py") or not (os.path.isfile(path) and os.access(path, os.X_OK)):
        return False
    with Path(path).open("rb") as file:
        # ELF, and Mach-O for one or several architectures.
        return file.read(4) in (b"\x7fELF", b"\xcf\xfa\xed\xfe", b"\xca\xfe\xba\xbe")


@functools.cache
def normalize_name(name: str) -> str:
    """Return a name in lower case with hyphens as separators, as in PEP 503."""
    return re.sub("[-_.]+", "-", name).lower()
