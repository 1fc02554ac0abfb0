"""scikit-learn runs through `swarm.map` on minimal Debian systems without Python."""

import time

import pytest

from tests.environments import python_sdk
from tests.environments.trial import network_variables
from tests.harness.machines import DEBIAN_MACHINES, Machines

pytestmark = pytest.mark.trial

# The commands that create `~/ml`.
INSTALLATIONS = {
    "venv": "python3 -m venv ~/ml"
    " && ~/ml/bin/pip install --quiet cloudpickle packaging scikit-learn pandas",
    "conda": "micromamba create --quiet --yes --prefix ~/ml --channel conda-forge"
    " python=3.12 cloudpickle packaging scikit-learn pandas",
}
EDIT_BYTES_MAX = 1_000_000

MODEL = """\
from sklearn.datasets import load_digits
from sklearn.model_selection import cross_val_score
from sklearn.svm import SVC

def score(c):
    return cross_val_score(SVC(C=c), *load_digits(return_X_y=True), cv={folds}).mean()
"""
ON_EACH_MACHINE = """
    import model
    for node in ["anna", "ben", "cleo"]:
        assert call_on(node, lambda: model.score(1)) == model.score(1)
"""
SWEEP = """
    import model
    assert len(list(swarm.map(model.score, range(1, 31)))) == 30
"""
OTHER_NOTEBOOK = """
    import numpy, pandas
    for node in ["anna", "ben", "cleo"]:
        assert call_on(node, lambda: pandas.Series(numpy.arange(5)).sum()) == 10
"""


@pytest.fixture(params=INSTALLATIONS)
def machines(request, start_machines):
    """New machines, of which anna has the Python environment `~/ml`."""
    with start_machines(DEBIAN_MACHINES) as machines:
        anna = machines["anna"]
        anna.variables |= network_variables()
        python_sdk.install(anna)
        anna.succeed(INSTALLATIONS[request.param])
        yield machines


def test_later_jobs_ship_only_what_has_changed(machines):
    machines["anna"].write({"model.py": MODEL.format(folds=3)})
    first_bytes = measure(machines, "first notebook", ON_EACH_MACHINE)

    measure(machines, "30 calls", SWEEP)
    assert set(machines.nodes_of_job()) == set(machines.names)

    machines["anna"].write({"model.py": MODEL.format(folds=10)})
    assert measure(machines, "edited module", ON_EACH_MACHINE) <= EDIT_BYTES_MAX
    assert measure(machines, "second notebook", OTHER_NOTEBOOK) <= first_bytes / 2


def measure(machines: Machines, step: str, source: str) -> int:
    """Run a program, and print and return the number of bytes that ben received."""
    program = python_sdk.write_program(machines["anna"], source)
    before = machines.received_bytes("ben")
    started = time.monotonic()
    run = machines["anna"].succeed(f"~/ml/bin/python {program}")
    seconds = time.monotonic() - started
    # A note means that a machine was left out.
    assert "note: " not in run.stderr, str(run)
    received = machines.received_bytes("ben") - before
    print(f"  {step:<16} {seconds:4.0f} s {received / 1e6:8.2f} MB to ben")
    return received
