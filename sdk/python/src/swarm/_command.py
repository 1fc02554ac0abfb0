"""Finds the `swarm` command, for work that the HTTP API does not offer."""

from __future__ import annotations

import os
import shutil
import socket
import struct
import sys
import sysconfig

from . import _client
from ._errors import Error

# Linux's `struct ucred`: the process, user and group ids.
PEER_CREDENTIALS = struct.Struct("3i")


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
