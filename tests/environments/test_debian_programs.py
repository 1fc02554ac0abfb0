"""Real programs give the same results on minimal Debian systems that lack them."""

import pathlib
import tomllib

import pytest

from tests.environments.trial import Trial, TrialRunner, Verdict
from tests.harness.quota import Quota

pytestmark = pytest.mark.trial

PROGRAMS_FILE = pathlib.Path(__file__).with_name("programs.toml")
# In a smaller selection, a single program that falls back would miss it.
QUOTA = Quota("Debian programs", "all machines", percent_min=90, cases_min=10)


def pytest_generate_tests(metafunc):
    file = metafunc.config.getoption("debian_programs") or PROGRAMS_FILE
    tables = tomllib.loads(file.read_text())
    trials = [Trial(name, **table) for name, table in tables.items()]
    metafunc.parametrize("trial", trials, ids=list(tables))


def test_program(trial, debian_machines, request):
    verdict = TrialRunner(debian_machines, trial).run()

    QUOTA.record(request, verdict.value)
    assert verdict not in (Verdict.SILENT, Verdict.INVALID)
    if trial.required:
        assert verdict is Verdict.ALL_MACHINES
