"""Finds the variables that a shell would expand for a call, from the audit event that starts it."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Sequence
from typing import Any

PROCESS_EVENTS = frozenset({"os.system", "subprocess.Popen"})
SHELLS = ("bash", "dash", "ksh", "sh", "zsh")
SCRIPT_BYTES_MAX = 1_000_000
EXPANSION = re.compile(r"\$\{?(\w+)")
# `NAME=${NAME:-default}` still depends on the variable.
ASSIGNMENT = re.compile(r"\b(\w+)=(?!\S*\$\{?\1\b)")
COMMENT = re.compile(r"^\s*#.*", re.MULTILINE)
SHELL_SHEBANG = re.compile(rf"#!.*\b({'|'.join(SHELLS)})\b")


def unset_shell_variables(event: str, args: tuple[Any, ...], project: str) -> list[str]:
    """Return the variables that a new process's shell code expands, and that nothing sets.

    Args:
        event: One of `PROCESS_EVENTS`.
        args: Its arguments.
        project: Only scripts in this directory are read. Installed ones probe for many variables.
    """
    if event == "os.system":
        words, directory, variables = ["sh", "-c", args[0]], None, None
    else:
        _, words, directory, variables = args
    code = shell_code(list(map(os.fsdecode, words)), directory or "", project)
    code = COMMENT.sub("", code)
    passed = map(os.fsdecode, os.environb if variables is None else variables)
    known = {*ASSIGNMENT.findall(code), *passed}
    return sorted(set(EXPANSION.findall(code)) - known)


def shell_code(words: Sequence[str], directory: Any, project: str) -> str:
    """Return a shell's arguments, and the content of the scripts that a command starts."""
    is_shell = bool(words) and os.path.basename(words[0]) in SHELLS
    parts = list(words[1:]) if is_shell else []
    names = " ".join(parts).split() if is_shell else words[:1]
    programs = [it for it in names if not it.startswith("-")][:1]
    for name in names:
        path = os.path.abspath(os.path.join(os.fsdecode(directory), name))
        # Reading any other word's file would look like the call's own access.
        is_program = name.endswith(".sh") or (os.sep in name and name in programs)
        if is_program and path.startswith(os.path.join(project, "")):
            parts.append(read_shell_script(path))
    return "\n".join(parts)


def read_shell_script(path: str) -> str:
    """Return the start of a file, or nothing if it is no shell script."""
    with contextlib.suppress(OSError, ValueError):
        if os.path.isfile(path) and (path.endswith(".sh") or os.access(path, os.X_OK)):
            with open(path, encoding="latin-1") as file:
                text = file.read(SCRIPT_BYTES_MAX)
            if path.endswith(".sh") or SHELL_SHEBANG.match(text):
                return text
    return ""
