"""A further machine must not break a workflow that runs on the user's machine."""

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import snakemake_executor_plugin_swarm
from tests.harness.cluster import Account
from tests.harness.machines import (
    MachineOptions,
    Machines,
    find_missing_prerequisite,
    running_machines,
)
from tests.harness.prerequisites import skip_missing

pytestmark = pytest.mark.full

SNAKEFILE = """
rule all:
    input: expand("{node}.out", node=["anna", "ben", "cleo"])

rule align:
    input: "reads.txt"
    output: "{node}.out"
    resources: swarm_options=lambda wildcards: f"--where 'node = {wildcards.node}'"
    shell: "align {input} > {output}"

rule wide:
    output: "wide.out"
    threads: 8
    shell: "align reads.txt > {output}"
"""


@pytest.fixture(scope="module")
def machines(swarm_binary: Path, account: Account) -> Iterator[Machines]:
    """Only anna has Snakemake, the program `align` and two slots; cleo has no Python."""
    if reason := find_missing_prerequisite():
        skip_missing("Snakemake on unlike machines", reason)
    plugin = Path(snakemake_executor_plugin_swarm.__file__).parents[1]
    prefixes = {sys.prefix, sys.base_prefix, str(plugin)} - {"/usr", "/usr/local"}
    anna = MachineOptions(
        "anna",
        has={"bin/align": '#!/bin/sh\ncat "$1"\n'},
        slots=2,
        mounts={prefix: Path(prefix) for prefix in prefixes},
    )
    cleo = MachineOptions("cleo", lacks=["bin/python3*", "local/bin/python3*"])
    with running_machines(swarm_binary, [anna, MachineOptions("ben"), cleo]) as started:
        yield started


def test_rule_runs_on_machines_without_its_tools(machines: Machines) -> None:
    anna = machines["anna"]
    anna.write({"Snakefile": SNAKEFILE, "reads.txt": "reads\n"})

    run = anna.run(
        f"{sys.executable} -m snakemake --executor=swarm --jobs=4 --scheduler=greedy"
        " all wide"
    )

    assert run.exit_code == 0, str(run)
    for name in machines.names:
        assert anna.read(f"{name}.out") == "reads\n"
    log = next(anna.path(".snakemake/log").iterdir()).read_text()
    assert "running on anna only: " in log, str(run)
