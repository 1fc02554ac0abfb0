"""Machines made of network namespaces, connected to one switch by rate-limited links.

The machines reach only each other. Leaving `switched_network` kills every process in
them and removes their files.
"""

import contextlib
import dataclasses
import json
import os
import pathlib
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence

SYSTEM_PATH = "/usr/bin:/bin:/usr/sbin:/sbin"
# Disk-backed, unlike /tmp on many machines.
WORK_ROOT = "/var/tmp"
START_TIMEOUT_SECONDS = 120
COMMAND_TIMEOUT_SECONDS = 900
# The queue of a rate-limited link, like that of an ordinary switch or router.
LINK_QUEUE = ["burst", "128k", "latency", "50ms"]
# Heartbeats and gossip stay far below this rate.
IDLE_BYTES_PER_SECOND = 100_000
# Longer than the interval at which nodes retry and compare their copies.
IDLE_SECONDS = 6


class BenchmarkError(Exception):
    """A command failed or gave a wrong result, so its figures mean nothing."""


@dataclasses.dataclass(frozen=True)
class Traffic:
    """Bytes on one machine's link, including all protocol headers."""

    sent: int
    received: int

    @property
    def total(self) -> int:
        """The bytes of both directions."""
        return self.sent + self.received


@dataclasses.dataclass(frozen=True)
class Machine:
    """A network namespace with one address, and a directory of its own."""

    name: str
    namespace: str
    address: str
    home: pathlib.Path

    def start(
        self, command: Sequence[str], log: pathlib.Path
    ) -> subprocess.Popen[bytes]:
        """Start a program that runs until the network is removed."""
        with log.open("ab") as output:
            return subprocess.Popen(
                self._wrap(command),
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                env=self._environment(),
            )

    def run(self, command: Sequence[str], directory: pathlib.Path | None = None) -> str:
        """Run a command, and return its standard output.

        Raises:
            BenchmarkError: If it fails or times out.
        """
        try:
            result = subprocess.run(
                self._wrap(command),
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                cwd=directory or self.home,
                env=self._environment(),
                timeout=COMMAND_TIMEOUT_SECONDS,
                check=False,
            )
        except subprocess.TimeoutExpired as error:
            raise BenchmarkError(str(error)) from None
        if result.returncode != 0:
            raise BenchmarkError(
                f"`{' '.join(command[:6])}` exited with {result.returncode}:\n{result.stderr}"
            )
        return result.stdout

    def traffic(self) -> Traffic:
        """Return the traffic since the machine was created."""
        listing = _ip("-n", self.namespace, "-json", "-stats", "link", "show", "eth0")
        counters = json.loads(listing)[0]["stats64"]
        return Traffic(counters["tx"]["bytes"], counters["rx"]["bytes"])

    def _wrap(self, command: Sequence[str]) -> list[str]:
        return ["ip", "netns", "exec", self.namespace, *command]

    def _environment(self) -> dict[str, str]:
        inherited = {k: v for k, v in os.environ.items() if k == "SWARM_LOG"}
        return {"PATH": SYSTEM_PATH, "HOME": str(self.home), **inherited}


@contextlib.contextmanager
def switched_network(megabits: Sequence[int | None]) -> Iterator[list[Machine]]:
    """Create one machine for each link rate, in Mbit/s each way. `None` is unlimited."""
    with contextlib.ExitStack() as stack:
        temporary = tempfile.TemporaryDirectory(prefix="swarm-bench-", dir=WORK_ROOT)
        root = pathlib.Path(stack.enter_context(temporary))
        # Nodes run as an unprivileged user.
        root.chmod(0o755)
        switch = stack.enter_context(_namespace("switch"))
        _ip("-n", switch, "link", "add", "switch", "up", "type", "bridge")
        machines = []
        for number, rate in enumerate(megabits, start=1):
            name = f"machine{number}"
            namespace = stack.enter_context(_namespace(name))
            machine = Machine(name, namespace, f"10.88.0.{number}", root / name)
            machine.home.mkdir()
            _connect(machine, switch, rate)
            machines.append(machine)
        yield machines


def wait_until(description: str, condition: Callable[[], bool]) -> None:
    """Poll until `condition` holds.

    Raises:
        BenchmarkError: After `START_TIMEOUT_SECONDS`.
    """
    deadline = time.monotonic() + START_TIMEOUT_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise BenchmarkError(f"timed out waiting for {description}")
        time.sleep(0.2)


def wait_until_idle(machines: Sequence[Machine]) -> None:
    """Wait until the copies that outlast a command have been made."""

    def is_idle() -> bool:
        before = sum(machine.traffic().sent for machine in machines)
        time.sleep(IDLE_SECONDS)
        sent = sum(machine.traffic().sent for machine in machines) - before
        return sent < IDLE_BYTES_PER_SECOND * IDLE_SECONDS * len(machines)

    wait_until("the network to become idle", is_idle)


def _connect(machine: Machine, switch: str, megabits: int | None) -> None:
    port = machine.name
    peer = ["peer", "name", "eth0", "netns", machine.namespace]
    _ip("-n", switch, "link", "add", port, "type", "veth", *peer)
    _ip("-n", switch, "link", "set", port, "master", "switch", "up")
    _ip(
        "-n",
        machine.namespace,
        "address",
        "add",
        f"{machine.address}/24",
        "dev",
        "eth0",
    )
    for device in "lo", "eth0":
        _ip("-n", machine.namespace, "link", "set", device, "up")
    if megabits is None:
        return
    for namespace, device in (machine.namespace, "eth0"), (switch, port):
        limit = ["root", "tbf", "rate", f"{megabits}mbit", *LINK_QUEUE]
        _ip("netns", "exec", namespace, "tc", "qdisc", "add", "dev", device, *limit)


@contextlib.contextmanager
def _namespace(name: str) -> Iterator[str]:
    namespace = f"swarm-bench-{os.getpid()}-{name}"
    _ip("netns", "add", namespace)
    try:
        yield namespace
    finally:
        wait_until(f"the processes of {name} to exit", lambda: not _kill_all(namespace))
        _ip("netns", "delete", namespace)


def _kill_all(namespace: str) -> bool:
    """Kill the processes in a namespace, and return whether there were any."""
    process_ids = _ip("netns", "pids", namespace).split()
    for process_id in process_ids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(int(process_id), signal.SIGKILL)
    return bool(process_ids)


def _ip(*arguments: str) -> str:
    result = subprocess.run(
        ["ip", *arguments],
        capture_output=True,
        text=True,
        env={"PATH": SYSTEM_PATH},
        check=False,
    )
    if result.returncode != 0:
        raise BenchmarkError(f"`ip {' '.join(arguments)}` failed: {result.stderr}")
    return result.stdout
