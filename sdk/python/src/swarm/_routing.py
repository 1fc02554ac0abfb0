"""Decides which server runs which batch. It has no clock, thread or connection.

A server is a task that runs the batches which arrive on its stream. Each attempt of the task
opens a stream of its own.

Invariants:
- Each batch leaves once: with a streamed result, with its server's outcome, or as returned.
- A server gets no new batch once it has lost its stream or has a second one. So an outcome that
  the swarm records for it belongs to the batch that it has now.

See also: `_servers` carries out the decisions; decision 0226.
"""

from __future__ import annotations

import collections
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Generic, TypeVar

B = TypeVar("B")
# A job's full id, and the index of a task.
ServerId = tuple[str, int]


@dataclass(eq=False)
class Server(Generic[B]):
    """A task that may still run a batch.

    Attributes:
        batch: The batch whose result it owes.
        streams: Its open streams.
        is_retired: Whether it gets no further batch.
        has_ended: Whether its task has an empty outcome.
    """

    id: ServerId
    batch: B | None = None
    streams: set[int] = field(default_factory=set)
    has_connected: bool = False
    is_retired: bool = False
    has_ended: bool = False


class Router(Generic[B]):
    """Routes batches that the same servers can run.

    Attributes:
        commands: For the caller to send: a stream with its next batch, or with ``None`` to close it.
        returned: For the caller to run in another way.
        is_closed: Whether it takes no more batches.
    """

    def __init__(self) -> None:
        self.commands: list[tuple[int, B | None]] = []
        self.returned: list[B] = []
        self.is_closed = False
        self.servers: dict[ServerId, Server[B]] = {}
        self._queue: collections.deque[B] = collections.deque()
        self._streams: dict[int, Server[B]] = {}
        self._idle: list[Server[B]] = []
        self._is_requesting = False
        # A server may connect before its job's id is known.
        self._early_streams: dict[int, ServerId] = {}

    @property
    def is_finished(self) -> bool:
        """Whether it has no batch, and expects no event."""
        return not (self._queue or self.servers or self._is_requesting)

    def add(self, batches: Iterable[B]) -> None:
        """Queue some batches."""
        self._queue.extend(batches)
        self._assign()

    def request_servers(self, slots: int) -> int:
        """Return how many servers to submit. If any, `on_submitted` must follow."""
        if self._is_requesting or not self._queue:
            return 0
        usable = [it for it in self.servers.values() if not it.is_retired]
        wanted = len(self._queue) + sum(it.batch is not None for it in usable)
        # Up to one spare server per slot waits to take over. They come in few, large jobs.
        if len(usable) >= min(wanted, slots + 1):
            return 0
        self._is_requesting = True
        return min(wanted, 2 * slots) - len(usable)

    def on_submitted(self, job: str, count: int) -> None:
        """Note the job of the requested servers. `count` is 0 if it was not accepted."""
        self._is_requesting = False
        self.servers |= {(job, task): Server((job, task)) for task in range(count)}
        early, self._early_streams = self._early_streams, {}
        for stream, server_id in early.items():
            self.on_opened(stream, server_id)

    def on_opened(self, stream: int, server_id: ServerId) -> None:
        """Note that an attempt of a server has started."""
        server = self.servers.get(server_id)
        if not server and self._is_requesting:
            self._early_streams[stream] = server_id
            return
        if not server:
            self.commands.append((stream, None))
            return
        if server.has_connected:
            self._retire(server)
        server.has_connected = True
        server.streams.add(stream)
        self._streams[stream] = server
        if server.is_retired:
            self.commands.append((stream, server.batch))
        elif self._idle:
            self._retire(server)
            self.commands.append((stream, None))
        else:
            self._idle.append(server)
            self._assign()

    def on_finished(self, stream: int, *, is_last: bool) -> tuple[ServerId, B] | None:
        """Return the batch of a streamed result, unless another result has come first."""
        server = self._streams.get(stream)
        if not server or server.batch is None:
            self.commands.append((stream, None))
            return None
        batch, server.batch = server.batch, None
        if is_last or server.is_retired:
            self._retire(server)
            self.commands.append((stream, None))
        else:
            self._idle.append(server)
            self._assign()
        return server.id, batch

    def on_closed(self, stream: int) -> None:
        """Note the end of a stream. Its batch waits for another attempt, or for the outcome."""
        self._early_streams.pop(stream, None)
        if server := self._streams.pop(stream, None):
            server.streams.remove(stream)
            self._retire(server)
            self._return_batch_if_lost(server)

    def on_ended(self, server_id: ServerId, *, has_outcome: bool) -> B | None:
        """Note that a server's task has finished, and return the batch of its outcome, if any."""
        server = self.servers[server_id]
        self._retire(server)
        server.has_ended = True
        batch = None
        if has_outcome:
            batch, server.batch = server.batch, None
        self._return_batch_if_lost(server)
        return batch

    def on_disconnected(self) -> None:
        """Note the end of all streams, for good."""
        self.abandon()
        for stream in [*self._streams, *self._early_streams]:
            self.on_closed(stream)

    def release_idle(self) -> None:
        """End the servers that have no batch, so that other tasks get their slots."""
        for server in list(self._idle):
            self._retire(server)

    def close(self) -> None:
        """Take no more batches, and end each server once none is left for it."""
        self.is_closed = True
        self.release_idle()

    def abandon(self) -> None:
        """Close, and return the batches that no server has."""
        self.returned += self._queue
        self._queue.clear()
        self.close()

    def _assign(self) -> None:
        while self._queue and self._idle:
            # The server that has worked last has the warmest caches, and the others can end.
            server = self._idle.pop()
            server.batch = self._queue.popleft()
            self.commands += [(stream, server.batch) for stream in server.streams]
        if self.is_closed:
            self.release_idle()

    def _retire(self, server: Server[B]) -> None:
        server.is_retired = True
        if server in self._idle:
            self._idle.remove(server)
            self.commands += [(stream, None) for stream in server.streams]

    def _return_batch_if_lost(self, server: Server[B]) -> None:
        # An empty outcome can overtake the result on a stream.
        if server.has_ended and not server.streams:
            if server.batch is not None:
                self.returned.append(server.batch)
            del self.servers[server.id]
