"""Starts temporary nodes on this machine.

Invariant: a node is in its own session, so Ctrl-C does not reach it, and it is killed when
this process ends in any way.

A watchdog kills it when a pipe closes, since `PR_SET_PDEATHSIG` exists only on Linux and
follows a thread.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from ._command import find_binary
from ._errors import Error

START_TIMEOUT_SECONDS = 60
START_POLL_SECONDS = 0.02
# Becomes the node, next to a watchdog. Standard input is a pipe that closes when this process
# ends; the watchdog then kills the node, and deletes the directory in `$0`.
WATCHDOG_SCRIPT = """
exec 3<&0 </dev/null
(read -r _ <&3; kill -KILL $$; sleep 1; chmod -R u+rwX "$0"; rm -rf "$0") &
exec "$@" 3<&-
"""


@contextlib.contextmanager
def local(
    nodes: int = 1, slots: int = 1, *, disk: str | None = None
) -> Iterator[list[subprocess.Popen[str]]]:
    """Run a temporary swarm on this machine for the duration of a ``with`` block.

    Sets ``SWARM_NODE``, so this process and its children submit jobs to that swarm. The
    nodes are killed and their data is deleted when the block exits or this process ends.

    Args:
        nodes: The number of nodes to start.
        slots: The number of task slots per node.
        disk: The disk space that each node may use, such as ``"2GiB"``.

    Yields:
        The node processes. Jobs are submitted to the first.

    Raises:
        Error: If the `swarm` command is not installed, or a node fails to start.

    Example:
        >>> with swarm.local(nodes=2):
        ...     list(swarm.map(abs, [-1, 2]))
        [1, 2]
    """
    options = ["--slots", str(slots), *(["--disk", disk] if disk else [])]
    with temporary_swarm(nodes, options) as (directory, processes):
        previous_node = os.environ.get("SWARM_NODE")
        os.environ["SWARM_NODE"] = str(directory)
        try:
            yield processes
        finally:
            os.environ.pop("SWARM_NODE", None)
            if previous_node is not None:
                os.environ["SWARM_NODE"] = previous_node


@contextlib.contextmanager
def temporary_swarm(
    nodes: int, options: Sequence[str]
) -> Iterator[tuple[Path, list[subprocess.Popen[str]]]]:
    """Run a closed swarm. Yields the first node's data directory, and all processes."""
    if nodes < 1:
        raise ValueError("nodes must be greater than 0")
    with contextlib.ExitStack() as stack:
        founder = stack.enter_context(TemporaryNode(options))
        founder.wait_until_ready()
        invitation = founder.invite(uses=nodes - 1) if nodes > 1 else ""
        others = [
            stack.enter_context(TemporaryNode(options, invitation))
            for _ in range(nodes - 1)
        ]
        for node in others:
            node.wait_until_ready()
        yield founder.data_dir, [node.process for node in (founder, *others)]


class TemporaryNode:
    """A node on the loopback interface that ignores the user's configuration."""

    def __init__(self, options: Sequence[str], invitation: str = "") -> None:
        self.binary = find_binary()
        # Results cannot put a file into a directory with this prefix.
        self.root = Path(tempfile.mkdtemp(prefix="swarm-tmp-"))
        self.data_dir = self.root / "node"
        self.log_file = self.root / "node.log"
        self.owner_pid = os.getpid()
        command = [self.binary, "--config", os.devnull, "start"]
        command += ["--data", str(self.data_dir), "--listen", "127.0.0.1:0"]
        # A local node does the caller's own work, so it does not yield to the caller.
        command += ["--task-priority", "normal", "--on-battery"]
        command += ["--http", "off", *options]
        env = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith("SWARM_")
        }
        # The invitation is a secret, and other users can read a process's command line.
        env["SWARM_BOOTSTRAP"] = invitation
        with self.log_file.open("w") as log:
            self.process = subprocess.Popen(
                ["/bin/sh", "-c", WATCHDOG_SCRIPT, str(self.root), *command],
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                cwd="/",
                env=env,
                text=True,
                start_new_session=True,
            )

    def __enter__(self) -> TemporaryNode:
        return self

    def __exit__(self, *_: object) -> None:
        if os.getpid() != self.owner_pid:
            return
        self.process.kill()
        self.process.communicate()
        # The watchdog deletes what this leaves, such as read-only directories.
        shutil.rmtree(self.root, ignore_errors=True)

    def wait_until_ready(self) -> None:
        deadline = time.monotonic() + START_TIMEOUT_SECONDS
        while "\nready\n" not in (log := self.log_file.read_text()):
            if self.process.poll() is not None or time.monotonic() > deadline:
                raise Error(
                    f"a node exited or was not ready within {START_TIMEOUT_SECONDS} s:\n{log}"
                )
            time.sleep(START_POLL_SECONDS)

    def invite(self, uses: int) -> str:
        command = [self.binary, "--node", str(self.data_dir), "invite"]
        output = subprocess.check_output(
            [*command, "--uses", str(uses)], stderr=subprocess.DEVNULL, text=True
        )
        return output.split()[-1]
