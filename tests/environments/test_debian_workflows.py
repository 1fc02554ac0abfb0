"""Trials of the Snakemake plugin: a workflow runs on anna alone, then on all machines."""

import base64
import dataclasses
import json
import pathlib
import shlex
import subprocess

import pytest

from tests.environments.trial import Trial, TrialRun, TrialRunner, Verdict
from tests.harness.fixture import HOME
from tests.harness.machine import PROJECT
from tests.harness.machines import Machines
from tests.harness.oci_layout import OciLayout, layer, program_layer
from tests.harness.paths import REPOSITORY
from tests.harness.servers import PASSWORD, USER, LoopbackServers

pytestmark = pytest.mark.trial

WORKFLOWS = pathlib.Path(__file__).with_name("workflows")
PLUGIN = REPOSITORY / "sdk/snakemake"
# In the only directory that survives from one trial to the next.
VIRTUAL_ENVIRONMENT = f"{HOME}/.cache/snakemake-venv"
SNAKEMAKE = f"{VIRTUAL_ENVIRONMENT}/bin/snakemake --scheduler greedy"
INSTALLATION = f"""
if [ ! -d {VIRTUAL_ENVIRONMENT} ]; then
    python3 -m venv {VIRTUAL_ENVIRONMENT}
    {VIRTUAL_ENVIRONMENT}/bin/pip install --quiet /srv/plugin matplotlib pysam
fi
"""
SIMULATOR = '#!/bin/sh\necho "$MODEL at depth $1"\n'

TRIALS = [
    Trial(
        "tutorial",
        line="snakemake",
        packages=["bcftools", "bwa", "python3-venv", "samtools"],
        setup="python3 scripts/simulate_reads.py; bwa index data/genome.fa;"
        " samtools faidx data/genome.fa",
    ),
    Trial(
        "conda",
        line="snakemake",
        packages=["python3-venv"],
        setup="micromamba create --quiet --yes --prefix ~/reference --file search.yaml",
        options="--software-deployment-method conda",
        local_wrapper="micromamba run --prefix ~/reference",
    ),
    Trial(
        "container",
        line="snakemake",
        packages=["docker-registry", "openssl", "python3-venv", "skopeo"],
        options="--software-deployment-method apptainer",
        local_wrapper="env PATH=/srv/reference:$PATH MODEL=ocean",
    ),
]


class WorkflowTrialRunner(TrialRunner):
    """Runs the workflow that has the trial's name."""

    command_name = "snakemake"
    # These contain durations and dates.
    ignored_directories = frozenset({".snakemake", "benchmarks", "logs"})

    def __init__(self, machines: Machines, trial: Trial):
        """Prepare to run `trial`, after installing Snakemake and the plugin."""
        setup = f"{INSTALLATION}\n{trial.setup}"
        super().__init__(machines, dataclasses.replace(trial, setup=setup))

    def judge(self) -> tuple[Verdict, str]:
        """Run the trial, and return its verdict with the evidence."""
        self._copy(WORKFLOWS / self._trial.name, PROJECT, ["**/*"])
        self._copy(PLUGIN, "/srv/plugin", ["*.toml", "*.md", "src/**/*.py"])
        if self._trial.name != "container":
            return super().judge()
        with LoopbackServers() as servers:
            self._publish_simulator(servers)
            return super().judge()

    def _copy(self, source: pathlib.Path, directory: str, patterns: list[str]) -> None:
        files = [file for it in patterns for file in source.glob(it) if file.is_file()]
        self._machines["anna"].write(
            {f"{directory}/{it.relative_to(source)}": it.read_text() for it in files}
        )

    def _publish_simulator(self, servers: LoopbackServers) -> None:
        """Push an image to a new registry, and log the user in."""
        registry = servers.start_registry()
        image = f"docker://{registry}/lab/sim:2"
        layers = [
            program_layer("bash", "sh", "cat", "sleep", "env", "find"),
            layer({"opt/sim/simulate": SIMULATOR}),
        ]
        layout = OciLayout(servers.directory / "image")
        layout.add(layers, variables=["PATH=/opt/sim:/bin", "MODEL=ocean"])
        login = f"{USER}:{PASSWORD}"
        push = ["skopeo", "--insecure-policy", "copy", "-q", f"oci:{layout.directory}"]
        options = ["--all", "--dest-tls-verify=false", f"--dest-creds={login}"]
        subprocess.run([*push, image, *options], check=True)

        auths = {registry: {"auth": base64.b64encode(login.encode()).decode()}}
        anna = self._machines["anna"]
        anna.variables["SIMULATOR_IMAGE"] = image
        anna.write(
            {
                f"{HOME}/.docker/certs.d/{registry}/ca.crt": servers.certificate.read_text(),
                f"{HOME}/.docker/config.json": json.dumps({"auths": auths}),
                "/srv/reference/simulate": SIMULATOR,
            }
        )

    def _run_locally(self) -> TrialRun:
        return self._run(f"{self._trial.local_wrapper} {SNAKEMAKE} --cores 1")

    def _run_on_swarm(self, options: str = "") -> TrialRun:
        resource = shlex.quote(f"swarm_options={options!r}")
        return self._run(
            f"{SNAKEMAKE} --default-resources {resource} {self._trial.options}"
            " --executor swarm --jobs 10"
        )


@pytest.mark.parametrize("trial", TRIALS, ids=lambda trial: trial.name)
def test_workflow(trial, debian_machines):
    assert WorkflowTrialRunner(debian_machines, trial).run() is Verdict.ALL_MACHINES
