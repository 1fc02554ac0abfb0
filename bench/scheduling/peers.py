"""Runs the jobs of one fleet on Dask or Ray, and prints their makespans as a JSON list.

Usage: python -m bench.scheduling.peers dask|ray FLEET [CGROUP_PROCS]

It needs an interpreter that has the system.
"""

import contextlib
import json
import os
import pathlib
import subprocess
import sys
import time
from collections.abc import Callable, Iterator

from bench.scheduling.cases import FLEETS, Fleet

Span = tuple[float, float]
Mapper = Callable[[Callable[[int], Span], list[int]], list[Span]]
OBJECT_STORE_BYTES = 10**8


def create_task(cgroup_procs: str | None) -> Callable[[int], Span]:
    """Return a closure, which is sent by value. With a cgroup, it is CPU-bound."""

    def task(milliseconds: int) -> Span:
        slowness = int(os.environ["SLOWNESS"])
        started = time.time()
        if cgroup_procs is None:
            time.sleep(milliseconds * slowness / 1000)
            return started, time.time()
        if slowness > 1:
            pathlib.Path(cgroup_procs).write_text(str(os.getpid()))
        until = time.thread_time() + milliseconds / 1000
        while time.thread_time() < until:
            pass
        return started, time.time()

    return task


@contextlib.contextmanager
def running_dask(fleet: Fleet) -> Iterator[Mapper]:
    """Start a scheduler, and a worker for each machine."""
    from distributed import Client, LocalCluster

    with contextlib.ExitStack() as stack:
        cluster = LocalCluster(n_workers=0, dashboard_address=None, host="127.0.0.1")
        client = stack.enter_context(Client(stack.enter_context(cluster)))
        for machine in fleet.machines:
            command = [sys.executable, "-m", "distributed.cli.dask_worker"]
            command += [cluster.scheduler_address, "--no-nanny", "--no-dashboard"]
            command += ["--nthreads", str(machine.slots), "--memory-limit", "0"]
            variables = {**os.environ, "SLOWNESS": str(machine.slowness)}
            stack.callback(subprocess.Popen(command, env=variables).kill)
        client.wait_for_workers(len(fleet.machines))
        yield lambda task, items: client.gather(client.map(task, items, pure=False))


@contextlib.contextmanager
def running_ray(fleet: Fleet) -> Iterator[Mapper]:
    """Start a head node without slots, and a node for each machine."""
    import ray
    import ray.cluster_utils

    cluster = ray.cluster_utils.Cluster()
    memory = {"object_store_memory": OBJECT_STORE_BYTES}
    try:
        cluster.add_node(num_cpus=0, include_dashboard=False, **memory)
        for machine in fleet.machines:
            os.environ["SLOWNESS"] = str(machine.slowness)
            cluster.add_node(num_cpus=machine.slots, **memory)
        ray.init(address=cluster.address, log_to_driver=False, logging_level="error")

        def map_items(task: Callable[[int], Span], items: list[int]) -> list[Span]:
            remote = ray.remote(task)
            return ray.get([remote.remote(item) for item in items])

        yield map_items
    finally:
        ray.shutdown()
        cluster.shutdown()


def main(system: str, fleet_name: str, cgroup_procs: str | None = None) -> None:
    """Warm the system up, and measure each job once."""
    fleet = next(it for it in FLEETS if it.name == fleet_name)
    task = create_task(cgroup_procs)
    makespans = []
    with {"dask": running_dask, "ray": running_ray}[system](fleet) as map_items:
        for _ in range(2):
            map_items(task, fleet.warm_up().durations_ms)
        for job in fleet.jobs:
            starts, ends = zip(*map_items(task, job.durations_ms), strict=True)
            makespans.append(max(ends) - min(starts))
    print(json.dumps(makespans))


if __name__ == "__main__":
    main(*sys.argv[1:])
