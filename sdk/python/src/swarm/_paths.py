"""Finds the strings in a call that may name files. The helper decides which of them do."""

from __future__ import annotations

import functools
import gc
import itertools
import os
import pathlib
import site
import sys
import types
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from . import _wire

# Linux's `PATH_MAX`.
PATH_LENGTH_MAX = 4096
# Of one pickle's strings, only this many are looked up. The others count as data.
MENTIONS_MAX = 20_000
# The items of a tuple, list or dict count as arguments up to this length and depth.
CONTAINER_ITEMS_MAX = 64
CONTAINER_DEPTH_MAX = 2
# A result is searched for paths until this many of its objects have been found.
RESULT_OBJECTS_MAX = 256
CONTAINER_TYPES = (dict, frozenset, list, set, tuple, types.SimpleNamespace)


class CallPaths(NamedTuple):
    """The strings of a call, or of a part of it.

    Attributes:
        arguments: Arguments and `pathlib` paths. A directory is sent with its contents.
        mentions: Other strings, such as a function's constants. Of a directory, only the
            smallest files are sent.
    """

    arguments: frozenset[str] = frozenset()
    mentions: frozenset[str] = frozenset()


NO_PATHS = CallPaths()


def in_arguments(values: Iterable[Any]) -> CallPaths:
    """Return the paths that some arguments may be."""
    arguments = frozenset(filter(may_be_path, argument_strings(values)))
    return CallPaths(arguments) if arguments else NO_PATHS


def in_pickled(objects: Iterable[Any]) -> CallPaths:
    """Return the paths among the objects of a pickler's memo."""
    paths, strings = [], []
    for value in objects:
        if isinstance(value, str):
            if "/" in value or "." in value:
                strings.append(value)
        elif isinstance(value, pathlib.PurePath):
            paths.append(str(value))
    if not (paths or strings):
        return NO_PATHS
    # Code objects name their source files, which the job's environment provides.
    installation = installation_directories()
    mentions = (
        it for it in strings if may_be_path(it) and not it.startswith(installation)
    )
    return CallPaths(
        frozenset(filter(may_be_path, paths)),
        frozenset(itertools.islice(mentions, MENTIONS_MAX)),
    )


def in_result(value: Any) -> list[str]:
    """Return the paths among the first objects that a result refers to. Runs no user code."""
    objects = [value]
    paths = []
    for item in objects:
        kind = type(item)
        if issubclass(kind, (str, pathlib.PurePath)):
            paths.append(item if issubclass(kind, str) else str(item))
        elif len(objects) < RESULT_OBJECTS_MAX and holds_user_data(kind):
            objects += gc.get_referents(item)[:CONTAINER_ITEMS_MAX]
    return list(filter(may_be_path, dict.fromkeys(paths)))


def holds_user_data(kind: type) -> bool:
    """Return whether a class is a container or the user's own.

    A library's object may name a temporary directory that it no longer needs.
    """
    module = kind.__module__
    file = getattr(sys.modules.get(module), "__file__", None) or ""
    is_installed = file.startswith((*installation_directories(), _wire.PORTABLE_SITE))
    is_own = module in ("__main__", "__mp_main__") or (bool(file) and not is_installed)
    return is_own or issubclass(kind, CONTAINER_TYPES)


def argument_strings(values: Iterable[Any], depth: int = 0) -> Iterator[str]:
    for value in values:
        kind = type(value)
        if isinstance(value, str):
            yield value
        elif kind in (tuple, list, dict):
            if depth < CONTAINER_DEPTH_MAX and len(value) <= CONTAINER_ITEMS_MAX:
                items = value.values() if kind is dict else value
                yield from argument_strings(items, depth + 1)
        elif isinstance(value, pathlib.PurePath):
            yield str(value)


def may_be_path(text: str) -> bool:
    return 0 < len(text) < PATH_LENGTH_MAX and "\0" not in text


@functools.cache
def installation_directories() -> tuple[str, ...]:
    """Return the directories of this Python's libraries, each with a trailing slash."""
    directories = [
        os.path.dirname(os.__file__),
        os.path.dirname(__file__),
        *site.getsitepackages([sys.prefix, sys.base_prefix]),
        site.getusersitepackages(),
    ]
    return tuple(os.path.join(directory, "") for directory in directories)


def is_user_code(code: types.CodeType) -> bool:
    """Return whether some code belongs neither to Python nor to an installed package."""
    library_directories = (*installation_directories(), _wire.PORTABLE_SITE, "<frozen")
    return not code.co_filename.startswith(library_directories)
