"""Runs one command line on a fresh copy of its fixture, and records what it did.

Each run has its own mount namespace, in which the copy replaces `/home` and `/srv`. So all
runs use the same absolute paths, several can run at once, and nodes find nothing at those
paths. The user's name and the second locale also exist only there. A PID namespace ends
whatever a line leaves running.
"""

import dataclasses
import pathlib
import shlex
import shutil
import subprocess
import tempfile
import time

from tests.harness.cluster import SYSTEM_PATH, Account
from tests.harness.fixture import (
    HOME,
    LOCALE,
    ROOTS,
    USER_NAME,
    Fixture,
    is_scratch_directory,
)
from tests.harness.tree import Tree, read_tree, write_tree

# Where a run sees the wrapper, the file of exit codes and the compiled locale.
HARNESS_MOUNT = "/mnt"
# File times come from a coarser clock than `time.time_ns`, and some tools round them.
CLOCK_TOLERANCE_NS = 2 * 10**9

# It is a bash script because other shells drop exported functions, and because GNU
# parallel runs commands with the shell from which it was started.
WRAPPER = f"""#!/bin/bash
{{command}} "$@"
code=$?
echo $code >>{HARNESS_MOUNT}/run/exit-codes
exit $code
"""


@dataclasses.dataclass(frozen=True)
class Observation:
    """What a command line did.

    Attributes:
        exit_code: The exit code of the whole line, or ``None`` after a timeout.
        parallel_exit_codes: The exit code of each use of `parallel`, which a pipeline
            would otherwise hide.
        stdout: The standard output.
        stderr: The standard error.
        tree: The fixture afterwards, without scratch directories.
        notes: What the command that stands for `parallel` wrote to `/mnt/run/notes`.
    """

    exit_code: int | None
    parallel_exit_codes: tuple[int, ...]
    stdout: bytes
    stderr: str
    tree: Tree
    notes: str = ""


class LineRunner:
    """Runs command lines."""

    def __init__(self, directory: pathlib.Path, account: Account, timeout_seconds: int):
        """Prepare `directory`, which must not exist yet, to hold the runs' files."""
        self._directory = account.make_directory(directory)
        self._account = account
        self._timeout_seconds = timeout_seconds
        (directory / "locale").mkdir()
        write_user_database(directory, account)

    def run(self, line: str, fixture: Fixture, parallel: list[str]) -> Observation:
        """Run `line` with bash, where the command `parallel` stands for the given words."""
        if fixture.variables.get("LANG") == LOCALE:
            self._compile_locale()
        root = pathlib.Path(tempfile.mkdtemp(dir=self._directory))
        try:
            self._prepare(root, fixture, parallel)
            started_ns = time.time_ns() - CLOCK_TOLERANCE_NS
            exit_code, stdout, stderr = self._execute(root, fixture, line)
            run_ns = range(started_ns, time.time_ns() + CLOCK_TOLERANCE_NS)
            tree: Tree = {}
            for top in ROOTS:
                tree |= read_tree(
                    str(root), top, run_ns=run_ns, is_ignored=is_scratch_directory
                )
            codes = tuple(map(int, (root / "run/exit-codes").read_text().split()))
            errors = stderr.decode(errors="backslashreplace")
            notes = (root / "run/notes").read_text(errors="backslashreplace")
            return Observation(exit_code, codes, stdout, errors, tree, notes)
        finally:
            shutil.rmtree(root, ignore_errors=True)

    def _compile_locale(self) -> None:
        """Compile the second locale once, which takes seconds."""
        language, charset = LOCALE.split(".")
        output = self._directory / "locale" / LOCALE
        if not output.exists():
            command = ["localedef", "-i", language, "-f", charset, output]
            subprocess.run(command, check=True)

    def _prepare(
        self, root: pathlib.Path, fixture: Fixture, parallel: list[str]
    ) -> None:
        account = self._account
        write_tree(fixture.tree, str(root), owner=(account.uid, account.gid))
        account.make_directory(root / "tmp").chmod(0o1777)
        run = account.make_directory(root / "run")
        for name in ["exit-codes", "notes"]:
            (run / name).touch()
            (run / name).chmod(0o666)
        (run / "parallel").write_text(WRAPPER.format(command=shlex.join(parallel)))
        (run / "parallel").chmod(0o755)

    def _execute(
        self, root: pathlib.Path, fixture: Fixture, line: str
    ) -> tuple[int | None, bytes, bytes]:
        with subprocess.Popen(
            [*self._namespace_command(root, fixture), "bash", "-c", line],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env=_environment(fixture),
            start_new_session=True,
        ) as process:
            try:
                stdout, stderr = process.communicate(timeout=self._timeout_seconds)
            except subprocess.TimeoutExpired:
                process.kill()
                return None, *process.communicate()
        return process.returncode, stdout, stderr

    def _namespace_command(self, root: pathlib.Path, fixture: Fixture) -> list[str]:
        words = ["bwrap", "--dev-bind", "/", "/", "--die-with-parent"]
        words += ["--unshare-net", "--unshare-pid", "--proc", "/proc"]
        for path in [*ROOTS, "/tmp"]:
            words += ["--bind", f"{root}{path}", path]
        for name in ["passwd", "group"]:
            words += ["--ro-bind", f"{self._directory}/{name}", f"/etc/{name}"]
        words += ["--tmpfs", HARNESS_MOUNT]
        words += ["--bind", f"{root}/run", f"{HARNESS_MOUNT}/run"]
        words += ["--ro-bind", f"{self._directory}/locale", f"{HARNESS_MOUNT}/locale"]
        words += ["--chdir", fixture.working_directory]
        return words + self._account.command_prefix()


def write_user_database(directory: pathlib.Path, account: Account) -> None:
    """Write the files `passwd` and `group`, which give the account its name and home."""
    (directory / "passwd").write_text(
        "root:x:0:0::/root:/bin/bash\n"
        f"{USER_NAME}:x:{account.uid}:{account.gid}::{HOME}:/bin/bash\n"
    )
    (directory / "group").write_text(f"root:x:0:\nlab:x:{account.gid}:\n")


def _environment(fixture: Fixture) -> dict[str, str]:
    variables = {
        "PATH": f"{HARNESS_MOUNT}/run:{HOME}/bin:{SYSTEM_PATH}",
        "HOME": HOME,
        "USER": USER_NAME,
        "LOGNAME": USER_NAME,
        "SHELL": "/bin/bash",
        "LANG": "C.UTF-8",
        **fixture.variables,
    }
    if variables["LANG"] == LOCALE:
        variables["LOCPATH"] = f"{HARNESS_MOUNT}/locale"
    return variables
