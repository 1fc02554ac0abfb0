"""The workers of one executor: keeps them from expiring, and notices if a single one is replaced."""

from __future__ import annotations

import contextlib
import functools
import itertools
import threading
import uuid
import weakref
from collections.abc import Iterable

from . import _node
from ._client import NodeClient
from ._errors import Error, warn_once

# The label by which nodes know the pool of a job.
POOL_LABEL = "worker-pool"
# A renewal lasts a minute.
RENEWAL_INTERVAL_SECONDS = 15

# As in `multiprocessing`, the numbers continue from one pool to the next.
worker_numbers = itertools.count(1)


class WorkerPool:
    """The worker processes that run the calls of one executor or one `swarm.map`.

    Args:
        is_single: Whether a local pool would run all calls in one process, so that each may
            depend on the state that the others leave.

    Attributes:
        id: The pool's name.
        preferred_node: The node that has the single worker.
    """

    def __init__(self, *, is_single: bool) -> None:
        self.id = uuid.uuid4().hex
        self.preferred_node: str | None = None
        self._is_single = is_single
        self._single_token: str | None = None
        self._closed = threading.Event()
        self._is_renewed = False

    def keep_alive(self, client: NodeClient) -> None:
        """Renew the pool on all nodes until it is closed or collected."""
        if not self._is_renewed:
            self._is_renewed = True
            weakref.finalize(self, self._closed.set)
            _node.start_thread(functools.partial(renew, client, self.id, self._closed))

    def close(self) -> None:
        """Let the idle workers expire."""
        self._closed.set()

    def observe(self, tokens: Iterable[str], node: str | None) -> None:
        """Note the workers of a task, and warn if a local pool would have had only one."""
        for token in tokens if self._is_single else ():
            if self._single_token not in (None, token):
                warn_once(
                    "the pool's only worker was replaced, so later calls do not see the variables "
                    "that earlier ones have changed\nhint: if calls depend on them, return the "
                    "state, and pass it to the next call"
                )
            self._single_token, self.preferred_node = token, node


def renew(client: NodeClient, pool_id: str, closed: threading.Event) -> None:
    while not closed.wait(RENEWAL_INTERVAL_SECONDS):
        # A failure only lets idle workers expire.
        with contextlib.suppress(Error):
            client.post(f"/v1/worker-pools/{pool_id}/renew")
