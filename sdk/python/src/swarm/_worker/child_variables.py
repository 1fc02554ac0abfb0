"""Finds the variables that a call's child process would read, from the audit event that starts it.

This covers code on a shell's command line, and the code or script of another interpreter.
The client searches the shell scripts that it sends.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterator, Sequence
from typing import Any

PROCESS_EVENTS = frozenset({"os.system", "subprocess.Popen"})
SHELLS = ("bash", "dash", "ksh", "sh", "zsh")
INTERPRETER = re.compile(r"(Rscript|node|perl|php|python|ruby)[\d.]*")
SCRIPT_SUFFIXES = (".R", ".js", ".mjs", ".php", ".pl", ".py", ".r", ".rb")
SCRIPT_BYTES_MAX = 1 << 20
EXPANSION = re.compile(r"\$\{?(\w+)")
# `NAME=${NAME:-default}` still depends on the variable.
ASSIGNMENT = re.compile(r"\b(\w+)=(?!\S*\$\{?\1\b)")
# As in `os.environ.get("NAME")`, `getenv("NAME")`, `process.env.NAME` and `$ENV{NAME}`.
LOOKUP = re.compile(
    r"\b(?:environ|getenv|process\.env|ENV)(?:\.get|\.fetch)?[.\[({]\s*\\?['\"]?(\w+)"
    r"(?!\\?['\"]?[\]}]?\s*=[^=])\b"
)


def unset_child_variables(event: str, args: tuple[Any, ...]) -> list[str]:
    """Return the variables that a new process's code reads, and that nothing sets.

    Args:
        event: One of `PROCESS_EVENTS`.
        args: Its arguments.
    """
    if event == "os.system":
        words, directory, variables = ["sh", "-c", args[0]], None, None
    else:
        _, words, directory, variables = args
    words = list(map(os.fsdecode, words))
    if not words:
        return []
    code = "\n".join(words[1:])
    names, assigned = set(), set()
    if os.path.basename(words[0]) in SHELLS:
        names, assigned = set(EXPANSION.findall(code)), set(ASSIGNMENT.findall(code))
        words = code.split()
        if words[:1] == ["-c"]:
            del words[0]
    if any(map(is_interpreter, words)):
        names.update(LOOKUP.findall(code))
    for script in find_scripts(words):
        path = os.path.join(os.fsdecode(directory or ""), script)
        with contextlib.suppress(OSError), open(path, errors="replace") as file:
            names.update(LOOKUP.findall(file.read(SCRIPT_BYTES_MAX)))
    passed = map(os.fsdecode, os.environb if variables is None else variables)
    return sorted(names - {*assigned, *passed})


def is_interpreter(word: str) -> bool:
    return bool(INTERPRETER.fullmatch(os.path.basename(word)))


def find_scripts(words: Sequence[str]) -> Iterator[str]:
    """Yield the user's scripts that a command runs, as opposed to those that are only its arguments."""
    may_be_script = True
    for word in words:
        is_installed = "-packages/" in word or word.startswith("/usr/")
        if may_be_script and word.endswith(SCRIPT_SUFFIXES) and not is_installed:
            yield word
        is_option = may_be_script and word.startswith("-")
        may_be_script = is_option or is_interpreter(word)
