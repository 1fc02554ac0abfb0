"""Keeps a call that runs again from using a shared object twice.

A call runs again if it has missed a file, or if its worker is lost. The operations that an earlier
attempt has performed are then answered with their recorded replies.

Invariant: a result counts only if its attempt has made exactly the operations that were performed.
"""

from __future__ import annotations

import collections
import threading
from concurrent.futures import Future

from ._errors import Error


class UnsafeUseError(Error):
    """The caller has not run a method, because its effect could be wrong."""


class RepeatedCallError(UnsafeUseError):
    """A call ran again, and its effects on a shared object are not those of either attempt."""

    def __init__(self, *_args: object) -> None:
        super().__init__(
            "the call ran again after it had used a queue, a lock or another shared object, "
            "and its effects cannot be undone\n"
            "hint: if no machine was lost, it has missed a file or a module; name that in "
            "`include` or `packages`"
        )


class Journal:
    """The operations of one call. Threads may share it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._entries: list[tuple[bytes, Future[bytes]]] = []
        self._positions: collections.Counter[bytes] = collections.Counter()
        self._only_attempt: bytes | None = None

    @property
    def is_empty(self) -> bool:
        """Whether the call has had no effect, so another attempt may do anything."""
        return not self._entries and self._only_attempt is None

    def enter(self, attempt: bytes, digest: bytes) -> tuple[Future[bytes], bool]:
        """Return the reply to an attempt's next operation, and whether that is still to perform.

        Raises:
            RepeatedCallError: If an earlier attempt has made another operation here.
        """
        with self._lock:
            self.check(attempt)
            position = self._positions[attempt]
            is_new = position == len(self._entries)
            if is_new:
                self._entries.append((digest, Future()))
            recorded, reply = self._entries[position]
            if recorded != digest:
                raise RepeatedCallError
            self._positions[attempt] += 1
            return reply, is_new

    def forbid_replay(self, attempt: bytes) -> None:
        """Note that no other attempt can continue from where this one has stopped."""
        self._only_attempt = attempt

    def check(self, attempt: bytes) -> None:
        """Raise a `RepeatedCallError` if an attempt may not continue."""
        if self._only_attempt not in (None, attempt):
            raise RepeatedCallError

    def accepts(self, attempt: bytes) -> bool:
        """Return whether the result of an attempt agrees with the call's effects."""
        with self._lock:
            is_complete = self._positions[attempt] == len(self._entries)
            return is_complete and self._only_attempt in (None, attempt)
