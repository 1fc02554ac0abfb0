"""Calls inherit the caller's context, and what they report reaches the caller."""

import logging
import os
import signal
import subprocess
import sys
import warnings
from pathlib import Path
from random import gauss

import numpy
import pytest
from numpy.random import normal

import swarm
from swarm import _node
from tests.python_sdk.support import (
    DEADLINE_SECONDS,
    run_script,
    wait_until,
    write_script,
)


@pytest.mark.full
def test_calls_inherit_arguments_and_search_path(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sys, "argv", ["train.py", "--fast"])
    monkeypatch.syspath_prepend("/opt/plugins")
    [(argv, path)] = swarm.map(lambda _: (sys.argv, sys.path), [0])
    assert argv == ["train.py", "--fast"]
    assert "/opt/plugins" in path


@pytest.mark.full
def test_output_arrives_before_the_result(capsys: pytest.CaptureFixture[str]) -> None:
    def talk(text: str) -> None:
        print(text)
        os.write(2, b"from native code\n")

    with swarm.Executor() as pool:
        pool.submit(talk, "long " * 1000).result()
        assert capsys.readouterr() == ("long " * 1000 + "\n", "from native code\n")


@pytest.mark.full
def test_output_beyond_the_limit_of_job_files_is_complete(
    capsys: pytest.CaptureFixture[str],
) -> None:
    line, count = "x" * 1023 + "\n", 65 << 10

    def talk() -> None:
        sys.stdout.write(line * count)
        sys.stderr.write(line * count)

    with swarm.Executor() as pool:
        pool.submit(talk).result()
    assert [it.count(line) for it in capsys.readouterr()] == [count, count]


@pytest.mark.full
def test_warnings_follow_the_callers_filters() -> None:
    def fit(_: int) -> None:
        warnings.warn("did not converge", numpy.exceptions.RankWarning, stacklevel=1)

    with pytest.warns(numpy.exceptions.RankWarning, match="converge"):
        list(swarm.map(fit, [0]))
    with warnings.catch_warnings(record=True) as shown:
        warnings.simplefilter("ignore", numpy.exceptions.RankWarning)
        list(swarm.map(fit, [0]))
        warnings.simplefilter("error")
        with pytest.raises(numpy.exceptions.RankWarning):
            list(swarm.map(fit, [0]))
    assert [str(warning.message) for warning in shown] == []


def test_log_records_reach_the_callers_handlers(
    caplog: pytest.LogCaptureFixture,
) -> None:
    def train(epoch: int) -> None:
        logger = logging.getLogger("lab.train")
        logger.debug("hidden")
        logger.info("epoch %d", epoch, extra={"loss": 0.5})

    caplog.set_level(logging.INFO, "lab")
    list(swarm.map(train, [3]))
    assert caplog.record_tuples == [("lab.train", logging.INFO, "epoch 3")]
    assert vars(caplog.records[0])["loss"] == 0.5


@pytest.mark.filterwarnings("error")
@pytest.mark.full
def test_imported_random_functions_do_not_repeat_their_numbers() -> None:
    def draw(_: int) -> tuple[float, float]:
        return gauss(0, 1), normal()

    with swarm.Executor() as pool:
        draws = [*swarm.map(draw, range(15)), *pool.map(draw, range(15))]
    assert len({number for pair in draws for number in pair}) == 60


@pytest.mark.full
def test_interrupt_cancels_all_but_detached_jobs(tmp_path: Path) -> None:
    script = """
        import time
        def start(**options): return swarm.map(time.sleep, [3600], **options)
        jobs = [start(), start(), start(detach=True)]
        print(*(job.id for job in jobs), flush=True)
        list(jobs[0])
    """
    command = write_script(script, tmp_path)
    with subprocess.Popen(
        command,
        cwd=tmp_path,
        stdout=subprocess.PIPE,
        text=True,
        # A shell's background job ignores the signal.
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
    ) as process:
        assert process.stdout
        *attached, detached = process.stdout.readline().split()
        process.send_signal(signal.SIGINT)
        process.wait(DEADLINE_SECONDS)

    client = _node.connect().client
    for job_id in attached:
        assert client.get(f"/v1/jobs/{job_id}?wait_ms=60000")["state"] == "cancelled"
    assert client.get(f"/v1/jobs/{detached}")["state"] == "running"
    swarm.job(detached).cancel()


@pytest.mark.full
def test_temporary_node_survives_an_interrupt_and_ends_with_its_parent(
    tmp_path: Path,
) -> None:
    script = """
        import os, signal
        print(*swarm.map(abs, [-1]))
        signal.signal(signal.SIGINT, lambda *_: None)
        os.killpg(0, signal.SIGINT)  # as a notebook's stop button does
        print(*swarm.map(abs, [-2]), swarm._node.connect().client.directory, flush=True)
        os.kill(os.getpid(), signal.SIGKILL)
    """
    run = subprocess.run(
        write_script(script, tmp_path),
        cwd=tmp_path,
        env=os.environ | {"SWARM_NODE": "", "XDG_DATA_HOME": str(tmp_path)},
        capture_output=True,
        text=True,
        start_new_session=True,
        timeout=DEADLINE_SECONDS,
    )

    first, second, directory = run.stdout.split()
    assert (first, second) == ("1", "2")
    assert run.stderr.count("no node is running") == 1
    wait_until(lambda: not os.path.exists(directory))


@pytest.mark.full
def test_workers_import_a_guarded_script(tmp_path: Path) -> None:
    (tmp_path / "registry.py").write_text("HANDLERS = []\nDIGITS = 1")
    (tmp_path / "formats.py").write_text(
        "import registry\nregistry.HANDLERS += ['png']"
    )
    script = """
        import decimal, formats, registry, threading, tqdm
        digits = 3
        registry.DIGITS = digits
        decimal.getcontext().prec = 2
        tqdm.tqdm.set_lock(threading.Lock())
        def state(_):
            return [*registry.HANDLERS, registry.DIGITS, str(decimal.Decimal(1) / 3)]
        if __name__ == "__main__":
            print(*swarm.map(state, [0]))
    """
    run = run_script(script, tmp_path)
    assert run.stdout == "['png', 3, '0.33']\n"
    assert "warning" not in run.stderr
