"""A failure affects one call, keeps its type, and is described in terms of Python."""

import ctypes
import errno
import mmap
import multiprocessing.shared_memory
import os
import subprocess
import threading
import time
from pathlib import Path
from typing import Any

import numpy
import pytest

import swarm


def test_remote_error_has_traceback_and_arguments() -> None:
    def check(name: str, limit: int) -> None:
        raise KeyError(limit)

    with pytest.raises(KeyError, match="7") as raised:
        list(swarm.map(check, ["a.csv"], [7]))
    details = str(raised.value.__cause__)
    assert "in check\n    raise KeyError(limit)" in details
    assert "check('a.csv', 7)" in details


def test_traceback_is_logged_but_not_printed(
    capsys: pytest.CaptureFixture[str],
) -> None:
    job = swarm.map(lambda x: 1 // x, [0])
    assert [type(result.error) for result in job.as_completed()] == [ZeroDivisionError]
    assert capsys.readouterr().err == ""
    logs = subprocess.check_output(["swarm", "logs", "--stderr", job.id], text=True)
    assert "ZeroDivisionError" in logs


def test_exception_with_a_custom_constructor_keeps_its_type() -> None:
    class RangeError(ValueError):
        def __init__(self, low: int, high: int) -> None:
            super().__init__(f"not in {low}..{high}")
            self.high = high
            self.lock = threading.Lock()

    class DiskError(OSError):
        def __init__(self, *, path: str) -> None:
            super().__init__(errno.ENOSPC, "full", path)

    def fail(is_disk: bool) -> None:
        raise DiskError(path="a.csv") if is_disk else RangeError(1, 2)

    with swarm.Executor() as pool:
        with pytest.raises(RangeError, match=r"^not in 1\.\.2$") as range_error:
            pool.submit(fail, False).result()
        with pytest.raises(DiskError) as disk_error:
            pool.submit(fail, True).result()
    assert range_error.value.high == 2
    assert (disk_error.value.errno, disk_error.value.filename) == (
        errno.ENOSPC,
        "a.csv",
    )


def test_crash_and_timeout_fail_only_their_calls() -> None:
    def work(number: int) -> int:
        if number == 3:
            ctypes.string_at(0)
        if number == 5:
            os._exit(9)
        # Together, the first two take longer than the timeout.
        time.sleep({0: 1.1, 1: 1.1, 7: 3600}.get(number, 0))
        return number

    job = swarm.map(work, range(10), chunksize=10, timeout="2s")
    errors = {
        result.index: result.error for result in job.as_completed() if result.error
    }

    assert errors.keys() == {3, 5, 7}
    assert isinstance(errors[3], swarm.WorkerCrashError)
    assert "Segmentation fault) during the call `work(3)`" in str(errors[3])
    assert "exited with code 9 during the call `work(5)`" in str(errors[5])
    assert isinstance(errors[7], swarm.CallTimeoutError)


def test_call_that_exceeds_the_memory_limit_fails_alone() -> None:
    def allocate(size: int) -> int:
        return len(b"x" * size)

    job = swarm.map(allocate, [1, 600 << 20, 2], chunksize=3, memory="128MiB")
    errors = {
        result.index: result.error for result in job.as_completed() if result.error
    }

    assert errors.keys() == {1}
    assert isinstance(errors[1], MemoryError) or "memory=" in str(errors[1])


def test_escape_sequences_in_errors_are_sanitized() -> None:
    def fail(text: str) -> None:
        raise ValueError(text)

    [failed] = swarm.map(fail, ["\x1b[2Jcleared"]).as_completed()
    assert failed.error
    assert "\ufffd[2Jcleared" in str(failed.error.__cause__)


def test_pickling_error_names_the_variable() -> None:
    model: dict[str, Any] = {"guard": threading.Lock()}
    with pytest.raises(swarm.SerializationError, match=r"`model\['guard'\]` cannot be"):
        swarm.map(lambda x: model[x], ["guard"])
    with swarm.Executor() as pool:
        assert "`file[1]` cannot be" in str(
            pool.submit(print, file=[0, model["guard"]]).exception()
        )
        assert "result, a `lock`" in str(pool.submit(threading.Lock).exception())


@pytest.mark.full
def test_shared_mutable_state_is_refused(tmp_path: Path) -> None:
    writable = numpy.memmap(tmp_path / "table", mode="w+", shape=100)
    for array in (writable, numpy.asarray(writable)[1:]):
        with pytest.raises(swarm.SerializationError, match="memmap"):
            swarm.map(len, [array])
    assert list(swarm.map(len, [numpy.memmap(tmp_path / "table", mode="r")])) == [100]

    for buffer in (multiprocessing.RawArray("d", 4), mmap.mmap(-1, 32)):
        view = numpy.frombuffer(buffer).reshape(2, 2)
        with pytest.raises(swarm.SerializationError, match="shared memory"):
            swarm.map(len, [view])
        view.flags.writeable = False
        assert list(swarm.map(len, [view])) == [2]

    memory = multiprocessing.shared_memory.SharedMemory(create=True, size=1)
    with pytest.raises(swarm.SerializationError, match="SharedMemory"):
        swarm.map(id, [memory])
    memory.unlink()


@pytest.mark.parametrize(
    "options",
    [
        {"memory": "plenty"},
        {"cpus": -1},
        {"where": "fast"},
        {"keep": "ever"},
        {"timeout": "x"},
    ],
    ids=lambda options: next(iter(options)),
)
def test_invalid_option_is_named(options: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match=next(iter(options))) as raised:
        swarm.map(abs, [1], **options)
    assert "job." not in str(raised.value)


def test_call_cannot_submit_a_job() -> None:
    with pytest.raises(swarm.Error, match="cannot submit a job"):
        list(swarm.map(lambda x: list(swarm.map(abs, [x])), [1]))
