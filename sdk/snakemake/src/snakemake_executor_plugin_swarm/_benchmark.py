"""Writes a rule's benchmark file from what the node measured."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from snakemake.benchmark import BenchmarkRecord, write_benchmark_records

NOT_MEASURED = "NA"


class NodeBenchmarkRecord(BenchmarkRecord):
    """The duration and peak memory of one task."""

    def __init__(self, job: Any, outcome: Any) -> None:
        """Describe the `outcome` of a task that ran the Snakemake `job`."""
        super().__init__(running_time=outcome["run_ms"] / 1000, input=job.input)
        self.data_collected = True
        # A task may finish before its memory is first sampled.
        memory_bytes = outcome.get("memory_bytes")
        self.max_rss = memory_bytes / 2**20 if memory_bytes else NOT_MEASURED
        self.max_vms = self.max_uss = self.max_pss = NOT_MEASURED
        self.io_in = self.io_out = self.cpu_time = self.cpu_usage = NOT_MEASURED
        self.jobid, self.rule_name, self.threads = job.jobid, job.rule.name, job.threads
        self.wildcards, self.params = job.wildcards, job.params
        self.resources = job.resources

    def mean_load(self) -> str:
        """Return no value, because nodes do not report CPU time."""
        return NOT_MEASURED


def write_benchmark(job: Any, outcomes: list[Any]) -> None:
    """Write the job's benchmark file, with a row for each repetition."""
    records = [NodeBenchmarkRecord(job, outcome) for outcome in outcomes]
    is_extended = job.dag.workflow.output_settings.benchmark_extended
    # A task may have left a link to one of the user's files there.
    Path(job.benchmark).unlink(missing_ok=True)
    write_benchmark_records(records, str(job.benchmark), is_extended)
