"""Workflows give the same results as with Snakemake's local executor, or fail clearly."""

import json
import os
import shutil
import signal
import subprocess
import time
from pathlib import Path

import pytest

pytestmark = [pytest.mark.full, pytest.mark.usefixtures("nodes")]

SNAKEMAKE = ["snakemake", "--executor=swarm", "--jobs=10", "--scheduler=greedy"]
TIMEOUT_SECONDS = 300


def copy_workflow(tmp_path: Path) -> Path:
    return Path(shutil.copytree(Path(__file__).parent / "workflow", tmp_path / "flow"))


def run_snakemake(workdir: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [*SNAKEMAKE, *arguments],
        cwd=workdir,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_SECONDS,
    )


def running_jobs() -> list[str]:
    listing = subprocess.check_output(["swarm", "ls", "-o", "json"])
    jobs = json.loads(listing)["items"]
    return [job["name"] for job in jobs if job["state"] == "running"]


def test_workflow_produces_the_same_outputs_as_a_local_run(tmp_path: Path) -> None:
    workdir = copy_workflow(tmp_path)
    completed = run_snakemake(workdir)
    assert completed.returncode == 0, completed.stderr
    assert (workdir / "counts/b.txt").read_text() == "3 Bob\n"
    assert (workdir / "total.txt").read_text() == "50 of 2\n"
    assert (workdir / "parts.txt").read_text() == "1\n1\n2\n2\n"
    assert (workdir / "names.txt").read_text() == "boB annA\n"
    assert not list(workdir.glob("doubled/*"))
    assert "Nothing to be done" in run_snakemake(workdir).stderr


def test_shell_rules_behave_as_in_a_local_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    workdir = copy_workflow(tmp_path)
    monkeypatch.setenv("API_TOKEN", "declared")
    with (workdir / "genome.fa.bwt").open("wb") as index:
        index.truncate(50_000_001)  # too large to be sent as an unnamed file
    (workdir / "genome.fa").touch()

    completed = run_snakemake(workdir, "--snakefile=shell.smk")

    assert completed.returncode == 0, completed.stderr
    results = {it.name: it.read_text() for it in workdir.glob("results/*")}
    assert results == {
        "braces.txt": "{} {.} {= =}\n",
        "long.txt": "150001\n",
        "piped.txt": "3\n2\n1\n",
        "served.txt": "ready\n",
        "settings.txt": "from-prefix declared 2 2 /tmp /tmp\n",
        "shadowed.txt": "1\n2\n",
        "sidecar.txt": "50000001\n",
        "timed.txt": "1\n",
    }
    assert not {"litter", "numbers", "sorted", "status"} & set(os.listdir(workdir))
    header, *rows = (workdir / "timed.tsv").read_text().splitlines()
    assert header.startswith("s\th:m:s\tmax_rss")
    assert len(rows) == 2


def test_failed_rules_report_the_cause_and_keep_their_logs(tmp_path: Path) -> None:
    workdir = copy_workflow(tmp_path)
    (workdir / ".env").write_text("TOKEN=secret")
    (workdir / "a .env b.txt").write_text("data")

    failed = run_snakemake(
        workdir, "--snakefile=failing.smk", "--keep-going", "--sdm=apptainer"
    )

    assert failed.returncode == 1
    assert "\nno such gene\n" in failed.stderr
    assert "\nhint: run `swarm explain strict-" in failed.stderr
    assert (workdir / "logs/strict.txt").read_text() == "a line for the log\n"
    assert "Error in rule broken_producer" in failed.stderr
    assert "read `.env`, which was not sent" in failed.stderr
    assert "`swarm_options`" in failed.stderr
    assert "the Apptainer image `tools.sif`" in failed.stderr
    assert not list(workdir.glob("results/*"))


def test_interrupt_cancels_the_running_jobs(tmp_path: Path) -> None:
    (tmp_path / "Snakefile").write_text('rule endless:\n    shell: "sleep 1000"\n')
    deadline = time.monotonic() + TIMEOUT_SECONDS
    # A test run in the background inherits an ignored SIGINT.
    command = ["env", "--default-signal=INT", *SNAKEMAKE]
    with subprocess.Popen(command, cwd=tmp_path) as process:
        try:
            while not running_jobs():
                assert process.poll() is None and time.monotonic() < deadline
                time.sleep(0.1)
            process.send_signal(signal.SIGINT)
            assert process.wait(TIMEOUT_SECONDS) != 0
        finally:
            process.kill()
    assert running_jobs() == []
