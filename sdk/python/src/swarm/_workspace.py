"""Gives calls a copy of this process's working directory, and delivers their changes.

Invariant: this module decides nothing about files. The helper chooses and sends them, and
validates and applies the changes, by the rules of `swarm run`.

See also: `_paths` finds the strings of a call, and `_worker.files` observes it on the node.
"""

from __future__ import annotations

import functools
import os
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from . import _file_offsets, _wire
from ._errors import Error, WorkspaceError, describe_remedy, warn_once
from ._node import Connection
from ._options import JobOptions, as_strings, expand_home
from ._paths import CallPaths

# A job definition lists up to this many blobs itself. It may have 1 MiB.
INLINE_BLOBS_MAX = 1000
# The name under which a longer list is uploaded with the job.
BLOB_LIST_NAME = "workspace-blobs"
# The number of problems of one task that its error describes.
DESCRIBED_PROBLEMS_MAX = 5
UMASK_LINE = re.compile(rb"^Umask:\s*([0-7]+)$", re.MULTILINE)
# The files of one result in a `joblib.Memory`. Its metadata has the time of the call.
JOBLIB_CACHE_ENTRY = re.compile(r"/[0-9a-f]{32}/(metadata\.json|output\.pkl)$")
SHARED_MEMORY_HINT = (
    "calls cannot attach to the `SharedMemory` of your program; pass the array as an "
    "argument, which is sent to each machine once, and return what changes"
)
# The advice for each kind of problem that has no remedy.
HINTS = {
    "violation": "remove the file before the call returns, or create it in `/tmp`",
    "left_shared_directory": "remove it after the call, or write the result or backup to the shared directory",
    "resolved": "make the call again, which sends what was missing; only the calls of `map` and "
    "`Executor` without `dynamic`, `network` and `folders` are repeated automatically",
    "conflict": "give each call its own files, or return the data and write it in the caller",
}

# The kinds of problem of a call that has not seen one of this machine's files.
MISS_KINDS = {"resolved", "missed"}
# How often a call runs again with the files that it has missed.
REPEATS_MAX = 20

# Calls share a worker only while this is unchanged.
worker_generation = 0


@dataclass(frozen=True)
class DeliveryResult:
    """What became of the files of a task."""

    # The error for the task's calls, if the files differ from those of local calls.
    error: WorkspaceError | None = None
    # Whether a call has not seen a file that this machine has.
    has_miss: bool = False
    # Whether later jobs get the missed files, so that another attempt may succeed.
    is_resolved: bool = False


@dataclass(frozen=True)
class InheritedState:
    """What a local pool's processes would inherit when the first call starts them.

    Strings are in the helper's encoding.
    """

    working_directory: str
    variables: list[tuple[str, str]]
    umask: int | None

    @classmethod
    def current(cls) -> InheritedState:
        """Return the state of this process.

        Raises:
            WorkspaceError: If its working directory has been removed.
        """
        variables = list(os.environb.items())
        return cls(
            encode(working_directory()),
            [(name.decode("latin-1"), it.decode("latin-1")) for name, it in variables],
            current_umask(),
        )


@dataclass(frozen=True)
class CapturedWorkspace:
    """A workspace that the node has stored.

    Attributes:
        key: The value of the job's `workspace` key.
        attachments: The files to upload with the job, by name.
        settings: What the worker must know about it.
        are_tasks_alike: Whether it suits any number of its tasks.
    """

    key: dict[str, Any]
    attachments: dict[str, str]
    settings: _wire.WorkspaceSettings
    are_tasks_alike: bool


def capture(
    connection: Connection,
    inherited: InheritedState,
    options: JobOptions,
    tasks: Sequence[set[CallPaths]],
    search_directories: Collection[str],
    *,
    modules: Collection[str],
    needs_key: str,
    reuse: bool,
    is_new_pool: bool,
    skips_upload: bool,
) -> CapturedWorkspace:
    """Upload the files that some tasks need, unless the node has them.

    Args:
        connection: The connection to the node.
        inherited: The working directory and variables for the calls.
        options: The job's options.
        tasks: The strings of each task. There is at least one.
        search_directories: Where the calls look for modules.
        modules: The files and directories of the user's modules.
        needs_key: The key under which the files that the calls have needed are remembered.
        reuse: Whether later jobs may reuse the results.
        is_new_pool: Whether workers must not remember files that have changed since.
        skips_upload: Whether only to describe the workspace.

    Raises:
        WorkspaceError: If a file or a variable cannot be sent.
        Error: If the node is unavailable.
    """
    common = set.intersection(*tasks)
    # The job sets these itself, so they are neither inherited nor withheld.
    overridden = {*(options.env or ()), *as_strings(options.secrets)}
    request = {
        "working_directory": inherited.working_directory,
        "variables": [it for it in inherited.variables if it[0] not in overridden],
        "umask": inherited.umask,
        "common": {
            **describe(common),
            "modules": encode_all(modules),
            # An empty entry is the working directory, under whose path its finder is cached.
            "search_directories": [
                encode(it) or inherited.working_directory for it in search_directories
            ],
        },
        "tasks": [describe(paths - common) for paths in tasks],
        "include": encode_all(map(expand_home, as_strings(options.include))),
        "exclude": options.exclusion_patterns(),
        "without": encode_all(options.omitted_paths()),
        "needs_key": needs_key,
        "shared_directories": as_strings(options.folders),
        "network": bool(options.network),
        "reuse": reuse,
        "is_new_pool": is_new_pool,
        "in_place": options.in_place,
        "skips_upload": skips_upload,
    }
    response = connection.client.retry(
        lambda: connection.helper.request("capture", request)
    )
    for warning in response["warnings"]:
        warn_once(warning)
    key = response["workspace"]
    attachments = {}
    if len(key["blobs"]) > INLINE_BLOBS_MAX:
        attachments[BLOB_LIST_NAME] = "\n".join(key.pop("blobs"))
        key["blob_list"] = BLOB_LIST_NAME
    unlisted = frozenset(map(decode, response["partial_search_directories"]))
    shared = as_strings(options.folders)
    if options.in_place:
        shared += (decode(inherited.working_directory),)
    settings = _wire.WorkspaceSettings(
        unlisted, response["withheld"], shared, options.in_place
    )
    return CapturedWorkspace(key, attachments, settings, response["are_tasks_alike"])


def deliver(
    connection: Connection,
    job_id: str,
    task_index: int,
    record: Mapping[str, Any],
    attached_in: str | None,
) -> DeliveryResult:
    """Apply the changes of a finished task, unless that has been done before.

    Args:
        connection: The connection to the node.
        job_id: The task's job.
        task_index: The task's index in that job.
        record: The API's description of the task.
        attached_in: If another process submitted the job, where its files go.
    """
    if "changes" not in record:
        return DeliveryResult()
    request = {
        "job": job_id,
        "task": task_index,
        "changes": record["changes"],
        "holders": record["holders"],
        "is_success": record["state"] == "done",
        "attached_in": attached_in and encode(attached_in),
    }

    def send(kind: str) -> Any:
        return connection.client.retry(
            functools.partial(connection.helper.request, kind, request)
        )

    def list_appends() -> Iterable[str]:
        return map(decode, send("list_appends")["paths"])

    try:
        with _file_offsets.following_appends(list_appends):
            problems = send("deliver")["problems"]
    except Error as cause:
        message = (
            f"cannot deliver the files of a call: {cause}\n"
            f'hint: fix the cause, and read `swarm.job("{job_id}")` to try again'
        )
        return DeliveryResult(WorkspaceError(message))
    problems = [it for it in problems if not is_cache_conflict(it)]
    if not problems:
        return DeliveryResult()
    kinds = {it["kind"] for it in problems}
    has_miss = not kinds.isdisjoint(MISS_KINDS)
    if has_miss:
        replace_workers()
    lines = list(map(describe_problem, problems[:DESCRIBED_PROBLEMS_MAX]))
    if omitted := problems[DESCRIBED_PROBLEMS_MAX:]:
        lines.append(f"and {len(omitted)} more")
    first = problems[0]
    hint = describe_remedy(first["remedy"]) or HINTS.get(first["kind"])
    if "`/dev/shm/" in first["message"] and has_miss:
        hint = SHARED_MEMORY_HINT
    if hint:
        lines.append(f"hint: {hint}")
    error = WorkspaceError("\n".join(lines))
    return DeliveryResult(error, has_miss, is_resolved="resolved" in kinds)


def has_missed_so_far(
    connection: Connection, job_id: str, task_index: int, access_log: object
) -> bool:
    """Return whether a running task has missed a file.

    Raises:
        Error: If that cannot be checked.
    """
    request = {
        "job": job_id,
        "task": task_index,
        "changes": access_log,
        "holders": [],
        "is_success": False,
    }
    return bool(connection.helper.request("check_running", request)["has_missed"])


def is_cache_conflict(problem: Mapping[str, Any]) -> bool:
    """Return whether two calls have cached the same result, so that either version will do."""
    is_conflict = problem["kind"] == "conflict"
    return is_conflict and bool(JOBLIB_CACHE_ENTRY.search(problem["path"] or ""))


def replace_workers() -> None:
    """Give later jobs new workers. One that has missed something would fail their calls too."""
    global worker_generation
    worker_generation += 1


def lost_file_error(outcome: _wire.CallOutcome) -> WorkspaceError | None:
    """Return an error if a call returned the path of a file that stayed on its node."""
    for path in outcome.temporary_paths or ():
        if not os.path.lexists(path):
            return WorkspaceError(
                f"a call returned the path `{path}`, but temporary files stay on the node\n"
                "hint: create the file in the working directory, or in a directory that you "
                "pass as an argument"
            )
    return None


def working_directory() -> str:
    """Return this process's working directory.

    Raises:
        WorkspaceError: If it has been removed.
    """
    try:
        return os.getcwd()
    except FileNotFoundError:
        raise WorkspaceError(
            "the working directory no longer exists\nhint: call `os.chdir` first"
        ) from None


def describe(parts: Collection[CallPaths]) -> dict[str, list[str]]:
    if not parts:
        return {}
    arguments = {text for part in parts for text in part.arguments}
    mentions = {text for part in parts for text in part.mentions}
    return {
        "arguments": encode_all(arguments),
        "mentions": encode_all(mentions - arguments),
    }


def describe_problem(problem: Mapping[str, Any]) -> str:
    if problem["kind"] in {"violation", "left_shared_directory", *MISS_KINDS}:
        return f"a call {problem['message']}"
    return f"cannot deliver all files of a call: {problem['message']}"


def encode(path: str) -> str:
    """Represent the bytes of a path as characters, because JSON cannot hold any bytes."""
    return path if path.isascii() else os.fsencode(path).decode("latin-1")


def encode_all(paths: Iterable[str]) -> list[str]:
    """Encode some strings, and drop those that no file can have as its name."""
    encoded = []
    for path in paths:
        try:
            encoded.append(encode(path))
        except UnicodeEncodeError:
            continue
    return encoded


def decode(text: str) -> str:
    return os.fsdecode(text.encode("latin-1"))


def current_umask() -> int | None:
    """Return the umask on Linux. Reading it with `os.umask` would affect other threads."""
    try:
        found = UMASK_LINE.search(Path("/proc/self/status").read_bytes())
    except OSError:
        return None
    return int(found[1], 8) if found else None
