"""Talks to `swarm workspace-helper`, which ships software, captures files and applies changes.

The helper is a child process that remembers what it has hashed and uploaded. It holds no
state that a new one could not rebuild, so it is simply replaced after any interruption.
"""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import subprocess
import threading
import weakref
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from ._command import find_binary
from ._errors import (
    Error,
    NodeUnavailableError,
    WorkspaceError,
    print_message,
    with_hint,
)

RUN_SEED = secrets.token_hex(8)


class WorkspaceHelper:
    """The helper for one node, which starts when it is first needed. Threads may share it."""

    def __init__(self, node_directory: Path) -> None:
        self._node_directory = node_directory
        self._lock = threading.Lock()
        self._process: HelperProcess | None = None

    def request(
        self,
        name: str,
        fields: Mapping[str, Any],
        error_type: type[Error] = WorkspaceError,
    ) -> dict[str, Any]:
        """Send a request, print the helper's messages, and return its result.

        Raises:
            Error: Of `error_type` if the request fails. Also if the node is unavailable, or
                the helper cannot start or dies.
        """
        line = json.dumps({name: fields}).encode() + b"\n"
        if self._process and self._process.parent_pid != os.getpid():
            # A fork must neither share the pipes nor wait for another thread's lock.
            self._lock, self._process = threading.Lock(), None
        with self._lock:
            if not (self._process and self._process.is_running()):
                self._process = HelperProcess(self._node_directory)
            try:
                reply = self._process.exchange(line)
            except BaseException:
                self._process.kill()
                raise
        if error := reply.get("error"):
            is_unavailable = error["code"] == "unreachable"
            kind = NodeUnavailableError if is_unavailable else error_type
            raise kind(with_hint(error["detail"], error))
        result: dict[str, Any] = reply["result"]
        return result

    def close(self) -> None:
        """Let the helper finish its request, and stop it."""
        with self._lock:
            self._process = None


class HelperProcess:
    """A running helper, which exits when this object is collected or this process ends."""

    def __init__(self, node_directory: Path) -> None:
        node = os.path.abspath(node_directory)
        self._command = [find_binary(), "--node", node, "workspace-helper"]
        self.parent_pid = os.getpid()
        # In its own session, it does not get the user's Ctrl-C.
        self._child = subprocess.Popen(
            self._command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            cwd="/",
            # All helpers of a process share the run that `swarm undo` reverses. A fork has its own.
            env=os.environ | {"SWARM_HELPER_RUN": f"{RUN_SEED}-{self.parent_pid}"},
            start_new_session=True,
        )
        finalizer = weakref.finalize(self, stop, self._child, self.parent_pid)
        # Calls may still be finishing when the finalizers run at exit.
        finalizer.atexit = False

    def is_running(self) -> bool:
        return self._child.poll() is None

    def kill(self) -> None:
        self._child.kill()
        self._child.wait()

    def exchange(self, request: bytes) -> dict[str, Any]:
        """Send a line, and return the reply that follows the messages."""
        assert self._child.stdin and self._child.stdout
        with contextlib.suppress(BrokenPipeError):
            self._child.stdin.write(request)
            self._child.stdin.flush()
        for line in self._child.stdout:
            reply: dict[str, Any] = json.loads(line)
            if not (notice := reply.get("notice")):
                return reply
            is_plain = notice["level"] in ("progress", "info")
            prefix = "" if is_plain else f"{notice['level']}: "
            print_message(with_hint(prefix + notice["text"], notice))
        raise Error(
            f"`{self._command[0]} workspace-helper` exited with status {self._child.wait()}\n"
            "hint: check that the `swarm` command and this package have the same version"
        )


def stop(child: subprocess.Popen[bytes], parent_pid: int) -> None:
    """End an idle helper. Closing its input is not enough if a fork has inherited that."""
    if os.getpid() == parent_pid:
        with contextlib.suppress(BrokenPipeError), child:
            child.terminate()
