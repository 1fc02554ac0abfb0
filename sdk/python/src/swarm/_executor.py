"""A `concurrent.futures` executor for the swarm.

See also: `_dispatch` decides when calls are sent, and in which batches.
"""

from __future__ import annotations

import collections
import itertools
import multiprocessing.context
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent import futures
from types import BuiltinFunctionType, FunctionType, TracebackType
from typing import Any, Generic, TypeVar

from . import _node, _settings
from ._capture import CallCapturer, CapturedCall, CapturePass
from ._dispatch import BATCH_SECONDS_MAX, Dispatcher, QueuedCall, dependency_error
from ._errors import SerializationError
from ._future import Future
from ._options import JobOptions, ShipPolicy, StrPath
from ._own_modules import is_global
from ._shared_objects import SharedObjects
from ._submit import JobSubmitter
from ._wire import ChunkCall, function_name

T = TypeVar("T")

STATELESS_CALLABLES = (BuiltinFunctionType, FunctionType, type)

# Dask keeps this many calls per slot in flight.
DASK_CALLS_PER_SLOT = 8


class Executor(futures.Executor):
    """A `concurrent.futures.Executor` that runs calls on all machines of the swarm.

    It replaces a `concurrent.futures.ProcessPoolExecutor`. Calls wait in this process,
    where they can be cancelled, until the swarm has room for them. Ctrl-C cancels those, and
    kills the running ones.

    The keyword arguments from ``timeout`` on are those of `swarm.map`, and apply to each call.

    Args:
        max_workers: The maximum number of calls that run at once. Unlimited by default.
        mp_context: Its start method decides whether calls get the variables of your modules and
            the settings of libraries, as with ``"fork"``.
        initializer: A function that each worker process runs before its first call. If it
            raises, all calls fail with `concurrent.futures.process.BrokenProcessPool`.
        initargs: The arguments of the initializer.
        max_tasks_per_child: The number of calls after which a worker process is replaced.
        timeout: The time limit of each call.
        memory: The memory limit of each worker.
        cpus: The slots that each call reserves.
        gpus: The GPUs that each call reserves.
        resources: Other resources that each call reserves.
        where: Conditions that a node must meet.
        include: Files and directories to send in addition to the detected ones.
        exclude: Patterns for files to send only if they are arguments.
        without: Paths of this machine that calls need not find.
        import_main: Have workers import your script if it has an ``if __name__ == "__main__"``
            block, as with `spawn`. Otherwise they get its functions by value.
        trace: Check which paths the calls look for. Without that, debuggers work in a call, but
            it can miss one of your files unnoticed.
        in_place: Run the calls directly in the working directory, with this interpreter, on
            the nodes that share both. Nothing is sent, and nothing can be undone.
        models: Models in this machine's Hugging Face cache to send.
        packages: Modules to send in addition to the detected ones.
        with_: Programs and other software to send.
        ship: When to send system software.
        env: Environment variables to set.
        secrets: Secrets to expose in ``os.environ``.
        network: Give calls network access.
        offline: Accept the result of a call that tries to use the network and carries on.
        folders: Shared directories of the nodes that calls can access.
        name: The name of the executor's jobs.
        labels: The labels of its jobs.
        priority: The priority of its jobs.
        keep: How long the swarm retains the results.

    Raises:
        ValueError: If `max_workers`, `max_tasks_per_child` or `timeout` is not positive.
        TypeError: If the initializer is not callable or cannot be sent.
        Error: If the local node is unavailable.

    Example:
        >>> with swarm.Executor() as pool:
        ...     pool.submit(divmod, 17, 5).result()
        (3, 2)
    """

    def __init__(
        self,
        max_workers: int | None = None,
        mp_context: multiprocessing.context.BaseContext | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: Sequence[Any] = (),
        *,
        max_tasks_per_child: int | None = None,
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
    ) -> None:
        options = JobOptions.from_arguments(locals())
        check_pool_arguments(initializer, max_tasks_per_child)
        if dask := sys.modules.get("dask"):
            # The default shuffle uses a local directory, which other machines lack.
            dask.config.set({"dataframe.shuffle.method": "tasks"})
        connection = _node.connect()
        would_fork = _settings.would_fork(mp_context)
        script = options.main_script()
        shared = SharedObjects(connection, imports_script=script is not None)
        self._capturer = CallCapturer(
            connection.pool,
            script,
            shared_objects=shared,
            would_fork=would_fork,
            inherits_state=would_fork,
        )
        submitter = JobSubmitter(
            connection,
            options,
            batch_seconds_max=BATCH_SECONDS_MAX,
            calls_per_process_max=max_tasks_per_child,
            has_own_workers=True,
            would_fork=would_fork,
            is_new_pool=False,
            shared_objects=shared,
        )
        # At exit, calls may still be running.
        weakref.finalize(submitter, shared.close).atexit = False
        if initializer is not None:
            # Its own capturer leaves the directory and variables to be read at the first call.
            capturer = CallCapturer(
                connection.pool,
                script,
                inherits_state=would_fork,
                shared_objects=shared,
            )
            capturer.copies_thread_locks = would_fork
            initializer_pass = capturer.start_pass()
            submitter.initializer = initializer_pass.capture(initializer, initargs, {})
            if (error := dependency_error(submitter.initializer)) is not None:
                raise error
        self._dispatcher = Dispatcher(submitter)
        slots = submitter.count_slots()
        # Dask reads this attribute to decide how many calls to keep in flight.
        self._max_workers = max_workers or DASK_CALLS_PER_SLOT * slots
        self._shutdown_lock = threading.RLock()
        self._is_shut_down = False
        self._has_read_settings = False

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        exc_val: BaseException | None,
        exc_tb: TracebackType | None,
    ) -> None:
        if isinstance(exc_val, KeyboardInterrupt):
            self.cancel()
        else:
            self.shutdown()

    def submit(self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        """Schedule ``fn(*args, **kwargs)``.

        The function and its arguments are captured now, so later changes to them do not
        affect the call.

        Args:
            fn: The function to call.
            *args: Its positional arguments. A `Future` stands for its result.
            **kwargs: Its keyword arguments.

        Returns:
            The call's future. It fails with `SerializationError` if the function or an
            argument cannot be sent.

        Raises:
            RuntimeError: If the executor has been shut down.
            concurrent.futures.process.BrokenProcessPool: If the initializer has raised.
        """
        self._check_usable()
        return self._submit(self._capturer.start_pass(), fn, args, kwargs)

    def map(
        self,
        fn: Callable[..., T],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int = 1,
        buffersize: int | None = None,
    ) -> Iterator[T]:
        """Apply a function to every item.

        Args:
            fn: The function to call.
            *iterables: One per positional parameter, as for the built-in `map`.
            timeout: Seconds from now after which the iterator stops waiting for results.
            chunksize: The number of consecutive calls that share a copy of `fn`, if that is a bound
                method or another object with state. Short calls are batched automatically.
            buffersize: Read the input lazily, at most this many items ahead of the results
                that you have taken. By default, it is read now.

        Returns:
            An iterator over the return values, in input order. It raises what a call has
            raised, or `concurrent.futures.TimeoutError`. Closing it cancels the waiting calls.

        Raises:
            ValueError: If `chunksize` or `buffersize` is not positive.
            RuntimeError: If the executor has been shut down.

        Example:
            >>> import itertools
            >>> with swarm.Executor() as pool:
            ...     powers = pool.map(pow, itertools.repeat(2), itertools.count(), buffersize=8)
            ...     next(power for power in powers if power > 1000)
            1024
        """
        if chunksize < 1:
            raise ValueError("chunksize must be >= 1.")
        if buffersize is not None and buffersize < 1:
            raise ValueError("buffersize must be None or > 0")
        deadline = None if timeout is None else time.monotonic() + timeout
        self._check_usable()
        is_chunked = chunksize > 1 and not isinstance(fn, STATELESS_CALLABLES)
        function = ChunkCall(fn, unpacks=True) if is_chunked else fn
        size = chunksize if is_chunked else None
        feeder = MapFeeder[Any](self, function, iterables, size)
        # A generator that is read later would see later values of its variables than with a pool.
        feeder.feed(buffersize)
        results = feeder.results(deadline)
        return flatten(results) if is_chunked else results

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Stop accepting calls.

        Args:
            wait: Whether to block until all calls have finished. Otherwise, your program
                waits for them before it exits.
            cancel_futures: Whether to cancel the calls that have not started.
        """
        try:
            with self._shutdown_lock:
                self._is_shut_down = True
            self._dispatcher.submitter.workers.close()
            if cancel_futures:
                self._dispatcher.cancel_waiting(is_final=True)
            if wait:
                self._dispatcher.wait()
                self._dispatcher.held_slots.release()
        except KeyboardInterrupt:
            self.cancel()
            raise

    def terminate_workers(self) -> None:
        """Like `cancel`. `ProcessPoolExecutor` has this method from Python 3.14."""
        self.cancel()

    def kill_workers(self) -> None:
        """Like `cancel`. `ProcessPoolExecutor` has this method from Python 3.14."""
        self.cancel()

    def cancel(self) -> None:
        """Shut down without waiting, cancel the waiting calls, and kill the running ones.

        The futures of the running calls fail with `CallCancelledError`.
        """
        with self._shutdown_lock:
            self._is_shut_down = True
        self._dispatcher.submitter.workers.close()
        self._dispatcher.cancel()

    def _check_usable(self) -> None:
        if self._dispatcher.broken:
            raise self._dispatcher.broken
        if self._is_shut_down:
            raise RuntimeError("cannot schedule new futures after shutdown")
        if _node.state.is_exiting:
            raise RuntimeError("cannot schedule new futures after interpreter shutdown")

    def _submit(
        self,
        capture_pass: CapturePass,
        function: Callable[..., T],
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
    ) -> Future[T]:
        future: Future[T] = Future(function_name(function), self._dispatcher.cancel)
        if isinstance(function, FunctionType) and not is_global(function):
            # Only loky can run a lambda or a closure, and it gives each call a fresh copy.
            self._capturer.generation += 1
        try:
            call = capture_pass.capture(function, args, kwargs)
        except SerializationError as error:
            future.set_exception(error)
        else:
            self._enqueue(call, future)
        return future

    def _enqueue(self, call: CapturedCall, future: Future[Any]) -> None:
        with self._shutdown_lock:
            self._check_usable()
            self._read_library_settings()
            self._dispatcher.add(QueuedCall(call, future))

    def _read_library_settings(self) -> None:
        """Read what workers inherit, the first time. That is when a local pool would fork."""
        submitter = self._dispatcher.submitter
        if submitter.would_fork and not self._has_read_settings:
            self._has_read_settings = True
            submitter.library_settings = _settings.read_all()


class MapFeeder(Generic[T]):
    """Submits the calls of one `Executor.map` as its results are taken."""

    def __init__(
        self,
        executor: Executor,
        function: Callable[..., T],
        iterables: Sequence[Iterable[Any]],
        chunksize: int | None,
    ) -> None:
        self.executor = executor
        self.function = function
        self.capture_pass = executor._capturer.start_pass()
        items = self.capture_pass.zip(iterables)
        chunks = iter(lambda: tuple(itertools.islice(items, chunksize)), ())
        self.arguments = chunks if chunksize else items
        self.futures: collections.deque[Future[T]] = collections.deque()
        self.is_exhausted = False

    def feed(self, count: int | None) -> None:
        """Submit this many more calls, or all that remain."""
        queued_before = len(self.futures)
        for args in itertools.islice(self.arguments, count):
            future = self.executor._submit(self.capture_pass, self.function, args, {})
            self.futures.append(future)
        self.is_exhausted = len(self.futures) - queued_before != count
        # User code runs before the next time.
        self.capture_pass.forget_arguments()

    def results(self, deadline: float | None) -> Iterator[T]:
        try:
            while self.futures:
                timeout = None if deadline is None else deadline - time.monotonic()
                # Only the caller may keep the value alive, so no variable refers to it.
                values = [self.futures[0].result(timeout)]
                self.futures.popleft()
                if not self.is_exhausted:
                    self.feed(1)
                yield values.pop()
        finally:
            for future in self.futures:
                future.cancel()


def flatten(chunks: Iterator[list[T]]) -> Iterator[T]:
    """Yield the values of all chunks. Closing it closes them."""
    for chunk in chunks:
        yield from chunk


def check_pool_arguments(initializer: object, max_tasks_per_child: object) -> None:
    if initializer is not None and not callable(initializer):
        raise TypeError("initializer must be a callable")
    if max_tasks_per_child is not None:
        if not isinstance(max_tasks_per_child, int):
            raise TypeError("max_tasks_per_child must be an integer")
        if max_tasks_per_child <= 0:
            raise ValueError("max_tasks_per_child must be >= 1")
