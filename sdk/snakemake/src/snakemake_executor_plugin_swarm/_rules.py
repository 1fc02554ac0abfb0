"""Turns one job of a rule into the shell command that a local run would start.

A `shell:` rule is its own command. For `script:` and `wrapper:`, Snakemake generates the
script here, and the command is its interpreter. The other kinds are Python code of the
Snakefile, so their command starts Snakemake.
"""

from __future__ import annotations

import contextlib
import contextvars
import inspect
import os
import re
import shlex
import shutil
import sys
import tempfile
import types
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import snakemake
from snakemake.script import PythonScript, ScriptBase
from snakemake.shell import shell
from snakemake.utils import format as format_command

from ._software import RuleSoftware, unsupported

# The variables that Snakemake sets for a command.
THREAD_VARIABLES = (
    "GOTO_NUM_THREADS",
    "MKL_NUM_THREADS",
    "NUMEXPR_NUM_THREADS",
    "OMP_NUM_THREADS",
    "OPENBLAS_NUM_THREADS",
    "VECLIB_MAXIMUM_THREADS",
)
TMPDIR_VARIABLES = ("TEMP", "TEMPDIR", "TMP", "TMPDIR")
NODE_TMPDIR = "/tmp"
# A line of `swarm run` has at most 130,000 bytes. Its command and its paths each get this.
INLINE_BYTES_MAX = 60_000
# A word at the start of a command in a pipeline or list.
COMMAND_WORD = re.compile(r"(?:^|[|;&(\n])\s*([\w.+-]+)")

# Where this thread collects scripts instead of running them.
collected_scripts: contextvars.ContextVar[list[Any]] = contextvars.ContextVar("scripts")
evaluate_locally = ScriptBase.evaluate


def evaluate_or_collect(script: Any, *args: Any, **kwargs: Any) -> None:
    """Replace `ScriptBase.evaluate`, since Snakemake offers no hook for a script's command."""
    if (scripts := collected_scripts.get(None)) is not None:
        scripts.append(script)
    else:
        evaluate_locally(script, *args, **kwargs)


ScriptBase.evaluate = evaluate_or_collect


@dataclass
class RuleCommands:
    """Builds the commands of a task, and collects what they need without naming it.

    Attributes:
        executor: The executor, which knows how to start Snakemake.
        software: What the commands run in.
        cleanup: Removes the generated files when it is closed.
        paths: Files and directories that the commands use.
        options: Further options of `swarm run`.
    """

    executor: Any
    software: RuleSoftware
    cleanup: contextlib.ExitStack
    paths: list[str] = field(default_factory=list)
    options: list[str] = field(default_factory=list)

    def command(self, job: Any, bench_iteration: int | None) -> str:
        """Return a simple command for bash that runs a prepared job."""
        if job.is_shell:
            text = job.format_wildcards(
                job.rule.shellcmd, bench_iteration=bench_iteration
            )
        elif job.is_script or job.is_wrapper:
            text = self._script_command(job, bench_iteration)
        elif job.is_norun:
            text = "true"
        else:
            return self._snakemake_command(job)
        return self._in_rule_shell(job, text)

    def in_shell(self, executable: str, script: str) -> str:
        """Return a simple command that runs a script of any length with a shell."""
        command = shlex.join([executable, "-c", script])
        if len(os.fsencode(command)) <= INLINE_BYTES_MAX:
            return command
        path = self._new_file("rule.sh")
        path.write_bytes(os.fsencode(script))
        return shlex.join([executable, str(path)])

    def _new_file(self, name: str) -> Path:
        """Return the path for a file that exists until the job ends."""
        # Concurrent jobs use the same names, so each file has its own directory.
        # swarm lets no task move one of the user's files into a directory with this prefix.
        directory = tempfile.TemporaryDirectory(prefix="swarm-tmp-", dir=".snakemake")
        path = Path(self.cleanup.enter_context(directory), name).absolute()
        self.paths.append(str(path))
        return path

    def _in_rule_shell(self, job: Any, text: str) -> str:
        executable = job.resources.get("shell_exec") or shell.get_executable() or "sh"
        prefix = shell._get_process_prefix(executable)
        if job.shadow_dir:
            prefix = f"cd {shlex.quote(job.shadow_dir)} || exit; {prefix}"
        name = os.path.basename(executable)
        if self.software.image or shutil.which(name) == executable:
            executable = name
        variables = dict.fromkeys(THREAD_VARIABLES, str(job.threads))
        variables |= dict.fromkeys(TMPDIR_VARIABLES, job.resources.tmpdir)
        assignments = [f"{it}={shlex.quote(value)}" for it, value in variables.items()]
        script = f"{prefix} {text} {shell._process_suffix}".strip()
        return " ".join([*assignments, self.in_shell(executable, script)])

    def _script_command(self, job: Any, bench_iteration: int | None) -> str:
        script = collect_script(job, bench_iteration)
        path = self._new_file(f"rule.{script.path.get_filename()}")
        with path.open("wb") as file:
            script.write_script(script.get_preamble(), file)
        if script.is_local:
            self.paths.append(script.local_path)
        if type(script) is PythonScript:
            if script.cache_path:
                # Snakemake puts the directory with its copy of the script on `sys.path`.
                self.options.append(f"--without={os.path.dirname(script.cache_path)}")
            self._add_programs(
                compile(script.source, script.path.get_filename(), "exec")
            )
            return self._python_command(path)
        commands = []
        script._execute_cmd = lambda text, **values: commands.append(
            format_command(text, **values)
        )
        script.execute_script(str(path))
        return " && ".join(commands)

    def _python_command(self, script: Path) -> str:
        """Prefer the Python of the rule's software, which imports `snakemake` from here."""
        own_python = shlex.join([sys.executable, str(script)])
        rule_python = shlex.join(["python", str(script)])
        if self.software.image:
            # An image gets no environment, but Python also searches the script's directory.
            packages = (
                Path(snakemake.__file__).parents[1].glob("snakemake*/__init__.py")
            )
            for package in (it.parent for it in packages):
                bytecode = shutil.ignore_patterns("__pycache__")
                shutil.copytree(
                    package, script.with_name(package.name), ignore=bytecode
                )
            self.options.append(f"--include={script.parent}")
            return rule_python
        if self.software.conda:
            # `command -v` also tells `swarm run` that the program is optional.
            has_python = (
                'command -v python >/dev/null && [ -e "$CONDA_PREFIX/bin/python" ]'
            )
            return f"if {has_python}; then {rule_python}; else {own_python}; fi"
        return own_python

    def _snakemake_command(self, job: Any) -> str:
        kind = "`run:`" if job.is_run else "`notebook:` or `cwl:`"
        if self.software.options():
            hint = "move its code into a `script:`"
            raise unsupported(job, f"{kind} with `conda:` or `container:`", hint)
        if job.benchmark_repeats:
            raise unsupported(job, f"{kind} with a repeated benchmark")
        workflow = job.dag.workflow
        self.paths += map(str, [workflow.basedir, *workflow.configfiles])
        self._add_programs(job.rule.run_func.__code__)
        return self.in_shell("bash", self.executor.format_job_exec(job))

    def _add_programs(self, code: types.CodeType) -> None:
        """Ship the programs that Python code seems to start."""
        starts_programs = {"shell", "subprocess", "system"}.intersection(code.co_names)
        for constant in code.co_consts:
            if isinstance(constant, types.CodeType):
                self._add_programs(constant)
            elif starts_programs and not self.software.image:
                first = (
                    constant[0]
                    if isinstance(constant, tuple) and constant
                    else constant
                )
                words = COMMAND_WORD.findall(first) if isinstance(first, str) else []
                self.options += [f"--with={it}" for it in words if shutil.which(it)]


def resolve_tmpdir(job: Any) -> None:
    """Evaluate the resource `tmpdir`, which Snakemake leaves open for a remote job."""
    resources = job.rule.expand_resources(job.wildcards_dict, job.input, job.attempt)
    tmpdir = resources.get("tmpdir")
    is_default = tmpdir in (None, tempfile.gettempdir())
    job.resources.tmpdir = NODE_TMPDIR if is_default else str(tmpdir)
    job._params = None  # they may depend on it


def collect_script(job: Any, bench_iteration: int | None) -> Any:
    """Return the script that a `script:` or `wrapper:` job would run."""
    workflow = job.dag.workflow
    parameters = inspect.signature(job.rule.run_func).parameters.values()
    arguments = {it.name: None for it in parameters if it.default is it.empty} | {
        "input": job.input._plainstrings(),
        "output": job.output._plainstrings(),
        "params": job.params,
        "wildcards": job.wildcards,
        "threads": job.threads,
        "resources": job.resources,
        "log": job.log._plainstrings(),
        "rule": job.rule.name,
        "jobid": job.jobid,
        "bench_iteration": bench_iteration,
        "basedir": job.rule.basedir,
        "sourcecache_path": workflow.sourcecache.cache_path,
        "runtime_sourcecache_path": workflow.sourcecache.runtime_cache_path,
    }
    scripts: list[Any] = []
    token = collected_scripts.set(scripts)
    try:
        job.rule.run_func(**arguments)
    finally:
        collected_scripts.reset(token)
    return scripts[0]
