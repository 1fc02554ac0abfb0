"""The objects through which a `Pool` returns results, like those of `multiprocessing.pool`.

Invariant: a pool calls the methods of `ResultReceiver` on one thread at a time.
"""

from __future__ import annotations

import collections
import itertools
import multiprocessing
import threading
from collections.abc import Callable
from typing import Any, Generic, NamedTuple, Protocol, TypeVar

from . import _node
from ._errors import Error

T = TypeVar("T")
ErrorCallback = Callable[[BaseException], object]


class ChunkOutcome(NamedTuple):
    """The value or the exception of one call."""

    value: Any
    error: BaseException | None

    def unwrap(self) -> Any:
        """Return the value, or raise the exception."""
        if self.error is None:
            return self.value
        raise self.error


class ResultReceiver(Protocol):
    """Gets the outcomes of the calls of one method of a pool."""

    def receive(self, index: int, outcome: ChunkOutcome) -> None:
        """Take the outcome of the call at a position."""

    def set_count(self, count: int) -> None:
        """Learn how many calls there are."""

    def abandon(self, error: Error) -> None:
        """Fail whoever waits for more, without callbacks. A local pool would hang."""


class AsyncResult(Generic[T]):
    """The eventual result of `Pool.apply_async`."""

    def __init__(
        self,
        callback: Callable[[T], object] | None,
        error_callback: ErrorCallback | None,
    ) -> None:
        self._callback = callback
        self._error_callback = error_callback
        self._outcome = ChunkOutcome(None, None)
        self._done = threading.Event()

    def ready(self) -> bool:
        """Return whether the call and its callback have finished."""
        return self._done.is_set()

    def successful(self) -> bool:
        """Return whether the call has returned. Raises `ValueError` if it is not ready."""
        if not self.ready():
            raise ValueError(f"{self!r} not ready")
        _node.state.unread_errors.pop(self, None)
        return self._outcome.error is None

    def wait(self, timeout: float | None = None) -> None:
        """Wait until the result is ready, or for `timeout` seconds."""
        self._done.wait(timeout)

    def get(self, timeout: float | None = None) -> T:
        """Wait for the value. Raises the call's exception, or `multiprocessing.TimeoutError`."""
        if not self._done.wait(timeout):
            raise multiprocessing.TimeoutError
        _node.state.unread_errors.pop(self, None)
        value: T = self._outcome.unwrap()
        return value

    def receive(self, index: int, outcome: ChunkOutcome) -> None:
        self._complete(outcome)

    def set_count(self, count: int) -> None:
        pass

    def abandon(self, error: Error) -> None:
        if not self.ready():
            self._outcome = ChunkOutcome(None, error)
            self._done.set()

    def _complete(self, outcome: ChunkOutcome) -> None:
        self._outcome = outcome
        try:
            if outcome.error is None:
                if self._callback:
                    self._callback(outcome.value)
            elif self._error_callback:
                self._error_callback(outcome.error)
            else:
                _node.note_unread(self, outcome.error)
        except BaseException as error:
            self._outcome = ChunkOutcome(None, error)
            raise
        finally:
            self._done.set()


class MapResult(AsyncResult[list[T]]):
    """The eventual result of `Pool.map_async`, which is ready once all chunks have finished."""

    def __init__(
        self,
        callback: Callable[[list[T]], object] | None,
        error_callback: ErrorCallback | None,
    ) -> None:
        super().__init__(callback, error_callback)
        self._chunks: dict[int, list[T] | None] = {}
        self._first_error: BaseException | None = None
        self._count: int | None = None

    @property
    def _number_left(self) -> int:
        """The number of unfinished chunks, from which programs compute their progress."""
        return 0 if self.ready() else max(1, (self._count or 0) - len(self._chunks))

    def receive(self, index: int, outcome: ChunkOutcome) -> None:
        self._chunks[index] = outcome.value
        if self._first_error is None:
            self._first_error = outcome.error
        self._complete_if_possible()

    def set_count(self, count: int) -> None:
        self._count = count
        if count == 0:  # `multiprocessing` runs no callback either
            self._callback = None
        self._complete_if_possible()

    def _complete_if_possible(self) -> None:
        if len(self._chunks) != self._count or self.ready():
            return
        chunks = (self._chunks.pop(index) or () for index in range(len(self._chunks)))
        values = list(itertools.chain.from_iterable(chunks))
        self._complete(ChunkOutcome(values, self._first_error))


class ResultIterator(Generic[T]):
    """The results of `Pool.imap` or `Pool.imap_unordered`."""

    def __init__(self, *, is_ordered: bool) -> None:
        self._is_ordered = is_ordered
        self._changed = threading.Condition()
        self._ready: collections.deque[ChunkOutcome] = collections.deque()
        self._early: dict[int, ChunkOutcome] = {}
        self._next_index = 0
        self._count: int | None = None
        self._abandonment: Error | None = None

    def __iter__(self) -> ResultIterator[T]:
        return self

    def __next__(self) -> T:
        return self.next()

    def next(self, timeout: float | None = None) -> T:
        """Wait for the next value. Raises its exception, or `multiprocessing.TimeoutError`."""
        with self._changed:
            if not self._changed.wait_for(self._has_answer, timeout):
                raise multiprocessing.TimeoutError
            if not self._ready:
                raise self._abandonment or StopIteration
            outcome = self._ready.popleft()
        if outcome.error is not None:
            _node.state.unread_errors.pop(self, None)
        value: T = outcome.unwrap()
        return value

    def receive(self, index: int, outcome: ChunkOutcome) -> None:
        _node.note_unread(self, outcome.error)
        with self._changed:
            self._early[index if self._is_ordered else self._next_index] = outcome
            while self._next_index in self._early:
                self._ready.append(self._early.pop(self._next_index))
                self._next_index += 1
            self._changed.notify_all()

    def set_count(self, count: int) -> None:
        with self._changed:
            self._count = count
            self._changed.notify_all()

    def abandon(self, error: Error) -> None:
        with self._changed:
            self._abandonment = error
            self._changed.notify_all()

    def _has_answer(self) -> bool:
        return bool(self._ready or self._abandonment) or self._next_index == self._count
