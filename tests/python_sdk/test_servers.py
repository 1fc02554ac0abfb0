"""An executor's short calls run on slots that it holds, and behave as in jobs of their own."""

import concurrent.futures
import io
import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import swarm
from swarm import _servers
from tests.harness.cluster import Account, Cluster, NodeOptions, running_cluster
from tests.python_sdk.support import (
    DEADLINE_SECONDS,
    SECOND_WORKER,
    host_pid,
    wait_until,
)

pytestmark = SECOND_WORKER

CALLER_NODE = "caller"
WORKER_NODES = ["first", "second"]
# Prints the worker's process id, and waits for a signal.
WAIT_FOR_SIGNAL = """(
    (signal := __import__("signal")).pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1]),
    print("waiting in", __import__("os").getpid(), file=__import__("sys").stderr),
    signal.sigwait([signal.SIGUSR1]),
)[-1]"""


@pytest.fixture(autouse=True)
def empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def streamed() -> Iterator[mock.Mock]:
    """Counts the results that have arrived on a stream."""
    original = _servers.to_task_record
    with mock.patch.object(_servers, "to_task_record", wraps=original) as spy:
        yield spy


@pytest.fixture
def pool(streamed: mock.Mock) -> Iterator[swarm.Executor]:
    """An executor that has a server for calls of `eval`."""
    with swarm.Executor() as executor:
        wait_until(lambda: evaluate(executor, "1") and streamed.called)
        yield executor


@pytest.fixture
def cluster(
    swarm_binary: Path,
    account: Account,
    scratch_directory: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> Iterator[Cluster]:
    """A swarm in which the caller's node runs no calls."""
    workers = [
        NodeOptions(it, slots=1, flags=("--allow-network",)) for it in WORKER_NODES
    ]
    nodes = [NodeOptions(CALLER_NODE, slots=0), *workers]
    directory = scratch_directory / "nodes"
    with running_cluster(swarm_binary, directory, account, nodes) as it:
        monkeypatch.setenv("SWARM_NODE", str(it.data_directory(CALLER_NODE)))
        yield it


def test_failure_and_output_belong_to_their_call(
    pool: swarm.Executor, capfd: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(ZeroDivisionError):
        evaluate(pool, "print('before') or 1 // 0")
    assert evaluate(pool, "print('after') or 2") == 2
    assert capfd.readouterr() == ("before\nafter\n", "")


@pytest.mark.parametrize("size", [100_000, 5_000_000])
def test_large_result_can_be_passed_on(pool: swarm.Executor, size: int) -> None:
    content = pool.submit(eval, f"bytes({size})")
    assert pool.submit(len, content).result(DEADLINE_SECONDS) == size
    assert content.result() == bytes(size)


def test_later_call_replaces_the_file_of_an_earlier_one(pool: swarm.Executor) -> None:
    for text in ["first", "second", "third"]:
        evaluate(pool, f"__import__('pathlib').Path('note').write_text('{text}')")
        assert Path("note").read_text() == text


def test_call_sees_a_file_that_was_saved_since_the_last(pool: swarm.Executor) -> None:
    for text in ["first", "other", "third"]:
        Path("note").write_text(text)
        for _ in range(3):
            assert evaluate(pool, "open('note').read()") == text


def test_crash_fails_only_its_call(pool: swarm.Executor) -> None:
    with pytest.raises(swarm.WorkerCrashError):
        evaluate(pool, "__import__('os')._exit(3)")
    assert evaluate(pool, "2") == 2


def test_callback_may_wait_for_another_call(pool: swarm.Executor) -> None:
    nested: concurrent.futures.Future[int] = concurrent.futures.Future()
    first = pool.submit(eval, "1")
    first.add_done_callback(lambda _: nested.set_result(evaluate(pool, "2")))
    assert nested.result(DEADLINE_SECONDS) == 2


def test_unexpectedly_long_call_shows_its_output_once(
    pool: swarm.Executor, capfd: pytest.CaptureFixture[str]
) -> None:
    future = pool.submit(eval, WAIT_FOR_SIGNAL)
    os.kill(waiting_worker(capfd), signal.SIGUSR1)
    assert future.result(DEADLINE_SECONDS) == signal.SIGUSR1
    assert capfd.readouterr().err == ""


def test_cancel_stops_a_running_call(
    pool: swarm.Executor, capfd: pytest.CaptureFixture[str]
) -> None:
    future = pool.submit(eval, WAIT_FOR_SIGNAL)
    waiting_worker(capfd)
    pool.cancel()
    assert isinstance(future.exception(DEADLINE_SECONDS), swarm.CallCancelledError)


def test_busy_executor_leaves_room_for_another_job(pool: swarm.Executor) -> None:
    values = pool.map(eval, iter(lambda: "1", None), buffersize=100)
    with swarm.Executor() as other:
        waiting = other.submit(abs, -2)
        wait_until(lambda: next(values) and waiting.done())
    assert waiting.result() == 2


def test_chained_calls_share_jobs_that_succeed(
    cluster: Cluster, streamed: mock.Mock
) -> None:
    calls = 0
    with swarm.Executor() as pool:
        while streamed.call_count < 50:
            calls = pool.submit(sum, [calls, 1]).result(DEADLINE_SECONDS)
    cluster.wait_for_no_running_job()
    jobs = cluster.pool_jobs()
    assert len(jobs) < calls
    assert {job["state"] for job in jobs} == {"done"}


def test_call_that_has_run_again_leaves_no_failure(cluster: Cluster) -> None:
    Path(".data").mkdir()
    Path(".data/a").write_text("content")
    with swarm.Executor() as pool:
        assert evaluate(pool, "open('atad.'[::-1] + '/a').read()") == "content"
    wait_until(lambda: {job["state"] for job in cluster.pool_jobs()} == {"done"})


@pytest.mark.parametrize("call_count", [1, 20])
def test_map_that_has_run_again_leaves_no_failure(
    cluster: Cluster, call_count: int
) -> None:
    Path(".data").mkdir()
    Path(".data/a").write_text("content")
    earlier = {job["id"] for job in cluster.jobs("--all")}

    def states() -> set[str]:
        return {it["state"] for it in cluster.jobs("--all") if it["id"] not in earlier}

    reads = ["open('atad.'[::-1] + '/a').read()"] * call_count
    assert list(swarm.map(eval, reads, chunksize=1)) == ["content"] * call_count
    wait_until(lambda: states() == {"done"})


def test_calls_keep_to_jobs_once_a_node_has_not_served_them(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A node of an older version does not know the label either.
    monkeypatch.setattr(_servers, "ROUTER_LABEL", "unknown")
    with swarm.Executor() as pool:
        assert [evaluate(pool, str(it)) for it in range(10)] == list(range(10))
    assert sum("unknown" in job.get("labels", ()) for job in cluster.pool_jobs()) == 1


@pytest.mark.variants_in_full
@pytest.mark.parametrize(
    "options", [{"network": True}, {"keep": "1h"}, {"max_workers": 1}], ids=str
)
def test_calls_keep_their_jobs(
    cluster: Cluster, streamed: mock.Mock, options: dict[str, Any]
) -> None:
    with swarm.Executor(**options) as pool:
        assert [evaluate(pool, "1") for _ in range(5)] == [1] * 5
    assert not streamed.called


@pytest.mark.full
def test_no_call_is_lost_with_a_worker_or_the_callers_node(
    cluster: Cluster, streamed: mock.Mock
) -> None:
    count = 10_000
    source = "sum(range(50_000)) and {}"
    with swarm.Executor() as pool:
        futures = [pool.submit(eval, source.format(it)) for it in range(count)]
        for node in [*WORKER_NODES, CALLER_NODE]:
            streamed.reset_mock()
            wait_until(lambda: streamed.called or futures[-1].done())
            cluster.stop_node(node)
            cluster.start_node_again(node)
        assert [it.result(DEADLINE_SECONDS) for it in futures] == list(range(count))


def evaluate(pool: swarm.Executor, source: str) -> Any:
    return pool.submit(eval, source).result(DEADLINE_SECONDS)


def waiting_worker(capfd: pytest.CaptureFixture[str]) -> int:
    """Wait until a call of `WAIT_FOR_SIGNAL` has printed its line, and return its process id."""
    printed = io.StringIO()
    wait_until(lambda: printed.write(capfd.readouterr().err))
    [line] = printed.getvalue().splitlines()
    return host_pid(int(line.removeprefix("waiting in ")))
