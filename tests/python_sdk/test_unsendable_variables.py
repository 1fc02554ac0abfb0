"""A script's variable that cannot be pickled never has another value in calls without notice."""

from pathlib import Path

import pytest

from tests.python_sdk.support import run_script

SCRIPT = """
import multiprocessing, queue, swarm, threading

{top_level}

def work():
    {body}

if __name__ == "__main__":
    multiprocessing.set_start_method("fork")
    {guard}
    with swarm.Pool(1) as pool:
        try:
            print(pool.apply(work))
        except swarm.SerializationError as error:
            print(error)
"""


def run(directory: Path, *, top_level: str, body: str, guard: str) -> tuple[str, str]:
    script = SCRIPT.format(top_level=top_level, body=body, guard=guard)
    result = run_script(script, directory)
    return result.stdout, result.stderr


def test_call_that_uses_an_unsent_part_fails_although_it_handles_the_error(
    tmp_path: Path,
) -> None:
    stdout, _ = run(
        tmp_path,
        top_level="import contextlib; FILES = []",
        body="with contextlib.suppress(Exception): FILES[0].read()",
        guard="FILES.append(open(__file__, 'rb'))",
    )
    assert "a part of `FILES` cannot be sent" in stdout


def test_file_of_the_import_does_not_replace_another_one(tmp_path: Path) -> None:
    stdout, _ = run(
        tmp_path,
        top_level="FILES = {'input': open('/dev/null', 'rb')}",
        body="return FILES['input'].read()",
        guard="FILES['input'] = open(__file__, 'rb')",
    )
    assert "a part of `FILES` cannot be sent" in stdout


def test_shared_array_that_native_code_rejects_is_named(tmp_path: Path) -> None:
    stdout, _ = run(
        tmp_path,
        top_level="shared = multiprocessing.RawArray('b', 2)",
        body="memoryview(shared).cast('B')[0] = 1",
        guard="pass",
    )
    assert "`shared` cannot be used" in stdout
    assert "multiprocessing.sharedctypes" in stdout


def test_reassigned_object_that_cannot_be_copied_causes_a_warning(
    tmp_path: Path,
) -> None:
    stdout, stderr = run(
        tmp_path,
        top_level="pending, idle = queue.Queue(), queue.Queue(); large = [threading.Lock()]",
        body="return pending.qsize(), idle.qsize(), len(large)",
        guard="pending = queue.Queue(); large.append(bytes(2 << 20))",
    )
    assert "(0, 0, 2)" in stdout
    assert "`pending` cannot be sent" in stderr and "idle" not in stderr


@pytest.mark.parametrize("is_changed", [True, False])
def test_library_object_that_the_main_block_changes_causes_a_warning(
    tmp_path: Path, is_changed: bool
) -> None:
    _, stderr = run(
        tmp_path,
        top_level="from decimal import BasicContext; BasicContext.prec = 3",
        body="return BasicContext.prec",
        guard="BasicContext.prec = 5" if is_changed else "pass",
    )
    assert ("`BasicContext` cannot be sent" in stderr) == is_changed
