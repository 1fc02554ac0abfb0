"""`swarm.map`: all calls of one function, submitted as one job."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, TypeVar

from . import _job, _node, _progress, _reuse, _settings, _wire
from ._capture import CallCapturer, CapturedCall, is_inert
from ._client import Submission
from ._dispatch import dependency_error
from ._errors import Error, warn_once
from ._job import Job, ResultCollector
from ._options import JobOptions, ShipPolicy, StrPath
from ._submit import JobSubmitter
from ._workspace import InheritedState

T = TypeVar("T")

# The default chunk size aims for this many tasks per slot. A small job then has one call
# per task, so a slow call delays no other. Each task has about 4 ms of overhead.
TASKS_PER_SLOT = 32


def map(
    function: Callable[..., T],
    /,
    *iterables: Iterable[Any],
    chunksize: int | None = None,
    detach: bool = False,
    dynamic: bool = False,
    reuse: bool = False,
    progress: bool | None = None,
    max_workers: int | None = None,
    timeout: float | str | None = None,
    memory: int | str | None = None,
    cpus: int | None = None,
    gpus: int | None = None,
    resources: Mapping[str, int] | None = None,
    where: str | Sequence[str] | Mapping[str, Any] | None = None,
    include: Sequence[StrPath] = (),
    exclude: Sequence[str] = (),
    without: Sequence[StrPath] = (),
    import_main: bool = True,
    trace: bool = True,
    in_place: bool = False,
    models: Sequence[str] = (),
    packages: Sequence[str] = (),
    with_: Sequence[StrPath] = (),
    ship: ShipPolicy = "auto",
    env: Mapping[str, str] | None = None,
    secrets: Sequence[str] = (),
    network: bool = False,
    offline: bool = False,
    folders: Sequence[StrPath] = (),
    name: str | None = None,
    labels: Mapping[str, str] | None = None,
    priority: int | None = None,
    keep: str | None = None,
) -> Job[T]:
    """Apply a function to every item, in parallel on the machines of the swarm.

    The function is sent with the variables, modules and packages that it uses, and with
    this Python interpreter. All calls are submitted as one job before this function
    returns. Your program waits for them before it exits, unless it fails or is interrupted,
    which cancels them.

    Args:
        function: The function to call.
        *iterables: One per positional parameter, as for the built-in `map`. For an endless
            input, use `Executor.map` with ``buffersize``.
        chunksize: The number of calls per task. By default, there are 32 tasks per slot.
        detach: Keep the job running if this process exits or is interrupted. `swarm.job`
            gets its results later.
        dynamic: Allow calls to use `swarm.gather` and `swarm.spawn`.
        reuse: Take the results of unchanged calls from recent jobs of the same name that
            also had this option. By default, each call is then a task of its own.
        progress: Whether to show a progress bar while you wait for results. By default,
            there is one on a terminal and in a notebook if tqdm is installed.
        max_workers: The maximum number of calls that run at once. Unlimited by default.
        timeout: The time limit of each call, in seconds or as in ``"2h"``. A call that
            exceeds it fails with `CallTimeoutError`.
        memory: The memory limit of each worker, in bytes or as in ``"4GiB"``. By default,
            a worker may use what its node offers.
        cpus: The slots that each call reserves, which is also its ``OMP_NUM_THREADS`` unless
            you set that variable.
        gpus: The GPUs that each call reserves.
        resources: Other resources that each call reserves, such as ``{"licence": 1}``.
        where: Conditions that a node must meet, such as ``"arch = x86_64"``, or a table
            like the ``where`` of a job file.
        include: Files and directories to send, besides those that the calls name and the
            small files of the working directory.
        exclude: Patterns, as in ``.gitignore``, for files to send only if they are arguments.
        without: Paths of this machine that calls need not find.
        import_main: Have workers import your script if it has an ``if __name__ == "__main__"``
            block, as with `spawn`. Otherwise they get its functions by value.
        trace: Check which paths the calls look for. Without that, debuggers work in a call, but
            it can miss one of your files unnoticed.
        in_place: Run the calls directly in the working directory, with this interpreter, on
            the nodes that share both. Nothing is sent, and nothing can be undone.
        models: Models in this machine's Hugging Face cache to send, by their names.
        packages: Modules to send in addition to the detected ones.
        with_: Programs that the function starts, and paths of libraries and other software
            that it needs. They are sent too.
        ship: When to send system software to nodes with other installed software:
            ``"auto"`` (up to 2 GB), ``"always"`` or ``"never"``.
        env: Environment variables to set. They are stored with the job.
        secrets: Secrets to expose in ``os.environ``. Calls run only on nodes that have them.
        network: Give calls network access. They run only on nodes that allow it.
        offline: Accept the result of a call that tries to use the network and carries on.
        folders: Shared directories of the nodes that calls can access.
        name: The job's name in ``swarm ls``. By default, that of the function.
        labels: Labels for ``swarm ls --label``.
        priority: From -100 to 100. Jobs with a higher priority run first.
        keep: How long the swarm retains the results, such as ``"7d"``. By default, it
            may release them once this process no longer refers to them, unless the job is
            detached or has failed calls.

    Returns:
        The submitted job. Iterate over it to get the return values in input order.

    Raises:
        SerializationError: If the function or an argument cannot be sent.
        WorkspaceError: If a file cannot be sent.
        ValueError: If an option is invalid.
        Error: If the environment cannot be packed, or the node rejects the job or is
            unavailable.

    Example:
        >>> list(swarm.map(pow, [2, 3, 4], [10, 2, 1]))
        [1024, 9, 4]
    """
    options = JobOptions.from_arguments(locals())
    if not iterables:
        raise TypeError("swarm.map() needs at least one iterable")
    if chunksize is not None and chunksize < 1:
        raise ValueError("chunksize must be >= 1")
    if reuse and not trace:
        raise ValueError("`reuse` needs `trace`, which tells what a result depends on")
    if reuse and (dynamic or network or folders):
        raise ValueError(
            "`reuse` cannot be combined with `dynamic`, `network` or `folders`, because "
            "it could not tell whether a result is still valid"
        )
    if in_place and (detach or dynamic or reuse):
        raise ValueError(
            "`in_place` cannot be combined with `detach`, `dynamic` or `reuse`"
        )
    _progress.is_enabled(progress)
    connection = _node.connect()
    if detach and connection.is_temporary:
        raise Error(
            "a job cannot be detached, because no node is running that would keep it\n"
            "hint: run `swarm start` to start a node"
        )
    would_fork = _settings.would_fork(None)
    capturer = CallCapturer(
        connection.pool,
        options.main_script(),
        shares_caches=True,
        would_fork=would_fork,
    )
    capture_pass = capturer.start_pass()
    settings = _settings.read_all() if would_fork else {}
    keys = _reuse.CallKeys(function, options, settings) if reuse else None
    runs_user_code = not all(is_inert(iterable) for iterable in iterables)
    calls = []
    for args in capture_pass.zip(iterables):
        key = keys.key(args, may_have_changed=runs_user_code) if keys else None
        calls.append(capture_pass.capture(function, args, {}))
        if keys and key:
            calls[-1].reuse_key = keys.with_variables(key, calls[-1])
    submitter = JobSubmitter(
        connection,
        options,
        dynamic=dynamic,
        detach=detach,
        reuse=reuse,
        would_fork=would_fork,
        library_settings=settings,
    )
    # A batch is reused only as a whole, and an added item would shift all later ones.
    chunksize = chunksize or (1 if reuse else None)
    return submit_job(submitter, calls, chunksize, progress=progress)


def submit_job(
    submitter: JobSubmitter,
    calls: Sequence[CapturedCall],
    chunksize: int | None = None,
    *,
    progress: bool | None = None,
) -> Job[Any]:
    """Submit calls as one job, and start collecting its results."""
    collector = ResultCollector(
        len(calls),
        submitter,
        is_dynamic=submitter.dynamic,
        is_detached=submitter.detach,
    )
    if not calls:
        return Job("", collector)
    for call in calls:
        if (error := dependency_error(call)) is not None:
            raise error
    task_count = TASKS_PER_SLOT * submitter.count_slots()
    calls_per_task = chunksize or math.ceil(len(calls) / task_count)
    batches = _job.split_into_batches(len(calls), calls_per_task, calls)
    labels = {
        _job.FORMAT_LABEL: _wire.FORMAT_VERSION,
        _job.CALLS_LABEL: str(len(calls)),
        _job.CALLS_PER_TASK_LABEL: str(calls_per_task),
    }
    submission = Submission(submitter.connection.client)
    try:
        prepared = submitter.prepare(
            [batch.calls for batch in batches],
            labels=labels,
            fork_join_tasks=task_count,
            max_parallel=submitter.options.max_workers,
        )
        remote_job = submitter.post(prepared, submission)
        collector.follow(remote_job, batches)
        if submitter.detach:
            warn_if_not_replicated(submitter.connection, remote_job.id)
    except KeyboardInterrupt:
        # Even a detached job, since the caller never learns its id.
        collector.is_read = True
        submission.cancel()
        raise
    return Job(remote_job.id, collector, progress)


def warn_if_not_replicated(connection: _node.Connection, job_id: str) -> None:
    """Warn if the swarm has other nodes, but none of them has the job."""
    client = connection.client
    nodes = client.list_nodes()
    if sum(node["state"] != "left" for node in nodes) < 2:
        return
    # Older nodes do not report replicas.
    data = client.retry(lambda: client.get(f"/v1/jobs/{job_id}/data"))
    if data.get("has_replica") is False:
        warn_once(
            f"no other node is reachable, so {job_id} is stored only on this machine"
        )


def capture_call(
    function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> CapturedCall:
    """Capture a `swarm.call` outside of a worker."""
    capturer = capturer_for_calls(_node.connect())
    call = capturer.start_pass().capture(function, args, kwargs)
    call.inherited = InheritedState.current()  # the capturer has that of its first call
    return call


@functools.lru_cache(maxsize=1)
def capturer_for_calls(connection: _node.Connection) -> CallCapturer:
    """Return one capturer for all of `swarm.call`, so that workers share their definitions."""
    return CallCapturer(connection.pool, JobOptions().main_script(), shares_caches=True)


def run_calls(
    calls: Sequence[CapturedCall],
) -> Iterator[tuple[Any, BaseException | None]]:
    """Run a `swarm.gather` outside of a worker. Yields each call's value or exception."""
    submitter = JobSubmitter(_node.connect(), JobOptions(), dynamic=True)
    results = {it.index: it for it in submit_job(submitter, calls).as_completed()}
    spawned = [it for index, it in results.items() if index >= len(calls)]
    # Nobody receives the results of spawned calls, but their failures must not go unnoticed.
    for result in spawned:
        if result.error is not None:
            raise result.error
    for index in range(len(calls)):
        error = results[index].error
        yield (results[index].value if error is None else None), error
