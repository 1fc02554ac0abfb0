"""Runs a case under GNU parallel and `swarm run`, and checks that it is a valid test."""

import dataclasses

from tests.harness.cluster import Cluster
from tests.harness.fixture import build_fixture
from tests.harness.runner import LineRunner, Observation
from tests.harness.verdict import Judgement, Verdict, find_differences, judge
from tests.shell.corpus import Case

GNU_PARALLEL = "/usr/bin/parallel"
# How often GNU parallel must repeat its result before `swarm run` is blamed.
CONFIRMATION_RUNS = 2


@dataclasses.dataclass(frozen=True)
class Oracle:
    """Judges cases. Without a cluster, it compares GNU parallel with itself."""

    runner: LineRunner
    cluster: Cluster | None

    def evaluate(self, case: Case) -> Judgement:
        """Run and judge a case.

        Raises:
            ClusterError: If a node has exited.
        """
        reference = self._run_reference(case)
        if problem := _find_reference_problem(case, reference):
            return Judgement(Verdict.INVALID, (problem, *reference.stderr.splitlines()))
        if self.cluster is None:
            return self._find_nondeterminism(case, reference) or Judgement(Verdict.SAME)
        fixture = build_fixture(case.states)
        swarm_run = [*self.cluster.client_command(), "run"]
        candidate = self.runner.run(case.line, fixture, swarm_run)
        self.cluster.check_alive()
        judgement = judge(case.line, fixture.tree, reference, candidate)
        if judgement.verdict in (Verdict.SILENT, Verdict.DAMAGED):
            return self._find_nondeterminism(case, reference) or judgement
        return judgement

    def _run_reference(self, case: Case) -> Observation:
        parallel = [GNU_PARALLEL, "-j1"] if case.is_serial else [GNU_PARALLEL]
        return self.runner.run(case.line, build_fixture(case.states), parallel)

    def _find_nondeterminism(self, case: Case, first: Observation) -> Judgement | None:
        original = build_fixture(case.states).tree
        for _ in range(CONFIRMATION_RUNS):
            again = self._run_reference(case)
            if differences := find_differences(case.line, original, first, again):
                problem = "two runs under GNU parallel differ"
                return Judgement(Verdict.INVALID, (problem, *differences))
        return None


def _find_reference_problem(case: Case, reference: Observation) -> str | None:
    if reference.exit_code is None:
        return "the line times out under GNU parallel"
    if not reference.parallel_exit_codes:
        return "the line never runs `parallel`"
    fails = reference.exit_code != 0 or any(reference.parallel_exit_codes)
    if case.fails is None or fails == case.fails:
        return None
    if fails:
        return "the line fails under GNU parallel, but is not marked `fails`"
    return "the line is marked `fails`, but succeeds under GNU parallel"
