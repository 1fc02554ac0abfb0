"""`swarm.map(reuse=True)` across processes."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import swarm
from tests.python_sdk.support import SECOND_WORKER, run_script

pytestmark = SECOND_WORKER

MEASURE = """
    import dataclasses, glob, json, os, uuid

    STOP_WORDS = {"a", "an", "the", "of", "and"}

    @dataclasses.dataclass
    class Count:
        words: int
        run: str

    def measure(path):
        words = [it for it in open(path).read().split() if it not in STOP_WORDS]
        os.makedirs("out", exist_ok=True)
        with open(f"out/{os.path.basename(path)}", "w") as file:
            file.write(open("header").read() + " ".join(words))
        return Count(len(words), uuid.uuid4().hex)

    counts = list(swarm.map(measure, sorted(glob.glob("in/*")), reuse=True))
    assert all(type(it) is Count for it in counts)
    print(json.dumps([[it.words, it.run] for it in counts]))
"""


def run(script: str, directory: Path, explanation: str) -> Any:
    finished = run_script(script, directory)
    assert explanation in finished.stderr
    return json.loads(finished.stdout)


@pytest.mark.full
def test_only_calls_with_changed_code_or_files_run_again(tmp_path: Path) -> None:
    (tmp_path / "in").mkdir()
    (tmp_path / "header").write_text("> ")
    for name in "bcd":
        (tmp_path / "in" / name).write_text(f"the {name}")
    first = run(MEASURE, tmp_path, "0 of 3 reused")

    (tmp_path / "in/a").write_text("new")
    (tmp_path / "in/c").write_text("two words")
    (tmp_path / "out/b").unlink()
    moved = f"\n    # Every line moves down.\n{MEASURE}"
    second = run(moved, tmp_path, "2 of 4 reused; 1 changed (in/c); 1 new")
    assert [second[1], second[2][0], second[3]] == [first[0], 2, first[2]]
    assert (tmp_path / "out/b").read_text() == "> b"

    (tmp_path / "header").write_text(">> ")
    run(MEASURE, tmp_path, "0 of 4 reused; 4 changed (header)")
    fewer_stop_words = MEASURE.replace('"the", ', "")
    third = run(fewer_stop_words, tmp_path, "the function, or a value that it uses")
    assert third[1][0] == 2


@pytest.mark.full
def test_file_that_a_worker_remembers_counts_for_later_calls(tmp_path: Path) -> None:
    script = """
        import functools, json

        @functools.cache
        def factor():
            return int(open("fac" + "tor").read())

        def scale(number):
            return number * factor()

        print(json.dumps(list(swarm.map(scale, range(6), reuse=True))))
    """
    for factor in (2, 3):
        (tmp_path / "factor").write_text(str(factor))
        assert run(script, tmp_path, "0 of 6 reused") == [factor * n for n in range(6)]


@pytest.mark.full
def test_calls_that_append_leave_the_same_file_as_fresh_calls(tmp_path: Path) -> None:
    script = """
        def note(text):
            with open("notes", "a") as file:
                file.write(text)
        list(swarm.map(note, "xy", reuse=True))
    """
    for runs in (1, 2, 3):
        run_script(script, tmp_path)
        assert sorted((tmp_path / "notes").read_text()) == sorted("xy" * runs)


def test_variable_that_the_iterable_sets_is_part_of_the_key() -> None:
    settings = {"factor": 0}

    def scale(number: int) -> int:
        return number * settings["factor"]

    def numbers(factor: int) -> Iterator[int]:
        settings["factor"] = factor
        yield 1
        settings["factor"] = 0

    for factor in (2, 3):
        assert list(swarm.map(scale, numbers(factor), reuse=True)) == [factor]


def test_values_that_compare_equal_are_different_calls() -> None:
    def describe(value: object) -> str:
        return repr(value)

    for value in (1, 1.0, True, "1", b"1", {1}, frozenset({1}), [1], (1,)):
        assert list(swarm.map(describe, [value], reuse=True)) == [repr(value)]


def test_reuse_is_refused_for_calls_with_side_effects() -> None:
    with pytest.raises(ValueError, match="cannot be combined"):
        swarm.map(abs, [1], reuse=True, network=True)


@pytest.mark.parametrize(
    "lookup", ["globals()[name]", "eval(name)", "getattr(sys.modules[__name__], name)"]
)
@pytest.mark.variants_in_full
@pytest.mark.full
def test_edit_of_a_function_that_is_found_by_name_counts(
    tmp_path: Path, lookup: str
) -> None:
    script = f"""
    import sys

    def area(x):
        return x * 2

    def work(name):
        return {lookup}(3)

    if __name__ == "__main__":
        print(list(swarm.map(work, ["area"], reuse=True)))
    """
    assert json.loads(run_script(script, tmp_path).stdout) == [6]
    edited = script.replace("x * 2", "x**2")
    assert json.loads(run_script(edited, tmp_path).stdout) == [9]
