"""The files and variables with which a command line starts.

Every line gets the common fixture, which is small. *States* add to it, so that only the
lines that need a large directory pay for it. The same states always give the same bytes,
modes and times.
"""

import dataclasses
import functools
import gzip
import io
import os
import posixpath
import tarfile
import zlib
from collections.abc import Callable

from tests.harness.tree import EntryKind, Tree, TreeEntry

USER_NAME = "anna"
HOME = f"/home/{USER_NAME}"
# The directories that the fixture replaces. None is scratch space to `swarm run`.
ROOTS = ("/home", "/srv")
LOCALE = "de_DE.UTF-8"

# All modification times lie in the year after this one, in September 2020.
OLDEST_SECONDS = 1_600_000_000
# Larger than any common file, so that `swarm run`, which sends the smallest files first,
# exhausts its budget on these.
BULK_FILE_BYTES = 2048
# Each exceeds a limit of `swarm run`: 2,000 files, 50 MB and 10,000 listed entries.
MANY_FILES = 2100
LARGE_FILE_BYTES = 60_000_000
HUGE_TREE_DIRECTORIES, HUGE_TREE_FILES_EACH = 21, 500

CACHE_NAMES = {"__pycache__", ".pytest_cache", ".mypy_cache", ".ruff_cache"}
CACHE_SIGNATURE = "Signature: 8a477f597d28d172789f06886806bc55\n"

# File names without their extension, by what makes them difficult.
NAME_SETS = {
    "plain": ["one", "two", "three"],
    "spaces": ["my notes", " leading", "two  gaps "],
    "quotes": ["it's", 'say "hi"', "back\\slash"],
    "newline": ["first\nsecond", "tab\there", "usual"],
    "dash": ["-n", "--help", "a-b"],
    "braces": ["{{ item }}", "{}", "{a,b}"],
    "glob": ["star*", "what?", "[abc]"],
    "shell": ["$HOME", "a;b&c", "(`id`) #1 ~"],
    "unicode": ["Übung", "写真", "e\u0301te\u0301"],
    "bytes": [os.fsdecode(b"caf\xe9"), os.fsdecode(b"\xff\xfe"), "ascii"],
    "dots": ["v1.2.3", "a..b", "x.tar"],
}

TEXTS = [
    "pear\napple\nZebra\nÄpfel\napple\nfig\n",
    "delta 4\nalpha 1\ncharlie 3\nBravo 2\n",
    "TODO water the apple tree\nöl\nOfen\nzoo\n",
]

SCRIPTS = {
    "sim.sh": '#!/bin/sh\necho "seed=$1"\n',
    "label.sh": '#!/bin/bash\nsource config.sh\necho "$PREFIX $(wc -l < "$1")"\n',
    "report.sh": '#!/bin/sh\nmkdir -p reports\nsort "$1" > "reports/${1##*/}"\n',
    "check.sh": '#!/bin/sh\ngrep -c apple "$1" > "$1.check"\n',
    "lookup.sh": '#!/bin/sh\nhead -c "$1" big/genome.bin | cksum\n',
    "backup.sh": "#!/bin/sh\ngzip big/genome.bin\necho done\n",
    "publish.sh": '#!/bin/sh\ncp "$1" "$HOME/published.txt"\n',
    "scripts/run.sh": '#!/bin/sh\n. "$(dirname "$0")/lib.sh"\ndescribe "$1"\n',
    "stats.py": (
        "#!/usr/bin/python3\nimport sys\nfrom helpers import count_words\n"
        "print(count_words(sys.argv[1]))\n"
    ),
}

PROJECT_FILES = {
    "a.txt": TEXTS[0],
    "b.txt": TEXTS[1],
    "c.txt": TEXTS[2],
    "empty.md": "",
    ".settings": "colour=blue\n",
    "counts.log": "9 of last week\n",
    "files.list": "a.txt\nb.txt\nc.txt\n",
    "ids.list": "s1\ns2\n",
    "jobs.list": "sort a.txt > a.sorted\nwc -l b.txt\ngzip c.txt\n",
    "renames.tsv": "a.txt\tfirst.txt\nb.txt\tsecond.txt\n",
    "samples.csv": "sample,depth\ns1,10\ns2,25\n",
    "config.sh": "PREFIX=lines\n",
    "params.json": '{"scale": 3}\n',
    "total.awk": "NR > 1 { sum += $2 } END { print FILENAME, sum }\n",
    "fix.sed": "s/apple/quince/g\n",
    "helpers.py": "def count_words(path):\n    return len(open(path).read().split())\n",
    "model/__init__.py": "",
    "model/train.py": (
        "import json, sys\nscale = json.load(open('params.json'))['scale']\n"
        "with open(f'out/score-{sys.argv[1]}.json', 'w') as file:\n"
        "    json.dump({'score': scale * int(sys.argv[1])}, file)\n"
    ),
    "scripts/lib.sh": 'describe() { echo "$1 has $(wc -w < "$1") words"; }\n',
    "Makefile": "%.upper: %.txt\n\ttr a-z A-Z < $< > $@\n",
    "logs/app.log": "INFO start\nERROR disk full\nINFO stop\n",
    "logs/db.log": "ERROR timeout\nERROR timeout\nWARN slow\n",
    "logs/old/web.log": "INFO GET /\nERROR GET /admin\n",
    "data/jan.csv": "city,amount\nOslo,12\nLima,7\n",
    "data/feb.csv": "city,amount\nPune,30\nOslo,4\n",
    "json/u1.json": '{"name": "Ada", "tags": ["x", "y"]}\n',
    "json/u2.json": '{"name": "Bo", "tags": []}\n',
    "reads/s1_R1.fq": "@r1\nACGT\n+\nIIII\n",
    "reads/s1_R2.fq": "@r1\nTTGA\n+\nIIII\n",
    "reads/s2_R1.fq": "@r2\nGGCC\n+\nIIII\n",
    "reads/s2_R2.fq": "@r2\nCATG\n+\nIIII\n",
    "../reference/genome.fa": ">chr1\nACGTTTGAGGCC\n",
    "../reference/genome.fa.fai": "chr1\t12\n",
    "../reference/stop.txt": "apple\nzoo\n",
    "~/todo.md": "call Ben\nbuy figs\n",
    "~/inbox/memo.txt": TEXTS[1],
    "/srv/data/x.txt": TEXTS[0],
    "/srv/data/y.txt": TEXTS[2],
}


@dataclasses.dataclass
class Fixture:
    """A user's files and variables.

    Paths passed to its methods are absolute, start with `~/`, or are relative to the
    working directory. Missing parent directories are added.
    """

    working_directory: str
    tree: Tree = dataclasses.field(default_factory=dict)
    variables: dict[str, str] = dataclasses.field(default_factory=dict)

    def add_file(
        self, path: str, content: str | bytes, *, mode: int = 0o644, size: int = 0
    ) -> None:
        """Add a regular file, padded with a hole if `size` exceeds its content."""
        data = content.encode() if isinstance(content, str) else content
        self._add(path, EntryKind.FILE, mode, data.rstrip(b"\0"), max(size, len(data)))

    def add_directory(self, path: str) -> None:
        """Add a directory."""
        self._add(path, EntryKind.DIRECTORY, 0o755, b"", 0)

    def add_symlink(self, path: str, target: str) -> None:
        """Add a symbolic link."""
        self._add(path, EntryKind.SYMLINK, 0o777, target.encode(), 0)

    def _add(
        self, path: str, kind: EntryKind, mode: int, content: bytes, size: int
    ) -> None:
        if path.startswith("~/"):
            path = HOME + path[1:]
        path = posixpath.normpath(posixpath.join(self.working_directory, path))
        parent = posixpath.dirname(path)
        if parent != "/" and parent not in self.tree:
            self.add_directory(parent)
        # Distinct times with a fractional part reveal mixed-up and rounded ones.
        checksum = zlib.crc32(os.fsencode(path))
        seconds = OLDEST_SECONDS + checksum % (365 * 24 * 3600)
        mtime_ns = seconds * 10**9 + checksum % 10**9
        self.tree[path] = TreeEntry(kind, mode, mtime_ns, content, size)


@functools.lru_cache(maxsize=16)
def build_fixture(states: tuple[str, ...]) -> Fixture:
    """Return the common fixture with the given states. Callers must not modify it."""
    directories = [
        WORKING_DIRECTORIES[it] for it in states if it in WORKING_DIRECTORIES
    ]
    fixture = Fixture(directories[0] if directories else f"{HOME}/project")
    _add_common_files(fixture)
    for state in states:
        if state not in WORKING_DIRECTORIES:
            ADDITIONS[state](fixture)
    return fixture


def is_scratch_directory(path: str, path_on_disk: str) -> bool:
    """Return whether a directory is a cache, a trash or hidden in the home directory."""
    parent, name = posixpath.split(path)
    return (
        name in CACHE_NAMES
        or name.startswith(".swarm-trash-")
        or (parent == HOME and name.startswith("."))
        or os.path.exists(f"{path_on_disk}/CACHEDIR.TAG")
    )


def _add_common_files(fixture: Fixture) -> None:
    for path, text in PROJECT_FILES.items():
        fixture.add_file(path, text)
    for path, text in SCRIPTS.items():
        fixture.add_file(path, text, mode=0o755)
    fixture.add_file("~/bin/shout", '#!/bin/sh\ntr a-z A-Z < "$1"\n', mode=0o755)
    fixture.add_file("papers/private.txt", "mine\n", mode=0o600)
    fixture.add_file("final.md", "do not edit\n", mode=0o444)
    for name, text in [("p", TEXTS[0]), ("q", TEXTS[1])]:
        fixture.add_file(f"packed/{name}.txt.gz", gzip.compress(text.encode(), mtime=1))
        fixture.add_file(f"packed/{name}.tgz", _tarball(name, text.encode()))
    for path in ["out", "unused", "../sorted", "~/results", "/srv/disk"]:
        fixture.add_directory(path)
    fixture.add_symlink("latest", "a.txt")
    fixture.add_symlink("broken", "nowhere")
    fixture.add_symlink("ref", "../reference")
    fixture.add_symlink("disk", "/srv/disk")
    fixture.add_symlink("mounted", "/srv/data")


def _tarball(directory: str, content: bytes) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        member = tarfile.TarInfo(directory)
        member.type, member.mode, member.mtime = tarfile.DIRTYPE, 0o750, OLDEST_SECONDS
        archive.addfile(member)
        member = tarfile.TarInfo(f"{directory}/readme")
        member.size, member.mode, member.mtime = len(content), 0o640, OLDEST_SECONDS
        archive.addfile(member, io.BytesIO(content))
    return gzip.compress(buffer.getvalue(), mtime=1)


def _add_named_inputs(names: list[str], fixture: Fixture) -> None:
    for directory in [".", "input", "../sibling", "~/inbox", "/srv/data"]:
        for name, text in zip(names, TEXTS, strict=True):
            fixture.add_file(f"{directory}/{name}.dat", f"{text}in {directory}\n")


def _add_awkward_names(fixture: Fixture) -> None:
    for names in NAME_SETS.values():
        for name in names[:2]:
            fixture.add_file(f"odd/{name}.txt", f"{name!a}\n")


def _add_many_files(fixture: Fixture) -> None:
    for number in range(MANY_FILES):
        fixture.add_file(f"many/{number:04}.rec", f"{number}\n", size=BULK_FILE_BYTES)


def _add_large_file(fixture: Fixture) -> None:
    fixture.add_file("big/genome.bin", "ACGT" * 10, size=LARGE_FILE_BYTES)


def _add_huge_tree(fixture: Fixture) -> None:
    for directory in range(HUGE_TREE_DIRECTORIES):
        for number in range(HUGE_TREE_FILES_EACH):
            path = f"tiles/{directory:02}/{number:03}.tile"
            fixture.add_file(path, b"", size=BULK_FILE_BYTES)


def _add_repository(fixture: Fixture) -> None:
    fixture.add_file(".git/HEAD", "ref: refs/heads/main\n")
    fixture.add_file(".venv/pyvenv.cfg", "home = /usr/bin\n")
    fixture.add_file(".env", "DATABASE_PASSWORD=hunter2\n", mode=0o600)
    fixture.add_file(".swarmignore", "drafts/\n")
    fixture.add_file("drafts/plan.md", "not ready\n")


def _add_caches_and_links(fixture: Fixture) -> None:
    fixture.add_file("model/__pycache__/train.pyc", "bytecode\n")
    fixture.add_file("crate/main.rs", "fn main() {}\n")
    fixture.add_file("crate/target/CACHEDIR.TAG", CACHE_SIGNATURE)
    fixture.add_file("crate/target/baseline.json", "{}\n")
    fixture.add_symlink("logs/current", "app.log")


# States that move the working directory, with the common files in and beside it.
WORKING_DIRECTORIES = {
    "at-home": HOME,
    "outside-home": "/srv/team/project",
    "spaced-directory": f"{HOME}/My Documents/year's end",
}

# States that add files or variables.
ADDITIONS: dict[str, Callable[[Fixture], None]] = {
    "awkward": _add_awkward_names,
    "many-files": _add_many_files,
    "large-file": _add_large_file,
    "huge-tree": _add_huge_tree,
    "repository": _add_repository,
    "caches-and-links": _add_caches_and_links,
    "german": lambda fixture: fixture.variables.update(LANG=LOCALE),
    "tokyo": lambda fixture: fixture.variables.update(TZ="Asia/Tokyo"),
    **{
        f"names={label}": functools.partial(_add_named_inputs, names)
        for label, names in NAME_SETS.items()
    },
}

STATES = WORKING_DIRECTORIES.keys() | ADDITIONS.keys()
