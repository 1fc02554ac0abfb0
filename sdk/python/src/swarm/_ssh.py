"""Reaches the node of ``SWARM_NODE=ssh://HOST``, through a proxy that the `swarm` command runs."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

from ._command import find_binary
from ._errors import NodeUnavailableError, with_hint


class SshProxy:
    """A child process that serves a remote node's API until its standard input is closed.

    It stays in this session, so that ssh can ask for a password, and ignores Ctrl-C.

    Attributes:
        directory: The directory with its socket.

    Raises:
        NodeUnavailableError: If ssh fails, or no node runs on the host.
    """

    def __init__(self, url: str) -> None:
        self._child = subprocess.Popen(
            [find_binary(), "--node", url, "bridge", "proxy"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        assert self._child.stdout
        with self._child.stdout as replies:
            reply = json.loads(replies.readline() or "{}")
        if "Ok" not in reply:
            self.close()
            self._child.wait()
            error = reply.get("Err", {"detail": f"cannot connect to {url}"})
            raise NodeUnavailableError(with_hint(error["detail"], error))
        self.directory = Path(reply["Ok"])

    def close(self) -> None:
        """Let the proxy exit, once no fork of this process needs it either."""
        assert self._child.stdin
        self._child.stdin.close()
