"""Runs programs that use the Python SDK on `anna`."""

import textwrap

from tests.harness.fixture import HOME
from tests.harness.machines import Machine
from tests.harness.paths import REPOSITORY

SOURCE_DIRECTORY = REPOSITORY / "sdk/python/src"
INSTALLED_DIRECTORY = f"{HOME}/sdk"
# What every program starts with.
PREAMBLE = """\
import swarm

def call_on(node, function, **options):
    where = {"require": [f"node = {node}"]}
    [result] = swarm.map(lambda _: function(), [0], where=where, **options)
    return result
"""


def install(machine: Machine) -> None:
    """Make `import swarm` work in every Python of the machine that has its dependencies."""
    sources = SOURCE_DIRECTORY.glob("swarm/**/*.py")
    machine.write(
        {
            f"{INSTALLED_DIRECTORY}/{it.relative_to(SOURCE_DIRECTORY)}": it.read_text()
            for it in sources
        }
    )
    machine.variables["PYTHONPATH"] = INSTALLED_DIRECTORY


def write_program(machine: Machine, source: str) -> str:
    """Write a program that may use `swarm` and `call_on`, and return its path."""
    machine.write({"main.py": PREAMBLE + textwrap.dedent(source)})
    return "main.py"
