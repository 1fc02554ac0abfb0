"""Locations in the checkout and on the host."""

import contextlib
import os
import pathlib
import shutil
import tempfile
from collections.abc import Iterator

REPOSITORY = pathlib.Path(__file__).resolve().parents[2]
TARGET_DIRECTORY = REPOSITORY / (os.environ.get("CARGO_TARGET_DIR") or "target")
# Disk-backed, short enough for socket paths, and not covered by a user's mounts.
WORK_ROOT = "/var/tmp"


@contextlib.contextmanager
def public_directory(parent: str | pathlib.Path = WORK_ROOT) -> Iterator[pathlib.Path]:
    """Create a temporary directory that the unprivileged user can enter."""
    with tempfile.TemporaryDirectory(
        prefix="swarm-", dir=parent, ignore_cleanup_errors=True
    ) as name:
        os.chmod(name, 0o755)
        yield pathlib.Path(name)


def link_or_copy(source: pathlib.Path, target: pathlib.Path) -> pathlib.Path:
    """Make a file available at `target`, and return that. An unoptimized binary is large."""
    try:
        os.link(source, target)
    except OSError:
        shutil.copy2(source, target)
    return target
