"""Requires that enough cases of a differential test give the same result on both sides.

A loud error passes a single test, so refusing every case would pass them all. The verdicts
travel in the tests' reports, because only the main process sees those of all xdist workers.
"""

import collections
import dataclasses

import pytest

PROPERTY_NAME = "quota"


@dataclasses.dataclass(frozen=True)
class Quota:
    """The share of a suite's cases that must get one verdict.

    Attributes:
        suite: The name of the suite.
        verdict: The desired verdict.
        percent_min: Its minimum share.
        cases_min: The quota applies only to a run with at least this many cases.
    """

    suite: str
    verdict: str
    percent_min: int
    cases_min: int

    def record(self, request: pytest.FixtureRequest, verdict: str) -> None:
        """Count the verdict of the current test."""
        value = (dataclasses.astuple(self), verdict)
        request.node.user_properties.append((PROPERTY_NAME, value))

    def percent(self, counts: collections.Counter[str]) -> float:
        """Return the share of the desired verdict."""
        return 100 * counts[self.verdict] / counts.total()

    def is_missed(self, counts: collections.Counter[str]) -> bool:
        """Return whether these verdicts fail the run."""
        applies = counts.total() >= self.cases_min
        return applies and self.percent(counts) < self.percent_min


class QuotaPlugin:
    """Prints the verdicts of each suite, and fails a run that misses a quota."""

    def __init__(self) -> None:
        """Start without verdicts."""
        self._counts: dict[Quota, collections.Counter[str]] = {}

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Count the verdict in a report."""
        if report.when == "call" and (
            value := dict(report.user_properties).get(PROPERTY_NAME)
        ):
            fields, verdict = value
            self._counts.setdefault(Quota(*fields), collections.Counter())[verdict] += 1

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        """Set the exit code."""
        is_missed = any(it.is_missed(counts) for it, counts in self._counts.items())
        if is_missed and session.exitstatus == pytest.ExitCode.OK:
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(
        self, terminalreporter: pytest.TerminalReporter
    ) -> None:
        """Print one line for each suite."""
        if self._counts:
            terminalreporter.section("verdicts")
        for quota, counts in self._counts.items():
            tally = ", ".join(f"{count} {it}" for it, count in counts.most_common())
            share = f"{quota.percent(counts):.1f} % {quota.verdict}"
            terminalreporter.line(f"{quota.suite}: {tally} ({share})")
            if quota.is_missed(counts):
                target = f"{quota.percent_min} % {quota.verdict}"
                terminalreporter.line(f"FAILED {quota.suite}: under {target}", red=True)
