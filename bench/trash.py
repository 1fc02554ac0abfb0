#!/usr/bin/env python3
"""Measures what keeping originals for `swarm undo` costs.

Usage: bench/trash.py BINARY...

For each binary in turn, gzips 2,000 small files and prints the CPU time of the client, the node and
its tasks. Then it replaces a 2 GB file, and prints how many bytes the client has written.
"""

import os
import pathlib
import resource
import statistics
import subprocess
import sys
import tempfile

FILE_COUNT = 2000
LARGE_FILE_BYTES = 2 * 10**9
ROUNDS = 5


def run(binary: str, directory: pathlib.Path, *words: str) -> tuple[float, int]:
    """Return the CPU seconds and the bytes written by a run with a node of its own."""
    variables = {**os.environ, "HOME": str(directory.parent)}
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    cpu_before = machine_cpu_seconds()
    command = [binary, "run", *words]
    subprocess.run(
        command, cwd=directory, env=variables, check=True, capture_output=True
    )
    blocks = resource.getrusage(resource.RUSAGE_CHILDREN).ru_oublock - before.ru_oublock
    return machine_cpu_seconds() - cpu_before, blocks * 512


def machine_cpu_seconds() -> float:
    """Return the busy time of all CPUs, since nobody waits for a sandbox's processes."""
    fields = pathlib.Path("/proc/stat").read_text().split()
    user, nice, system = map(int, fields[1:4])
    return (user + nice + system) / os.sysconf("SC_CLK_TCK")


def gzip_small_files(binary: str, project: pathlib.Path) -> float:
    """Return the CPU seconds."""
    names = [f"{number}.txt" for number in range(FILE_COUNT)]
    for name in names:
        (project / name).write_text(f"line of {name}\n" * 50)
    os.sync()
    return run(binary, project, "gzip", ":::", *names)[0]


def replace_large_file(binary: str, project: pathlib.Path) -> int:
    """Return the bytes written."""
    with open(project / "large", "wb") as file:
        os.posix_fallocate(file.fileno(), 0, LARGE_FILE_BYTES)
    (project / "replace.sh").write_text("echo new > draft && mv draft large\n")
    return run(binary, project, "--once", "sh", "replace.sh")[1]


def in_new_project(measure, binary: str):
    """Call `measure` with an empty project, in a home directory of its own."""
    with tempfile.TemporaryDirectory(dir=pathlib.Path.home()) as home:
        project = pathlib.Path(home, "project")
        project.mkdir()
        return measure(binary, project)


def main() -> None:
    """Measure the binaries by turns, so that a slow moment affects all."""
    binaries = [os.path.abspath(it) for it in sys.argv[1:]] or sys.exit(__doc__)
    seconds = {binary: [] for binary in binaries}
    for _ in range(ROUNDS):
        for binary in binaries:
            seconds[binary].append(in_new_project(gzip_small_files, binary))
    for binary, values in seconds.items():
        written = in_new_project(replace_large_file, binary)
        print(
            f"{binary}: gzip {statistics.median(values):.2f} CPU seconds "
            f"({min(values):.2f} to {max(values):.2f}); "
            f"replacing 2 GB writes {written / 10**6:.1f} MB"
        )


if __name__ == "__main__":
    main()
