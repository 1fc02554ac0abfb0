import concurrent.futures
import dataclasses
import importlib.util
import os
import random
from typing import Any

import numpy as np
import pytest

import swarm


@pytest.mark.full
def test_recursion_deeper_than_the_slots_keeps_the_order() -> None:
    def numbers(start: int, stop: int) -> list[int]:
        if stop - start < 2:
            return list(range(start, stop))
        split = start + (stop - start + 2) // 3
        left, right = swarm.gather(
            swarm.call(numbers, start, split),
            swarm.call(numbers, start=split, stop=stop),
        )
        return left + right

    job = swarm.map(numbers, [0, 5, 7], [7, 6, 9], dynamic=True, chunksize=2)
    expected = [list(range(7)), [5], [7, 8]]
    assert list(job) == expected
    assert list(swarm.job(job.id)) == expected


@pytest.mark.full
def test_exceptions_and_crashes_reach_the_parent_and_then_the_caller() -> None:
    class NegativeError(Exception):
        def __init__(self, number: int) -> None:
            super().__init__(f"{number} is negative")

    def check(number: int) -> int:
        if number < 0:
            raise NegativeError(number)
        return number

    def parent() -> None:
        calls = swarm.call(check, -1), swarm.call(os._exit, 3), swarm.call(check, 1)
        results = swarm.gather(*calls, return_exceptions=True)
        if list(map(type, results)) == [NegativeError, swarm.WorkerCrashError, int]:
            swarm.gather(swarm.call(check, -2))

    with pytest.raises(NegativeError, match="-2 is negative") as raised:
        swarm.gather(swarm.call(parent))
    assert "`check(-2)`" in str(raised.value.__cause__)
    assert "`parent()`" in str(raised.value.__cause__)


@pytest.mark.full
def test_child_that_does_without_an_unshipped_module_fails_the_job() -> None:
    def is_installed(name: str) -> bool:
        return importlib.util.find_spec(name) is not None

    def parent() -> object:
        names = ["sortedcontainers", *["os"] * 20]
        return swarm.gather(*(swarm.call(is_installed, it) for it in names))

    with pytest.raises(ModuleNotFoundError, match="`sortedcontainers`"):
        swarm.gather(swarm.call(parent))


def test_replay_that_differs_fails_even_if_the_parent_catches_the_error() -> None:
    def parent() -> object:
        try:
            return swarm.gather(swarm.call(abs, random.random()))
        except BaseException:
            return "ignored"

    with pytest.raises(swarm.ReplayError, match="gather 1 asked for a different call"):
        swarm.gather(swarm.call(parent))


@pytest.mark.full
def test_sets_closures_and_local_classes_replay_on_any_worker() -> None:
    def parent(text: str) -> list[int]:
        @dataclasses.dataclass
        class Word:
            letters: str

        words = set(text.split())

        def rank(word: Word) -> int:
            return sorted(words).index(word.letters)

        return sorted(swarm.gather(*(swarm.call(rank, Word(it)) for it in words)))

    texts = ["one two three four five"] * 6
    assert list(swarm.map(parent, texts, dynamic=True)) == [[0, 1, 2, 3, 4]] * 6


@pytest.mark.full
def test_large_arguments_survive_the_replay_and_are_not_copied_for_children() -> None:
    def parent(array: Any, parts: int) -> int:
        def total(values: Any, part: int) -> int:
            return int(values[part::parts].sum())

        return sum(swarm.gather(*(swarm.call(total, array, it) for it in range(parts))))

    # Copies of the first array for all of its parts would exceed the limit.
    arrays = [np.arange(500_000), np.arange(20_000)]
    totals = swarm.map(parent, arrays, [20, 2], dynamic=True)
    assert list(totals) == [array.sum() for array in arrays]


def test_arguments_are_captured_by_call_and_a_replayed_parent_spawns_once() -> None:
    def parent(values: list[int]) -> object:
        swarm.spawn(sum, values)
        first = swarm.call(len, values)
        values.append(0)
        return swarm.gather(first, swarm.call(len, values))

    assert list(swarm.map(parent, [[3, 4]], dynamic=True)) == [(2, 3), 7]


def test_cancelling_ends_a_waiting_parent() -> None:
    def parent(_: int) -> None:
        while True:
            swarm.gather(swarm.call(int))

    job = swarm.map(parent, [0], dynamic=True)
    job.cancel()
    with pytest.raises(swarm.CallCancelledError):
        list(job)


def test_misuse_is_reported() -> None:
    def gather_in_thread(_: int) -> None:
        with concurrent.futures.ThreadPoolExecutor() as pool:
            pool.submit(swarm.gather).result()

    with pytest.raises(swarm.Error, match="dynamic=True"):
        list(swarm.map(lambda x: swarm.gather(swarm.call(abs, x)), [1]))
    with pytest.raises(swarm.Error, match="only in the thread"):
        list(swarm.map(gather_in_thread, [1], dynamic=True))
    with pytest.raises(TypeError, match=r"gather\(\*calls\)"):
        swarm.gather([])  # type: ignore[call-overload]
    with pytest.warns(RuntimeWarning, match="never ran"):
        swarm.call(abs, 1)
