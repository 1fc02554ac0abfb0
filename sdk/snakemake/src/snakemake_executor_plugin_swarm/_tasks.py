"""Turns a job, or a group of jobs, into a command line and options for `swarm run`."""

from __future__ import annotations

import contextlib
import os
import re
import shlex
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from snakemake.io import is_flagged
from snakemake.shell import shell

from ._client import OPTIONS_RESOURCE
from ._rules import INLINE_BYTES_MAX, NODE_TMPDIR, RuleCommands, resolve_tmpdir
from ._software import RuleSoftware, unsupported

# Added to a rule's `mem_mb`, which is an estimate and does not cover shells or Snakemake.
MEMORY_HEADROOM_MB = 500
JOB_NAME_LENGTH_MAX = 63
UNUSED_FILE_NAME = "swarm-unused"
# What Snakemake removes from the environment of a `conda:` rule.
CONDA_CONFLICTING_VARIABLES = ("PERL5LIB", "PERLLIB", "PYTHONPATH", "R_LIBS")


@dataclass(frozen=True)
class SwarmTask:
    """The arguments of `swarm run`.

    Attributes:
        lines: The command line for each repetition of a benchmark, or else the only one.
        options: The options.
        variables: The environment variables.
    """

    lines: list[str]
    options: list[str]
    variables: dict[str, str]


def split_job(job: Any) -> list[Any]:
    """Return the job itself, or else the members of a group that cannot share a task.

    Raises:
        WorkflowError: If such members have to run at the same time.
    """
    members = member_jobs(job)
    needs_own_task = len(set(map(RuleSoftware.of, members))) > 1 or any(
        it.benchmark or it.is_shadow or flagged_outputs([it], "update")
        for it in members
    )
    if not job.is_group() or not needs_own_task:
        return [job]
    if flagged_outputs(members, "pipe", "service"):
        feature = (
            "a pipe or service among rules with different software, or with `benchmark:`,"
            " `shadow:` or `update()`"
        )
        raise unsupported(job, feature, "use `temp()` instead of `pipe()`")
    return members


def build_task(executor: Any, job: Any, cleanup: contextlib.ExitStack) -> SwarmTask:
    """Prepare the outputs of a result of `split_job`, and return its task."""
    members = member_jobs(job)
    for member in members:
        resolve_tmpdir(member)
    executor.workflow.async_run(prepare_group(job) if job.is_group() else job.prepare())

    software = RuleSoftware.of(members[0])
    commands = RuleCommands(executor, software, cleanup)
    if job.is_group():
        scripts = [group_command(job, commands)]
    elif job.benchmark:
        scripts = [
            commands.command(job, it) for it in range(job.benchmark_repeats or 1)
        ]
    else:
        scripts = [commands.command(job, None)]
    lines = [command_line(members, script, commands) for script in scripts]

    variables = dict(os.environ)
    if software.conda and shell.conda_block_conflicting_envvars:
        for name in CONDA_CONFLICTING_VARIABLES:
            variables.pop(name, None)
    options = [*job_options(job), *software.options(), *dict.fromkeys(commands.options)]
    return SwarmTask(lines, options, variables)


def member_jobs(job: Any) -> list[Any]:
    """Return the jobs of a group in topological order, or else the job itself."""
    if not job.is_group():
        return [job]
    return [member for level in job.toposorted for member in level]


def flagged_outputs(jobs: Iterable[Any], *flags: str) -> list[str]:
    """Return the outputs that have one of the flags."""
    outputs = (path for job in jobs for path in job.output)
    return [str(it) for it in outputs if any(is_flagged(it, flag) for flag in flags)]


async def prepare_group(group: Any) -> None:
    """Do what `Job.prepare` does, except for awaiting inputs and creating pipes."""
    for job in group.jobs:
        await job.check_protected_output()
        await job.remove_existing_output()
        os.makedirs(job.resources.tmpdir, exist_ok=True)
        for path in (*job.output, *job.log):
            os.makedirs(os.path.dirname(path) or ".", exist_ok=True)


def group_command(group: Any, commands: RuleCommands) -> str:
    """Return a command that runs a group level by level, and stops at the first failure."""
    transient = shlex.join(flagged_outputs(group.jobs, "pipe", "service"))
    script = [
        f"finish() {{ for id in $(jobs -p); do kill -- -$id; done; rm -rf -- {transient}; }}",
        "trap 'finish 2>/dev/null' EXIT",
        "trap 'exit 1' USR1",
    ]
    for level in group.toposorted:
        if pipes := flagged_outputs(level, "pipe"):
            script.append(f"mkfifo -- {shlex.join(pipes)} || exit")
        script.append("ids=")
        for job in sorted(level, key=lambda it: not it.is_service):
            # With job control, each gets a process group, which `finish` can kill.
            command = commands.command(job, None)
            script.append(f"set -m; {{ {command} || kill -USR1 $$; }} & set +m")
            if not job.is_service:
                script.append('ids="$ids $!"')
            for path in flagged_outputs([job], "service"):
                script.append(f"until [ -e {shlex.quote(path)} ]; do sleep 0.1; done")
        script.append('[ -z "$ids" ] || wait $ids')
        if touched := flagged_outputs(level, "touch"):
            script.append(f"touch -- {shlex.join(touched)} || exit")
    unneeded = map(str, group.dag.get_unneeded_temp_files(group))
    script.append(shlex.join(["rm", "-rf", "--", *unneeded]))
    return commands.in_shell("bash", "\n".join(script))


def command_line(jobs: list[Any], command: str, commands: RuleCommands) -> str:
    """Return a line that also names the jobs' files, and add options for the rest.

    `swarm run` sends a named file with its sidecars, and lets the task write beside it.
    """
    products = [str(path) for job in jobs for path in (*job.output, *job.log)]
    inputs = [str(path) for job in jobs for path in job.input if os.path.exists(path)]
    tmpdirs = {job.resources.tmpdir for job in jobs} - {NODE_TMPDIR}
    # Naming such a directory itself would send the files that are already there.
    new_files = [os.path.join(it, UNUSED_FILE_NAME) for it in tmpdirs]
    paths = dict.fromkeys([*inputs, *products, *new_files, *commands.paths])
    settings = commands.executor.workflow.remote_execution_settings
    if settings.precommand:
        command = f"{settings.precommand} && {command}"
    named = shlex.join([":", *paths])
    included = list(filter(os.path.isdir, (*inputs, *products)))
    if len(os.fsencode(named)) > INLINE_BYTES_MAX:
        named = ":"
        included = list(filter(os.path.exists, paths))
    commands.options += [f"--include={path}" for path in included]
    return f"{named}; {command}"


def job_options(job: Any) -> list[str]:
    """Return the options for the job's name, variables and resources."""
    workflow = job.dag.workflow
    rules = " ".join(dict.fromkeys(member.name for member in member_jobs(job)))
    name = re.sub(r"[^a-z0-9]+", "-", rules.lower())[:JOB_NAME_LENGTH_MAX].strip("-")
    slots = max(1, min(job.threads, workflow.resource_settings.max_threads))
    options = [f"--name={name or 'rule'}", "--keep=1d", f"--cpus={slots}"]
    # Other jobs are being delivered meanwhile.
    options.append("--exclude=.swarm-tmp-*")
    declared = {*workflow.envvars, *workflow.remote_execution_settings.envvars}
    options += [f"--env={variable}" for variable in sorted(declared)]
    if memory_mb := job.resources.get("mem_mb"):
        options.append(f"--memory={memory_mb + MEMORY_HEADROOM_MB}MB")
    if minutes := job.resources.get("runtime"):
        options.append(f"--timeout={minutes}m")
    if gpus := job.resources.get("gpu"):
        options.append(f"--gpus={gpus}")
    return options + shlex.split(job.resources.get(OPTIONS_RESOURCE) or "")
