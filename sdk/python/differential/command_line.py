"""The command line: prepares the virtual environment and the swarm, and decides the exit code."""

import argparse
import os
import pathlib
import re
import shutil
import signal
import subprocess
import sys
import tempfile

from cli import SKIP_SCRIPT, WORK_ROOT
from cluster import Account, ClusterError, NodeOptions, running_cluster
from installation import (
    SYSTEM_PYTHON,
    InstallationError,
    MissingPrerequisiteError,
    enter_virtual_environment,
)
from workstation import Workstations

NODES = [NodeOptions(f"node{number}", flags=("--disk", "4GiB")) for number in (1, 2, 3)]


def main() -> int:
    """Run the test, and return its exit code."""
    options = _parse_arguments()
    # An unprivileged user must be able to read the virtual environment.
    os.umask(0o022)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    account = Account.current_or_unprivileged()
    try:
        _check_prerequisites(account)
        runs_slow_programs = options.programs is not None and not options.quick
        enter_virtual_environment(with_slow_packages=runs_slow_programs)
        return 0 if _run_suites(account, options) else 1
    except MissingPrerequisiteError as error:
        return subprocess.call(
            [SKIP_SCRIPT, "missing", "Python differential test", str(error)]
        )
    except (ClusterError, InstallationError, OSError) as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        return 130


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description="Compare the Python SDK with local process pools."
    )
    add = parser.add_argument
    add("binary", metavar="SWARM_BINARY", type=pathlib.Path)
    add(
        "--programs",
        metavar="FILE",
        nargs="*",
        type=pathlib.Path,
        help="run these, or all",
    )
    add(
        "--quick",
        action="store_true",
        help="leave out the programs that are marked as slow",
    )
    add("--only", metavar="REGEX", type=re.compile, help="select programs by name")
    add(
        "--sequences",
        metavar="N",
        type=int,
        default=0,
        help="run N generated sequences",
    )
    add("--seed", type=int, default=0, help="the seed of the sequences")
    add(
        "--shrink", action="store_true", help="shrink a failing sequence; takes minutes"
    )
    add("--jobs", metavar="N", type=int, default=3, help="programs to run at once")
    add(
        "--verbose",
        action="store_true",
        help="print every program, and the loud errors",
    )
    add("--validate", action="store_true", help="compare each local pool with itself")
    options = parser.parse_args()
    if options.programs is None and (
        options.only or options.quick or not options.sequences
    ):
        options.programs = []
    return options


def _check_prerequisites(account: Account) -> None:
    if missing := [
        it for it in ["bwrap", "setpriv", SYSTEM_PYTHON] if not shutil.which(it)
    ]:
        raise MissingPrerequisiteError(f"not found: {', '.join(missing)}")
    if problem := account.find_sandbox_problem():
        raise MissingPrerequisiteError(problem)


def _run_suites(account: Account, options: argparse.Namespace) -> bool:
    # This needs the packages of the virtual environment.
    import suites

    programs = suites.select_programs(options)
    with tempfile.TemporaryDirectory(
        prefix="swarm-python-", dir=WORK_ROOT, ignore_cleanup_errors=True
    ) as name:
        directory = pathlib.Path(name)
        directory.chmod(0o755)
        with running_cluster(
            options.binary, directory / "nodes", account, NODES
        ) as cluster:
            workstations = Workstations(directory / "users", account, cluster)
            return suites.run_all(programs, workstations, options)
