"""Tells the tracer when the user's code asks for the host name, which is the sandbox's.

The system call does not show that, since the interpreter and many libraries make it too.
"""

from __future__ import annotations

import _socket
import functools
import os
import platform
import socket
import sys
import types

from .._paths import is_user_code

HOST_NAME_FILE = "/proc/sys/kernel/hostname"


def report_host_name_uses() -> None:
    """Watch the standard ways of asking, for as long as the process lives."""
    original_node, original_gethostname = platform.node, socket.gethostname

    # The comparison of modules ignores functions under their own names. An audit hook would slow
    # down every `id`.
    @functools.wraps(original_node)
    def node() -> str:
        report_use(sys._getframe().f_back)
        return original_node()

    @functools.wraps(original_gethostname)
    def gethostname() -> str:
        report_use(sys._getframe().f_back)
        return original_gethostname()

    watch_field(os.uname_result, "nodename")
    watch_field(platform.uname_result, "node")
    platform.node = node
    socket.gethostname = _socket.gethostname = gethostname


def watch_field(record_class: type, name: str) -> None:
    field = getattr(record_class, name)

    def read(record: object) -> object:
        report_use(sys._getframe().f_back)
        return field.__get__(record)

    setattr(record_class, name, property(read))


def report_use(caller: types.FrameType | None) -> None:
    if caller is None:
        return
    is_submitted = caller.f_globals.get("__package__") in ("swarm", __package__)
    if is_submitted or is_user_code(caller.f_code):
        os.access(HOST_NAME_FILE, os.F_OK)
