"""Programs give the same result on the swarm as with a local pool, or an error."""

import pytest

from tests.harness.quota import Quota
from tests.harness.verdict import Verdict
from tests.python_programs import comparison
from tests.python_programs.program import PROGRAMS_DIRECTORY, read_programs

PROGRAMS = read_programs(sorted(PROGRAMS_DIRECTORY.glob("*.toml")))
QUOTA = Quota(
    "Python programs",
    "same",
    percent_min=90,
    cases_min=sum(program.tier != "trial" for program in PROGRAMS),
)
TIER_MARKS = {"quick": [], "full": [pytest.mark.full], "trial": [pytest.mark.trial]}


def pytest_generate_tests(metafunc):
    """Select the programs of the options, or else those of the tiers."""
    file, sequences = map(metafunc.config.getoption, ["programs", "sequences"])
    programs = read_programs([file]) if file else [] if sequences else PROGRAMS
    parameters = [
        pytest.param(it, id=it.name, marks=[] if file else TIER_MARKS[it.tier])
        for it in programs
    ]
    metafunc.parametrize("program", parameters)


def test_program(program, request):
    workstations = request.getfixturevalue(
        "trial_workstations" if program.tier == "trial" else "workstations"
    )
    validate = request.config.getoption("validate")
    judgement = comparison.evaluate(program, workstations, validate=validate)
    print(judgement)

    if not request.config.getoption("programs"):
        QUOTA.record(request, judgement.verdict.value)
    if validate:
        assert judgement.verdict is Verdict.SAME
    else:
        assert program.accepts(judgement.verdict)
