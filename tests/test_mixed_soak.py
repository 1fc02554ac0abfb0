"""Kill, pause and add nodes while clients run commands, Python calls and modules.

Each client submits a detached job to a random node, deletes its own files, and collects
the results from a random node. Every acknowledged job must deliver exactly the expected
results. A client whose node is killed under it tries another one. One node is never
killed, and its memory and descriptors must level off.
"""

import collections
import concurrent.futures
import contextlib
import dataclasses
import hashlib
import itertools
import json
import pathlib
import random
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator

import pytest

from tests.harness.cluster import Cluster, NodeOptions, running_cluster
from tests.harness.paths import REPOSITORY, WORK_ROOT

NODES = [f"node{number}" for number in range(1, 6)]
SURVIVOR = NODES[0]
NODE_FLAGS = ("--disk", "4GiB", "--http", "off")
TASKS_PER_JOB = 8
WORDS = ["anna", "ben", "cleo", "dora", "emil", "finn", "greta"]
SECONDS_BETWEEN_FAULTS = (2, 10)
DOWNTIME_SECONDS = (0.5, 4)
# Lost attempts are retried with a backoff of up to a minute.
CLIENT_TIMEOUT_SECONDS = 600
# From the third quarter of the soak to the fourth. A steady leak from zero would give 1.4.
GROWTH_MAX = 1.15
# Caches fill for several minutes, so a shorter soak only prints its usage.
LEVELING_MINUTES = 30
# A job takes memory until it expires, so usage can level off only if jobs do.
RETENTION = "10m"
RUN_DETACHED = ("swarm", "run", "--detach", "--keep", RETENTION)

MODULE_JOB = f"""
name = "module"
keep = "{RETENTION}"
[task.count]
wasm = "count.wasm"
each.files = "*.txt"
stdin.item = true
outputs = ["counts.txt"]
"""
PYTHON_SUBMIT = f"""
import hashlib, pathlib, time, swarm
def digest(path):
    time.sleep(0.3)
    return hashlib.sha256(path.read_bytes()).hexdigest()
paths = sorted(pathlib.Path().glob("*.txt"))
print(swarm.map(digest, paths, detach=True, keep="{RETENTION}").id)
"""
PYTHON_COLLECT = "import sys, swarm; print(*swarm.job(sys.argv[1]))"


@dataclasses.dataclass
class Clients:
    """Runs client commands, and knows which failures a kill explains."""

    cluster: Cluster
    directory: pathlib.Path
    # Odd while the node is down or starting.
    transitions: collections.Counter[str] = dataclasses.field(
        default_factory=collections.Counter
    )
    interrupted: int = 0

    def run(self, command: list[str], directory: pathlib.Path) -> str:
        """Run a command against random nodes until one of them is not killed meanwhile."""
        binary = pathlib.Path(self.cluster.client_command(NODES[0])[0])
        while True:
            node = random.choice(NODES)
            before = self.transitions[node]
            if before % 2:
                continue
            environment = {
                "PATH": f"{binary.parent}:/usr/bin:/bin",
                "HOME": str(self.directory / "home"),
                "SWARM_NODE": str(self.cluster.data_directory(node)),
            }
            result = subprocess.run(
                command,
                cwd=directory,
                env=environment,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                timeout=CLIENT_TIMEOUT_SECONDS,
            )
            if result.returncode == 0:
                return result.stdout.strip()
            if self.transitions[node] == before:
                raise AssertionError(f"{command} failed on {node}:\n{result.stderr}")
            self.interrupted += 1

    @contextlib.contextmanager
    def project(self, texts: list[str]) -> Iterator[pathlib.Path]:
        """Create a temporary working directory with one file for each text."""
        with tempfile.TemporaryDirectory(dir=self.directory) as directory:
            for number, text in enumerate(texts):
                pathlib.Path(directory, f"{number}.txt").write_text(text)
            yield pathlib.Path(directory)


def run_commands(clients: Clients, texts: list[str]) -> None:
    names = [f"{number}.txt" for number in range(len(texts))]
    line = "sleep 0.3; tr a-z A-Z < {} > {.}.upper"
    with clients.project(texts) as project:
        job = clients.run([*RUN_DETACHED, line, ":::", *names], project)
    with clients.project([]) as results:
        clients.run(["swarm", "attach", job, "--to", "."], results)
        found = [path.read_text() for path in sorted(results.iterdir())]
    check(job, found, [text.upper() for text in texts])


def run_and_undo(clients: Clients, texts: list[str]) -> None:
    names = [f"{number}.txt" for number in range(len(texts))]
    with clients.project(texts) as project:
        job = clients.run([*RUN_DETACHED, "gzip", ":::", *names], project)
        clients.run(["swarm", "attach", job], project)
        check(
            job,
            sorted(it.name for it in project.iterdir()),
            [f"{it}.gz" for it in names],
        )
        clients.run(["swarm", "undo"], project)
        check(job, [path.read_text() for path in sorted(project.iterdir())], texts)


def run_python(clients: Clients, texts: list[str]) -> None:
    with clients.project(texts) as project:
        job = clients.run([sys.executable, "-c", PYTHON_SUBMIT], project)
    with clients.project([]) as results:
        found = clients.run([sys.executable, "-c", PYTHON_COLLECT, job], results)
    expected = [hashlib.sha256(text.encode()).hexdigest() for text in texts]
    check(job, found.split(), expected)


def run_modules(clients: Clients, texts: list[str]) -> None:
    with clients.project(texts) as project:
        shutil.copy(REPOSITORY / "examples/wordcount/count.wasm", project)
        (project / "job.toml").write_text(MODULE_JOB)
        job = clients.run(["swarm", "submit", "job.toml", "-o", "id"], project)
    with clients.project([]) as results:
        clients.run(["swarm", "wait", job], results)
        clients.run(["swarm", "get", job, ".", "--force"], results)
        found = [path.read_text() for path in sorted(results.rglob("counts.txt"))]
    counts = [sorted(collections.Counter(text.split()).items()) for text in texts]
    expected = ["".join(f"{word} {count}\n" for word, count in it) for it in counts]
    check(job, found, expected)


def check(job: str, found: list[str], expected: list[str]) -> None:
    if found != expected:
        raise AssertionError(f"{job}: expected {expected!r:.300}, found {found!r:.300}")


def repeat(
    workload: Callable[[Clients, list[str]], None],
    clients: Clients,
    stop: threading.Event,
) -> int:
    """Run jobs one after the other, and return the number of verified tasks."""
    tasks = 0
    try:
        while not stop.wait(1):
            sizes = [random.randint(1, 20_000) for _ in range(TASKS_PER_JOB)]
            workload(clients, [" ".join(random.choices(WORDS, k=it)) for it in sizes])
            tasks += TASKS_PER_JOB
    finally:
        stop.set()
    return tasks


def inject_faults(
    clients: Clients, deadline: float, stop: threading.Event
) -> tuple[collections.Counter[str], list[dict[str, int]]]:
    """Inject one fault at a time. Return their counts, and the survivor's usage before each."""
    counts = collections.Counter()
    usage = []
    for fault in itertools.cycle(
        [kill_node, pause_node, kill_node, replace_temporary_node]
    ):
        if time.monotonic() > deadline or stop.wait(
            random.uniform(*SECONDS_BETWEEN_FAULTS)
        ):
            break
        clients.cluster.check_alive()
        usage.append(resource_usage(clients.cluster, SURVIVOR))
        fault(clients)
        counts[fault.__name__] += 1
        if len(usage) % 20 == 0:
            print(f"{len(usage)} faults; {usage[-1]}", flush=True)
    return counts, usage


def kill_node(clients: Clients) -> None:
    node = random.choice([it for it in NODES if it != SURVIVOR])
    check_log(clients.cluster, node)
    clients.transitions[node] += 1
    clients.cluster.stop_node(node)
    time.sleep(random.uniform(*DOWNTIME_SECONDS))
    clients.cluster.start_node_again(node)
    clients.transitions[node] += 1


def pause_node(clients: Clients) -> None:
    node = random.choice(NODES)
    clients.cluster.query("pause", node=node)
    time.sleep(random.uniform(*DOWNTIME_SECONDS))
    clients.cluster.query("resume", node=node)


def replace_temporary_node(clients: Clients) -> None:
    cluster = clients.cluster
    for node in set(cluster.running_nodes) - set(NODES):
        check_log(cluster, node)
        cluster.destroy_node(node)
    name = f"temporary{random.getrandbits(32):x}"
    cluster.add([NodeOptions(name, slots=1, flags=NODE_FLAGS, is_temporary=True)])


def resource_usage(cluster: Cluster, node: str) -> dict[str, int]:
    status = pathlib.Path(f"/proc/{cluster.process_ids(node)[0]}/status").read_text()
    memory_kib = int(re.search(r"RssAnon:\s+(\d+)", status)[1])
    return {
        "MiB of memory": memory_kib // 1024,
        "descriptors": len(cluster.open_files(node)),
    }


def medians_by_quarter(samples: list[int]) -> list[float]:
    bounds = [len(samples) * quarter // 4 for quarter in range(5)]
    return [
        statistics.median(samples[start:end])
        for start, end in itertools.pairwise(bounds)
        if start < end
    ]


def check_log(cluster: Cluster, node: str) -> None:
    if "this is a bug" in (log := cluster.log(node)):
        raise AssertionError(f"{node} has panicked:\n{log[-4000:]}")


@pytest.mark.trial
def test_every_acknowledged_job_delivers(swarm_binary, account, pytestconfig):
    nodes = [NodeOptions(name, slots=1, flags=NODE_FLAGS) for name in NODES]
    seconds = 60 * pytestconfig.getoption("soak_minutes")
    directory = pathlib.Path(tempfile.mkdtemp(prefix="swarm-soak-", dir=WORK_ROOT))
    directory.chmod(0o755)
    (directory / "home").mkdir()
    print(f"the nodes' files are in {directory}, and kept after a failure", flush=True)
    workloads = {
        "commands": run_commands,
        "Python": run_python,
        "modules": run_modules,
        "undo": run_and_undo,
    }
    stop = threading.Event()
    with (
        running_cluster(swarm_binary, directory / "swarm", account, nodes) as swarm,
        concurrent.futures.ThreadPoolExecutor(len(workloads)) as pool,
    ):
        clients = Clients(swarm, directory)
        runs = {
            name: pool.submit(repeat, workload, clients, stop)
            for name, workload in workloads.items()
        }
        try:
            faults, usage = inject_faults(clients, time.monotonic() + seconds, stop)
        finally:
            stop.set()
        tasks = {name: run.result() for name, run in runs.items()}
        for node in NODES:
            check_log(swarm, node)
    print(f"{dict(faults)}, {clients.interrupted} interrupted client commands")
    print(f"verified tasks: {json.dumps(tasks)}")
    for resource in usage[0]:
        medians = medians_by_quarter([sample[resource] for sample in usage])
        print(f"{resource} of {SURVIVOR}, by quarter: {medians}")
        if seconds >= 60 * LEVELING_MINUTES:
            assert medians[3] <= GROWTH_MAX * medians[2], f"{resource} keep growing"
    shutil.rmtree(directory)
