"""Real nodes in a closed swarm, and the user that runs them and the command lines."""

import contextlib
import dataclasses
import functools
import json
import os
import pathlib
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence

from tests.harness.paths import link_or_copy

SLOTS_PER_NODE = 2
SYSTEM_PATH = "/usr/bin:/bin"
# Beside other tests, nodes measure unequal speeds, and the slow ones may get no task.
EQUAL_SPEED = {"SWARM_SPEED": "1"}
# Stands in for root. It is not `nobody`, whose id the kernel also shows for unmapped users.
UNPRIVILEGED_ID = 61234
# Generous, because a loaded machine starts nodes slowly.
START_TIMEOUT_SECONDS = 120


class ClusterError(Exception):
    """A node did not start, exited during the test, or did not reach a state in time."""


@dataclasses.dataclass(frozen=True)
class Account:
    """The unprivileged user of nodes, clients and GNU parallel."""

    uid: int
    gid: int

    @classmethod
    def current_or_unprivileged(cls) -> "Account":
        """Return the current user, unless that is root."""
        if os.geteuid() == 0:
            return cls(UNPRIVILEGED_ID, UNPRIVILEGED_ID)
        return cls(os.geteuid(), os.getegid())

    def command_prefix(self) -> list[str]:
        """Return words that run a command as this user, until its parent exits."""
        words = ["setpriv", "--pdeathsig=KILL"]
        if self.uid != os.geteuid():
            words += [f"--reuid={self.uid}", f"--regid={self.gid}", "--clear-groups"]
        return words

    def make_directory(self, path: pathlib.Path) -> pathlib.Path:
        """Create a directory that belongs to this user, and return it."""
        path.mkdir()
        os.chown(path, self.uid, self.gid)
        return path

    def find_sandbox_problem(self) -> str | None:
        """Return why this user cannot create a sandbox, or ``None`` if it can."""
        sandbox = [
            "bwrap",
            "--unshare-all",
            "--ro-bind",
            "/",
            "/",
            "--proc",
            "/proc",
            "true",
        ]
        probe = subprocess.run(
            self.command_prefix() + sandbox, capture_output=True, text=True, cwd="/"
        )
        if probe.returncode != 0:
            return (
                f"an unprivileged user cannot create a sandbox: {probe.stderr.strip()}"
            )
        return None


@dataclasses.dataclass(frozen=True)
class NodeOptions:
    """How to start a node.

    Attributes:
        name: The node's name.
        slots: How many tasks it runs at once.
        flags: Further flags of `swarm start`.
        is_volunteer: Whether it joins as a volunteer.
        is_temporary: Whether it joins as a temporary node.
        mounts: For paths that differ on this node, the directory that it sees there.
        wrapper: Words that run the node's command on a machine of its own.
        binary: What it runs instead of the swarm's binary. The account must be able to read it.
    """

    name: str
    slots: int = SLOTS_PER_NODE
    flags: tuple[str, ...] = ()
    is_volunteer: bool = False
    is_temporary: bool = False
    mounts: dict[str, pathlib.Path] = dataclasses.field(default_factory=dict)
    wrapper: tuple[str, ...] = ()
    binary: pathlib.Path | None = None


THREE_NODES = (NodeOptions("node1"), NodeOptions("node2"), NodeOptions("node3"))


class Cluster:
    """A running swarm. Create one with `running_cluster`."""

    def __init__(self, binary: pathlib.Path, directory: pathlib.Path, account: Account):
        """Keep the nodes' files in `directory`, which must not exist yet."""
        self._directory = account.make_directory(directory)
        self._account = account
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._nodes: dict[str, NodeOptions] = {}
        # A copy, because the original may be in a directory that the account cannot read
        # or that the fixture covers, and a build may replace it during the test.
        self._binary = link_or_copy(binary, directory / "swarm")
        self._binary.chmod(0o755)

    @property
    def running_nodes(self) -> list[str]:
        """The names of the nodes that have not been stopped, in the order of `start`."""
        return [name for name in self._nodes if name in self._processes]

    def client_command(self, node: str | None = None) -> list[str]:
        """Return the words that address a node, by default the first that runs."""
        node = node or self.running_nodes[0]
        binary = self._nodes[node].binary or self._binary
        return [str(binary), "--node", str(self.data_directory(node))]

    def data_directory(self, node: str) -> pathlib.Path:
        """Return the directory that holds a node's files and its socket."""
        return self._directory / node

    def check_alive(self) -> None:
        """Raise `ClusterError`, with the end of its log, if a node has exited."""
        for name, process in self._processes.items():
            if process.poll() is not None:
                log = self.log(name)[-4000:]
                raise ClusterError(f"{name} exited with {process.returncode}:\n{log}")

    def start(self, nodes: Sequence[NodeOptions]) -> None:
        """Start the nodes, and wait until the first sees them all."""
        self._nodes[nodes[0].name] = nodes[0]
        self._start_node(nodes[0])
        self.add(nodes[1:])

    def add(self, nodes: Sequence[NodeOptions]) -> None:
        """Invite and start further nodes, and wait until the first sees them all."""
        for node in nodes:
            self._nodes[node.name] = node
            role = ["--volunteer"] if node.is_volunteer else []
            role += ["--temporary"] if node.is_temporary else []
            invitation = self.query("invite", *role, "-o", "id")
            self._start_node(node, "--bootstrap", invitation.strip())
        self._wait_until("all nodes are alive", self._has_all_nodes)

    def stop(self) -> None:
        """Kill the nodes, whose sandboxes end with them."""
        for process in self._processes.values():
            _kill_group(process)

    def process_ids(self, name: str) -> list[int]:
        """Return a node's process and all its descendants, parents first."""
        found = [self._processes[name].pid]
        for parent in found:
            for children in pathlib.Path(f"/proc/{parent}").glob("task/*/children"):
                with contextlib.suppress(OSError):
                    found += map(int, children.read_text().split())
        return found

    def wait_for_exit(self, name: str) -> int:
        """Wait for a node that is stopping, and return its exit code."""
        exit_code = self._processes[name].wait(START_TIMEOUT_SECONDS)
        del self._processes[name]
        return exit_code

    def open_files(self, name: str) -> list[str]:
        """Return what the descriptors of a node's process refer to."""
        targets = []
        for link in pathlib.Path(f"/proc/{self._processes[name].pid}/fd").iterdir():
            with contextlib.suppress(FileNotFoundError):
                targets.append(os.readlink(link))
        return targets

    def log(self, name: str) -> str:
        """Return what a node has printed since its latest start."""
        return self._log_path(name).read_text(errors="replace")

    def stop_node(self, name: str) -> None:
        """Kill a node, and keep its files."""
        _kill_group(self._processes.pop(name))

    def start_node_again(self, name: str) -> None:
        """Start a node that `stop_node` killed, and wait until it has rejoined."""
        self._log_path(name).unlink()
        self._start_node(self._nodes[name])
        for node in self.running_nodes:
            has_all_nodes = functools.partial(self._has_all_nodes, node)
            self._wait_until(f"{node} sees {name}", has_all_nodes)

    def destroy_node(self, name: str) -> None:
        """Kill a node and delete its files."""
        self.stop_node(name)
        shutil.rmtree(self.data_directory(name), ignore_errors=True)

    def query(self, *words: str, node: str | None = None) -> str:
        """Run a subcommand as `client_command` does, and return its standard output."""
        result = subprocess.run(
            [*self._account.command_prefix(), *self.client_command(node), *words],
            capture_output=True,
            text=True,
            cwd=self._directory,
            env=self._environment(),
            timeout=START_TIMEOUT_SECONDS,
        )
        if result.returncode != 0:
            raise ClusterError(f"`swarm {words[0]}` failed:\n{result.stderr}")
        return result.stdout

    def jobs(self, *flags: str) -> list[dict]:
        """Return what `swarm ls` lists, newest first."""
        return json.loads(self.query("ls", *flags, "-o", "json"))["items"]

    def pool_jobs(self) -> list[dict]:
        """Return each job of Python pools, which `swarm ls` otherwise combines."""
        return self.jobs("--all", "--label", "worker-pool")

    def job_count(self) -> int:
        """Return how many jobs the first node has, including continuations and parts."""
        return json.loads(self.query("status", "-o", "json"))["jobs"]

    def cancel_jobs(self) -> None:
        """Cancel the jobs that are running."""
        for job in self.jobs("--state", "running"):
            self.query("cancel", job["id"])

    def wait_until_down(self, names: Sequence[str]) -> None:
        """Wait until the first running node has noticed that these have failed."""

        def are_down() -> bool:
            nodes = json.loads(self.query("nodes", "-o", "json"))["items"]
            return set(names) <= {it["name"] for it in nodes if it["state"] == "down"}

        self._wait_until(f"{names} are down", are_down)

    def wait_for_no_running_job(self) -> None:
        """Wait until every job has finished."""
        unfinished = ("--state", "running", "--state", "stopping")
        self._wait_until("all jobs have finished", lambda: not self.jobs(*unfinished))

    def _start_node(self, node: NodeOptions, *flags: str) -> None:
        name = node.name
        command = [
            *node.wrapper,
            *_mount_prefix(node.mounts),
            *self._account.command_prefix(),
            str(node.binary or self._binary),
            *("start", "--data", str(self.data_directory(name))),
            *("--name", name, "--listen", "/ip4/127.0.0.1/tcp/0"),
            *("--task-priority", "normal", "--on-battery"),
            *("--slots", str(node.slots), *node.flags, *flags),
        ]
        log_path = self._log_path(name)
        with log_path.open("ab") as log:
            self._processes[name] = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self._directory,
                env=self._environment(),
                start_new_session=True,
            )
        self._wait_until(
            f"{name} is ready", lambda: b"ready" in log_path.read_bytes().splitlines()
        )

    def _has_all_nodes(self, viewer: str | None = None) -> bool:
        nodes = json.loads(self.query("nodes", "-o", "json", node=viewer))["items"]
        return sum(node["state"] == "alive" for node in nodes) == len(self._processes)

    def _wait_until(self, description: str, condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + START_TIMEOUT_SECONDS
        while not condition():
            self.check_alive()
            if time.monotonic() > deadline:
                raise ClusterError(f"timed out waiting until {description}")
            time.sleep(0.1)

    def _environment(self) -> dict[str, str]:
        return {"PATH": SYSTEM_PATH, "HOME": str(self._directory), **EQUAL_SPEED}

    def _log_path(self, name: str) -> pathlib.Path:
        return self._directory / f"{name}.log"


@contextlib.contextmanager
def running_cluster(
    binary: pathlib.Path,
    directory: pathlib.Path,
    account: Account,
    nodes: Sequence[NodeOptions] = THREE_NODES,
) -> Iterator[Cluster]:
    """Run a swarm whose files are in `directory`, which must not exist yet.

    Raises:
        ClusterError: If the swarm does not start.
    """
    cluster = Cluster(binary, directory, account)
    try:
        cluster.start(nodes)
        yield cluster
    finally:
        cluster.stop()


def _mount_prefix(mounts: dict[str, pathlib.Path]) -> list[str]:
    if not mounts:
        return []
    words = ["bwrap", "--dev-bind", "/", "/", "--die-with-parent"]
    for path, directory in mounts.items():
        words += ["--bind", str(directory), path]
    return words


def _kill_group(process: subprocess.Popen[bytes]) -> None:
    """Kill a node, also if `process` is only the wrapper that gives it its mounts."""
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()
