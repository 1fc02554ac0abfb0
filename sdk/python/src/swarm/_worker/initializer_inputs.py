"""Notes which versions of the user's files an initializer reads.

The workers of a local pool all start with it. These may start much later, or be replaced.
"""

from __future__ import annotations

import contextlib
import os
import stat
import sys
from collections.abc import Iterator
from typing import Any

from .. import _paths, _wire

# The number of files that are compared among the workers of a pool.
INPUTS_MAX = 64
# Each worker has its own.
PRIVATE_DIRECTORIES = ("/dev/", "/etc/", "/proc/", "/run/", "/sys/", "/usr/")


@contextlib.contextmanager
def recording_inputs(inputs: list[_wire.InitializerInput]) -> Iterator[None]:
    """Add the files that a block reads, and does not write, to `inputs`."""
    skipped = (*PRIVATE_DIRECTORIES, *_paths.installation_directories())
    is_read_only: dict[str, bool] = {}
    is_active = True

    def note_open(event: str, args: tuple[Any, ...]) -> None:
        if not is_active or event != "open" or isinstance(args[0], int):
            return
        path = os.path.abspath(os.fsdecode(args[0]))
        if not path.startswith(skipped) and not path.endswith((".py", ".pyc")):
            is_read = args[2] & os.O_ACCMODE == os.O_RDONLY
            is_read_only[path] = is_read and is_read_only.get(path, True)

    sys.addaudithook(note_open)
    try:
        yield
    finally:
        is_active = False
    for path in [it for it, is_input in is_read_only.items() if is_input][:INPUTS_MAX]:
        with contextlib.suppress(OSError):
            file = os.stat(path)
            if stat.S_ISREG(file.st_mode):
                version = (file.st_size, file.st_mtime_ns)
                inputs.append(_wire.InitializerInput(path, version))
