"""Trials: a line with real programs runs under GNU parallel on anna, then under `swarm run`.

Invariant: the verdict `all machines` means that each machine finished a task of the line,
and that every run had the same output and files as GNU parallel.
"""

import dataclasses
import enum
import os
import re
import shutil
import subprocess
import textwrap
import time

from tests.harness.machine import PROJECT, RunningCommand
from tests.harness.machines import (
    Machines,
)
from tests.harness.prerequisites import skip_missing
from tests.harness.tree import Tree, read_tree

NETWORK_VARIABLE = re.compile(r"(?i).*_proxy|.*_CA_BUNDLE|SSL_CERT_.*|PIP_INDEX_URL")
# What `swarm run` prints if it leaves out a machine.
FALLBACK_NOTICE = re.compile(r"running on .* only")
# The files before the first run, on anna.
ORIGINAL = "/srv/original"


class Verdict(enum.Enum):
    """How a trial ended. See README.md."""

    ALL_MACHINES = "all machines"
    FELL_BACK = "fell back"
    LOUD = "loud"
    SILENT = "SILENT"
    INVALID = "invalid"


@dataclasses.dataclass(frozen=True)
class Trial:
    """One table of a programs file. README.md describes the keys."""

    name: str
    line: str
    packages: list[str] = dataclasses.field(default_factory=list)
    setup: str = ":"
    options: str = ""
    local_wrapper: str = ""
    required: bool = False


@dataclasses.dataclass(frozen=True)
class TrialRun:
    """One run of a trial's line, with the files that it left and the nodes of its tasks."""

    command: RunningCommand
    files: Tree
    nodes: set[str]

    def differences(self, reference: "TrialRun") -> list[str]:
        """Return the standard output and the paths that differ from another run's."""
        paths = sorted(self.files.keys() | reference.files.keys())
        found = [it for it in paths if self.files.get(it) != reference.files.get(it)]
        if self.command.stdout != reference.command.stdout:
            found.insert(0, "standard output")
        return found


class TrialRunner:
    """Runs one trial."""

    # The command of a trial's line that runs first locally and then on the swarm.
    command_name = "parallel"
    # Caches, whose content depends on the time and on the order of tasks.
    ignored_directories = frozenset({"__pycache__", ".pytest_cache"})

    def __init__(self, machines: Machines, trial: Trial):
        """Prepare to run `trial`."""
        self._machines = machines
        self._trial = trial

    def run(self) -> Verdict:
        """Reset the machines, run the trial, and print its verdict."""
        machines, trial = self._machines, self._trial
        _require_packages(trial)
        machines.reset()
        machines["anna"].variables |= network_variables()
        started = time.monotonic()
        received_before = machines.received_bytes("ben")
        verdict, evidence = self.judge()
        machines.cluster.check_alive()
        megabytes = (machines.received_bytes("ben") - received_before) / 1e6
        seconds = time.monotonic() - started
        print(
            f"{trial.name:<16} {verdict.value:<13} {seconds:4.0f} s {megabytes:5.0f} MB to ben"
        )
        print(textwrap.indent(evidence.strip(), "    "))
        return verdict

    def judge(self) -> tuple[Verdict, str]:
        """Run the trial, and return its verdict with the evidence."""
        setup = self._machines.run(f"set -e\n{self._trial.setup}\ncp -a . {ORIGINAL}")
        if setup.exit_code != 0:
            return Verdict.INVALID, f"the setup failed:{setup}"
        local = self._run_locally()
        if local.command.exit_code != 0:
            return Verdict.INVALID, f"the line fails locally:{local.command}"

        plain = self._run_on_swarm()
        if failure := self._find_failure(plain, local):
            return failure
        if FALLBACK_NOTICE.search(plain.command.stderr):
            return Verdict.FELL_BACK, plain.command.stderr
        # Anna may finish every task while the others still fetch the environment.
        evidence = plain.command.stderr
        for node in sorted(set(self._machines.names) - plain.nodes):
            pinned = self._run_on_swarm(f"--where 'node = {node}'")
            if failure := self._find_failure(pinned, local):
                return failure
            if pinned.nodes != {node}:
                return Verdict.INVALID, f"no task ran on {node}:{pinned.command}"
            evidence += f"{node} ran no task at first, so the line was repeated there\n"
        return Verdict.ALL_MACHINES, evidence

    def _find_failure(
        self, run: TrialRun, local: TrialRun
    ) -> tuple[Verdict, str] | None:
        if run.command.exit_code != 0 and "error: " in run.command.stderr:
            return Verdict.LOUD, str(run.command)
        differences = run.differences(local)
        if run.command.exit_code != 0:
            differences.insert(0, "exit code")
        if not differences:
            return None
        if unstable := self._run_locally().differences(local):
            return Verdict.INVALID, f"two local runs differ in: {', '.join(unstable)}"
        return Verdict.SILENT, (
            f"differences: {', '.join(differences)}\n"
            f"locally:{local.command}\non the swarm:{run.command}"
        )

    def _run_locally(self) -> TrialRun:
        return self._run(f"{self._trial.local_wrapper} /usr/bin/parallel")

    def _run_on_swarm(self, options: str = "") -> TrialRun:
        return self._run(f"swarm run {self._trial.options} {options}")

    def _run(self, words: str) -> TrialRun:
        """Run the line on the original files, with `command_name` standing for these words."""
        machines = self._machines
        project = machines["anna"].path(PROJECT)
        shutil.rmtree(project)
        original = machines["anna"].path(ORIGINAL)
        subprocess.run(["cp", "-a", original, project], check=True)
        earlier_jobs = self._job_ids()
        command = machines.run(
            f'set -eo pipefail; {self.command_name}() {{ {words} "$@"; }}\n{self._trial.line}'
        )
        files = read_tree(
            str(project),
            "/.",
            run_ns=range(2**63),
            is_ignored=lambda path, _: (
                os.path.basename(path) in self.ignored_directories
            ),
        )
        jobs = self._job_ids() - earlier_jobs
        nodes = {node for job in jobs for node in machines.nodes_of_job(job)}
        return TrialRun(command, {it[3:]: files[it] for it in files}, nodes)

    def _job_ids(self) -> set[str]:
        cluster = self._machines.cluster
        return {job["id"] for job in cluster.jobs() + cluster.pool_jobs()}


def network_variables() -> dict[str, str]:
    """Return the host's variables that pip and micromamba need to reach their indexes."""
    return {
        name: value
        for name, value in os.environ.items()
        if NETWORK_VARIABLE.fullmatch(name)
    }


def _require_packages(trial: Trial) -> None:
    query = ["dpkg-query", "--show", "--showformat=${Package} ${db:Status-Status}\n"]
    statuses = subprocess.check_output(query, text=True).splitlines()
    needed = ["parallel", *trial.packages]
    if missing := [it for it in needed if f"{it} installed" not in statuses]:
        reason = f"the host lacks the packages {' '.join(missing)}"
        skip_missing(f"trial {trial.name}", reason)
