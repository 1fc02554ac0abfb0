"""Command lines give the same result under `swarm run` as under GNU parallel, or an error."""

import itertools
import pathlib
import random
import re
import subprocess

import pytest

from tests.harness.cluster import running_cluster
from tests.harness.fixture import build_fixture
from tests.harness.paths import REPOSITORY, public_directory
from tests.harness.prerequisites import require_installed, skip_missing
from tests.harness.quota import Quota
from tests.harness.runner import LineRunner
from tests.harness.verdict import Verdict
from tests.shell.corpus import CORPUS_PATH, read_cases
from tests.shell.generator import choose_recipe, render
from tests.shell.oracle import GNU_PARALLEL, Oracle
from tests.shell.scripts import render_script
from tests.shell.shrink import shrink

CORPUS = read_cases(CORPUS_PATH)
CORPUS_QUOTA = Quota("shell lines", "same", percent_min=90, cases_min=len(CORPUS))
# With fewer seeds, the share of equal results is mostly chance.
SEEDS_QUOTA = Quota("shell seeds", "same", percent_min=80, cases_min=200)
# Undoing a run that has changed nothing proves nothing.
UNDO_QUOTA = Quota("undone seeds", "changed files", percent_min=50, cases_min=200)
TRIAL_SEEDS = range(2000)
COMMIT_SEED_COUNT = 20
# Shrinking takes about twenty runs, and many failing seeds usually have one cause.
SHRUNK_SEEDS_PER_WORKER_MAX = 2
LINE_TIMEOUT_SECONDS = 90
UNDO_CHECK = pathlib.Path(__file__).resolve().with_name("undo-check")
# The system calls at which a client is killed: it renames files, and writes its logs.
CHANGING_CALLS = ["renameat2", "pwrite64", "pwrite64", "utimensat"]
KILL_CALL_COUNT_MAX = 6
PREREQUISITES = [
    *(GNU_PARALLEL, "localedef"),
    *("bc", "bzip2", "jq", "make", "python3", "strace", "unzip", "xz", "zip"),
    *("/usr/share/i18n/locales/de_DE", "/usr/share/zoneinfo/Asia/Tokyo"),
]


def pytest_generate_tests(metafunc):
    """Select the lines and seeds of the options, or else those of the tiers."""
    file, seeds = map(metafunc.config.getoption, ["lines", "seeds"])
    if "case" in metafunc.fixturenames:
        cases = read_cases(file) if file else [] if seeds else CORPUS
        parameters = [
            pytest.param(
                case,
                id=re.sub(r"\W+", "-", f"{number} {case.line}")[:70].rstrip("-"),
                marks=[] if file or case.is_quick else pytest.mark.full,
            )
            for number, case in cases
        ]
        metafunc.parametrize("case", parameters)
    elif "seed" not in metafunc.fixturenames:
        return
    elif file or seeds:
        metafunc.parametrize("seed", seeds or [])
    else:
        full = [pytest.param(it, marks=pytest.mark.full) for it in commit_seeds()]
        trial = [pytest.param(it, marks=pytest.mark.trial) for it in TRIAL_SEEDS]
        metafunc.parametrize("seed", full + trial)


def commit_seeds():
    """Derive seeds from the commit's hash, so that each commit tries new lines."""
    command = ["git", "rev-parse", "HEAD"]
    commit = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True)
    first = int(commit.stdout[:8], 16) if commit.returncode == 0 else TRIAL_SEEDS.stop
    return range(first, first + COMMIT_SEED_COUNT)


@pytest.fixture(scope="module")
def oracle(request, account, work_root):
    require_installed("shell lines", PREREQUISITES)
    version = subprocess.run([GNU_PARALLEL, "--version"], capture_output=True)
    if not version.stdout.startswith(b"GNU parallel"):
        skip_missing("shell lines", f"{GNU_PARALLEL} is not GNU parallel")
    with public_directory(work_root) as directory:
        runner = LineRunner(directory / "runs", account, LINE_TIMEOUT_SECONDS)
        if request.config.getoption("validate"):
            yield Oracle(runner, None)
            return
        binary = request.getfixturevalue("swarm_binary")
        with running_cluster(binary, directory / "nodes", account) as cluster:
            yield Oracle(runner, cluster)


@pytest.fixture(scope="module")
def shrunk_seeds():
    """Counts the seeds that this worker has shrunk."""
    return itertools.count()


def test_line(case, oracle, request):
    judgement = oracle.evaluate(case)
    print(case.as_entry(), judgement, sep="\n")

    if not request.config.getoption("lines"):
        CORPUS_QUOTA.record(request, judgement.verdict.value)
    if case.expected is None or request.config.getoption("validate"):
        assert not judgement.verdict.is_failure
    else:
        assert judgement.verdict is case.expected


@pytest.mark.full
def test_line_is_undone(case, oracle):
    assert_undone(oracle, case)


def test_seed_is_undone(seed, oracle, request):
    """Odd seeds are destructive scripts. In half of the cases, the client is killed."""
    case = render_script(seed) if seed % 2 else render(choose_recipe(seed))
    generator = random.Random(seed)
    kills = [
        f"{generator.choice(CHANGING_CALLS)}:{generator.randint(1, KILL_CALL_COUNT_MAX)}"
        if seed % 4 >= 2 and generator.random() < 0.7
        else "-"
        for _ in ("delivery", "undo")
    ]
    events = assert_undone(oracle, case, *kills)
    has_changes = "the run changed files" in events
    UNDO_QUOTA.record(request, "changed files" if has_changes else "changed nothing")


def test_unfinished_move_is_undone_by_a_repeated_undo(oracle):
    """The delivery is killed between logging a rename and making it."""
    case = render(choose_recipe(2665728442))
    assert "mv {} out/" in case.line

    events = assert_undone(oracle, case, "renameat2:3", "renameat2:1")
    assert {"killed the delivery", "killed the undo"} <= set(events)


def assert_undone(oracle, case, kill_delivery="-", kill_undo="-"):
    """Check that `swarm undo` reverses each `parallel`, and return what happened."""
    if oracle.cluster is None:
        pytest.skip("`--validate` starts no nodes")
    check = ["bash", "-c", UNDO_CHECK.read_text(), UNDO_CHECK.name]
    words = [*check, kill_delivery, kill_undo, *oracle.cluster.client_command(), "--"]
    run = oracle.runner.run(case.line, build_fixture(case.states), words)
    oracle.cluster.check_alive()
    print(case.as_entry(), kill_delivery, kill_undo, run.stderr, run.notes, sep="\n")
    events = run.notes.splitlines()
    assert run.exit_code is not None, "the line timed out"
    assert "checked" in events
    assert "copied the original of an open file" not in events or "exec 3>" in case.line
    assert [it for it in events if it.startswith("failed")] == []
    return events


def test_seed(seed, oracle, shrunk_seeds, request):
    recipe = choose_recipe(seed)
    judgement = oracle.evaluate(render(recipe))
    print(render(recipe).as_entry(), judgement, sep="\n")

    verdict = judgement.verdict
    SEEDS_QUOTA.record(request, verdict.value)
    # Each step in shrinking a timeout could take as long as the timeout.
    is_shrinkable = verdict.is_failure and verdict is not Verdict.TIMEOUT
    if is_shrinkable and next(shrunk_seeds) < SHRUNK_SEEDS_PER_WORKER_MAX:
        smallest = shrink(recipe, lambda it: oracle.evaluate(it).verdict is verdict)
        print(f"it shrinks to this line for {CORPUS_PATH.name}:\n{smallest.as_entry()}")
    assert not verdict.is_failure, f"repeat it with --seeds={seed}..{seed + 1}"
