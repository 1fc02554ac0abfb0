"""This process's connection to its node, and what happens to unfinished work at exit.

Invariant: when the process exits normally, each call has finished, is part of a detached
job, or has been cancelled with a message.
"""

from __future__ import annotations

import atexit
import contextlib
import gc
import io
import os
import socket
import stat
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Protocol

from . import _local, _wire
from ._blobs import BlobPool
from ._client import NodeClient, data_dir
from ._errors import CallCancelledError, Error, NodeUnavailableError, print_message
from ._helper import WorkspaceHelper
from ._receipts import DeliveryReporter
from ._ssh import SshProxy

BUFFERED_WRITERS = (io.BufferedWriter, io.BufferedRandom)
# A process that exits says what it is waiting for after this time.
EXIT_NOTICE_SECONDS = 5
# An error is printed if it is still unread after this time, because the program may be waiting
# for an effect of the call, and never exit.
UNREAD_NOTICE_SECONDS = 10.0


class Work(Protocol):
    """Calls that the process waits for before it exits."""

    def wait(self, timeout: float | None = None) -> bool:
        """Wait for the calls to finish, and return whether they have."""

    def cancel(self) -> None:
        """Stop the calls."""


class SlotHolder(Protocol):
    """Servers that keep their slots between calls."""

    def release_idle(self) -> None:
        """Let other tasks have the slots that it does not use."""

    def finish(self) -> None:
        """End the servers, and wait briefly for that."""


class Connection:
    """A node, with the state that all jobs of this process on that node share.

    Attributes:
        has_seen_upgrade: Whether calls could not start, because a node's software had changed.
    """

    def __init__(self, directory: Path, *, is_temporary: bool = False) -> None:
        self.client = NodeClient(directory)
        self.pool = BlobPool(self.client)
        self.helper = WorkspaceHelper(directory)
        self.reporter = DeliveryReporter(self.client)
        self.is_temporary = is_temporary
        self.has_seen_upgrade = False


class ProcessState:
    """What belongs to one process, and is not inherited by a fork."""

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.connection: Connection | None = None
        self.temporary_connection: Connection | None = None
        self.temporary_node = contextlib.ExitStack()
        self.unfinished: set[Work] = set()
        self.slot_holders: set[SlotHolder] = set()
        # These run at exit, once all work has finished.
        self.exit_callbacks: list[Callable[[], None]] = []
        # The errors of this package in futures that nobody has looked at, by future.
        self.unread_errors: dict[object, Error] = {}
        # Acquired for good by whoever starts `watch_unread_errors`.
        self.unread_watcher = threading.Lock()
        self.is_exiting = False
        # Held while a thread starts. Once `has_finished`, only the main thread starts any.
        self.thread_start_lock = threading.RLock()
        self.has_finished = False
        # The proof for calls that run in place, by working directory.
        self.proofs: dict[str, str] = {}
        self.ssh_proxies: dict[str, SshProxy] = {}


state = ProcessState()
# The states that this process inherited. Collecting one would stop the parent's node.
inherited_states: list[ProcessState] = []


def connect() -> Connection:
    """Return the connection to the selected node, or else to a temporary one.

    Raises:
        Error: If this is a worker, or the temporary node cannot start.
    """
    if _wire.CALLER_VARIABLE in os.environ:
        raise Error(
            "cannot submit a job from inside a call, which has no access to a node\n"
            "hint: use `swarm.gather` or `swarm.spawn` to make further calls"
        )
    with state.lock:
        is_default = not os.environ.get("SWARM_NODE")
        if is_default and state.connection and is_stopped(data_dir()):
            wait_for_restart(state.connection.client)
        directory = selected_directory()
        if is_default and is_stopped(directory):
            return temporary_connection()
        if not state.connection or state.connection.client.directory != directory:
            state.connection = Connection(directory)
        return state.connection


def selected_directory() -> Path:
    """Return the directory with the socket of the selected node, or of its proxy."""
    url = os.environ.get("SWARM_NODE", "")
    if not url.startswith("ssh://"):
        return data_dir()
    if url not in state.ssh_proxies:
        state.ssh_proxies[url] = SshProxy(url)
    return state.ssh_proxies[url].directory


def is_stopped(directory: Path) -> bool:
    with socket.socket(socket.AF_UNIX) as probe:
        try:
            probe.connect(str(directory / "api.sock"))
        except OSError as error:
            return isinstance(error, (FileNotFoundError, ConnectionRefusedError))
    return False


def wait_for_restart(client: NodeClient) -> None:
    """Give a node that this process has used the time to come back, once for each outage."""
    try:
        client.retry(lambda: client.get("/v1/status"))
    except NodeUnavailableError:
        client.has_responded = False


def temporary_connection() -> Connection:
    if not state.temporary_connection:
        print_message(
            "warning: no node is running, so calls run only on this machine\n"
            "hint: run `swarm start` to start a node that other machines can join"
        )
        swarm = _local.temporary_swarm(nodes=1, options=[])
        directory, _ = state.temporary_node.enter_context(swarm)
        state.temporary_connection = Connection(directory, is_temporary=True)
    return state.temporary_connection


def start_thread(target: Callable[[], None]) -> bool:
    """Run a function on a background thread, and return whether that was possible.

    Early releases of Python 3.12 cannot start threads once the main module has ended. Those
    of 3.11 crash if a thread is still starting when the interpreter shuts down.
    """
    with state.thread_start_lock:
        is_main = threading.current_thread() is threading.main_thread()
        if state.has_finished and not is_main:
            return False
        try:
            threading.Thread(target=target, name="swarm", daemon=True).start()
        except RuntimeError:
            return False
    return True


@atexit.register
def finish() -> None:
    """Wait for the unfinished work, or cancel it after an uncaught exception or Ctrl-C."""
    state.is_exiting = True
    with state.temporary_node:
        try:
            if not hasattr(sys, "last_value"):
                wait_for_unfinished()
        except KeyboardInterrupt:
            pass
        if unfinished := list(state.unfinished):
            print_message("cancelling the unfinished calls")
            for work in unfinished:
                with contextlib.suppress(Error):
                    work.cancel()
        if not hasattr(sys, "last_value"):
            report_unread_errors()
        for callback in state.exit_callbacks:
            callback()
        for holder in list(state.slot_holders):
            holder.finish()
        if state.connection:
            state.connection.reporter.close()
        for connection in filter(None, [state.connection, state.temporary_connection]):
            connection.helper.close()
        for proxy in state.ssh_proxies.values():
            proxy.close()
    with state.thread_start_lock:
        state.has_finished = True
    if state.connection or state.temporary_connection:
        flush_regular_files()


def flush_regular_files() -> None:
    """Write out what the files that the program has not closed have buffered.

    The interpreter does that only when it frees them. It never does if one of this
    package's threads is still running, and holds a function of the module that has them.
    """
    for candidate in gc.get_objects():
        if type(candidate) not in (io.TextIOWrapper, *BUFFERED_WRITERS):
            continue
        with contextlib.suppress(OSError, ValueError):
            # Flushing would change a compressed stream, and could block on a pipe.
            is_plain = type(getattr(candidate, "buffer", candidate)) in BUFFERED_WRITERS
            if is_plain and stat.S_ISREG(os.fstat(candidate.fileno()).st_mode):
                candidate.flush()


def note_unread(result: object, error: BaseException | None) -> None:
    """Have an error that a local pool would not have had reported, unless it is read."""
    if isinstance(error, Error) and not isinstance(error, CallCancelledError):
        state.unread_errors.setdefault(result, error)
        if state.unread_watcher.acquire(blocking=False):
            start_thread(watch_unread_errors)


def watch_unread_errors() -> None:
    """Print the first error that stays unread. Later ones are only counted at exit."""
    while not (overdue := errors_that_stay_unread()):
        pass
    print_message(
        "warning: a call has failed, and its result has not been read yet; "
        f"it raised {type(overdue[0]).__name__}: {overdue[0]}"
    )


def errors_that_stay_unread() -> list[Error]:
    """Wait for `UNREAD_NOTICE_SECONDS`, and return the errors that were unread throughout."""
    earlier = state.unread_errors.copy()
    time.sleep(UNREAD_NOTICE_SECONDS)
    return [error for result, error in earlier.items() if result in state.unread_errors]


def report_unread_errors() -> None:
    if errors := list(state.unread_errors.values()):
        print_message(
            f"warning: calls failed, and their results were never read ({len(errors)} "
            f"in total); the first raised {type(errors[0]).__name__}: {errors[0]}"
        )


def wait_for_unfinished() -> None:
    timeout: float | None = EXIT_NOTICE_SECONDS
    while unfinished := list(state.unfinished):
        if unfinished[0].wait(timeout):
            state.unfinished.discard(unfinished[0])
        else:
            print_message("waiting for unfinished calls; press Ctrl-C to cancel them")
            timeout = None


def reset_after_fork() -> None:
    global state
    inherited_states.append(state)
    state = ProcessState()


os.register_at_fork(after_in_child=reset_after_fork)
