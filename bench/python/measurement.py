"""Starts one system on three machines, runs the caller, and meters each of its workloads.

All processes share this process's network namespace, whose loopback interface stands for the
network. The caller is on the first machine.
"""

import collections
import contextlib
import json
import os
import pathlib
import re
import subprocess
import tempfile
import time

from bench.peers import machine
from bench.python.clients import MACHINES
from bench.run.systems import SYSTEM_PATH, BenchmarkError, CpuMeter
from tests.harness.cluster import Account, NodeOptions, running_cluster

MB = 1_000_000
CALLER = pathlib.Path(__file__).resolve().with_name("caller.py")
# Disk-backed, and short enough for socket paths.
WORK_ROOT = "/var/tmp"
DASK_PORT = 8786
# Replication continues after the caller has its results, and is part of the cost. It is over
# when an interval passes with little traffic.
SETTLE_INTERVAL_SECONDS = 0.5
SETTLED_BYTES_MAX = MB // 4
LOG_TAIL_CHARACTERS = 3000

# The figures of each measurement, by its name.
Figures = dict[str, dict[str, float]]


class Testbed:
    """The directory, variables and processes of one system."""

    def __init__(self, home: pathlib.Path, python: pathlib.Path, meter: CpuMeter):
        self._home = home
        self._python = python
        self._meter = meter
        self._log = home / "output.log"
        # The processes on the caller's machine that exchange data through TCP.
        self._local_pids: set[int] = set()
        self._variables = {
            "PATH": SYSTEM_PATH,
            "HOME": str(home),
            "TMPDIR": str(home),
            "OMP_NUM_THREADS": "1",
            "PYTHONDONTWRITEBYTECODE": "1",
            "RAY_USAGE_STATS_ENABLED": "0",
            "RAY_AUTH_MODE": "disabled",
            "RAY_raylet_start_wait_time_s": "240",
        }
        (home / "project").mkdir()

    def start_swarm(self, binary: pathlib.Path, stack: contextlib.ExitStack) -> None:
        """Start a closed swarm, which ends with `stack`."""
        flags = ("--memory", "4GiB", "--disk", "8GiB")
        wrapper = tuple(self._meter.wrap([]))
        nodes = [
            NodeOptions(f"node{n}", 1, flags, wrapper=wrapper) for n in range(MACHINES)
        ]
        account = Account(os.geteuid(), os.getegid())
        cluster = stack.enter_context(
            running_cluster(binary, self._home / "nodes", account, nodes)
        )
        self._variables["SWARM_NODE"] = str(cluster.data_directory("node0"))

    def start_dask(self) -> None:
        """Start a scheduler and the workers."""
        address = f"tcp://127.0.0.1:{DASK_PORT}"
        common = ["--host", "127.0.0.1", "--no-dashboard"]
        limits = ["--nthreads", "1", "--no-nanny", "--memory-limit", "4GiB"]
        scheduler = self._start(
            "-m", "distributed.cli.dask_scheduler", f"--port={DASK_PORT}", *common
        )
        workers = [
            self._start("-m", "distributed.cli.dask_worker", address, *common, *limits)
            for _ in range(MACHINES)
        ]
        self._local_pids |= {scheduler.pid, workers[0].pid}
        self._variables["DASK_SCHEDULER_ADDRESS"] = address

    def run_caller(self, system: str, workloads: list[str]) -> Figures:
        """Run the workloads, and return their figures.

        Raises:
            BenchmarkError: If the caller fails, for example because a result is wrong.
        """
        caller = self._start(str(CALLER), system, *workloads, pipe=subprocess.PIPE)
        self._local_pids.add(caller.pid)
        figures: Figures = {}
        for event in map(json.loads, caller.stdout):
            _wait_until_settled()
            if "begin" in event:
                local_before = self._local_bytes()
                cpu_before, sent_before = self._meter.seconds(), _loopback_bytes()
            else:
                cpu_seconds = self._meter.seconds() - cpu_before
                sent = _loopback_bytes() - sent_before
                sent -= (self._local_bytes() - local_before).total()
                figures[event["end"]] = {
                    "cpu_s": cpu_seconds,
                    "network_mb": sent / MB,
                    **event["figures"],
                }
            print(file=caller.stdin, flush=True)
        if caller.wait() != 0:
            log = self._log.read_text(errors="replace")[-LOG_TAIL_CHARACTERS:]
            raise BenchmarkError(f"the caller of {system} failed:\n{log}")
        return figures

    def _start(self, *arguments: str, pipe: int | None = None) -> subprocess.Popen[str]:
        with self._log.open("ab") as log:
            return machine.start(
                self._meter.wrap([str(self._python), *arguments]),
                stdin=pipe or subprocess.DEVNULL,
                stdout=pipe or log,
                stderr=log,
                cwd=self._home / "project",
                env=self._variables,
                text=True,
            )

    def _local_bytes(self) -> collections.Counter[tuple[str, str]]:
        """Return the bytes received by each connection within the caller's machine."""
        sockets = subprocess.check_output(
            [
                "ss",
                "--tcp",
                "--info",
                "--numeric",
                "--processes",
                "--no-header",
                "--oneline",
            ],
            text=True,
        )
        received = {}
        for line in sockets.splitlines():
            if self._local_pids & set(map(int, re.findall(r"pid=(\d+)", line))):
                ports = tuple(end.rpartition(":")[2] for end in line.split()[3:5])
                received[ports] = sum(
                    map(int, re.findall(r"bytes_received:(\d+)", line))
                )
        return collections.Counter(
            {ports: n for ports, n in received.items() if ports[::-1] in received}
        )


def measure(
    system: str, workloads: list[str], binary: pathlib.Path, python: pathlib.Path
) -> Figures:
    """Start a system, run the workloads on it, and stop it."""
    with contextlib.ExitStack() as stack:
        home = stack.enter_context(
            tempfile.TemporaryDirectory(prefix="swarm-bench-", dir=WORK_ROOT)
        )
        testbed = Testbed(pathlib.Path(home), python, stack.enter_context(CpuMeter()))
        stack.callback(machine.kill_descendants)
        if system == "swarm":
            testbed.start_swarm(binary, stack)
        elif system == "dask":
            testbed.start_dask()
        return testbed.run_caller(system, workloads)


def _loopback_bytes() -> int:
    counters = pathlib.Path("/proc/self/net/dev").read_text()
    return int(counters.partition("lo:")[2].split()[0])


def _wait_until_settled() -> None:
    while True:
        before = _loopback_bytes()
        time.sleep(SETTLE_INTERVAL_SECONDS)
        if _loopback_bytes() - before < SETTLED_BYTES_MAX:
            return
