"""Builds a job's environment: this interpreter, a selection of packages, and the worker.

Invariants:
- A layer holds part of one package or one of the user's modules, so jobs share layers.
- Installed packages keep their paths, except over a node's own Python.
- While nothing changes, jobs get the same environment, and so share persistent workers.

See also: `_packages` selects the files, and the helper adds the interpreter and libraries.
"""

from __future__ import annotations

import contextlib
import functools
import json
import os
import shutil
import site
import sys
import threading
from collections.abc import Hashable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from . import _managers, _models, _packages, _wire, _workspace
from ._client import NodeClient, NodeRecord
from ._errors import Error
from ._installation import (
    NATIVE_FILE,
    SITE_DIRECTORY_SUFFIXES,
    Files,
    Package,
    current_installation,
    follow_link,
    tree_files,
)
from ._node import Connection
from ._options import JobOptions, as_strings
from ._packages import Selection
from ._paths import installation_directories
from ._wire import OWN_MODULES_DIRECTORY, RELOCATED_DIRECTORY

# A layer in a request to the helper, as `swarm pack --help` describes it.
Layer = dict[str, Any]

# Functions are sent as bytecode, so tasks must run the same minor version of Python.
PYTHON_COMMAND = f"python{sys.version_info.major}.{sys.version_info.minor}"
IGNORE_FILE_NAME = ".swarmignore"
SYSTEM_LABEL = "system-fingerprint="
# The labels of a node that determine which variant of an environment it needs.
PLATFORM_LABELS = (SYSTEM_LABEL, "command.any=")
# One of these changes when system software is installed. The local node then no longer matches
# an earlier environment, but it notices only when it gets a task.
SYSTEM_PATHS = (
    "/var/lib/dpkg/status",
    "/etc/ld.so.cache",
    "/usr/local/bin",
    "/usr/local/lib",
    "/usr/local/sbin",
)
# A workspace has no files here, so such a module keeps the path of its shipped copy.
SYSTEM_DIRECTORY = "/usr/"
# The number of environments that a process remembers.
CACHED_ENVIRONMENTS_MAX = 64


class SoftwareOptions(NamedTuple):
    """The options of a job that affect its environment."""

    # The names of programs, and paths.
    extra: tuple[str, ...]
    ship: str
    # Patterns for the files of the user's modules that are left out.
    exclude: tuple[str, ...] = ()
    # Whether to leave out the system's files while all nodes have the same.
    repacks: bool = False


class Environment(NamedTuple):
    """What a job ships.

    Attributes:
        value: The job's `environment` key. Empty if the calls run in place.
        own_modules: The top-level modules that no package manager has installed.
        module_files: The paths of those that are shipped, by name.
        systems: The `live_systems` at that time, if another one would need more files.
    """

    value: dict[str, Any]
    own_modules: frozenset[str]
    module_files: dict[str, str]
    systems: frozenset[str] | None = None

    @property
    def id(self) -> Hashable:
        """A value that differs between environments."""
        return tuple(variant["manifest"] for variant in self.value.get("variants", ()))


def is_stored(value: dict[str, Any], client: NodeClient) -> bool:
    """Return whether the node has an environment's blobs, which `swarm rm` may have deleted."""
    manifests = [variant["manifest"] for variant in value["variants"]]
    references = [*manifests, *value["layers"]]
    return not client.missing_blobs([it.removeprefix("blake3:") for it in references])


class EnvironmentCache:
    """Packed environments. Packing takes far longer than submitting a job."""

    def __init__(self) -> None:
        self.entries: dict[Hashable, dict[str, Any]] = {}
        self.latest_selection: tuple[object, Selection] = (None, Selection())
        self.renew_lock()
        # A fork has no thread that could release the lock.
        os.register_at_fork(after_in_child=self.renew_lock)

    def renew_lock(self) -> None:
        # Keeps an executor's threads from packing the same environment at once.
        self.lock = threading.Lock()

    def select(self, modules: frozenset[str], *, may_reuse: bool) -> Selection:
        """Select what some modules need. Following their dependencies takes milliseconds."""
        stamp, selection = self.latest_selection
        if not (may_reuse and stamp == selection_stamp(modules, selection)):
            selection = _packages.select(modules)
            stamp = selection_stamp(modules, selection) if may_reuse else None
            self.latest_selection = stamp, selection
        return selection

    def put(self, key: Hashable, value: dict[str, Any]) -> None:
        self.entries[key] = value
        if len(self.entries) > CACHED_ENVIRONMENTS_MAX:
            del self.entries[next(iter(self.entries))]


cache = EnvironmentCache()


def prepare(
    connection: Connection,
    modules: frozenset[str],
    job_options: JobOptions,
    model_names: Sequence[str] = (),
    *,
    can_resubmit: bool = False,
    skips_upload: bool = False,
) -> Environment:
    """Return the environment for calls that import some top-level modules, and load models.

    Unless the caller ``can_resubmit`` the calls, it also suits nodes that are upgraded later.
    With ``skips_upload``, the node may lack its blobs.

    Raises:
        Error: If the environment cannot be packed or uploaded.
    """
    if job_options.in_place:
        return Environment({}, frozenset(_packages.select(modules).own_locations), {})
    client = connection.client
    extra = (*as_strings(job_options.with_), *map(_models.directory, model_names))
    ship = job_options.ship
    repacks = ship == "auto" and can_resubmit and not connection.has_seen_upgrade
    options = SoftwareOptions(extra, ship, job_options.exclusion_patterns(), repacks)
    nodes = client.list_nodes()
    with cache.lock:
        selection = cache.select(modules, may_reuse=skips_upload)
        key = (
            client.directory,
            system_stamp(),
            frozenset((node["id"], platform(node)) for node in nodes),
            frozenset((it, needs_tests(it)) for it in selection.packages),
            frozenset(map(files_stamp, selection.own_modules.values())),
            options,
            tuple(map(extra_stamp, options.extra)),
            exclusions_stamp(
                [os.curdir, *selection.own_locations.values(), *options.extra]
            ),
        )
        value = cache.entries.get(key)
        if not (value and (skips_upload or is_stored(value, client))):
            value = pack(connection, pack_request(selection, options))
            cache.put(key, value)
    module_files = {
        name: location
        for name, location in selection.own_locations.items()
        if not location.startswith(SYSTEM_DIRECTORY)
    }
    may_need_more = repacks and not any("arch" in it for it in value["variants"])
    return Environment(
        value,
        frozenset(module_files),
        module_files,
        live_systems(nodes) if may_need_more else None,
    )


def pack(connection: Connection, request: dict[str, Any]) -> dict[str, Any]:
    """Have the helper build and upload an environment, and return its `environment` key."""
    inherited = _workspace.InheritedState.current()
    fields = {
        "working_directory": inherited.working_directory,
        "variables": inherited.variables,
        "software": request,
    }
    return connection.client.retry(
        lambda: connection.helper.request("pack", fields, Error)
    )


@functools.cache
def interpreter() -> Path:
    """Return this interpreter, preferably under the name that nodes use for its version."""
    executable = Path(os.path.abspath(sys.executable))
    versioned = executable.with_name(PYTHON_COMMAND)
    # `venv --copies` makes a separate file for each name.
    is_virtual = sys.prefix != sys.base_prefix
    is_same = versioned.exists() and (is_virtual or versioned.samefile(executable))
    return versioned if is_same else executable


def live_systems(nodes: Iterable[NodeRecord]) -> frozenset[str]:
    """Return the fingerprints of the installed software of the nodes that run tasks now."""
    workers = (it for it in nodes if it["slots"] > 0 and it["state"] == "alive")
    labels = (label for node in workers for label in node["labels"])
    return frozenset(it for it in labels if it.startswith(SYSTEM_LABEL))


def platform(node: NodeRecord) -> Hashable:
    labels = frozenset(it for it in node["labels"] if it.startswith(PLATFORM_LABELS))
    return node["arch"], labels, node["slots"] > 0, node["state"] == "left"


def needs_tests(package: Package) -> bool:
    return any(name in sys.modules for name in package.test_packages)


def system_stamp() -> Hashable:
    """Return a value that changes with the system software and the programs on the PATH.

    Each of those programs needs a stub, or a shell could hide that it is missing.
    """
    paths = (*SYSTEM_PATHS, *filter(os.path.isabs, os.get_exec_path()))
    return paths, paths_stamp(paths)


def files_stamp(files: Files) -> Hashable:
    """Return a value that changes whenever a file is added, removed or modified."""
    statuses = ((path, os.stat(source)) for path, source in files.items())
    return frozenset(
        (path, it.st_ino, it.st_size, it.st_ctime_ns) for path, it in statuses
    )


def selection_stamp(modules: frozenset[str], selection: Selection) -> object:
    """Return a value that changes with what is imported or installed, and with the user's modules."""
    files = [it for files in selection.own_modules.values() for it in files.values()]
    sources = paths_stamp({*files, *map(os.path.dirname, files)})
    return modules, len(sys.modules), current_installation(), sources


def exclusions_stamp(locations: Iterable[str]) -> Hashable:
    """Return a value that changes with the ignore files in and around some paths."""
    directories: set[str] = set()
    for location in map(os.path.expanduser, locations):
        for path in (os.path.abspath(location), os.path.realpath(location)):
            while path not in directories:
                directories.add(path)
                path = os.path.dirname(path)
    return paths_stamp(f"{it}/{IGNORE_FILE_NAME}" for it in directories)


def paths_stamp(paths: Iterable[str]) -> Hashable:
    """Return a value that changes whenever one of these paths is created, removed or modified."""
    stamps = set()
    for path in paths:
        with contextlib.suppress(OSError):
            status = os.stat(path)
            stamps.add((path, status.st_ino, status.st_size, status.st_ctime_ns))
    return frozenset(stamps)


def extra_stamp(name: str) -> Hashable:
    program = None if "/" in name else shutil.which(name)
    return files_stamp(tree_files(os.path.abspath(program or os.path.expanduser(name))))


def pack_request(selection: Selection, options: SoftwareOptions) -> dict[str, Any]:
    """Describe the software to ship."""
    request: dict[str, Any] = {
        "with": options.extra,
        "ship": options.ship,
        "exclude": options.exclude,
        "repacks": options.repacks,
    }
    if sys.platform == "linux":
        request |= native_files(selection)
    if portable := portable_files(selection):
        request["portable"] = portable
    elif sys.platform != "linux":
        raise Error(
            "nodes run Linux, so they cannot run this interpreter or your compiled modules\n"
            "hint: use CPython and pure Python modules, or submit the job from Linux"
        )
    return request


def native_files(selection: Selection) -> dict[str, Any]:
    """Describe the environment for nodes that can run this machine's code."""
    packages = sorted_by_name(selection.packages | selection.interpreter_packages)
    layers = [layer for package in packages for layer in package_layers(package)]
    mounts = {RELOCATED_DIRECTORY}.union(*map(package_mounts, packages))
    variables = search_path_variables({it.site for it in packages if it.site})
    if prefix := _managers.conda_prefix():
        mounts.add(str(prefix))
        paths = (path for package in packages for path in package.files)
        variables |= _managers.activation_variables(prefix, paths)
    return {
        "interpreter": str(interpreter()),
        "layers": [*layers, *own_layers(selection)],
        "mounts": sorted(mounts),
        "variables": variables,
    }


def portable_files(selection: Selection) -> dict[str, Any] | None:
    """Describe the environment over a node's own Python, if that can be equivalent."""
    own_paths = (path for files in selection.own_modules.values() for path in files)
    is_standard = sys.implementation.name == "cpython"
    if not is_standard or interpreter().name != PYTHON_COMMAND:
        return None
    if any(map(NATIVE_FILE.search, own_paths)):
        return None
    packages = sorted_by_name(selection.packages)
    native_names = [package.name for package in packages if not package.is_portable]
    # Placement cannot check versions, so nodes get such tasks only as the last resort.
    if native_names and sys.platform == "linux":
        return None
    distributions = current_installation().distributions
    versions = {name: distributions[name].version for name in native_names}
    layers = [
        relocate(layer, package.site)
        for package in packages
        if package.is_portable and package.site
        for layer in package_layers(package)
    ]
    return {
        "programs": [PYTHON_COMMAND],
        "layers": [*layers, *own_layers(selection)],
        "mounts": [RELOCATED_DIRECTORY],
        "variables": {
            "PYTHONPATH": f"{OWN_MODULES_DIRECTORY}:{_wire.PORTABLE_SITE}",
            _wire.NODE_PACKAGES_VARIABLE: json.dumps(versions),
        },
    }


def sorted_by_name(packages: Iterable[Package]) -> list[Package]:
    return sorted(packages, key=lambda package: (package.name, package.site or ""))


def package_layers(package: Package) -> Iterator[Layer]:
    tests = package.tests if needs_tests(package) else {}
    parts = {"": package.files, " (bytecode)": package.bytecode, " (tests)": tests}
    for suffix, files in parts.items():
        if not files:
            continue
        layer: Layer = {"name": package.name + suffix, "files": files}
        # Elsewhere, as in the project, metadata may be forged to claim the user's files.
        if package.site and not is_installed_site(package.site):
            layer["source_root"] = package.site
        yield layer


def is_installed_site(directory: str) -> bool:
    """Return whether only installers write to a directory. In the project, a task may choose any name."""
    if not directory.endswith(SITE_DIRECTORY_SUFFIXES):
        return False
    location = os.path.realpath(directory)
    is_in_project = location.startswith(os.path.join(os.getcwd(), ""))
    return not is_in_project or location in map(
        os.path.realpath, installation_directories()
    )


def own_layers(selection: Selection) -> Iterator[Layer]:
    """Yield the layers of this package, and of the user's modules.

    A module's data is kept apart from its code, which is edited more often.
    """
    this_package = os.path.dirname(__file__)
    modules = selection.own_modules | {_packages.THIS_PACKAGE: tree_files(this_package)}
    for name, files in sorted(modules.items()):
        parts: dict[str, Files] = {}
        for path, source in files.items():
            part = name if path.endswith(".py") else f"{name} (data)"
            parts.setdefault(part, {})[f"{OWN_MODULES_DIRECTORY}/{path}"] = source
        for part in sorted(parts):
            layer: Layer = {"name": part, "files": parts[part]}
            # This makes the helper leave out the files that may hold credentials.
            if location := selection.own_locations.get(name):
                layer["source_root"] = os.path.join(os.getcwd(), location)
            elif (root := selection.metadata_sites.get(name)) and not is_installed_site(
                root
            ):
                layer["source_root"] = root
            yield layer


def relocate(layer: Layer, site_directory: str) -> Layer:
    """Move a layer's modules to the directory for portable packages."""
    files = {
        _wire.PORTABLE_SITE + path.removeprefix(site_directory): follow_link(source)
        for path, source in layer["files"].items()
        if path.startswith(f"{site_directory}/") and os.path.isfile(source)
    }
    return {**layer, "files": files}


def package_mounts(package: Package) -> set[str]:
    """Return the paths to mount. The helper ignores those in system directories."""
    if not package.site:
        return set()
    if package.site.endswith(SITE_DIRECTORY_SUFFIXES):
        return {package.site}
    # The target of `pip install --target` may be a directory that tasks need, like `/tmp`.
    relative_paths = (os.path.relpath(path, package.site) for path in package.files)
    return {os.path.join(package.site, it.partition("/")[0]) for it in relative_paths}


def search_path_variables(sites: set[str]) -> dict[str, str]:
    """Return the variables with which the interpreter finds modules in these directories."""
    variables = {}
    # The interpreter searches these by itself, and reads their `.pth` files.
    default_sites = set(site.getsitepackages())
    user_site = site.getusersitepackages()
    if site.ENABLE_USER_SITE and os.path.realpath(user_site) in sites:
        # A task has another home directory.
        user_base = os.path.realpath(site.getuserbase())
        variables["PYTHONUSERBASE"] = user_base
        default_sites.add(user_base + user_site.removeprefix(site.getuserbase()))
    in_order = dict.fromkeys([*map(os.path.realpath, sys.path), *sorted(sites)])
    other_sites = [path for path in in_order if path in sites - default_sites]
    variables["PYTHONPATH"] = ":".join([OWN_MODULES_DIRECTORY, *other_sites])
    return variables
