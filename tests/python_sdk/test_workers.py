"""Workers import the caller's script, and live and end as those of a local pool do."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import swarm
from swarm import _node
from tests.python_sdk.support import (
    DEADLINE_SECONDS,
    host_pid,
    run_script,
    script_result,
    wait_until,
)


@pytest.mark.full
def test_import_main_false_runs_nothing_of_the_script(tmp_path: Path) -> None:
    script = """
        import multiprocessing
        assert multiprocessing.parent_process() is None
        def name(_): return __name__
        if __name__ == "__main__":
            print(*swarm.map(name, [0], import_main=False))
            [result] = swarm.map(name, [0]).as_completed()
            print(type(result.error).__name__, type(result.error.__cause__).__name__)
    """
    expected = "__main__\nScriptImportError AssertionError\n"
    assert run_script(script, tmp_path).stdout == expected


@pytest.mark.full
def test_import_that_cannot_be_reverted_may_not_write(tmp_path: Path) -> None:
    # The second worker of the task starts after the first call has written its file.
    script = """
        import os
        open("result", "w").close()
        def work(step):
            if step == "crash":
                os._exit(1)
            with open("result", "a") as file:
                file.write(step)
        if __name__ == "__main__":
            job = swarm.map(work, ["first", "crash", "last"], chunksize=3)
            print(*(type(it.error).__name__ for it in job.as_completed()), open("result").read())
    """
    expected = "NoneType WorkerCrashError ScriptImportError first\n"
    assert run_script(script, tmp_path).stdout == expected


@pytest.mark.full
def test_parent_and_children_find_the_classes_of_an_imported_script(
    tmp_path: Path,
) -> None:
    script = """
        import collections
        Sum = collections.namedtuple("Sum", "value")
        UNIT = 1
        def count(depth):
            if depth == 0:
                return Sum(UNIT)
            halves = swarm.gather(swarm.call(count, depth - 1), swarm.call(count, depth - 1))
            return Sum(sum(it.value for it in halves))
        if __name__ == "__main__":
            UNIT = 10
            [total] = swarm.map(count, [1], dynamic=True)
            print(total, type(total) is Sum)
    """
    assert run_script(script, tmp_path).stdout == "Sum(value=20) True\n"


@pytest.mark.full
def test_reuse_depends_on_the_top_level_but_not_on_the_guard(tmp_path: Path) -> None:
    script = """
        import decimal, uuid
        decimal.getcontext().prec = {digits}
        def third(x): return str(decimal.Decimal(x) / 3), uuid.uuid4().hex
        def report(results): print(*results[0], {suffix})
        if __name__ == "__main__":
            report(list(swarm.map(third, [1], reuse=True)))
    """
    first, other_report, other_setup = (
        run_script(script.format(digits=digits, suffix=suffix), tmp_path).stdout.split()
        for digits, suffix in [(2, 1), (2, 2), (3, 2)]
    )
    assert other_report == ["0.33", first[1], "2"]
    assert other_setup[0] == "0.333"


@pytest.mark.full
@pytest.mark.parametrize("run", ["swarm.map", "pool.map"])
def test_caches_of_earlier_functions_do_not_count_as_memory(
    tmp_path: Path, run: str
) -> None:
    options = 'memory="210MiB", max_workers=1'
    script = f"""
        import functools
        pool = swarm.Executor({options})
        run = pool.map if {run == "pool.map"} else functools.partial(swarm.map, {options})
        result = []
        for edit in range(8):
            @functools.cache
            def model(): return b"x" * 80_000_000
            def predict(_): return len(model()) + edit
            result += run(predict, [0])
    """
    assert script_result(script, tmp_path) == [80_000_000 + it for it in range(8)]


@pytest.mark.full
def test_pool_of_one_runs_all_calls_in_one_process() -> None:
    with swarm.Pool(1) as pool:
        assert len({pool.apply(os.getpid) for _ in range(10)}) == 1


@pytest.mark.full
def test_idle_worker_lasts_as_long_as_its_pool() -> None:
    # Earlier tests leave stopped volunteers in the list, for which a call would wait.
    nodes = _node.connect().client.list_nodes()
    nodes = [it for it in nodes if (it["role"], it["state"]) == ("trusted", "alive")]
    assert nodes
    pools = [swarm.Pool(1, where=f"node = {node['id']}") for node in nodes]
    pids = [worker_pid(pool) for pool in pools]
    # These workers become idle later, so the others would have expired before them.
    closed_workers = []
    for node in nodes:
        with swarm.Pool(1, where=f"node = {node['id']}") as closed:
            closed_workers.append(host_pid(worker_pid(closed)))
    wait_until(lambda: not any(os.path.exists(f"/proc/{it}") for it in closed_workers))

    assert [worker_pid(pool) for pool in pools] == pids
    for pool in pools:
        pool.close()


def worker_pid(pool: swarm.Pool) -> int:
    """Ask a pool's worker for its id. If it does not answer, fail with the swarm's state."""
    result = pool.apply_async(os.getpid)
    result.wait(DEADLINE_SECONDS)
    if not result.ready():
        client = _node.connect().client
        jobs = client.get("/v1/jobs?state=running")["items"]
        reasons = [client.get(f"/v1/jobs/{it['job']}/explain") for it in jobs]
        pytest.fail(f"the call has not finished: {reasons}\n{client.list_nodes()}")
    return result.get()


def test_breakpoint_says_what_to_do() -> None:
    def debugged() -> None:
        breakpoint()

    with swarm.Executor() as pool:
        error = pool.submit(debugged).exception()
    assert error and "workers have no terminal" in str(error.__cause__)


@pytest.mark.full
def test_exit_in_a_call_does_not_end_the_program() -> None:
    with (
        swarm.Pool() as pool,
        pytest.raises(swarm.WorkerCrashError, match="SystemExit"),
    ):
        pool.apply(sys.exit, [0])


@pytest.mark.full
@pytest.mark.parametrize("ending", ["pass", "pool.terminate()"])
def test_pool_reports_the_calls_that_it_abandons(tmp_path: Path, ending: str) -> None:
    script = f"""
        import time
        with swarm.Pool() as pool:
            pool.apply_async(time.sleep, [3600])
            {ending}
    """
    assert "terminated with unfinished calls" in run_script(script, tmp_path).stderr


def test_background_thread_starts_no_other_after_the_exit_handler(
    tmp_path: Path,
) -> None:
    # Python 3.11.2 crashes if a thread is still starting when the interpreter shuts down.
    script = """
        import concurrent.futures

        from swarm import _node

        _node.finish()
        with concurrent.futures.ThreadPoolExecutor() as threads:
            result = threads.submit(_node.start_thread, int).result()
    """
    assert script_result(script, tmp_path) is False


def test_pool_is_listed_and_removed_as_one_job() -> None:
    client = _node.connect().client
    with swarm.Executor(labels={"test": "one-line"}, keep="1h") as pool:
        for function in (abs, float, int):
            pool.submit(function, 1).result(DEADLINE_SECONDS)
    listing = "/v1/jobs?label=test%3Done-line"
    [line] = client.get(listing)["items"]
    assert line["tasks"] == 3
    assert len(client.get(f"{listing}%0Aworker-pool")["items"]) == 3

    subprocess.run(["swarm", "rm", "--force", line["id"]], check=True)
    wait_until(lambda: not client.get(listing)["items"])


def test_cancelling_a_pool_stops_all_of_its_jobs() -> None:
    client = _node.connect().client
    listing = "/v1/jobs?label=test%3Dcancelled"
    with swarm.Executor(labels={"test": "cancelled"}) as pool:
        first = pool.submit(signal.pause)
        wait_until(lambda: client.get(listing)["items"])
        second = pool.submit(signal.pause)
        wait_until(lambda: client.get(listing)["items"][0]["tasks"] == 2)
        [line] = client.get(listing)["items"]

        subprocess.run(["swarm", "cancel", line["id"]], check=True)

        for future in (first, second):
            assert isinstance(
                future.exception(DEADLINE_SECONDS), swarm.CallCancelledError
            )
