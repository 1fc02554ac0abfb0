"""`swarm.job` reads the results of a detached `swarm.map` that a release has stored."""

import pickle

from swarm import _results, _wire
from tests.upgrade.write_fixture import FIXTURES


def test_report_with_every_kind_of_record_that_has_since_gone_is_read():
    report = pickle.loads((FIXTURES / "0.2.0-task-report.pickle").read_bytes())
    first, second = report.outcomes
    assert _wire.FORMAT_VERSION == "5"
    assert (first.kind, first.seconds) == ("returned", 0.5)
    assert not _results.missed_modules(first.events)
    assert (second.temporary_paths, report.workers) == (("/tmp/x",), ("token",))
