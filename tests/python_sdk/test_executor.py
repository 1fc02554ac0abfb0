import asyncio
import concurrent.futures
import itertools
import operator
import os
import time
from collections.abc import Iterator, Sequence
from concurrent.futures.process import BrokenProcessPool
from pathlib import Path
from typing import Any
from unittest import mock

import joblib
import pytest

import swarm
from swarm._remote import RemoteJob
from tests.python_sdk.support import DEADLINE_SECONDS, SLOTS, wait_until

FOREVER_SECONDS = 3600


def test_submit_resolves_futures() -> None:
    with swarm.Executor() as pool:
        futures = [pool.submit(divmod, 17, divisor) for divisor in (5, 3, 0)]
        done, _ = concurrent.futures.wait(futures)
        assert len(done) == 3
    assert [future.result() for future in futures[:2]] == [(3, 2), (5, 2)]
    assert repr(futures[2]) == "<swarm.Future of divmod: raised ZeroDivisionError>"


@pytest.mark.full
def test_map_preserves_order() -> None:
    with swarm.Executor() as pool:
        assert list(pool.map(operator.neg, range(2000))) == list(range(0, -2000, -1))


def test_futures_work_with_asyncio() -> None:
    async def run(pool: swarm.Executor) -> bytes:
        return await asyncio.get_running_loop().run_in_executor(pool, bytes, 100_000)

    with swarm.Executor() as pool:
        assert asyncio.run(run(pool)) == bytes(100_000)


def test_submit_after_shutdown_raises() -> None:
    pool = swarm.Executor()
    pool.shutdown()
    with pytest.raises(RuntimeError, match="after shutdown"):
        pool.submit(abs, 1)


def test_calls_that_have_not_started_can_be_cancelled() -> None:
    pool = swarm.Executor()
    futures = [pool.submit(time.sleep, FOREVER_SECONDS) for _ in range(20)]
    wait_until(futures[0].running)
    assert not futures[0].cancel()
    assert futures[-1].cancel()

    pool.shutdown(wait=False, cancel_futures=True)
    assert sum(not future.cancelled() for future in futures) <= 2 * SLOTS

    pool.cancel()
    assert not concurrent.futures.wait(futures, DEADLINE_SECONDS).not_done
    assert isinstance(futures[0].exception(), swarm.CallCancelledError)


def test_calls_finish_although_an_exception_leaves_the_block() -> None:
    with pytest.raises(KeyError), swarm.Executor(max_workers=1) as pool:
        futures = [pool.submit(abs, -number) for number in range(5)]
        raise KeyError
    assert [future.result(timeout=0) for future in futures] == list(range(5))


@pytest.mark.full
def test_single_worker_runs_calls_one_after_the_other() -> None:
    def interval(_: int) -> tuple[float, float]:
        return time.monotonic(), time.monotonic()

    with swarm.Executor(max_workers=1) as pool:
        times = list(itertools.chain(*pool.map(interval, range(100))))
    assert times == sorted(times)


@pytest.mark.full
def test_slow_call_hands_back_the_rest_of_its_batch() -> None:
    durations = [0.0] * 400
    durations[20] = 1.1
    with swarm.Executor() as pool:
        results = pool.map(lambda it: time.sleep(it) or it, durations)  # type: ignore[func-returns-value]
        assert list(results) == durations


def test_failed_initializer_breaks_the_executor() -> None:
    with swarm.Executor(initializer=int, initargs=("ten",)) as pool:
        with pytest.raises(BrokenProcessPool, match="initializer raised ValueError"):
            pool.submit(abs, 1).result()
        with pytest.raises(BrokenProcessPool):
            pool.submit(abs, 1)


@pytest.mark.full
def test_map_reads_at_most_its_buffer_ahead() -> None:
    numbers = itertools.count()
    with swarm.Executor() as pool:
        results = pool.map(abs, numbers, buffersize=4)
        assert list(itertools.islice(results, 10)) == list(range(10))
    assert next(numbers) == 14


@pytest.mark.full
def test_joblib_backend_runs_calls() -> None:
    with joblib.parallel_config("swarm", n_jobs=-1):
        assert joblib.effective_n_jobs(-1) >= 2
        squares = joblib.Parallel(return_as="generator")(
            joblib.delayed(pow)(number, 2) for number in range(20)
        )
        # Two loops overlap.
        negated = joblib.Parallel()(map(joblib.delayed(operator.neg), squares))
    assert negated == [-(number**2) for number in range(20)]


def test_joblib_batches_tiny_calls_despite_a_long_round_trip() -> None:
    with joblib.Parallel(2, "swarm") as parallel:
        backend = parallel._backend
        for _ in range(5):
            backend.batch_completed(backend.compute_batch_size(), 0.4)
        assert backend.compute_batch_size() == 32


@pytest.mark.filterwarnings("ignore:.*adjusting the input task iterator")
@pytest.mark.full
def test_joblib_reads_an_endless_input_lazily() -> None:
    taken = itertools.count()

    def calls() -> Iterator[object]:
        for number in taken:
            yield joblib.delayed(time.sleep)(FOREVER_SECONDS if number else 0)

    # Calls may start in any order, so the first one needs a slot that no other can take.
    parallel = joblib.Parallel(2, "swarm", return_as="generator", pre_dispatch=SLOTS)
    results = parallel(calls())
    next(results)
    results.close()
    assert next(taken) <= 8


def submit_chain(
    pool: swarm.Executor, start: object, steps: Sequence[str]
) -> list[swarm.Future[Any]]:
    """Submit expressions of `x`, each for the result of the one before.

    They all wait before the first can start, and their function is known to be short.
    """
    pool.submit(evaluate, "x", 0).result()
    gate: swarm.Future[Any] = swarm.Future("gate", lambda: None)
    futures = [gate]
    for step in steps:
        futures.append(pool.submit(evaluate, step, futures[-1]))
    first = pool.submit(evaluate, "x", start)
    first.result()
    gate._resolve(first._remote_value())
    return futures[1:]


def evaluate(expression: str, x: Any) -> Any:
    return eval(expression, {"x": x, "os": os})


def test_chain_of_futures_takes_few_round_trips() -> None:
    spy = mock.patch.object(
        RemoteJob, "read_task", autospec=True, side_effect=RemoteJob.read_task
    )
    with swarm.Executor() as pool, spy as read_task:
        futures = submit_chain(pool, 0, ["x + 1"] * 100)
        assert [it.result() for it in futures] == list(range(1, 101))
    assert read_task.call_count < 50


@pytest.mark.variants_in_full
@pytest.mark.parametrize(
    ("step", "error"),
    [("x // 0", ZeroDivisionError), ("os._exit(1)", swarm.WorkerCrashError)],
)
def test_failure_in_a_chain_fails_the_calls_after_it(
    step: str, error: type[Exception]
) -> None:
    with swarm.Executor() as pool:
        first, *rest = submit_chain(pool, 0, ["x + 1", step, "x + 1", "x + 1"])
    assert first.result() == 1
    assert [type(it.exception()) for it in rest] == [error] * 3


def test_call_in_a_chain_gets_its_own_copy_of_a_large_result() -> None:
    with swarm.Executor() as pool:
        steps = ["bytearray(x)", "x.append(1) or x", "len(x)"]
        futures = submit_chain(pool, 2_000_000, steps)
    assert len(futures[0].result()) == 2_000_000
    assert futures[2].result() == 2_000_001


def test_call_in_a_chain_gets_the_file_that_its_argument_names(
    scratch_directory: Path,
) -> None:
    path = scratch_directory / "outside-the-project"
    path.write_text("content")
    with swarm.Executor() as pool:
        steps = ["bytes(x).decode()", "open(x).read()"]
        futures = submit_chain(pool, list(bytes(path)), steps)
    assert futures[1].result() == "content"
