"""The benchmarks with tables, which compress, and which people edit between two runs."""

import argparse
import functools
import os
import pathlib
import random
import time
from collections.abc import Callable, Sequence

import systems
from figures import LINK_MEGABITS, MB, Figure
from machines import BenchmarkError, Machine, switched_network, wait_until_idle

TABLE_MB = 50
JOB_FILES = 30
JOB_FILE_MB = 10
NEW_ROW = b"0,2027-01-01,a row that was added,1,0.00\n"
# Each edit is applied to the result of the one before.
EDITS: dict[str, Callable[[bytes], bytes]] = {
    "new": lambda table: table,
    "one row appended": lambda table: table + NEW_ROW,
    "one row inserted": lambda table: _insert_row(table, len(table) // 3),
}


def compare_with_rsync(options: argparse.Namespace) -> list[Figure]:
    """Count the bytes that it takes to get each version of a table to another machine."""
    with switched_network([LINK_MEGABITS] * 2) as machines:
        user, server = machines
        ssh = systems.start_ssh(machines)
        rsync = ["rsync", "-z", "-e", ssh, "table.csv", f"{server.address}:table.csv"]
        references = _count_bytes(machines, functools.partial(user.run, rsync))
    with switched_network([LINK_MEGABITS] * 2) as machines:
        swarm = systems.Swarm(options.binary, machines)
        run = [
            "run",
            "--where",
            f"node = {machines[1].name}",
            "wc -c",
            ":::",
            "table.csv",
        ]
        counts = _count_bytes(machines, functools.partial(swarm.run, run))
    limits = [1.2 * references[0], 1, 1]
    return [
        Figure(f"{name}: both directions (MB)", *figures)
        for name, *figures in zip(EDITS, counts, references, limits, strict=True)
    ]


def compare_job(options: argparse.Namespace) -> list[Figure]:
    """Time a job over many tables, and again after an edit of each."""
    with switched_network([LINK_MEGABITS] * 3) as machines:
        parallel = systems.start_gnu_parallel(machines)
        references = _time_job(
            machines,
            lambda words, directory: machines[0].run([*parallel, *words], directory),
        )
    with switched_network([LINK_MEGABITS] * 3) as machines:
        swarm = systems.Swarm(options.binary, machines)
        seconds = _time_job(
            machines, lambda words, directory: swarm.run(["run", *words], directory)
        )
    return [
        Figure("wall time (s)", seconds[0], references[0], references[0]),
        Figure("again after an edit (s)", seconds[1], references[1], references[1] / 2),
    ]


def _count_bytes(
    machines: Sequence[Machine], send: Callable[[pathlib.Path], object]
) -> list[float]:
    directory = machines[0].home / "work"
    directory.mkdir()
    table, megabytes = _generate_table(0, TABLE_MB), []
    for edit in EDITS.values():
        table = edit(table)
        (directory / "table.csv").write_bytes(table)
        before = machines[0].traffic()
        send(directory)
        wait_until_idle(machines)
        after = machines[0].traffic()
        megabytes.append((after.total - before.total) / MB)
    return megabytes


def _time_job(
    machines: Sequence[Machine], run: Callable[[list[str], pathlib.Path], object]
) -> list[float]:
    directory = machines[0].home / "work"
    directory.mkdir()
    names = [f"table{number:02}.csv" for number in range(JOB_FILES)]
    seconds = []
    for added_rows in range(2):
        for number, name in enumerate(names):
            table = _generate_table(number, JOB_FILE_MB)
            if added_rows:
                table = _insert_row(table, len(table) * number // JOB_FILES)
            (directory / name).write_bytes(table)
        os.sync()
        started = time.monotonic()
        run(["cut -d, -f2 {} | grep -c ^2027 > {}.out; true", ":::", *names], directory)
        seconds.append(time.monotonic() - started)
        counts = {(directory / f"{name}.out").read_text() for name in names}
        if counts != {f"{added_rows}\n"}:
            raise BenchmarkError(f"the tasks have counted {counts} new rows")
        wait_until_idle(machines)
    return seconds


def _insert_row(table: bytes, near: int) -> bytes:
    position = table.index(b"\n", near) + 1
    return table[:position] + NEW_ROW + table[position:]


@functools.cache
def _generate_table(seed: int, megabytes: int) -> bytes:
    """Return rows of sales, which zstd shrinks to about a quarter."""
    generator = random.Random(seed)
    count = megabytes * MB // 40
    columns = [
        [f"2026-{month:02}-{day:02}" for month in range(1, 13) for day in range(1, 29)],
        [f"article {generator.randbytes(6).hex()}" for _ in range(200)],
        [f"{number},{number * 4.95:.2f}" for number in range(1, 100)],
    ]
    values = [generator.choices(column, k=count) for column in columns]
    rows = zip(map(str, range(count)), *values, strict=True)
    table = "\n".join(map(",".join, rows)).encode()
    return table[: table.index(b"\n", megabytes * MB) + 1]
