import functools
import importlib.util
import itertools
import os
import subprocess
import sys
import textwrap
import threading
import time
import types
import uuid
from pathlib import Path
from typing import Any

import pytest

import swarm
from swarm import _local, _node
from tests.python_sdk.support import SLOTS, run_script


@pytest.mark.full
def test_results_are_in_input_order() -> None:
    assert list(swarm.map(pow, range(100), itertools.repeat(2))) == [
        number**2 for number in range(100)
    ]


def test_empty_input_gives_no_results() -> None:
    assert list(swarm.map(abs, [])) == []


def test_failed_call_does_not_affect_its_chunk() -> None:
    results = {
        result.index: result
        for result in swarm.map(
            lambda x: 1 // x, [1, 0, -1], chunksize=3
        ).as_completed()
    }
    assert (results[0].value, results[2].value) == (1, -1)
    assert isinstance(results[1].error, ZeroDivisionError)


def test_failed_call_marks_its_task_as_failed() -> None:
    job = swarm.map(lambda x: 1 // x, [1, 0, -1], chunksize=1)
    assert {result.index for result in job.as_completed() if result.error} == {1}
    found = _node.connect().client.get(f"/v1/jobs/{job.id}?wait_ms=60000")
    assert (found["state"], found["done"], found["failed"]) == ("failed", 2, 1)


def test_persistent_worker_is_reused_across_jobs() -> None:
    pid_namespaces = [
        set(swarm.map(lambda _: os.readlink("/proc/self/ns/pid"), range(100)))
        for _ in range(2)
    ]
    assert pid_namespaces[0] & pid_namespaces[1]


@pytest.mark.full
def test_slow_call_does_not_block_others() -> None:
    job = swarm.map(time.sleep, [3600, *[0] * 9])
    results = job.as_completed()
    assert {next(results).index for _ in range(9)} == set(range(1, 10))
    job.cancel()


@pytest.mark.full
def test_function_state_is_initialized_once_per_slot() -> None:
    models: list[str] = []

    def use(_: int) -> str:
        if not models:
            models.append(uuid.uuid4().hex)
        return models[0]

    assert len(set(swarm.map(use, range(50), chunksize=1))) <= SLOTS


def test_local_modules_are_sent_transitively(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    Path(tmp_path, "outer_module.py").write_text(
        "import inner_module\ndef double(x): return inner_module.two * x"
    )
    Path(tmp_path, "inner_module.py").write_text("two = 2")
    monkeypatch.syspath_prepend(tmp_path)
    import outer_module  # type: ignore[import-not-found]

    assert list(swarm.map(outer_module.double, [1, 2])) == [2, 4]


def test_modules_without_files_are_skipped(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    synthetic = types.ModuleType("made_by_cython")
    monkeypatch.setitem(sys.modules, synthetic.__name__, synthetic)
    # `xxsubtype` is compiled into the interpreter.
    assert list(swarm.map(abs, [-1], packages=[synthetic.__name__, "xxsubtype"])) == [1]


@pytest.mark.full
def test_module_with_a_computed_name_is_sent_after_the_first_attempt() -> None:
    def is_available(name: str) -> bool:
        return importlib.util.find_spec(name) is not None

    def name_of(name: str) -> str:
        return str(importlib.import_module(name).__name__)

    names = ["iniconfig", "no_such_module"]
    assert list(swarm.map(is_available, names)) == [True, False]
    with swarm.Executor() as executor:
        assert executor.submit(name_of, "iniconfig").result() == "iniconfig"


def test_packages_option_adds_modules_for_calls_that_cannot_be_repeated() -> None:
    def name_of(name: str) -> str:
        return str(importlib.import_module(name).__name__)

    names = ["iniconfig"]
    with pytest.raises(swarm.MissingModuleError, match=r'packages=\["iniconfig"\]'):
        list(swarm.map(name_of, names, dynamic=True))
    assert list(swarm.map(name_of, names, dynamic=True, packages=names)) == names


def test_results_outlive_the_submitting_process() -> None:
    script = """
        import os, swarm
        print(swarm.map(lambda x: x + 1, range(5), detach=True).id, flush=True)
        os._exit(1)
    """
    submitter = subprocess.run(
        [sys.executable, "-c", textwrap.dedent(script)],
        stdout=subprocess.PIPE,
        text=True,
    )
    assert list(swarm.job(submitter.stdout.strip()).results()) == [1, 2, 3, 4, 5]


def test_cancelled_job_raises() -> None:
    job = swarm.map(lambda _: threading.Event().wait(), [0])
    job.cancel()
    with pytest.raises(swarm.CallCancelledError):
        list(job)


def test_node_failure_loses_no_results() -> None:
    with swarm.local(nodes=3, disk="1GiB") as processes:
        results = swarm.map(
            lambda x: sum(range(x)), [10**6] * 6, chunksize=1
        ).as_completed()
        first = next(results)
        processes[2].kill()
        assert [result.value for result in (first, *results)] == [sum(range(10**6))] * 6


@pytest.mark.full
def test_detached_job_without_a_replica_warns(
    capsys: pytest.CaptureFixture[str],
) -> None:
    with swarm.local(nodes=2, disk="1GiB") as processes:
        assert list(swarm.map(abs, [-1], detach=True)) == [1]
        assert "only on this machine" not in capsys.readouterr().err
        processes[1].kill()
        processes[1].wait()
        assert list(swarm.map(abs, [-2], detach=True)) == [2]
        assert "only on this machine" in capsys.readouterr().err


def test_unavailable_node_error_suggests_starting_one(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("SWARM_NODE", str(tmp_path))
    with pytest.raises(swarm.Error, match="swarm start"):
        swarm.map(abs, [1])


@pytest.mark.full
def test_spawned_calls_run_recursively() -> None:
    def place(queens: list[int]) -> int:
        if len(queens) == 6:
            return 1
        for column in range(6):
            if all(
                column
                not in (other, other + len(queens) - row, other - len(queens) + row)
                for row, other in enumerate(queens)
            ):
                swarm.spawn(place, [*queens, column])
        return 0

    job = swarm.map(place, [[]], dynamic=True)
    assert sum(job) == 4
    results = list(swarm.job(job.id).as_completed())
    assert sum(result.value for result in results) == 4
    assert [result.index for result in results] == list(range(len(results)))


def test_failed_call_discards_its_spawned_calls() -> None:
    def fail(depth: int) -> None:
        swarm.spawn(fail, depth + 1)
        raise ValueError(depth)

    assert [
        str(result.error)
        for result in swarm.map(fail, [0], dynamic=True).as_completed()
    ] == ["0"]


def test_spawn_requires_a_dynamic_job() -> None:
    with pytest.raises(swarm.Error, match="dynamic=True"):
        list(swarm.map(lambda x: swarm.spawn(abs, x), [1]))


def test_lru_cache_is_sent_without_its_entries() -> None:
    @functools.lru_cache(maxsize=1)
    def model() -> tuple[str, Any]:
        return os.readlink("/proc/self/ns/pid"), threading.Lock()

    local_namespace, _ = model()
    assert local_namespace not in set(swarm.map(lambda _: model()[0], range(4)))


def test_call_receives_only_requested_secrets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TOKEN", "value")
    with _local.temporary_swarm(1, ["--slots", "1", "--secret", "TOKEN"]) as (node, _):
        monkeypatch.setenv("SWARM_NODE", str(node))
        assert list(swarm.map(os.getenv, ["TOKEN"], secrets=["TOKEN"])) == ["value"]
        # The persistent worker of the first job does not serve this one.
        assert list(swarm.map(os.getenv, ["TOKEN"])) == [None]
        with pytest.raises(swarm.Error, match="lacks the secret `OTHER`"):
            list(swarm.map(os.getenv, ["OTHER"], secrets=["OTHER"]))


def test_job_shows_its_progress(capsys: pytest.CaptureFixture[str]) -> None:
    job = swarm.map(lambda x: 1 // x, [1, 0, 2], name="divide", progress=True)
    assert len(list(job.as_completed())) == 3
    assert "divide: 100%" in capsys.readouterr().err
    assert repr(job) == f"<swarm.Job {job.id}: 3 of 3 calls finished, 1 failed>"


@pytest.mark.full
def test_process_waits_for_its_calls_and_reports_unread_failures(
    tmp_path: Path,
) -> None:
    run = run_script("swarm.map(lambda x: print(6 // x), [2, 0])", tmp_path)
    assert run.stdout == "3\n"
    assert "1 of 2 calls failed" in run.stderr
