"""Finds the variables that a shell would expand for a call, from the audit event that starts it.

This covers code on the shell's command line. The client searches the scripts that it sends.
"""

from __future__ import annotations

import os
import re
from typing import Any

PROCESS_EVENTS = frozenset({"os.system", "subprocess.Popen"})
SHELLS = ("bash", "dash", "ksh", "sh", "zsh")
EXPANSION = re.compile(r"\$\{?(\w+)")
# `NAME=${NAME:-default}` still depends on the variable.
ASSIGNMENT = re.compile(r"\b(\w+)=(?!\S*\$\{?\1\b)")


def unset_shell_variables(event: str, args: tuple[Any, ...]) -> list[str]:
    """Return the variables that a new shell's arguments expand, and that nothing sets.

    Args:
        event: One of `PROCESS_EVENTS`.
        args: Its arguments.
    """
    if event == "os.system":
        words, variables = ["sh", "-c", args[0]], None
    else:
        _, words, _, variables = args
    if not words or os.path.basename(os.fsdecode(words[0])) not in SHELLS:
        return []
    code = "\n".join(map(os.fsdecode, words[1:]))
    passed = map(os.fsdecode, os.environb if variables is None else variables)
    return sorted(set(EXPANSION.findall(code)) - {*ASSIGNMENT.findall(code), *passed})
