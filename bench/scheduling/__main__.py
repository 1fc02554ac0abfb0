"""Measure how long jobs take on unlike machines with swarm, Dask and Ray.

Usage: python3 -m bench.scheduling SWARM_BINARY [--rounds 3] [--only slow,wide] [--systems swarm,dask]

The exit code is 1 if a median misses its target. ../README.md explains the results.
"""

import argparse
import collections
import contextlib
import json
import os
import pathlib
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator

from bench.peers import machine
from bench.python.__main__ import install
from bench.python.measurement import WORK_ROOT
from bench.run.systems import SYSTEM_PATH, BenchmarkError
from bench.scheduling.cases import FLEETS, Fleet, Job
from tests.harness.cluster import Account, ClusterError, NodeOptions, running_cluster
from tests.harness.paths import REPOSITORY

SYSTEMS = ["swarm", "dask", "ray"]
# swarm's target is this multiple of the ideal, plus the allowance.
IDEAL_FACTOR = 1.25
ALLOWANCE_SECONDS = 1
THROTTLE_PERIOD_US = 20_000
TIMEOUT_SECONDS = 600
# A node's secret tells a task how slow that node is, without giving it side effects.
SLEEP = "sleep $(({} * SLOWNESS))e-3"
COMPUTE = "python3 -Ic 'from time import *\nwhile thread_time() < {} / 1e3: pass'"

# The makespans of all rounds in seconds, by fleet, job and system.
Samples = dict[tuple[str, str, str], list[float]]


def main() -> int:
    """Run the selected benchmarks, and return the exit code."""
    options = parse_arguments()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    fleets = [fleet for fleet in FLEETS if fleet.name in options.only]
    samples: Samples = collections.defaultdict(list)
    is_complete = True
    try:
        run_rounds(options, fleets, samples)
    except (BenchmarkError, ClusterError, OSError, subprocess.SubprocessError) as error:
        print(f"error: {error}", file=sys.stderr)
        is_complete = False
    columns = "".join(f"{name:>8}" for name in [*SYSTEMS, "ideal"])
    print(f"{'slots':18}{'tasks':38}{columns}")
    passed = [print_row(fleet, job, samples) for fleet in fleets for job in fleet.jobs]
    return 0 if is_complete and all(passed) else 1


def parse_arguments() -> argparse.Namespace:
    """Parse the command line."""
    names = [fleet.name for fleet in FLEETS]
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    add = parser.add_argument
    add("binary", metavar="SWARM_BINARY", type=pathlib.Path)
    add("--rounds", type=int, default=3)
    add("--only", type=lambda text: text.split(","), default=names)
    add("--systems", type=lambda text: text.split(","), default=SYSTEMS)
    options = parser.parse_args()
    if unknown := set(options.only) - set(names):
        parser.error(f"unknown fleet `{min(unknown)}`")
    if unknown := set(options.systems) - set(SYSTEMS):
        parser.error(f"unknown system `{min(unknown)}`")
    return options


def run_rounds(
    options: argparse.Namespace, fleets: list[Fleet], samples: Samples
) -> None:
    """Measure the systems by turns, and add their makespans to `samples`."""
    python = install() if options.systems != ["swarm"] else None
    machine.isolate_network()
    machine.become_subreaper()
    for fleet in fleets * options.rounds:
        for system in options.systems:
            with contextlib.ExitStack() as stack:
                temporary = tempfile.TemporaryDirectory(dir=WORK_ROOT)
                home = pathlib.Path(stack.enter_context(temporary))
                cgroup = stack.enter_context(throttle(fleet))
                stack.callback(machine.kill_descendants)
                if system == "swarm":
                    makespans = measure_swarm(options.binary, fleet, home, cgroup)
                else:
                    makespans = measure_peer(python, system, fleet, home, cgroup)
            for job, makespan in zip(fleet.jobs, makespans, strict=True):
                samples[fleet.name, job.label, system].append(makespan)
                print(
                    f"{system}, {fleet.label}, {job.label}: {makespan:.1f} s",
                    flush=True,
                )


@contextlib.contextmanager
def throttle(fleet: Fleet) -> Iterator[pathlib.Path | None]:
    """For a CPU-bound fleet, yield the member list of a cgroup for its slow machine."""
    if not fleet.is_cpu_bound:
        yield None
        return
    quota_us = THROTTLE_PERIOD_US // max(it.slowness for it in fleet.machines)
    root = pathlib.Path("/sys/fs/cgroup")
    if (root / "cgroup.controllers").exists():
        settings = {"cpu.max": f"{quota_us} {THROTTLE_PERIOD_US}"}
    else:
        root /= "cpu"
        settings = {
            "cpu.cfs_period_us": THROTTLE_PERIOD_US,
            "cpu.cfs_quota_us": quota_us,
        }
    cgroup = root / f"swarm-bench-{os.getpid()}"
    cgroup.mkdir()
    members = cgroup / "cgroup.procs"
    try:
        for name, value in settings.items():
            (cgroup / name).write_text(str(value))
        yield members
    finally:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while members.read_text() and time.monotonic() < deadline:
            time.sleep(0.05)
        cgroup.rmdir()


def measure_swarm(
    binary: pathlib.Path, fleet: Fleet, home: pathlib.Path, cgroup: pathlib.Path | None
) -> list[float]:
    """Return the makespan of each of the fleet's jobs with `swarm run`."""
    nodes = []
    for number, member in enumerate(fleet.machines):
        secret = home / f"slowness{number}"
        secret.touch(mode=0o600)
        secret.write_text(str(member.slowness))
        flags = ("--speed", str(1 / member.slowness), "--secret", f"SLOWNESS=@{secret}")
        wrapper: tuple[str, ...] = ()
        if cgroup and member.slowness > 1:
            wrapper = ("sh", "-c", 'echo $$ > "$0" && exec "$@"', str(cgroup))
        nodes.append(NodeOptions(f"node{number}", member.slots, flags, wrapper=wrapper))
    account = Account(os.geteuid(), os.getegid())
    project = account.make_directory(home / "project")
    work = COMPUTE if fleet.is_cpu_bound else SLEEP
    line = f"started=$EPOCHREALTIME; {work} && echo $started $EPOCHREALTIME"

    with running_cluster(binary, home / "nodes", account, nodes) as cluster:

        def measure(job: Job) -> float:
            command = [*cluster.client_command(), "run", "--secret", "SLOWNESS", line]
            items = "".join(f"{duration}\n" for duration in job.durations_ms)
            output = run(command, home, cwd=project, input=items)
            times = [float(word) for word in output.split()]
            if len(times) != 2 * len(job.durations_ms):
                raise BenchmarkError(f"{job.label}: results are missing")
            return max(times) - min(times)

        measure(fleet.warm_up())
        return [measure(job) for job in fleet.jobs]


def measure_peer(
    python: pathlib.Path | None,
    system: str,
    fleet: Fleet,
    home: pathlib.Path,
    cgroup: pathlib.Path | None,
) -> list[float]:
    """Return the makespan of each of the fleet's jobs with Dask or Ray."""
    command = [str(python), "-m", "bench.scheduling.peers", system, fleet.name]
    command += [str(cgroup)] if cgroup else []
    return json.loads(run(command, home, cwd=REPOSITORY).splitlines()[-1])


def run(command: list[str], home: pathlib.Path, **options) -> str:
    """Return a command's standard output, or raise `BenchmarkError` if it fails."""
    variables = {
        "PATH": SYSTEM_PATH,
        "HOME": str(home),
        "RAY_TMPDIR": str(home),
        "RAY_USAGE_STATS_ENABLED": "0",
        "RAY_AUTH_MODE": "disabled",
        "RAY_raylet_start_wait_time_s": "240",
    }
    result = subprocess.run(
        command,
        env=variables,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_SECONDS,
        **options,
    )
    if result.returncode != 0:
        raise BenchmarkError(f"{command[0]} failed:\n{result.stderr[-3000:]}")
    return result.stdout


def print_row(fleet: Fleet, job: Job, samples: Samples) -> bool:
    """Print the medians of a job, and return whether swarm does not miss its target."""
    rounds = {system: samples[fleet.name, job.label, system] for system in SYSTEMS}
    medians = {system: statistics.median(it) for system, it in rounds.items() if it}
    ideal = fleet.ideal_seconds(job)
    target = IDEAL_FACTOR * ideal + ALLOWANCE_SECONDS
    is_met = medians.get("swarm", 0) <= target
    cells = [f"{medians[it]:.1f}" if it in medians else "-" for it in SYSTEMS]
    row = "".join(f"{cell:>8}" for cell in [*cells, f"{ideal:.1f}"])
    if "swarm" in medians:
        row += f"   at most {target:.1f}, {'ok' if is_met else 'MISSED'}"
    print(f"{fleet.label:18}{job.label:38}{row}")
    return is_met


if __name__ == "__main__":
    sys.exit(main())
