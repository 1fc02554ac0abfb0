"""A replacement for `multiprocessing.Pool`, on top of an `Executor`.

As in the standard library, a chunk of items is one call, one thread reads the inputs of `imap`,
and another runs the callbacks.
"""

from __future__ import annotations

import atexit
import collections
import functools
import itertools
import math
import multiprocessing.context
import os
import sys
import threading
import traceback
import warnings
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sized
from concurrent.futures import CancelledError
from multiprocessing.pool import RemoteTraceback  # type: ignore[attr-defined]
from types import TracebackType
from typing import Any, NoReturn, TypeVar

from . import _node
from ._capture import CapturePass
from ._errors import (
    CallCancelledError,
    Error,
    RemoteError,
    SerializationError,
    WorkerCrashError,
    print_message,
)
from ._executor import Executor
from ._future import Future
from ._map import TASKS_PER_SLOT
from ._pool_results import (
    AsyncResult,
    ChunkOutcome,
    ErrorCallback,
    MapResult,
    ResultIterator,
    ResultReceiver,
)
from ._wire import ChunkCall

T = TypeVar("T")

# The states of a pool, as in `multiprocessing.pool`.
RUN, CLOSE, TERMINATE = "RUN", "CLOSE", "TERMINATE"
# `multiprocessing` splits the input of `map` into this many chunks per process.
CHUNKS_PER_PROCESS = 4
# `imap` stops reading its input while this many calls, or bytes of arguments, are unfinished,
# provided that each slot has two calls.
READ_AHEAD_CALLS_MAX = 5000
READ_AHEAD_BYTES_MAX = 256 << 20

pools: weakref.WeakSet[Pool] = weakref.WeakSet()


class Pool:
    """A `multiprocessing.pool.Pool` whose workers run on all machines of the swarm.

    Args:
        processes: The maximum number of calls that run at once. By default, as many as the
            swarm has slots.
        initializer: A function that each worker process runs before its first call.
        initargs: The arguments of the initializer.
        maxtasksperchild: The number of calls or chunks after which a worker is replaced.
        context: Like ``mp_context`` of `Executor`.
        **options: The options of `Executor`, such as ``memory`` and ``import_main``.

    Raises:
        ValueError: If `processes` or `maxtasksperchild` is not positive.
        TypeError: If the initializer is not callable or cannot be sent.
        Error: If the local node is unavailable.

    Example:
        >>> with swarm.Pool() as pool:
        ...     pool.starmap(pow, [(2, 10), (3, 2)])
        [1024, 9]
    """

    _state = TERMINATE

    def __init__(
        self,
        processes: int | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: Iterable[Any] = (),
        maxtasksperchild: int | None = None,
        context: multiprocessing.context.BaseContext | None = None,
        **options: Any,
    ) -> None:
        if processes is not None and processes < 1:
            raise ValueError("Number of processes must be at least 1")
        if maxtasksperchild is not None and not (
            isinstance(maxtasksperchild, int) and maxtasksperchild > 0
        ):
            raise ValueError("maxtasksperchild must be a positive int or None")
        self._executor = Executor(
            processes,
            context,
            initializer,
            tuple(initargs),
            max_tasks_per_child=maxtasksperchild,
            **options,
        )
        # A local pool starts its workers now, in this directory and with these variables.
        _ = self._executor._capturer.inherited
        self._executor._read_library_settings()
        slots = self._executor._dispatcher.submitter.count_slots()
        # Programs read this attribute.
        self._processes = processes or slots
        # Given `processes`, the chunks are those of a local pool, and so is any state in them.
        self._chunk_count = (
            CHUNKS_PER_PROCESS * processes if processes else TASKS_PER_SLOT * slots
        )
        self._feeder = SerialQueue()
        self._callbacks = SerialQueue()
        self._changed = threading.Condition()
        self._unfinished_calls = 0
        self._unfinished_bytes = 0
        self._results: weakref.WeakSet[AsyncResult[Any]] = weakref.WeakSet()
        self._owner_pid = os.getpid()
        self._state = RUN
        pools.add(self)

    def __repr__(self) -> str:
        return f"<swarm.Pool state={self._state} pool_size={self._processes}>"

    def __reduce__(self) -> NoReturn:
        raise NotImplementedError(
            "pool objects cannot be passed between processes or pickled"
        )

    def __del__(self, warn: Callable[..., None] = warnings.warn) -> None:
        if self._state == RUN:
            warn(
                f"unclosed running multiprocessing pool {self!r}",
                ResourceWarning,
                source=self,
            )

    def __enter__(self) -> Pool:
        self._check_running()
        return self

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        exc_val: BaseException | None,
        exc_tb: TracebackType | None,
    ) -> None:
        if exc_type is None:
            self.terminate()
        else:
            self._cancel()

    def apply(
        self,
        func: Callable[..., T],
        args: Iterable[Any] = (),
        kwds: Mapping[str, Any] | None = None,
    ) -> T:
        """Call a function in a worker, and wait for it.

        Args:
            func: The function to call.
            args: Its positional arguments.
            kwds: Its keyword arguments.

        Returns:
            The function's return value. Its exception is raised again.
        """
        return self.apply_async(func, args, kwds).get()

    def apply_async(
        self,
        func: Callable[..., T],
        args: Iterable[Any] = (),
        kwds: Mapping[str, Any] | None = None,
        callback: Callable[[T], object] | None = None,
        error_callback: ErrorCallback | None = None,
    ) -> AsyncResult[T]:
        """Like `apply`, without waiting.

        Args:
            func: The function to call.
            args: Its positional arguments.
            kwds: Its keyword arguments.
            callback: Gets the return value. All callbacks of a pool run on one thread.
            error_callback: Gets the exception.

        Returns:
            An object with the methods ``get``, ``wait``, ``ready`` and ``successful``.
        """
        self._check_running()
        result = AsyncResult(callback, error_callback)
        self._results.add(result)
        capture_pass = self._executor._capturer.start_pass()
        self._submit(result, 0, capture_pass, func, args, kwds or {})
        return result

    def map(
        self,
        func: Callable[[Any], T],
        iterable: Iterable[Any],
        chunksize: int | None = None,
    ) -> list[T]:
        """Apply a function to every item, and wait for all calls.

        Args:
            func: The function to call.
            iterable: The items.
            chunksize: The number of items that are sent and run together.

        Returns:
            The return values in input order. If calls raise, so does this method.
        """
        return self.map_async(func, iterable, chunksize).get()

    def map_async(
        self,
        func: Callable[[Any], T],
        iterable: Iterable[Any],
        chunksize: int | None = None,
        callback: Callable[[list[T]], object] | None = None,
        error_callback: ErrorCallback | None = None,
    ) -> AsyncResult[list[T]]:
        """Like `map`, without waiting.

        Args:
            func: The function to call.
            iterable: The items.
            chunksize: The number of items that are sent and run together.
            callback: Gets the list of return values.
            error_callback: Gets the first exception.

        Returns:
            An object like that of `apply_async`.
        """
        result = MapResult(callback, error_callback)
        self._map(result, ChunkCall(func, unpacks=False), iterable, chunksize)
        return result

    def starmap(
        self,
        func: Callable[..., T],
        iterable: Iterable[Iterable[Any]],
        chunksize: int | None = None,
    ) -> list[T]:
        """Like `map`, where each item holds the arguments of a call.

        Args:
            func: The function to call.
            iterable: The arguments of each call.
            chunksize: The number of items that are sent and run together.

        Returns:
            The return values in input order.
        """
        return self.starmap_async(func, iterable, chunksize).get()

    def starmap_async(
        self,
        func: Callable[..., T],
        iterable: Iterable[Iterable[Any]],
        chunksize: int | None = None,
        callback: Callable[[list[T]], object] | None = None,
        error_callback: ErrorCallback | None = None,
    ) -> AsyncResult[list[T]]:
        """Like `starmap`, without waiting.

        Args:
            func: The function to call.
            iterable: The arguments of each call.
            chunksize: The number of items that are sent and run together.
            callback: Gets the list of return values.
            error_callback: Gets the first exception.

        Returns:
            An object like that of `apply_async`.
        """
        result = MapResult(callback, error_callback)
        self._map(result, ChunkCall(func, unpacks=True), iterable, chunksize)
        return result

    def imap(
        self, func: Callable[[Any], T], iterable: Iterable[Any], chunksize: int = 1
    ) -> Iterator[T]:
        """Like `map`, but read the items in the background, and yield results as they arrive.

        Args:
            func: The function to call.
            iterable: The items, which may be endless.
            chunksize: The number of items that are sent and run together.

        Returns:
            An iterator over the return values in input order. With a `chunksize` of 1, it has
            a method ``next(timeout)``, and continues after a call's exception.
        """
        return self._imap(ResultIterator(is_ordered=True), func, iterable, chunksize)

    def imap_unordered(
        self, func: Callable[[Any], T], iterable: Iterable[Any], chunksize: int = 1
    ) -> Iterator[T]:
        """Like `imap`, in order of completion.

        Args:
            func: The function to call.
            iterable: The items, which may be endless.
            chunksize: The number of items that are sent and run together.

        Returns:
            An iterator over the return values.
        """
        return self._imap(ResultIterator(is_ordered=False), func, iterable, chunksize)

    def close(self) -> None:
        """Stop accepting calls. Those that were submitted still run."""
        if self._state == RUN:
            self._state = CLOSE
            self._feeder.add(functools.partial(self._executor.shutdown, wait=False))

    def terminate(self) -> None:
        """Cancel the waiting calls, and kill the running ones. Leaving ``with`` does this.

        The files that those calls have written so far are discarded.
        """
        self._warn_about_unfinished()
        self._cancel()

    def _cancel(self) -> None:
        with self._changed:
            self._state = TERMINATE
            self._changed.notify_all()
        self._executor.cancel()

    def join(self) -> None:
        """Wait until all calls and callbacks have finished.

        Raises:
            ValueError: If neither `close` nor `terminate` has been called.
        """
        if self._state == RUN:
            raise ValueError("Pool is still running")
        if self._state == CLOSE:
            self._feeder.wait()
        with self._changed:
            self._changed.wait_for(lambda: self._unfinished_calls == 0)

    def _check_running(self) -> None:
        if self._state != RUN:
            raise ValueError("Pool not running")

    def _map(
        self,
        result: MapResult[Any],
        function: ChunkCall,
        iterable: Iterable[Any],
        chunksize: int | None,
    ) -> None:
        self._check_running()
        items = iterable if isinstance(iterable, Sized) else list(iterable)
        if chunksize is None or not len(items):
            chunksize = max(1, math.ceil(len(items) / self._chunk_count))
        check_chunksize(chunksize)
        self._results.add(result)
        capture_pass = self._executor._capturer.start_pass()
        self._feed(result, capture_pass, function, items, chunksize, is_lazy=False)

    def _imap(
        self,
        result: ResultIterator[Any],
        func: Callable[[Any], Any],
        iterable: Iterable[Any],
        chunksize: int,
    ) -> Iterator[Any]:
        self._check_running()
        check_chunksize(chunksize)
        function = func if chunksize == 1 else ChunkCall(func, unpacks=False)
        capture_pass = self._executor._capturer.start_pass()
        capture_pass.capture_definitions(function)
        self._feeder.add(
            functools.partial(
                self._feed,
                result,
                capture_pass,
                function,
                iterable,
                chunksize,
                is_lazy=True,
            )
        )
        return result if chunksize == 1 else (it for chunk in result for it in chunk)

    def _feed(
        self,
        receiver: ResultReceiver,
        capture_pass: CapturePass,
        function: Callable[..., Any],
        items: Iterable[Any],
        chunksize: int,
        *,
        is_lazy: bool,
    ) -> None:
        """Submit a call for each chunk. An exception of the input takes the place of one."""
        count = 0
        try:
            remaining = (item for (item,) in capture_pass.zip([items]))
            while chunk := tuple(itertools.islice(remaining, chunksize)):
                self._submit(receiver, count, capture_pass, function, chunk, {})
                count += 1
                if is_lazy:
                    self._wait_for_room()
                if self._state == TERMINATE:
                    raise CallCancelledError("the pool was terminated")
        except Exception as error:
            self._add_unfinished(0)
            self._callbacks.add(
                functools.partial(self._deliver, receiver, count, error, 0)
            )
            count += 1
        if count:
            self._add_unfinished(0)
            self._callbacks.add(
                functools.partial(self._announce_count, receiver, count)
            )
        else:
            receiver.set_count(0)

    def _submit(
        self,
        receiver: ResultReceiver,
        index: int,
        capture_pass: CapturePass,
        function: Callable[..., Any],
        args: Iterable[Any],
        kwargs: Mapping[str, Any],
    ) -> None:
        outcome: Future[Any] | Exception
        size = 0
        try:
            call = capture_pass.capture(function, tuple(args), kwargs)
            outcome = Future(call.name, self.terminate)
            self._executor._enqueue(call, outcome)
            size = call.argument_bytes
        except Exception as error:
            outcome = error
        self._add_unfinished(size)
        deliver = functools.partial(self._deliver, receiver, index, outcome, size)
        if isinstance(outcome, Future):
            outcome._when_done(functools.partial(self._callbacks.add, deliver))
        else:
            self._callbacks.add(deliver)

    def _deliver(
        self,
        receiver: ResultReceiver,
        index: int,
        source: Future[Any] | Exception,
        size: int,
    ) -> None:
        try:
            if self._state == TERMINATE:
                read_error(source)
                receiver.abandon(CallCancelledError("the pool was terminated"))
            else:
                receiver.receive(index, read_outcome(source))
        finally:
            self._remove_unfinished(size)

    def _announce_count(self, receiver: ResultReceiver, count: int) -> None:
        try:
            receiver.set_count(count)
        finally:
            self._remove_unfinished(0)

    def _add_unfinished(self, size: int) -> None:
        with self._changed:
            self._unfinished_calls += 1
            self._unfinished_bytes += size

    def _remove_unfinished(self, size: int) -> None:
        with self._changed:
            self._unfinished_calls -= 1
            self._unfinished_bytes -= size
            self._changed.notify_all()

    def _wait_for_room(self) -> None:
        def has_room() -> bool:
            is_starving = self._unfinished_calls < 2 * self._processes
            is_within_limits = (
                self._unfinished_calls < READ_AHEAD_CALLS_MAX
                and self._unfinished_bytes < READ_AHEAD_BYTES_MAX
            )
            return is_starving or is_within_limits or self._state == TERMINATE

        with self._changed:
            self._changed.wait_for(has_room)

    def _warn_about_unfinished(self) -> None:
        """Report calls that a local pool, which starts them sooner, might have finished."""
        count = sum(not result.ready() for result in list(self._results))
        if count and self._state != TERMINATE:
            print_message(
                f"warning: the pool is terminated with unfinished calls ({count} `_async` "
                "results), whose files are discarded\nhint: to wait for them, call `pool.close()` and `pool.join()`"
            )


class SerialQueue:
    """Runs functions one after the other, on a thread that exists only while there are any."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._functions: collections.deque[Callable[[], object]] = collections.deque()
        self._is_running = False

    def add(self, function: Callable[[], object]) -> None:
        with self._changed:
            self._functions.append(function)
            must_start, self._is_running = not self._is_running, True
        if must_start and not _node.start_thread(self._run):
            self._run()

    def wait(self) -> None:
        with self._changed:
            self._changed.wait_for(lambda: not self._is_running)

    def _run(self) -> None:
        while self._has_next():
            try:
                self._functions.popleft()()
            except BaseException:
                traceback.print_exc()

    def _has_next(self) -> bool:
        with self._changed:
            self._is_running = bool(self._functions)
            self._changed.notify_all()
            return self._is_running


def check_chunksize(chunksize: int) -> None:
    if chunksize < 1:
        raise ValueError(f"Chunksize must be 1+, not {chunksize}")


def read_error(source: Future[Any] | Exception) -> BaseException | None:
    try:
        return source._error() if isinstance(source, Future) else source
    except CancelledError:
        return CallCancelledError("the call was cancelled")


def read_outcome(source: Future[Any] | Exception) -> ChunkOutcome:
    """Return the value of a call, or its exception in the form that a local pool gives it."""
    error = read_error(source)
    if error is None and isinstance(source, Future):
        try:
            return ChunkOutcome(source._remote_value().load(), None)
        except Error as failure:
            return ChunkOutcome(None, failure)
    assert error
    if type(error.__cause__) is RemoteError:
        error.__cause__ = RemoteTraceback(str(error.__cause__))
    if not isinstance(error, Exception):
        # A local pool would hang. Raising `SystemExit` here would end the program quietly.
        crash = WorkerCrashError(
            f"a call ended its worker with {error!r}\nhint: raise an ordinary exception instead"
        )
        crash.__cause__ = error.__cause__
        return ChunkOutcome(None, crash)
    cause = error.__context__ if type(error) is SerializationError else None
    if isinstance(cause, RuntimeError) and error is source:
        # An object's own `__reduce__` has raised, which programs may catch.
        cause.__cause__, error.__context__ = error, None
        return ChunkOutcome(None, cause)
    return ChunkOutcome(None, error)


@atexit.register
def terminate_pools() -> None:
    """End all pools, as `multiprocessing` does. An executor would wait for its calls."""
    for pool in list(pools):
        if pool._owner_pid == os.getpid():
            if not hasattr(sys, "last_value"):
                pool._warn_about_unfinished()
            pool._cancel()
            _node.state.unfinished.discard(pool._executor._dispatcher)


def cpu_count() -> int:
    """Return how many calls the swarm can run at once, like `multiprocessing.cpu_count`.

    Returns:
        The number of slots of the nodes that are alive.

    Example:
        >>> swarm.cpu_count() >= 1
        True
    """
    return max(1, _node.connect().client.count_slots())
