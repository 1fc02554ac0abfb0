"""The exceptions of this package, and the messages that it prints."""

from __future__ import annotations

import contextlib
import functools
import json
import os
import pickle
import re
import sys
from collections.abc import Iterator, Mapping
from concurrent.futures.process import BrokenProcessPool
from typing import Any, NoReturn

# Control characters other than tab and newline.
CONTROL_CHARACTERS = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")
# How to apply each kind of remedy that the node and the helper report.
REMEDIES = {
    "include": "pass the path as an argument, or add `include=[{value}]`",
    "include_or_omit": "add `include={value}`, or `without={value}` if the calls can do without",
    "omit": "add `without={value}` if the calls can do without",
    "allow_network": "pass `network=True`, or `offline=True` if the attempts are harmless",
    "disable_tracing": "pass `trace=False`",
    "name_path": "pass the path, or its directory, as an argument of the call",
    "ship_program": "pass `with_=[{value}]`",
    "ship_always": 'pass `ship="always"` to ship it anyway',
    "pass_variable": "pass `env={{{value}: ...}}`",
    "raise_memory": 'allow each call more memory, as in `memory="8GiB"`',
    "raise_timeout": "allow each call more time with `timeout`",
}


class Error(Exception):
    """The base class of errors that come from the swarm instead of your function.

    The last line of the message usually suggests a remedy.
    """

    def __str__(self) -> str:
        return sanitize(super().__str__())


class SerializationError(Error, TypeError, pickle.PicklingError):
    """A function, argument or result cannot be sent to another machine.

    The message names the offending object. This is also a `TypeError` and a
    `pickle.PicklingError`, which local process pools raise in this case.
    """


class WorkerCrashError(Error, BrokenProcessPool):
    """The worker process died during a call, for example of a segmentation fault.

    Only that call fails, unless it ran out of memory in a dynamic or reattached job: then its
    whole batch may fail. An executor remains usable. This is also a
    `concurrent.futures.process.BrokenProcessPool`.
    """


class CallTimeoutError(Error, TimeoutError):
    """A call ran for longer than the ``timeout`` option allows, and was killed."""


class CallCancelledError(Error):
    """A call was stopped by `Job.cancel`, `Executor.cancel`, Ctrl-C or ``swarm cancel``."""


class ReplayError(Error):
    """A call asked `swarm.gather` for different calls when it was replayed.

    The call fails even if it catches this error.
    """


class MissingModuleError(Error, ModuleNotFoundError):
    """A call looked for a module that this machine has, but that was not sent.

    This happens if a library imports a module that it does not declare, or if a call that
    cannot be repeated imports one by a computed name. The call then fails even if the function
    handled the missing module. This is also a `ModuleNotFoundError`.
    """


class MissingProgramError(Error):
    """A call started a program that was not sent with the job.

    The call fails even if the function handled the program's failure, because its result
    could differ from the one on this machine.

    Attributes:
        program: The program's name.
    """

    def __init__(self, program: str) -> None:
        super().__init__(program)
        self.program = program

    def __str__(self) -> str:
        remedy = {"kind": "ship_program", "value": self.program}
        text = f"a call started `{self.program}`, which was not shipped"
        return sanitize(with_hint(text, {"remedy": remedy}))


class WorkspaceError(Error):
    """The files or variables of a call differ from those that it would have locally.

    The call needed a file or variable that was not sent, or not all of its changes could be
    applied, for example because another call wrote to the same file.
    """


class ScriptImportError(Error):
    """A worker could not import your script, as it does if that has a main guard.

    The exception of the script is the ``__cause__``.
    """


class RemoteError(Exception):
    """The remote traceback and the arguments of a call that raised.

    It is the ``__cause__`` of the exception that is raised again locally.
    """

    def __str__(self) -> str:
        return sanitize(f"\n{self.args[0]}\n")


class NodeUnavailableError(Error):
    """No node is running in the data directory, or it stopped during the request."""


# What the current call, or the import of the script, has been refused.
refusals: list[Error] = []


def refuse(error: Error) -> NoReturn:
    """Raise an error in a worker that the user's code cannot suppress."""
    refusals.append(error)
    raise error


@contextlib.contextmanager
def failing_after_refusal() -> Iterator[None]:
    """Raise the first error of `refuse` after a block, even if that has handled it."""
    refusals.clear()
    try:
        yield
    finally:
        if refusals:
            raise refusals[0]


def sanitize(text: str) -> str:
    """Return untrusted text with its terminal control characters replaced by U+FFFD."""
    return CONTROL_CHARACTERS.sub("\ufffd", text.replace("\r\n", "\n"))


def describe_remedy(remedy: Mapping[str, str] | None) -> str | None:
    """Say how to apply a remedy with the arguments of `swarm.map`."""
    template = remedy and REMEDIES.get(remedy["kind"])
    if not (remedy and template):
        return None
    # The value may come from a task.
    return template.format(value=json.dumps(remedy.get("value"), ensure_ascii=False))


def with_hint(text: str, details: Mapping[str, Any]) -> str:
    """Append the `remedy` and the `hint` of an error or a notice to its text."""
    advice = [describe_remedy(details.get("remedy")), details.get("hint")]
    hint = "; or ".join(filter(None, advice))
    return f"{text}\nhint: {hint}" if hint else text


def import_hint(script_path: str) -> str:
    """Return the hint for an error that the import of the caller's script may have caused."""
    return (
        f"hint: workers import `{os.path.basename(script_path)}`; if its top level is the "
        'cause, move that under `if __name__ == "__main__"`, or pass `import_main=False`'
    )


def print_message(text: str) -> None:
    """Print a message of this package, the `swarm` command or the node on standard error."""
    print(f"swarm: {sanitize(text)}", file=sys.stderr)


@functools.cache
def warn_once(message: str) -> None:
    """Print a warning, unless this process has printed it before."""
    print_message(f"warning: {message}")


# Tracebacks show `swarm.Error` instead of the private module.
for public_class in {Error, RemoteError, *Error.__subclasses__()} - {
    NodeUnavailableError
}:
    public_class.__module__ = "swarm"
