#!/usr/bin/env python3
"""Measures what the access log costs, by running commands with and without `--no-trace` by turns.

Usage: bench/tracing.py BINARY

Prints the CPU time per task of the client, the node and its tasks. Needs ImageMagick.
"""

import functools
import os
import pathlib
import shutil
import statistics
import subprocess
import sys

from trash import in_new_project, run

SMALL_TASKS = 500
PHOTOS = 12
ROUNDS = 5


def prepare_small_tasks(project: pathlib.Path) -> tuple[str, list[str]]:
    """Return the command and its items."""
    names = [f"{number}.txt" for number in range(SMALL_TASKS)]
    for name in names:
        (project / name).write_text(f"line of {name}\n")
    return "wc -l", names


def prepare_photos(project: pathlib.Path) -> tuple[str, list[str]]:
    """Return the command and its items, which have 12 megapixels."""
    names = [f"{number}.jpg" for number in range(PHOTOS)]
    create = ["convert", "-size", "1000x750", "plasma:", "-resize", "400%", names[0]]
    subprocess.run(create, cwd=project, check=True)
    for name in names[1:]:
        shutil.copy(project / names[0], project / name)
    return "convert {} -resize 25% jpg:- | wc -c", names


def compare(prepare, binary: str, project: pathlib.Path) -> str:
    """Return a line with the CPU milliseconds per task of both variants."""
    command, items = prepare(project)
    milliseconds = {"--no-trace": [], "traced": []}
    run(binary, project, command, ":::", items[0])
    for _ in range(ROUNDS):
        for variant, values in milliseconds.items():
            options = [variant] if variant.startswith("-") else []
            seconds, _ = run(binary, project, *options, command, ":::", *items)
            values.append(seconds * 1000 / len(items))
    return f"{command}: " + ", ".join(
        f"{variant} {statistics.median(it):.1f} ms ({min(it):.1f} to {max(it):.1f})"
        for variant, it in milliseconds.items()
    )


def main() -> None:
    """Measure both workloads."""
    binary = os.path.abspath(sys.argv[1]) if len(sys.argv) == 2 else sys.exit(__doc__)
    for prepare in [prepare_small_tasks, prepare_photos]:
        print(in_new_project(functools.partial(compare, prepare), binary))


if __name__ == "__main__":
    main()
