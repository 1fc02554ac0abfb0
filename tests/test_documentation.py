"""The commands of the README, the tutorial and the guides print what those pages show."""

import sys

import pytest

from tests.harness.paths import REPOSITORY
from tests.harness.prerequisites import run_check


@pytest.mark.full
def test_commands_give_the_documented_output(swarm_binary):
    run_check(sys.executable, REPOSITORY / "docs/site/check-commands", swarm_binary)
