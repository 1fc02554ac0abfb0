"""Benchmark Python calls with data on swarm, Ray and Dask, and print a table.

Usage: python3 -m bench.python SWARM_BINARY [--rounds 3] [--only argument,chain] [--systems swarm,ray]

The exit code is 1 if a median misses its target. ../README.md explains the results.
"""

import argparse
import collections
import dataclasses
import os
import pathlib
import shutil
import signal
import statistics
import subprocess
import sys

from bench.peers import machine
from bench.python import measurement
from bench.python.clients import CLIENTS
from bench.run.systems import BenchmarkError, CpuMeter
from tests.harness.cluster import ClusterError
from tests.harness.paths import REPOSITORY

WORKLOADS = "argument closure dict results pipeline chain short merge joblib".split()
# Targets for large values, as multiples of Ray's CPU time and of the better peer's traffic.
CPU_RATIO_MAX = 2.5
TRAFFIC_RATIO_MAX = 1.3


@dataclasses.dataclass(frozen=True)
class Row:
    """A row of the table, with swarm's target: a limit, or a multiple of the better of `peers`."""

    label: str
    measurement: str
    figure: str
    limit: float | None = None
    ratio_max: float | None = None
    peers: tuple[str, ...] = ("ray", "dask")


def cost_rows(
    label: str,
    name: str,
    cpu_ratio: float | None = None,
    traffic_ratio: float | None = None,
) -> list[Row]:
    """Return the rows for the CPU time and the traffic of a measurement."""
    return [
        Row(f"{label}: CPU (s)", name, "cpu_s", ratio_max=cpu_ratio, peers=("ray",)),
        Row(f"{label}: network (MB)", name, "network_mb", ratio_max=traffic_ratio),
    ]


SHARED_DATA_RATIOS = (CPU_RATIO_MAX, TRAFFIC_RATIO_MAX)
ROWS = [
    *cost_rows("200 MB array as argument", "argument", *SHARED_DATA_RATIOS),
    *cost_rows("200 MB array in the function", "closure", *SHARED_DATA_RATIOS),
    *cost_rows("the same with an edited function", "edited"),
    *cost_rows("200 MB array through joblib", "joblib", None, TRAFFIC_RATIO_MAX),
    *cost_rows("5 MB dict as argument", "dict", *SHARED_DATA_RATIOS),
    *cost_rows("50 results of 8 MB", "results", CPU_RATIO_MAX),
    *cost_rows("pipeline of futures", "pipeline"),
    # Less than one of its 24 intermediate results.
    Row(
        "pipeline of futures: read by the caller (MB)", "pipeline", "caller_mb", limit=4
    ),
    *cost_rows("Dask merge and groupby of 64 MB", "merge"),
    Row("200 chained calls: CPU (s)", "chain", "cpu_s", ratio_max=2, peers=("dask",)),
    Row("chained call (ms)", "chain", "median_ms"),
    Row("chained call beside 2,000 files (ms)", "chain-files", "median_ms"),
    Row("10,000 calls of 1 ms, map (s)", "short-map", "wall_s", ratio_max=1),
    Row("10,000 calls of 1 ms, submit (s)", "short-submit", "wall_s", ratio_max=1),
]


def main() -> int:
    """Run the selected benchmarks, and return the exit code."""
    options = parse_arguments()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if not shutil.which("ss"):
        sys.exit("error: `ss` is not installed\nhint: install iproute2")
    samples: dict[str, list[measurement.Figures]] = collections.defaultdict(list)
    is_complete = True
    try:
        run_rounds(options, samples)
    except (
        BenchmarkError,
        ClusterError,
        OSError,
        subprocess.CalledProcessError,
    ) as error:
        # The figures so far took minutes, and are still printed.
        print(f"error: {error}", file=sys.stderr)
        is_complete = False
    print(f"{'':48}{''.join(f'{system:>10}' for system in CLIENTS)}   target")
    passed = [print_row(row, samples) for row in ROWS]
    return 0 if is_complete and all(passed) else 1


def parse_arguments() -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    add = parser.add_argument
    add("binary", metavar="SWARM_BINARY", type=pathlib.Path)
    add("--rounds", type=int, default=3)
    add("--only", type=lambda text: text.split(","), default=WORKLOADS)
    add("--systems", type=lambda text: text.split(","), default=list(CLIENTS))
    options = parser.parse_args()
    if unknown := set(options.only) - set(WORKLOADS):
        parser.error(f"unknown benchmark `{min(unknown)}`")
    if unknown := set(options.systems) - set(CLIENTS):
        parser.error(f"unknown system `{min(unknown)}`")
    return options


def run_rounds(
    options: argparse.Namespace, samples: dict[str, list[measurement.Figures]]
) -> None:
    """Measure each system in every round, and add its figures to `samples`."""
    python = install()
    machine.isolate_network()
    machine.become_subreaper()
    with CpuMeter() as meter:
        print(
            f"{os.cpu_count()} CPUs, load {os.getloadavg()[0]:.1f}; {meter.describe()}",
            flush=True,
        )
    order = collections.deque(options.systems)
    for _ in range(options.rounds):
        for system in order:
            figures = measurement.measure(system, options.only, options.binary, python)
            samples[system].append(figures)
        # A transient slowdown should not always hit the same system.
        order.rotate()


def install() -> pathlib.Path:
    """Install the systems into a cached virtual environment, and return its interpreter."""
    cache = os.environ.get("XDG_CACHE_HOME") or pathlib.Path.home() / ".cache"
    prefix = pathlib.Path(cache, "swarm-bench/python")
    if not (prefix / "bin/pip").exists():
        subprocess.check_call([sys.executable, "-m", "venv", prefix])
    pip = [prefix / "bin/pip", "install", "--quiet", "--disable-pip-version-check"]
    requirements = REPOSITORY / "bench/python/requirements.txt"
    subprocess.check_call(
        [*pip, "--requirement", requirements, REPOSITORY / "sdk/python"]
    )
    return prefix / "bin/python"


def print_row(row: Row, samples: dict[str, list[measurement.Figures]]) -> bool:
    """Print a row if it was measured, and return whether swarm does not miss its target."""
    medians = {
        system: statistics.median(it[row.measurement][row.figure] for it in rounds)
        for system, rounds in samples.items()
        if row.figure in rounds[0].get(row.measurement, {})
    }
    if not medians:
        return True
    cells = [f"{medians[it]:.4g}" if it in medians else "-" for it in CLIENTS]
    peers = [value for system, value in medians.items() if system in row.peers]
    target, is_met = "", True
    if "swarm" in medians and row.limit:
        target, is_met = f"at most {row.limit:g}", medians["swarm"] <= row.limit
    elif "swarm" in medians and row.ratio_max and peers:
        ratio = medians["swarm"] / min(peers)
        target, is_met = (
            f"at most {row.ratio_max:g} times: {ratio:.2f}",
            ratio <= row.ratio_max,
        )
    verdict = f"   {target}, {'ok' if is_met else 'MISSED'}" if target else ""
    print(f"{row.label:48}{''.join(f'{cell:>10}' for cell in cells)}{verdict}")
    return is_met


if __name__ == "__main__":
    sys.exit(main())
