"""The benchmarks. Each measures once, on new machines, and returns its figures."""

import argparse
import dataclasses
import functools
import os
import pathlib
import statistics
import time
from collections.abc import Callable, Sequence

import systems
import text
from figures import LINK_MEGABITS, MB, Figure
from machines import BenchmarkError, Machine, switched_network, wait_until_idle

SLOW_LINK_MEGABITS = 20
# The submitter may send this multiple of the input, plus the results that it computed.
SENT_INPUT_FACTOR_MAX = 1.1
ACKNOWLEDGEMENT_SECONDS_MAX = 40
NODE_MEMORY_MB_MAX = 200
SCALE_NODE_COUNTS = (3, 5, 9)


@dataclasses.dataclass(frozen=True)
class FileJob:
    """Tasks that each check the length of one file, sleep, and write another file."""

    tasks: int
    input_bytes: int
    seconds: float
    output_bytes: int

    @property
    def input_mb(self) -> float:
        """The size of all inputs."""
        return self.tasks * self.input_bytes / MB

    def create(self, directory: pathlib.Path) -> list[str]:
        """Create the inputs, and return the arguments for `parallel` or `swarm run`."""
        directory.mkdir()
        for name in self._names():
            (directory / name).write_bytes(os.urandom(self.input_bytes))
        # Otherwise a node's first `fsync` would also pay for writing the inputs.
        os.sync()
        command = (
            f'test "$(wc -c < {{}})" = {self.input_bytes} && sleep {self.seconds}'
            f" && head -c {self.output_bytes} /dev/urandom > {{}}.out"
        )
        return [command, ":::", *self._names()]

    def check_results(self, directory: pathlib.Path) -> None:
        """Raise `BenchmarkError` unless every result has arrived."""
        for name in self._names():
            result = directory / f"{name}.out"
            if not result.exists() or result.stat().st_size != self.output_bytes:
                raise BenchmarkError(f"{result.name} is missing or incomplete")

    def _names(self) -> list[str]:
        return [f"input{number:03}.bin" for number in range(self.tasks)]


FILM_JOB = FileJob(tasks=30, input_bytes=10 * MB, seconds=2, output_bytes=5 * MB)


def compare_with_ssh(
    megabits: Sequence[int], factor_max: float, options: argparse.Namespace
) -> list[Figure]:
    """Run the same job under GNU parallel and under `swarm run`."""
    with switched_network(megabits) as machines:
        parallel = systems.start_gnu_parallel(machines)
        ssh_seconds, ssh_sent_mb = _run_film_job(
            machines,
            lambda arguments, directory: machines[0].run(
                [*parallel, *arguments], directory
            ),
        )
    with switched_network(megabits) as machines:
        swarm = systems.Swarm(options.binary, machines)
        seconds, sent_mb = _run_film_job(
            machines,
            lambda arguments, directory: swarm.run(["run", *arguments], directory),
        )
        sent_mb_max = _sent_mb_max(FILM_JOB, swarm)
    return [
        Figure("wall time (s)", seconds, ssh_seconds, ssh_seconds * factor_max),
        Figure("sent by the submitter (MB)", sent_mb, ssh_sent_mb, sent_mb_max),
    ]


def detach(options: argparse.Namespace) -> list[Figure]:
    """Time `swarm run --detach`, which returns once all inputs are replicated."""
    with switched_network([LINK_MEGABITS] * 3) as machines:
        swarm = systems.Swarm(options.binary, machines)
        seconds = _run_detached(FILM_JOB, swarm, machines)
        sent_mb = machines[0].traffic().sent / MB
        sent_mb_max = _sent_mb_max(FILM_JOB, swarm)
    return [
        Figure("time to acknowledge (s)", seconds, limit=ACKNOWLEDGEMENT_SECONDS_MAX),
        Figure("sent by the submitter (MB)", sent_mb, limit=sent_mb_max),
    ]


def memory(options: argparse.Namespace) -> list[Figure]:
    """Move data through three nodes over unlimited links, in jobs of 1 GB."""
    names = [f"input{number}.bin" for number in range(10)]
    with switched_network([None] * 3) as machines:
        swarm = systems.Swarm(options.binary, machines)
        directory = machines[0].home / "work"
        directory.mkdir()
        for _ in range(options.gigabytes):
            for name in names:
                # Sparse, to save time. Nodes store and send every byte regardless.
                (directory / name).write_bytes(os.urandom(16))
                os.truncate(directory / name, 100 * MB)
            # Otherwise the submitter would finish the job before most of it is copied.
            elsewhere = ["--where", f"node != {machines[0].name}"]
            job_id = swarm.run(
                ["run", "--detach", *elsewhere, "wc -c {}", ":::", *names], directory
            )
            swarm.run(["attach", job_id.strip()], directory)
        peak_mb = max(swarm.peak_memory_bytes()) / MB
        sent_mb = machines[0].traffic().sent / MB
        received_mb = min(machine.traffic().received for machine in machines[1:]) / MB
    return [
        Figure("sent by the submitter (MB)", sent_mb),
        Figure("received by each other node, at least (MB)", received_mb),
        Figure("peak memory of any node (MB)", peak_mb, limit=NODE_MEMORY_MB_MAX),
    ]


def scale(options: argparse.Namespace) -> list[Figure]:
    """Count the bytes per node for detached jobs of several sizes on several swarms."""
    figures = []
    for input_mb in options.scale_file_mb:
        job = FileJob(90, input_mb * MB, seconds=0.5, output_bytes=input_mb * MB // 10)
        for node_count in SCALE_NODE_COUNTS:
            prefix = f"{job.input_mb:.0f} MB, {node_count} nodes"
            figures += _count_bytes(job, node_count, prefix, options.binary)
    return figures


def _count_bytes(
    job: FileJob, node_count: int, prefix: str, binary: str
) -> list[Figure]:
    with switched_network([LINK_MEGABITS] * node_count) as machines:
        swarm = systems.Swarm(binary, machines)
        _run_detached(job, swarm, machines)
        submitter, *others = [machine.traffic() for machine in machines]
        stored = swarm.stored_bytes()[1:]
    bytes_by_label = {
        "submitter sent": submitter.sent,
        "others sent, mean": statistics.mean(it.sent for it in others),
        "others received, mean": statistics.mean(it.received for it in others),
        "others store, mean": statistics.mean(stored),
        "others store, maximum": max(stored),
    }
    return [
        Figure(f"{prefix}: {label} (MB)", count / MB)
        for label, count in bytes_by_label.items()
    ]


def _run_film_job(
    machines: Sequence[Machine], run: Callable[[list[str], pathlib.Path], object]
) -> tuple[float, float]:
    """Return the wall time, and the megabytes that the user's machine sent."""
    directory = machines[0].home / "work"
    arguments = FILM_JOB.create(directory)
    started = time.monotonic()
    run(arguments, directory)
    seconds = time.monotonic() - started
    FILM_JOB.check_results(directory)
    wait_until_idle(machines)
    return seconds, machines[0].traffic().sent / MB


def _run_detached(
    job: FileJob, swarm: systems.Swarm, machines: Sequence[Machine]
) -> float:
    """Run a job to its end, and return the seconds until it was acknowledged."""
    directory = machines[0].home / "work"
    arguments = job.create(directory)
    started = time.monotonic()
    job_id = swarm.run(["run", "--detach", *arguments], directory).strip()
    seconds = time.monotonic() - started
    swarm.run(["attach", job_id], directory)
    job.check_results(directory)
    wait_until_idle(machines)
    return seconds


def _sent_mb_max(job: FileJob, swarm: systems.Swarm) -> float:
    own_results_mb = swarm.tasks_run_by_submitter() * job.output_bytes / MB
    return job.input_mb * SENT_INPUT_FACTOR_MAX + own_results_mb


Workload = Callable[[argparse.Namespace], list[Figure]]

WORKLOADS: dict[str, Workload] = {
    "three": functools.partial(compare_with_ssh, [LINK_MEGABITS] * 3, 1.1),
    "five": functools.partial(compare_with_ssh, [LINK_MEGABITS] * 5, 1.25),
    "slow": functools.partial(
        compare_with_ssh, [LINK_MEGABITS, LINK_MEGABITS, SLOW_LINK_MEGABITS], 1.25
    ),
    "table": text.compare_with_rsync,
    "text": text.compare_job,
    "detach": detach,
    "memory": memory,
    "scale": scale,
}
