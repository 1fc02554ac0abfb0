"""Assertions and prerequisites of the tests on unlike machines."""

from tests.harness.machine import RunningCommand
from tests.harness.machines import USER_PATH, Machines
from tests.harness.prerequisites import require_installed

NAMES = ["anna", "ben", "cleo"]


def require_programs(*programs: str) -> None:
    """Skip the test unless the user of a machine has these programs."""
    require_installed("environments", programs, search_path=USER_PATH)


def assert_prints_everywhere(
    machines: Machines, arguments: str, expected: str, *, before: str = ":"
) -> RunningCommand:
    """Assert that a command that anna submits prints the same on every machine.

    Args:
        machines: The machines.
        arguments: Further options, and the command.
        expected: What the command prints on one machine.
        before: A command for the same shell, such as `cd` or `source`.
    """
    run = machines["anna"].succeed(f"{before} && swarm run --on-all {arguments}")
    printed = dict.fromkeys(machines.names, "")
    for line in run.stdout.splitlines(keepends=True):
        name, _, text = line.partition(" | ")
        printed[name.strip()] += text
    assert printed == dict.fromkeys(machines.names, expected), str(run)
    assert sorted(machines.nodes_of_job()) == sorted(machines.names), str(run)
    return run
