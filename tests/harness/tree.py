"""Directory trees as values: writing one to disk, and reading one back.

A tree's paths are absolute, as a command line sees them. On disk they are below a root
directory. Names that are not UTF-8 use surrogate escapes, as everywhere in `os`.
"""

import dataclasses
import enum
import os
import stat
from collections.abc import Callable


class EntryKind(enum.Enum):
    """The type of a directory entry."""

    FILE = "file"
    DIRECTORY = "directory"
    SYMLINK = "symlink"
    SPECIAL = "special file"


@dataclasses.dataclass(frozen=True)
class TreeEntry:
    """Everything about a directory entry that the test compares.

    Attributes:
        kind: The type.
        mode: The permission bits.
        mtime_ns: The modification time, or ``None`` if it lies within the run.
        content: A symlink's target, or a file's bytes without trailing zeros, which
            keeps sparse files small.
        size: A file's size in bytes.
    """

    kind: EntryKind
    mode: int
    mtime_ns: int | None
    content: bytes = b""
    size: int = 0


Tree = dict[str, TreeEntry]


def write_tree(tree: Tree, root: str, *, owner: tuple[int, int]) -> None:
    """Create the entries below `root`, owned by the given user and group ids."""
    paths = sorted(tree)
    for path in paths:
        entry, target = tree[path], root + path
        if entry.kind is EntryKind.SYMLINK:
            os.symlink(os.fsdecode(entry.content), target)
        elif entry.kind is EntryKind.DIRECTORY:
            os.mkdir(target)
        else:
            with open(target, "wb", buffering=0) as file:
                file.write(entry.content)
                file.truncate(entry.size)
    # A second pass, because creating an entry changes its directory's time.
    for path in paths:
        entry, target = tree[path], root + path
        os.lchown(target, *owner)
        if entry.kind is not EntryKind.SYMLINK:
            os.chmod(target, entry.mode)
        if entry.mtime_ns is not None:
            times = (entry.mtime_ns, entry.mtime_ns)
            os.utime(target, ns=times, follow_symlinks=False)


def read_tree(
    root: str, top: str, *, run_ns: range, is_ignored: Callable[[str, str], bool]
) -> Tree:
    """Read `top` and everything below it.

    Args:
        root: The directory on disk that stands for `/`.
        top: The absolute path at which to start.
        run_ns: The modification times that count as "now".
        is_ignored: Takes a directory's path in the tree and on disk, and returns whether
            to leave it out.
    """
    tree: Tree = {}
    pending = [top]
    while pending:
        path = pending.pop()
        entry = _read_entry(root + path, run_ns)
        if entry.kind is EntryKind.DIRECTORY:
            if is_ignored(path, root + path):
                continue
            pending.extend(f"{path}/{name}" for name in os.listdir(root + path))
        tree[path] = entry
    return tree


def _read_entry(path: str, run_ns: range) -> TreeEntry:
    status = os.lstat(path)
    mode = stat.S_IMODE(status.st_mode)
    mtime_ns = None if status.st_mtime_ns in run_ns else status.st_mtime_ns
    if stat.S_ISLNK(status.st_mode):
        target = os.fsencode(os.readlink(path))
        return TreeEntry(EntryKind.SYMLINK, mode, mtime_ns, target)
    if stat.S_ISDIR(status.st_mode):
        # Without root, the harness could otherwise neither list nor remove it.
        if mode & stat.S_IRWXU != stat.S_IRWXU:
            os.chmod(path, mode | stat.S_IRWXU)
        return TreeEntry(EntryKind.DIRECTORY, mode, mtime_ns)
    if not stat.S_ISREG(status.st_mode):
        return TreeEntry(EntryKind.SPECIAL, mode, mtime_ns)
    if not mode & stat.S_IRUSR:
        os.chmod(path, mode | stat.S_IRUSR)
    with open(path, "rb", buffering=0) as file:
        content = file.read().rstrip(b"\0")
    return TreeEntry(EntryKind.FILE, mode, mtime_ns, content, status.st_size)
