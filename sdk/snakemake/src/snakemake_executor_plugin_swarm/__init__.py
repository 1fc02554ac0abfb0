"""A Snakemake executor plugin: ``snakemake --executor swarm --jobs 100``.

Each job becomes a command line of `swarm run`, which sends its files and programs and
delivers its results. Snakemake prepares and checks the outputs as in a local run.

Invariant: the scheduler waits while ready jobs are submitted, so it removes no temporary
file while `swarm run` reads the working directory.
"""

from __future__ import annotations

import concurrent.futures
import contextlib
import os
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from snakemake.executors import local
from snakemake_interface_common.exceptions import WorkflowError
from snakemake_interface_executor_plugins.executors.base import SubmittedJobInfo
from snakemake_interface_executor_plugins.settings import CommonSettings, SharedFSUsage

from ._benchmark import write_benchmark
from ._client import SwarmClient
from ._tasks import build_task, split_job

common_settings = CommonSettings(
    non_local_exec=True,
    # Otherwise Snakemake would install software before it creates the executor.
    implies_no_shared_fs=True,
    job_deploy_sources=False,
    can_transfer_local_files=True,
    auto_deploy_default_storage_provider=False,
    pass_envvar_declarations_to_cmd=False,
)

# Each submission hashes files and inspects programs, which keeps a core busy.
CONCURRENT_SUBMISSIONS_MAX = 4
# Makes Snakemake's own directory scratch space: neither sent nor changed by tasks.
CACHE_TAG = Path(".snakemake/CACHEDIR.TAG")
CACHE_TAG_SIGNATURE = "Signature: 8a477f597d28d172789f06886806bc55\n"


@dataclass
class RunningJob:
    """A Snakemake job, whose swarm jobs run one after the other.

    Attributes:
        info: What Snakemake knows about it.
        submissions: Submits the next swarm job and yields its id, after the previous one
            has succeeded.
        cleanup: Removes the generated scripts.
    """

    info: SubmittedJobInfo
    submissions: Iterator[str] = field(init=False)
    cleanup: contextlib.ExitStack = field(default_factory=contextlib.ExitStack)


class Executor(local.Executor):
    """Runs Snakemake jobs on a swarm. Snakemake instantiates and drives this class."""

    def __post_init__(self) -> None:
        self.client = SwarmClient(self.logger)
        # One thread follows each running job, and `--jobs` limits their number.
        self.pool = concurrent.futures.ThreadPoolExecutor(sys.maxsize)
        self._adjust_settings()
        self._owns_cache_tag = not CACHE_TAG.exists()

    def _adjust_settings(self) -> None:
        workflow = self.workflow
        workflow.storage_settings.shared_fs_usage = frozenset(
            {
                SharedFSUsage.INPUT_OUTPUT,
                SharedFSUsage.SOURCES,
                SharedFSUsage.STORAGE_LOCAL_COPIES,
            }
        )
        slots_max = self.client.slots_max()
        resources = workflow.resource_settings
        resources.max_threads = min(resources.max_threads or slots_max, slots_max)
        # After a checkpoint, Snakemake would pull all images with apptainer.
        self.dag.pull_container_imgs = lambda quiet=False: None
        if not any(
            rule.conda_env and workflow.is_local(rule) for rule in workflow.rules
        ):
            # Snakemake would ask `conda` for this path, even for a rule without a command.
            deployment = workflow.deployment_settings
            deployment.conda_base_path = deployment.conda_base_path or Path(sys.prefix)

    def run_jobs(self, jobs: list[Any]) -> None:
        """Submit the ready jobs, and follow each of them in a thread."""
        # Whatever has that name may be a link to one of the user's files.
        if not os.path.lexists(CACHE_TAG):
            CACHE_TAG.write_text(CACHE_TAG_SIGNATURE)
        running = [RunningJob(SubmittedJobInfo(job)) for job in jobs]
        # Preparing a job removes its old outputs, so it precedes all submissions.
        prepared = list(filter(self._prepare, running))
        with concurrent.futures.ThreadPoolExecutor(CONCURRENT_SUBMISSIONS_MAX) as pool:
            # If interrupted, this drops the submissions that have not started.
            list(pool.map(self._start, prepared))

    def _prepare(self, job: RunningJob) -> bool:
        self.run_job_pre(job.info.job)
        with self._reporting_errors(job):
            parts = split_job(job.info.job)
            first_task = build_task(self, parts[0], job.cleanup)
            job.submissions = self._submit_parts(job, parts, first_task)
            return True
        return False

    def _submit_parts(
        self, job: RunningJob, parts: list[Any], task: Any
    ) -> Iterator[str]:
        for part in parts:
            if part is not parts[0]:
                task = build_task(self, part, job.cleanup)
            benchmark = None if part.is_group() else part.benchmark
            job_ids = []
            for line in task.lines:
                job_ids.append(self.client.submit(task.options, line, task.variables))
                yield job_ids[-1]
            if benchmark:
                write_benchmark(part, list(map(self.client.task_outcome, job_ids)))

    def _start(self, job: RunningJob) -> None:
        with self._reporting_errors(job):
            job.info.external_jobid = next(job.submissions)
            self.report_job_submission(job.info)
            self.pool.submit(self._follow, job)

    def _follow(self, job: RunningJob) -> None:
        with self._reporting_errors(job):
            self.client.attach(job.info.external_jobid)
            for job_id in job.submissions:
                self.client.attach(job_id)
            job.cleanup.close()
            self.report_job_success(job.info)

    @contextlib.contextmanager
    def _reporting_errors(self, job: RunningJob) -> Iterator[None]:
        """Fail the job on any exception, since the scheduler would wait for it forever."""
        try:
            yield
        except Exception as error:
            job.cleanup.close()
            if not self.client.is_cancelled:
                is_expected = isinstance(error, WorkflowError)
                cause = "" if is_expected else f"{type(error).__name__}: "
                self.report_job_error(job.info, f"{cause}{error}")

    def print_job_error(
        self, job_info: SubmittedJobInfo, msg: str | None = None, **_: Any
    ) -> None:
        """Log the failed rule, followed by the cause."""
        job_info.job.log_error()
        self.logger.error(msg)

    @property
    def cores(self) -> Any:
        """The cores of Snakemake inside a task."""
        return self.workflow.resource_settings.max_threads

    def get_job_exec_prefix(self, job: Any) -> str:
        """Return no command, because a task starts in the working directory."""
        return ""

    def additional_general_args(self) -> str:
        """Return additional arguments for Snakemake inside a task."""
        return (
            "--directory . --scheduler greedy --quiet host progress rules"
            " --conda-base-path ."
        )

    def cancel(self) -> None:
        """Cancel all running jobs of this Snakemake run."""
        self.client.cancel_all()
        self.shutdown()

    def shutdown(self) -> None:
        """Wait for the running jobs."""
        self.pool.shutdown()
        if self._owns_cache_tag:
            CACHE_TAG.unlink(missing_ok=True)
