"""Runs calls in this process's own directory, with its own interpreter, on nodes that share both.

See also: `client/src/in_place.rs` does the same for `swarm run --in-place`.
"""

from __future__ import annotations

import contextlib
import os
import sys
import uuid

from . import _node
from ._errors import WorkspaceError

PROOF_PREFIX = ".swarm-in-place-"


def proof_in(directory: str) -> str:
    """Return the empty directory by which nodes recognize this one. It lasts until exit.

    Raises:
        WorkspaceError: If the directory is not writable.
    """
    state = _node.state
    with state.lock:
        if (proof := state.proofs.get(directory)) and os.path.isdir(proof):
            return proof
        proof = os.path.join(directory, PROOF_PREFIX + uuid.uuid4().hex[:16])
        try:
            os.mkdir(proof)
        except OSError as error:
            raise WorkspaceError(
                f"cannot write to `{directory}`: {error.strerror}\n"
                "hint: calls can run in place only in a directory that you can write to"
            ) from None
        state.proofs[directory] = proof
        state.exit_callbacks.append(lambda: remove_proof(proof))
        return proof


def remove_proof(proof: str) -> None:
    """Remove a proof with the records of started tasks, which are empty directories too."""
    with contextlib.suppress(OSError):
        for name in os.listdir(proof):
            os.rmdir(os.path.join(proof, name))
        os.rmdir(proof)


def worker_command(flags: list[str]) -> list[str]:
    """Return a command line that starts the worker with this process's module search path."""
    version = tuple(sys.version_info[:2])
    mismatch = f"`{sys.executable}` is another version of Python on this node"
    search_path = [os.path.abspath(entry) for entry in sys.path]
    entry_point = (
        f"import sys; sys.version_info[:2] == {version} or sys.exit({mismatch!a}); "
        f"sys.path[:] = {search_path!a}; from swarm._worker import main; main()"
    )
    words = ["env", "--", sys.executable, *flags, "-c", entry_point]
    return [word.replace("{{", '{{ "{{" }}') for word in words]  # they are templates
