"""Sets up a swarm, or GNU parallel over ssh, with one slot on each machine.

The user sits at the first machine, which runs tasks too.
"""

import json
import os
import pathlib
import pwd
import shutil
from collections.abc import Sequence
from typing import Any

from machines import SYSTEM_PATH, BenchmarkError, Machine, wait_until

NODE_PORT = 7000
# A node that runs as root needs cgroups, which `ip netns exec` hides.
NODE_USER_ID = 61_235
DISK_LIMIT = "3GiB"


class Swarm:
    """A closed swarm with one node on each machine."""

    def __init__(self, binary: str, machines: Sequence[Machine]) -> None:
        # The nodes' user may have no access to the build directory.
        self._binary = str(shutil.copy(binary, machines[0].home / "swarm"))
        self._machines = machines
        self._process_ids = [self._start_node(machines[0], [])]
        invitation = self.run(["invite", "--uses", str(len(machines) - 1)]).split()[-1]
        for machine in machines[1:]:
            self._process_ids.append(
                self._start_node(machine, ["--bootstrap", invitation])
            )
        wait_until("the nodes to see each other", self._is_complete)

    def run(
        self, arguments: Sequence[str], directory: pathlib.Path | None = None
    ) -> str:
        """Run a `swarm` command on the user's machine, and return its standard output."""
        return self._run_on(self._machines[0], arguments, directory)

    def tasks_run_by_submitter(self) -> int:
        """Count the tasks of the latest job that ran on the user's machine."""
        submitter = self._query(self._machines[0], "status")["node"]
        tasks = self._query(self._machines[0], "show", "@last", "--tasks")["outcomes"]
        return sum(task["node"] == submitter for task in tasks)

    def peak_memory_bytes(self) -> list[int]:
        """Return the peak resident memory of each node, without its tasks."""
        peaks = []
        for process_id in self._process_ids:
            words = pathlib.Path(f"/proc/{process_id}/status").read_text().split()
            peaks.append(int(words[words.index("VmHWM:") + 1]) * 1024)
        return peaks

    def stored_bytes(self) -> list[int]:
        """Return the size of each node's blobs."""
        usage = [it.run(["du", "-sb", "node/blobs"]) for it in self._machines]
        return [int(line.split()[0]) for line in usage]

    def _start_node(self, machine: Machine, options: Sequence[str]) -> int:
        log = machine.home / "node.log"
        os.chown(machine.home, NODE_USER_ID, NODE_USER_ID)
        command = [
            *("setpriv", f"--reuid={NODE_USER_ID}", f"--regid={NODE_USER_ID}"),
            "--clear-groups",
            *(self._binary, "start", "--data", str(machine.home / "node")),
            *("--name", machine.name, "--listen", f"{machine.address}:{NODE_PORT}"),
            *("--slots", "1", "--disk", DISK_LIMIT, "--http", "off"),
            *options,
        ]
        process = machine.start(command, log)

        def is_ready() -> bool:
            if process.poll() is not None:
                raise BenchmarkError(f"the node did not start:\n{log.read_text()}")
            return "ready" in log.read_text().splitlines()

        wait_until(f"the node on {machine.name}", is_ready)
        return process.pid

    def _is_complete(self) -> bool:
        for machine in self._machines:
            states = [node["state"] for node in self._query(machine, "nodes")["items"]]
            if states.count("alive") < len(self._machines):
                return False
        return True

    def _query(self, machine: Machine, *arguments: str) -> Any:
        return json.loads(self._run_on(machine, [*arguments, "--output", "json"]))

    def _run_on(
        self,
        machine: Machine,
        arguments: Sequence[str],
        directory: pathlib.Path | None = None,
    ) -> str:
        node = str(machine.home / "node")
        return machine.run([self._binary, "--node", node, *arguments], directory)


def start_gnu_parallel(machines: Sequence[Machine]) -> list[str]:
    """Start ssh servers, and return the command that runs tasks on all machines.

    Each task is sent its item, and returns the file `{}.out`.
    """
    hosts = [":", *(server.address for server in machines[1:])]
    logins = ",".join(f"1/{it}" for it in hosts)
    return [
        *("parallel", "--ssh", start_ssh(machines), "--sshlogin", logins),
        *("--transferfile", "{}", "--return", "{}.out", "--cleanup"),
    ]


def start_ssh(machines: Sequence[Machine]) -> str:
    """Start ssh servers, and return the command with which the user reaches them.

    The connections are opened in advance and shared, just as nodes are connected
    before a job.
    """
    user, *servers = machines
    key, config = user.home / "key", user.home / "ssh_config"
    _generate_key(user, key)
    config.write_text(
        f"IdentityFile {key}\n"
        f"UserKnownHostsFile {user.home}/known_hosts\n"
        "StrictHostKeyChecking accept-new\n"
        "LogLevel ERROR\n"
        "ControlMaster auto\n"
        f"ControlPath {user.home}/connection-%h\n"
        "ControlPersist yes\n"
    )
    for server in servers:
        _start_ssh_server(server, key.with_suffix(".pub"))
        user.run(["ssh", "-F", str(config), server.address, "true"])
    return f"ssh -F {config}"


def _start_ssh_server(machine: Machine, authorized_key: pathlib.Path) -> None:
    host_key, config = machine.home / "host_key", machine.home / "sshd_config"
    _generate_key(machine, host_key)
    config.write_text(
        f"ListenAddress {machine.address}\n"
        f"HostKey {host_key}\n"
        f"AuthorizedKeysFile {authorized_key}\n"
        "AuthenticationMethods publickey\n"
        "StrictModes no\n"
        "PidFile none\n"
    )
    # `ip netns exec` makes the mounts private, so each machine gets a home directory and
    # a /run of its own.
    script = (
        'mount --bind "$1" "$2" && mount -t tmpfs run /run && mkdir /run/sshd'
        ' && exec "$3" -D -e -f "$4"'
    )
    sshd = shutil.which("sshd", path=SYSTEM_PATH)
    arguments = [machine.home, pwd.getpwuid(0).pw_dir, sshd, config]
    log = machine.home / "sshd.log"
    machine.start(["sh", "-c", script, "sh", *map(str, arguments)], log)
    wait_until(f"sshd on {machine.name}", lambda: "listening" in log.read_text())


def _generate_key(machine: Machine, path: pathlib.Path) -> None:
    machine.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(path)])
