"""The dashboard works in a browser."""

import os

import pytest

from tests.harness.paths import REPOSITORY
from tests.harness.prerequisites import require_installed, run_check

BROWSER_TEST = REPOSITORY / "cli/tests/ui.mjs"


@pytest.fixture(autouse=True)
def node_js():
    require_installed("dashboard", ["node"], search_path=os.environ["PATH"])


@pytest.mark.full
def test_one_node_with_a_failed_job(swarm_binary):
    run_check("node", BROWSER_TEST, swarm_binary, "--quick")


@pytest.mark.trial
def test_three_nodes_of_which_one_is_killed(swarm_binary):
    run_check("node", BROWSER_TEST, swarm_binary)
