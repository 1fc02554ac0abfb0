"""Generated notebook sessions give the same results on the swarm as with loky."""

import contextlib
import textwrap

import hypothesis.configuration
import hypothesis.errors
import pytest

from tests.python_programs.notebooks import DifferenceError
from tests.python_programs.sequences import Session, run_scripts, run_sequences

COUNTS = [
    pytest.param(5, marks=pytest.mark.full),
    pytest.param(1000, marks=[pytest.mark.trial, pytest.mark.xdist_group("sequences")]),
]


def pytest_generate_tests(metafunc):
    count = metafunc.config.getoption("sequences")
    counts = [pytest.param(count, marks=pytest.mark.timeout(0))] if count else COUNTS
    metafunc.parametrize("count", counts)


@pytest.mark.parametrize("run", [run_sequences, run_scripts], ids=["cells", "scripts"])
def test_sequences(run, count, workstations, pytestconfig, tmp_path):
    hypothesis.configuration.set_hypothesis_home_dir(tmp_path)
    seed, shrink, validate = map(
        pytestconfig.getoption, ["sequence_seed", "shrink", "validate"]
    )
    with contextlib.closing(Session(workstations, validate=validate)) as session:
        try:
            run(session, count, seed=seed, shrink=shrink)
        except (DifferenceError, hypothesis.errors.Flaky):
            cells = textwrap.indent("\n".join(session.failed_cells), "    ")
            pytest.fail(
                f"this sequence fails, with the definitions of sequences.py:\n{cells}\n"
                f"{session.failure}\n"
                f"repeat it with --sequences={count} --sequence-seed={seed} --shrink",
                pytrace=False,
            )
        finally:
            print(
                ", ".join(f"{n} {name}" for name, n in sorted(session.counts.items()))
            )
