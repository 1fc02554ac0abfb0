"""The locks, queues and other shared objects of `multiprocessing` work in a pool's calls."""

import multiprocessing
import os
import queue
import signal
import textwrap
from pathlib import Path
from typing import Any

import pytest

import swarm
from swarm._journal import Journal, RepeatedCallError
from tests.python_sdk.support import (
    DEADLINE_SECONDS,
    SECOND_WORKER,
    run_script,
)

pytestmark = SECOND_WORKER

FORK = multiprocessing.get_context("fork")
# Each is followed by a main block, whose output must be that of a local pool.
PROGRAMS = {
    "counter at the top level": (
        """
        total = context.Value("i")
        def work(_):
            with total.get_lock():
                total.value += 1
        """,
        """
        with Pool(2) as pool:
            pool.map(work, range(20), 5)
        print(total.value)
        """,
    ),
    "lock and queue for the initializer": (
        """
        class Report(NamedTuple):
            number: int
        def start(*objects):
            global lock, reports
            lock, reports = objects
        def work(number):
            with lock:
                reports.put(Report(number))
        """,
        """
        reports = context.Queue()
        with Pool(2, start, [context.Lock(), reports]) as pool:
            result = pool.map_async(work, range(9))
            received = [reports.get() for _ in range(9)]
            result.get()
        print(sorted(received), isinstance(received[0], Report))
        """,
    ),
    "proxies of a manager": (
        """
        def work(number, table, names, lock):
            with lock:
                names.total += number
            table["rows"].append(number)
            table[number] = len(table.get("absent", "abc"))
            try:
                table["absent"]
            except KeyError as error:
                return repr(error)
        """,
        """
        with context.Manager() as manager, Pool(2) as pool:
            table, names = manager.dict(rows=manager.list()), manager.Namespace(total=0)
            lock = manager.Lock()
            print(pool.starmap(work, [(it, table, names, lock) for it in range(4)]))
            print(sorted(table.pop("rows")), sorted(table.items()), names.total)
        """,
    ),
}
PRELUDE = """
import multiprocessing
from typing import NamedTuple
context = multiprocessing.get_context("fork")
"""


@pytest.fixture(autouse=True)
def empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("name", PROGRAMS)
def test_program_prints_what_it_prints_with_a_local_pool(
    tmp_path: Path, name: str
) -> None:
    top_level, main = map(textwrap.dedent, PROGRAMS[name])
    program = f"{top_level}if __name__ == '__main__':{textwrap.indent(main, '    ')}"
    local, remote = (
        run_script(f"{PRELUDE}Pool = {pool}\n{program}", tmp_path).stdout
        for pool in ("context.Pool", "lambda *it: swarm.Pool(*it, context=context)")
    )
    assert remote == local


def test_call_waits_for_an_event_and_exchanges_large_items() -> None:
    def echo(event: Any, inbox: Any, outbox: Any) -> None:
        outbox.put(event.wait(0))
        event.wait()
        outbox.put(inbox.get()[::-1])
        inbox.get_nowait()

    event, inbox, outbox = FORK.Event(), FORK.Queue(), FORK.SimpleQueue()
    content = os.urandom(2_000_000)
    with swarm.Executor() as pool:
        future = pool.submit(echo, event, inbox, outbox)
        assert outbox.get() is False
        inbox.put(content)
        event.set()
        assert outbox.get() == content[::-1]
        assert isinstance(future.exception(DEADLINE_SECONDS), queue.Empty)


def test_lock_of_a_killed_worker_is_released() -> None:
    def hold(lock: Any, holders: Any) -> None:
        with lock:
            holders.put(None)
            signal.pause()

    lock, holders = FORK.Lock(), FORK.SimpleQueue()
    with swarm.Executor() as pool:
        future = pool.submit(hold, lock, holders)
        holders.get()
        assert not lock.acquire(block=False)
        pool.cancel()
        assert lock.acquire(timeout=DEADLINE_SECONDS)
        assert isinstance(future.exception(DEADLINE_SECONDS), swarm.Error)


def test_lock_that_a_call_keeps_stays_acquired() -> None:
    semaphore = FORK.Semaphore(2)
    with swarm.Executor() as pool:
        assert pool.submit(lambda: semaphore.acquire()).result(DEADLINE_SECONDS)
        assert pool.submit(lambda: semaphore.get_value()).result(DEADLINE_SECONDS) == 1


def test_call_that_misses_a_file_puts_its_item_once(tmp_path: Path) -> None:
    def read(items: Any) -> None:
        items.put("started")
        items.put(Path("atad."[::-1], "a").read_text())

    write_unsent_file(tmp_path)
    items: Any = FORK.SimpleQueue()
    with swarm.Executor() as pool:
        pool.submit(read, items).result(DEADLINE_SECONDS)
    assert [items.get(), items.get(), items.empty()] == ["started", "content", True]


def test_call_that_runs_again_differently_fails(tmp_path: Path) -> None:
    def work(items: Any) -> None:
        items.put(os.urandom(8))
        Path("atad."[::-1], "a").read_text()

    write_unsent_file(tmp_path)
    with swarm.Executor() as pool, pytest.raises(swarm.Error, match="ran again"):
        pool.submit(work, FORK.SimpleQueue()).result(DEADLINE_SECONDS)


def test_attempt_that_omits_an_effect_does_not_count() -> None:
    journal = Journal()
    journal.enter(b"first", b"put an item")
    assert journal.accepts(b"first") and not journal.accepts(b"second")


def test_attempt_that_was_lost_under_a_lock_is_not_continued() -> None:
    journal = Journal()
    journal.enter(b"lost", b"read the value")
    journal.forbid_replay(b"lost")
    with pytest.raises(RepeatedCallError):
        journal.enter(b"next", b"read the value")


def test_file_that_is_read_under_a_lock_conflicts_with_its_change(
    tmp_path: Path,
) -> None:
    def work(lock: Any, arrivals: Any, start: Any, is_writer: bool) -> None:
        arrivals.put(None)
        start.wait()
        with lock:
            if is_writer:
                Path("state").write_text("new")
            else:
                Path("copy").write_text(Path("state").read_text())

    (tmp_path / "state").write_text("old")
    lock, arrivals = FORK.Lock(), FORK.SimpleQueue()
    may_write, may_read = FORK.Event(), FORK.Event()
    with swarm.Executor() as pool:
        with pool._dispatcher._changed:  # makes both calls one job
            writer = pool.submit(work, lock, arrivals, may_write, True)
            reader = pool.submit(work, lock, arrivals, may_read, False)
        arrivals.get()
        arrivals.get()
        # A reader that came first would rightly see the old content.
        may_write.set()
        writer.result(DEADLINE_SECONDS)
        may_read.set()
        assert "state" in str(reader.exception(DEADLINE_SECONDS))


def test_map_refuses_a_queue() -> None:
    with pytest.raises(swarm.SerializationError, match=r"use `swarm\.Pool`"):
        list(swarm.map(repr, [FORK.SimpleQueue()]))


def test_recipe_of_tqdm(tmp_path: Path) -> None:
    script = """
        import multiprocessing
        from tqdm import tqdm
        def work(number):
            return sum(it * number for it in tqdm(range(20), position=number))
        if __name__ == "__main__":
            context = multiprocessing.get_context("fork")
            with swarm.Executor(2, context, tqdm.set_lock, [tqdm.get_lock()]) as pool:
                print(list(pool.map(work, range(3))))
    """
    assert run_script(script, tmp_path).stdout == "[0, 190, 380]\n"


def test_recipe_of_loguru(tmp_path: Path) -> None:
    pytest.importorskip("loguru")
    script = """
        from loguru import logger
        def start(inherited):
            global logger
            logger = inherited
        def work(number):
            logger.info("item {}", number)
            logger.complete()
        if __name__ == "__main__":
            logger.remove()
            logger.add("run.log", format="{message}", enqueue=True)
            with swarm.Pool(2, start, [logger]) as pool:
                pool.map(work, range(3))
            logger.complete()
            print(sorted(open("run.log").read().splitlines()))
    """
    assert run_script(script, tmp_path).stdout == "['item 0', 'item 1', 'item 2']\n"


def write_unsent_file(directory: Path) -> None:
    """Write a hidden file, which a call gets only after it has missed it."""
    (directory / ".data").mkdir()
    (directory / ".data/a").write_text("content")
