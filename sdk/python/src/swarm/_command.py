"""Finds and runs the `swarm` command, for work that the HTTP API does not offer."""

from __future__ import annotations

import json
import os
import shutil
import socket
import struct
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from . import _client
from ._errors import Error, print_message, with_keyword_arguments

# Linux's `struct ucred`: the process, user and group ids.
PEER_CREDENTIALS = struct.Struct("3i")


def pack(node_directory: Path, request: Mapping[str, Any]) -> dict[str, Any]:
    """Build an environment with `swarm pack`, and upload the layers that the node lacks.

    Progress and warnings are printed on standard error.

    Args:
        node_directory: The node's data directory.
        request: The fields that ``swarm pack --help`` describes.

    Returns:
        The value for a task's ``environment`` key.

    Raises:
        Error: If the `swarm` command is missing or fails.
    """
    command = [find_binary(), "--node", str(node_directory), "pack"]
    with tempfile.TemporaryFile() as stdin, tempfile.TemporaryFile() as stdout:
        stdin.write(json.dumps(request).encode())
        stdin.seek(0)
        error_lines: list[str] = []
        # A notebook shows only what is written to `sys.stderr`.
        with subprocess.Popen(
            command,
            stdin=stdin,
            stdout=stdout,
            stderr=subprocess.PIPE,
            errors="replace",
        ) as process:
            for line in process.stderr or ():
                if error_lines or line.startswith("error: "):
                    error_lines.append(line)
                else:
                    print_message(line.rstrip())
        if process.returncode != 0:
            message = "".join(error_lines).removeprefix("error: ").strip()
            cause = with_keyword_arguments(message) or f"status {process.returncode}"
            raise Error(f"`{command[0]} pack` failed: {cause}")
        stdout.seek(0)
        environment: dict[str, Any] = json.load(stdout)["environment"]
        return environment


def find_binary() -> str:
    """Find `swarm` where the wheel installs it, on the PATH, or as the running node."""
    user_scheme = sysconfig.get_preferred_scheme("user")
    directories = [sysconfig.get_path("scripts"), os.path.dirname(sys.executable)]
    if __file__.startswith(sysconfig.get_path("purelib", user_scheme)):
        directories.insert(0, sysconfig.get_path("scripts", user_scheme))
    search_path = os.pathsep.join([*directories, *os.get_exec_path()])
    binary = shutil.which("swarm", path=search_path) or node_executable()
    if not binary:
        raise Error(
            "cannot find the `swarm` command in this Python environment or on the PATH\n"
            "hint: add its directory to the PATH, or run `pip install ./swarm_compute-*.whl`"
        )
    return binary


def node_executable() -> str | None:
    """Return the local node's executable, if it is `swarm` and belongs to this user."""
    if sys.platform != "linux":
        return None
    try:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(str(_client.data_dir() / "api.sock"))
            credentials = connection.getsockopt(
                socket.SOL_SOCKET, socket.SO_PEERCRED, PEER_CREDENTIALS.size
            )
        pid, uid, _ = PEER_CREDENTIALS.unpack(credentials)
        path = os.readlink(f"/proc/{pid}/exe")
    except OSError:
        return None
    # Another program may embed a node.
    return path if uid == os.getuid() and os.path.basename(path) == "swarm" else None
