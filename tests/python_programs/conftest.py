"""The swarm, and the workstations on which programs and notebooks run."""

import pathlib
import sys

import pytest

from tests.harness.cluster import NodeOptions, running_cluster
from tests.harness.paths import public_directory
from tests.harness.prerequisites import skip_missing
from tests.python_programs.installation import (
    create_environment,
    install_trial_packages,
)
from tests.python_programs.workstation import Workstations

NODES = [NodeOptions(f"node{number}", flags=("--disk", "4GiB")) for number in (1, 2, 3)]


@pytest.fixture(scope="package")
def directory(work_root):
    with public_directory(work_root) as directory:
        yield directory


@pytest.fixture(scope="package")
def cluster(swarm_binary, account, directory):
    if not pathlib.Path(sys.base_prefix).is_relative_to("/usr"):
        reason = f"the unprivileged user needs a Python in /usr, not {sys.base_prefix}"
        skip_missing("Python programs", reason)
    with running_cluster(swarm_binary, directory / "nodes", account, NODES) as cluster:
        yield cluster


@pytest.fixture(scope="package")
def workstations(cluster, account, directory):
    environment = create_environment(directory / "venv")
    return Workstations(directory / "users", account, cluster, environment)


@pytest.fixture(scope="package")
def trial_workstations(cluster, account, directory):
    """Workstations that also have pandas and scikit-learn."""
    environment = create_environment(directory / "trial-venv")
    install_trial_packages(environment)
    return Workstations(directory / "trial-users", account, cluster, environment)
