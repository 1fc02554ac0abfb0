"""Builds a job from captured calls, and submits it.

A task runs a batch of calls. It gets their small payloads in one file, and each large one
as a blob, so a node fetches only what its own tasks need.
"""

from __future__ import annotations

import base64
import functools
import hashlib
import json
import os
import pickle
import re
import sys
import uuid
import zlib
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from . import (
    _environment,
    _file_offsets,
    _in_place,
    _models,
    _node,
    _packages,
    _paths,
    _reuse,
    _settings,
    _wire,
    _workspace,
)
from ._blobs import CapturedBlob
from ._capture import CapturedCall
from ._client import RequestRejectedError, Submission
from ._errors import Error, SerializationError, print_message
from ._future import Future
from ._node import Connection
from ._options import JobOptions, as_strings, option_of_key
from ._pickle import Pickled
from ._remote import RemoteJob
from ._shared_objects import SHARED_OBJECTS_LABEL, SharedObjects
from ._worker_pool import POOL_LABEL, WorkerPool, worker_numbers

# The calls of one task.
Batch = Sequence[CapturedCall]
# The files of one task, as an element of `each.blobs`.
TaskFiles = dict[str, dict[str, Any]]

# `python -c` puts the working directory first on `sys.path`, where it could shadow the worker.
WORKER_ENTRY_POINT = (
    "import sys; sys.path[:] = filter(None, sys.path); "
    "from swarm._worker import main; main()"
)
INHERITED_X_OPTIONS = {"dev", "int_max_str_digits", "utf8"}
# The client remembers under this label which files the calls have needed.
FUNCTION_LABEL = "function-id"
JOB_NAME_LENGTH_MAX = 63
# The API's limit on the inputs of a stage, less those that every job has.
SHARED_BLOBS_MAX = 254
# The API's limit on `max_failures`.
FAILURES_MAX = 2**32 - 1
# The calls of a job's tasks are sent with it up to this total, and as separate blobs beyond.
INLINE_BYTES_MAX = 8 << 20
# A larger `_wire.Startup` is a blob, instead of a part of each task.
INLINE_STARTUP_BYTES_MAX = 4 << 10
RERUN_CAUSES = {
    "item_changed": "changed",
    "new": "new",
    "no_result": "without a usable result",
}


@dataclass
class JobSubmitter:
    """Submits the jobs of one executor or one `swarm.map`.

    Attributes:
        initializer: The call that each worker process runs first.
        batch_seconds_max: After this time, a worker hands back the rest of its batch.
        calls_per_process_max: After this many calls, a worker process is replaced.
        dynamic: Whether calls may spawn more calls.
        detach: Whether the jobs must survive this process and its machine.
        reuse: Whether results come from earlier jobs. The calls must have keys.
        has_own_workers: Whether the workers serve only these calls, until `workers` is closed.
        is_new_pool: Whether workers must not remember files that have changed since.
        would_fork: Whether a local pool would fork its workers.
        converts_arrays: As in `_wire.WorkerSettings`.
        shared_objects: The objects of this process that calls may use.
        library_settings: The settings that workers inherit, if they get their libraries.
        modules: The modules of all calls so far. Adding to them instead of replacing them
            keeps the environment, and so the workers, from alternating.
    """

    connection: Connection
    options: JobOptions
    initializer: CapturedCall | None = None
    batch_seconds_max: float | None = None
    calls_per_process_max: int | None = None
    dynamic: bool = False
    detach: bool = False
    reuse: bool = False
    has_own_workers: bool = False
    is_new_pool: bool = True
    would_fork: bool = False
    converts_arrays: bool = True
    shared_objects: SharedObjects | None = None
    library_settings: dict[str, bytes] = field(default_factory=dict)
    modules: set[str] = field(default_factory=set)
    workers: WorkerPool = field(init=False)

    def __post_init__(self) -> None:
        is_single = self.options.max_workers == 1 and not self.calls_per_process_max
        self.workers = WorkerPool(is_single=is_single and self.has_own_workers)
        self._script = self.options.main_script()
        self._startup: tuple[Hashable, Pickled] | None = None
        self._models: set[str] = set(as_strings(self.options.models))
        if self._script:
            self.modules |= self._script.modules

    @property
    def is_attached(self) -> bool:
        """Whether jobs start before their inputs are replicated."""
        # The later generations of a dynamic job need the inputs of the first.
        return not (self.detach or self.dynamic)

    def may_repeat(self, repeat_count: int) -> bool:
        """Return whether calls that have missed files may run once more."""
        is_isolated = not (self.dynamic or self.options.has_side_effects)
        return is_isolated and repeat_count < _workspace.REPEATS_MAX

    def count_slots(self) -> int:
        """Return how many calls the swarm can run at once."""
        slots = self.connection.client.count_slots()
        return max(1, slots // (self.options.cpus or 1))

    def prepare(
        self,
        batches: Sequence[Batch],
        *,
        labels: Mapping[str, str] | None = None,
        fork_join_tasks: int = 1,
        max_parallel: int | None = None,
        skips_upload: bool = False,
    ) -> PreparedJob:
        """Build one job with a task for each batch.

        A future among a call's arguments must be done, or be that of the call before it. If
        the calls fork and join, each later generation has at most ``fork_join_tasks`` tasks.
        With ``skips_upload``, the job can only be compared with another.

        Raises:
            Error: If the environment cannot be packed, or the node is unavailable.
        """
        calls = [call for batch in batches for call in batch]
        all_calls = [*calls, self.initializer] if self.initializer else calls
        self._upload(all_calls)
        self._add_named_models(all_calls)
        modules = frozenset(self.modules)
        environment = _environment.prepare(
            self.connection,
            modules,
            self.options,
            sorted(self._models),
            can_resubmit=self.is_attached,
            skips_upload=skips_upload,
        )
        startup = self._capture_startup(environment.own_modules)
        self.connection.pool.upload(startup.blobs)
        task = self._task_definition(environment)
        name = self._job_name(calls[0].name)
        needs_key = function_id(calls[0])
        labels = {**(labels or {}), FUNCTION_LABEL: needs_key}
        if self.shared_objects and self.shared_objects.objects:
            labels[SHARED_OBJECTS_LABEL] = self.shared_objects.router_id()
            # A second attempt would compete with the first for locks and items.
            task["speculate"] = False
        workspace = self._capture_workspace(
            needs_key, batches, environment, skips_upload
        )
        task["workspace"] = workspace.key
        if self.options.in_place:
            directory = _workspace.decode(calls[0].inherited.working_directory)
            task["in_place"] = _in_place.proof_in(directory)
        encode = functools.partial(
            self._encode_task, startup, environment.module_files, workspace.settings
        )
        if self.dynamic:
            task["inputs"] |= self._shared_inputs(encode(calls[:1]))
        tasks = list(map(encode, batches))
        definition = self._job_definition(name, task, labels)
        if self.dynamic:
            allow_fork_and_join(definition, fork_join_tasks)
        if self.reuse:
            definition["reuse"] = True
            for encoded, batch in zip(tasks, batches, strict=True):
                keys = [call.reuse_key for call in batch if call.reuse_key]
                encoded.files |= _reuse.task_files(keys)
        if max_parallel:
            definition["max_parallel"] = max_parallel
        return PreparedJob(definition, tasks, workspace, environment, modules, encode)

    def post(
        self,
        prepared: PreparedJob,
        submission: Submission,
        holder: _node.SlotHolder | None = None,
    ) -> RemoteJob:
        """Submit a job. It may have the slots of all idle servers, except those of `holder`.

        Raises:
            ValueError: If the node finds an option invalid.
            Error: If the submission is cancelled, or the node rejects the job or is unavailable.
        """
        for other in _node.state.slot_holders.copy() - {holder}:
            other.release_idle()
        files = self._store_calls(prepared.tasks)
        try:
            job_id, full_id = self._post(
                submission, prepared.definition, files, prepared.workspace.attachments
            )
        except RequestRejectedError as error:
            raise explain_rejection(error) from None
        placement = (prepared.environment.id, repr(self.options.task_keys()))
        job = RemoteJob(
            self.connection, job_id, full_id, len(files), prepared.modules, placement
        )
        job.systems = prepared.environment.systems
        job.later_modules = self.modules
        job.would_fork = self.would_fork
        job.is_attached = self.is_attached
        job.script_path = self._script.wire.path if self._script else None
        # Reused results are from the workers of other processes.
        job.workers = None if self.reuse else self.workers
        job.receipt = None if self.detach else self.connection.reporter.new_receipt()
        return job

    def _upload(self, calls: Sequence[CapturedCall]) -> None:
        """Upload the blobs of some calls, and add their modules to `modules`."""
        blobs: set[CapturedBlob] = set()
        self.modules.update(as_strings(self.options.packages))
        for call in calls:
            for part in call.parts:
                self.modules |= part.modules
                blobs.update(part.blobs)
            for future in filter(Future.done, call.futures.values()):
                self.modules |= future._remote_value().outputs.modules
        self.connection.pool.upload(blobs)

    def _capture_startup(self, own_modules: frozenset[str]) -> Pickled:
        """Pickle a `_wire.Startup`."""
        key = (own_modules, frozenset(self.modules))
        if self._startup and self._startup[0] == key:
            return self._startup[1]
        if self.would_fork and self._script:
            _file_offsets.note_open_files()
        imported = [
            it for it in list(sys.modules) if it.partition(".")[0] in own_modules
        ]
        startup = _wire.Startup(
            self._script.wire if self._script else None,
            frozenset(imported if self.would_fork else ()),
            self._usable_settings(),
            self.would_fork,
            self.has_own_workers and not self.would_fork,
        )
        data = zlib.compress(pickle.dumps(startup))
        is_large = len(data) > INLINE_STARTUP_BYTES_MAX
        pickled = Pickled(self.connection.pool.capture(data) if is_large else data)
        self._startup = (key, pickled)
        return pickled

    def _usable_settings(self) -> dict[str, bytes]:
        """Leave out the settings of libraries that the workers lack."""
        if not self.library_settings:
            return {}
        selection = _packages.select(self.modules)
        return {
            name: values
            for name, values in self.library_settings.items()
            if selection.provides(_settings.GROUPS[name].module.partition(".")[0])
        }

    def _add_named_models(self, calls: Sequence[CapturedCall]) -> None:
        """Add the cached models that strings of some calls name, as if they were files."""
        if self.options.network or self.options.in_place:
            return
        paths = paths_of(calls) | ({self._script.paths} if self._script else set())
        self._models |= _models.find_named(
            text for it in paths for part in it for text in part
        )

    def _capture_workspace(
        self,
        needs_key: str,
        batches: Sequence[Batch],
        environment: _environment.Environment,
        skips_upload: bool,
    ) -> _workspace.CapturedWorkspace:
        common = paths_of([self.initializer] if self.initializer else [])
        if self._script:
            common.add(self._script.paths)
        # Tracebacks open the user's modules, and these open the files beside them.
        sources = [
            source
            for module, location in environment.module_files.items()
            for source in _packages.regular_parts(module, location)
        ]
        tasks = [paths_of(batch) | common for batch in batches]
        if self.dynamic:
            # A spawned call may use any path that its parent has.
            tasks = [set.union(*tasks)]
        search_paths = {call.context.path for batch in batches for call in batch}
        return _workspace.capture(
            self.connection,
            batches[0][0].inherited,
            self.options,
            tasks,
            search_directories={entry for path in search_paths for entry in path},
            modules=sources,
            needs_key=needs_key,
            reuse=self.reuse,
            is_new_pool=self.is_new_pool,
            skips_upload=skips_upload,
        )

    def _encode_task(
        self,
        startup: Pickled,
        module_files: dict[str, str],
        workspace: _wire.WorkspaceSettings,
        batch: Batch,
    ) -> EncodedTask:
        encoder = TaskEncoder(
            has_ids=bool(self.shared_objects and self.shared_objects.objects)
        )
        settings = _wire.WorkerSettings(
            timeout=self.options.timeout_seconds,
            batch_seconds_max=self.batch_seconds_max,
            calls_per_process_max=self.calls_per_process_max,
            startup=encoder.encode(startup),
            initializer=encoder.encode_call(self.initializer)
            if self.initializer
            else None,
            dynamic=self.dynamic,
            module_files=module_files,
            workspace=workspace,
            pool_id=self.workers.id if self.is_new_pool else "",
            has_memory_limit=self.options.memory is not None,
            worker_number=next(worker_numbers),
            converts_arrays=self.converts_arrays,
        )
        task = _wire.WireTask(settings, list(map(encoder.encode_call, batch)))
        return EncodedTask(pickle.dumps(task, pickle.HIGHEST_PROTOCOL), encoder.files)

    def _store_calls(self, tasks: Sequence[EncodedTask]) -> list[TaskFiles]:
        """Return the files of each task. Calls that do not fit in the job are uploaded."""
        inline_bytes = 0
        all_files = []
        for task in tasks:
            inline_bytes += len(task.calls)
            if inline_bytes <= INLINE_BYTES_MAX:
                entry = {"text": base64.b64encode(task.calls).decode()}
            else:
                hash = self.connection.client.upload_blob(task.calls)
                entry = blob_entry(hash, len(task.calls))
            all_files.append({_wire.CALLS_FILE: entry, **task.files})
        return all_files

    def _shared_inputs(self, first_call: EncodedTask) -> dict[str, Any]:
        """Return the inputs from which spawned calls get the job's function and settings."""
        if len(first_call.files) > SHARED_BLOBS_MAX:
            raise SerializationError(
                f"with `dynamic=True`, a call can have at most {SHARED_BLOBS_MAX} large "
                "arrays or arguments\nhint: combine them into fewer arrays"
            )
        calls_hash = self.connection.client.upload_blob(first_call.calls)
        hashes = {_wire.CALLS_FILE: calls_hash, **{it: it for it in first_call.files}}
        return {
            f"{_wire.SHARED_INPUT}/{name}": {"blob": f"blake3:{hash}"}
            for name, hash in hashes.items()
        }

    def _task_definition(self, environment: _environment.Environment) -> dict[str, Any]:
        # Jobs share a worker only if their variables are equal. This keeps the state of
        # one process or executor out of the calls of another.
        is_private = self.has_own_workers or self.initializer or self.options.in_place
        caller = self.workers.id if is_private else caller_id(os.getpid())
        # A worker's log keeps the paths that it has missed, which other calls may need.
        variant = ascii(
            (id(self._script), as_strings(self.options.without), self.library_settings)
        ).encode()
        caller += (
            f"-{_workspace.worker_generation}-{hashlib.sha256(variant).hexdigest()[:8]}"
        )
        models = (
            {_models.CACHE_VARIABLE: str(_models.cache_directory())}
            if self._models
            else {}
        )
        variables = {
            name: value.replace("{{", '{{ "{{" }}')  # the node expands templates
            for name, value in {**models, **(self.options.env or {})}.items()
        }
        # Forked workers agree on the hashes of strings, and so on the order of sets. A replay
        # of a dynamic call needs that too.
        if self.would_fork or self.dynamic:
            seed = os.environ.get("PYTHONHASHSEED", "")
            variables.setdefault("PYTHONHASHSEED", seed if seed.isdigit() else "0")
        outputs = {
            _wire.RESULTS_FILE: {"required": False},
            _wire.BLOBS_DIRECTORY: {"required": False},
        }
        return {
            "command": worker_command(self.options),
            "persistent": True,
            **({"environment": environment.value} if environment.value else {}),
            "env": {**variables, _wire.CALLER_VARIABLE: caller},
            "each": {"blobs": "tasks.json"},
            "inputs": {_wire.TASK_INPUT: {"item": True}},
            "outputs": outputs,
            **({"dynamic": True} if self.dynamic else {}),
            **self._task_keys(),
        }

    def _task_keys(self) -> dict[str, Any]:
        """Return the keys of the options, and keep a single worker's calls on its node."""
        keys = self.options.task_keys()
        if node := self.workers.preferred_node:
            keys["where"] = {**keys.get("where", {}), "prefer": [f"node = {node}"]}
        return keys

    def _job_name(self, function_name: str) -> str:
        name = re.sub("[^a-z0-9]+", "-", (self.options.name or function_name).lower())
        return name[:JOB_NAME_LENGTH_MAX].strip("-") or "python"

    def _job_definition(
        self, name: str, task: dict[str, Any], labels: Mapping[str, str]
    ) -> dict[str, Any]:
        if self.has_own_workers:
            self.workers.keep_alive(self.connection.client)
            labels = {**labels, POOL_LABEL: self.workers.id}
        return {
            "name": name,
            "labels": {**(self.options.labels or {}), **labels},
            "max_failures": "100%",
            **self.options.job_keys(),
            "task": {"call": task},
        }

    def _post(
        self,
        submission: Submission,
        definition: Mapping[str, Any],
        files: list[TaskFiles],
        attachments: Mapping[str, str],
    ) -> tuple[str, str]:
        """Send the job and the list of its tasks, and return its short and its full id."""
        boundary = uuid.uuid4().hex
        body = []
        parts = {
            **attachments,
            "tasks.json": json.dumps(files),
            "job": json.dumps(definition, default=mapping_as_dict),
        }
        for name, text in parts.items():
            header = (
                f'--{boundary}\r\nContent-Disposition: form-data; name="{name}"\r\n'
                "Content-Type: application/json\r\n\r\n"
            )
            body += [header, text, "\r\n"]
        submitted = submission.send(
            "/v1/jobs?attached=true" if self.is_attached else "/v1/jobs",
            [f"{''.join(body)}--{boundary}--\r\n".encode()],
            f"multipart/form-data; boundary={boundary}",
        )
        for stage in submitted.get("reuse", ()):
            print_message(f"{definition['name']}: {describe_reuse(stage)}")
        return submitted["id"], submitted["job"]


@dataclass
class EncodedTask:
    """A pickled `_wire.WireTask`, and the blobs that it names."""

    calls: bytes
    files: TaskFiles


@dataclass
class PreparedJob:
    """A job that is ready to be submitted.

    Attributes:
        modules: The top-level modules that its calls can import.
        encode: Encodes another task of the job.
    """

    definition: dict[str, Any]
    tasks: list[EncodedTask]
    workspace: _workspace.CapturedWorkspace
    environment: _environment.Environment
    modules: frozenset[str]
    encode: Callable[[Batch], EncodedTask]

    def common_part(self) -> object:
        """Return what its tasks have in common, or ``None`` unless only their calls differ."""
        files = self.tasks[0].files
        is_uniform = all(task.files == files for task in self.tasks)
        if not (is_uniform and self.workspace.are_tasks_alike):
            return None
        router = self.definition["labels"].get(SHARED_OBJECTS_LABEL)
        return self.definition["task"], self.workspace, self.modules, files, router


class TaskEncoder:
    """Converts the calls of one task, whose blobs have been uploaded, to the wire format."""

    def __init__(self, *, has_ids: bool) -> None:
        self.has_ids = has_ids
        self.files: TaskFiles = {}
        # Equal payloads become one object, which the task's pickle then has only once.
        self.payloads: dict[_wire.Payload, _wire.Payload] = {}

    def encode_call(self, call: CapturedCall) -> _wire.WireCall:
        definitions = None
        if call.definitions:
            scope, generation, keys, pickled, _ = call.definitions
            payload = self.encode(pickled)
            definitions = _wire.Definitions(scope, generation, keys, payload, call.name)
        return _wire.WireCall(
            body=self.encode(call.body),
            definitions=definitions,
            arguments={key: self.encode(it) for key, it in call.arguments.items()},
            results={key: self.encode_result(it) for key, it in call.futures.items()},
            context=call.context,
            id=call.id if self.has_ids else None,
        )

    def encode(self, pickled: Pickled) -> _wire.Payload:
        def encode_part(part: bytes | CapturedBlob) -> _wire.Part:
            if isinstance(part, bytes):
                return part
            assert part.hash
            return self.add_blob(part.hash, part.size)

        buffers = tuple(map(encode_part, pickled.buffers))
        payload = _wire.Payload(encode_part(pickled.data), buffers)
        return self.payloads.setdefault(payload, payload)

    def encode_result(self, future: Future[Any]) -> _wire.Payload | None:
        if not future.done():
            return None
        value = future._remote_value()

        def encode_part(part: _wire.Part) -> _wire.Part:
            if isinstance(part, bytes):
                return part
            return self.add_blob(*value.outputs.blobs[part])

        buffers = tuple(map(encode_part, value.payload.buffers))
        return _wire.Payload(encode_part(value.payload.data), buffers)

    def add_blob(self, hash: str, size: int) -> str:
        self.files[hash] = blob_entry(hash, size)
        return hash


def describe_reuse(stage: Mapping[str, Any]) -> str:
    """Say how many tasks of a stage are reused, and why the others run."""
    parts = [f"{stage['reused']} of {stage['tasks']} reused"]
    for rerun in stage["reruns"]:
        cause = RERUN_CAUSES.get(rerun["cause"], "to run again")
        detail = f" ({rerun['detail']})" if rerun["detail"] else ""
        parts.append(f"{rerun['tasks']} {cause}{detail}")
    return "; ".join(parts)


def allow_fork_and_join(definition: dict[str, Any], task_count: int) -> None:
    """Add the keys that `swarm.gather` needs to the definition of a dynamic job."""
    task = definition["task"]["call"]
    task["fork_join_tasks"] = task_count
    task["outputs"][_wire.FORK_JOIN_FILE] = {"required": False}
    # A percentage would be relative to the first generation.
    definition["max_failures"] = FAILURES_MAX


def worker_command(options: JobOptions) -> list[str]:
    """Return the worker's command line, with the flags that change what code does."""
    flags = ["-O"] * sys.flags.optimize + ["-b"] * sys.flags.bytes_warning
    for name in INHERITED_X_OPTIONS & sys._xoptions.keys():
        value = sys._xoptions[name]
        flags.append(f"-X{name}" if value is True else f"-X{name}={value}")
    # Variables would disable buffering and bytecode in the children of calls too.
    flags = ["-u", "-B", *sorted(flags), *(f"-W{it}" for it in sys.warnoptions)]
    if options.in_place:
        return _in_place.worker_command(flags)
    return [_environment.interpreter().name, *flags, "-c", WORKER_ENTRY_POINT]


def function_id(call: CapturedCall) -> str:
    """Return what tells a call's function from those of the same name in other programs."""
    script = getattr(sys.modules["__main__"], "__file__", None)
    location = os.path.abspath(script) if isinstance(script, str) else None
    identity = ascii((location, call.name)).encode()
    return hashlib.blake2b(identity, digest_size=8).hexdigest()


def paths_of(calls: Sequence[CapturedCall]) -> set[_paths.CallPaths]:
    """Return the strings of some calls that may name files."""
    paths = set()
    for call in calls:
        paths.add(call.argument_paths)
        paths.update(part.paths for part in call.parts)
        for future in filter(Future.done, call.futures.values()):
            if (value := future._remote_value()).is_small:
                paths.add(_paths.in_arguments([value.load()]))
    return paths - {_paths.NO_PATHS}


def blob_entry(hash: str, size: int) -> dict[str, Any]:
    return {"blob": f"blake3:{hash}", "size": size}


@functools.cache
def caller_id(pid: int) -> str:
    """Return a random id for this process. Caching by `pid` gives forks their own."""
    return uuid.uuid4().hex


def mapping_as_dict(value: Any) -> dict[Any, Any]:
    """Convert a mapping that is not a `dict`, which `json` cannot serialize by itself."""
    if isinstance(value, Mapping):
        return dict(value)
    raise TypeError(f"a job option cannot be of type {type(value).__name__}")


def explain_rejection(error: RequestRejectedError) -> Exception:
    """Describe an invalid job in terms of the options that the user has passed."""
    if not error.diagnostics:
        return error
    options = [option_of_key(it.get("key_path", ())) for it in error.diagnostics]
    messages = [it["message"] for it in error.diagnostics]
    if all(options):
        pairs = zip(options, messages, strict=True)
        return ValueError(
            "\n".join(f"invalid `{name}`: {text}" for name, text in pairs)
        )
    return Error(
        f"the node rejected the calls: {'; '.join(messages)}\n"
        "hint: check that the node and this package have the same version"
    )
