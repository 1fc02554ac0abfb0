"""Calls run in a copy of the caller's directory, and their changes come back."""

import gzip
import logging
import os
import sys
import tempfile
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import joblib
import pytest

import swarm
from swarm import _node, _workspace
from tests.python_sdk.support import SECOND_WORKER, run_script

pytestmark = SECOND_WORKER

# More than the budget for files that no call names.
UNSENT_BYTES = 60_000_000


@pytest.fixture(autouse=True)
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Work in a new directory, whose parent has no other entries."""
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    return tmp_path / "work"


@pytest.fixture
def pool() -> Iterator[swarm.Executor]:
    """An executor whose calls all run in one slot."""
    nodes = _node.connect().client.list_nodes()
    with swarm.Executor(where=f"node = {nodes[0]['id']}") as executor:
        yield executor


def create_unsent(name: str) -> None:
    Path(name).write_text("head")
    os.truncate(name, UNSENT_BYTES)


@pytest.mark.full
def test_files_arrive_before_the_future_completes(pool: swarm.Executor) -> None:
    def convert(source: str, target: str) -> str:
        os.makedirs(os.path.dirname(target))
        Path(target).write_text(Path(source).read_text().upper())
        os.remove(source)
        return os.getcwd()

    odd_name = os.fsdecode(b"\xff.txt")
    for source, target in [(odd_name, "out/a"), ("../outside", "../results/b")]:
        Path(source).write_text("text")
        assert pool.submit(convert, source, target).result() == os.getcwd()
        assert Path(target).read_text() == "TEXT" and not os.path.exists(source)


@pytest.mark.full
def test_one_worker_sees_each_change_and_keeps_its_scratch_space(
    pool: swarm.Executor,
) -> None:
    def look() -> tuple[int, dict[str, str]]:
        marker = Path(tempfile.gettempdir(), "visits")
        with marker.open("a") as visits:
            visits.write("x")
        files = {str(it): it.read_text() for it in Path().rglob("*") if it.is_file()}
        return marker.stat().st_size, files

    assert pool.submit(look).result() == (1, {})
    Path("sub").mkdir()
    for visit, text in enumerate(["aa", "bb", "aa"], start=2):
        Path("sub/state").write_text(text)
        os.utime("sub/state", (1e9, 1e9))
        assert pool.submit(look).result() == (visit, {"sub/state": text})
    pool.submit(lambda: os.rename("sub", "moved")).result()
    assert pool.submit(look).result() == (5, {"moved/state": "aa"})


@pytest.mark.full
def test_reading_an_excluded_file_fails_only_that_call_and_delivers_nothing() -> None:
    def read(stem: str) -> bytes:
        Path(f"{stem}-done").touch()
        with open(f"{stem}.bin", "rb") as file:
            return file.read(4)

    create_unsent("large.bin")
    Path("small.bin").write_text("tiny")
    job = swarm.map(read, ["small", "large"], chunksize=2, exclude=["large.*"])
    results = job.as_completed()
    small, large = sorted(results, key=lambda result: result.index)
    assert small.value == b"tiny"
    with pytest.raises(swarm.WorkspaceError, match=r'include=\["large.bin"\]'):
        _ = large.value
    assert os.path.exists("small-done") and not os.path.exists("large-done")
    assert list(swarm.map(read, ["large"], include=["large.bin"])) == [b"head"]


@pytest.mark.full
def test_result_that_is_a_path_sends_its_file_to_the_next_call(
    pool: swarm.Executor,
) -> None:
    create_unsent("large")
    name = pool.submit(str.lower, "LARGE")
    assert pool.submit(lambda it: Path(it).read_bytes()[:4], name).result() == b"head"


def test_appends_are_concatenated_and_overwrites_conflict() -> None:
    def write(mode: str, text: str) -> None:
        with open(f"{mode}-log", mode) as file:
            file.write(text)

    # Neither job sees the other's file.
    jobs = [swarm.map(write, "aa", texts) for texts in ("12", "34")]
    assert [list(job) for job in jobs] == [[None, None]] * 2
    assert sorted(Path("a-log").read_text()) == list("1234")

    with pytest.raises(swarm.WorkspaceError, match="conflict: `w-log`"):
        list(swarm.map(write, "ww", "12"))
    assert sorted(it.read_text() for it in Path().glob("w-log*")) == ["1", "2"]


@pytest.mark.full
def test_files_of_forked_calls_arrive_or_fail_the_job() -> None:
    def write(mode: str, text: str) -> None:
        with open(f"{mode}-log", mode) as file:
            file.write(text)

    def fork(mode: str) -> None:
        # Each `gather` is a generation, and neither sees the other's file.
        for text in "12":
            swarm.gather(swarm.call(write, mode, text))

    swarm.gather(swarm.call(fork, "a"))
    assert Path("a-log").read_text() == "12"
    with pytest.raises(swarm.WorkspaceError, match="conflict: `w-log`"):
        swarm.gather(swarm.call(fork, "w"))


@pytest.mark.full
def test_writes_through_a_file_that_the_worker_keeps_open_arrive(
    pool: swarm.Executor,
) -> None:
    def log(text: str) -> None:
        logger = logging.getLogger("kept open")
        if not logger.handlers:
            logger.addHandler(logging.FileHandler("calls.log"))
        logger.warning(text)

    def mark(index: int) -> None:
        import mmap

        if not hasattr(mmap, "kept"):
            with open("marks", "r+b") as file:
                vars(mmap)["kept"] = mmap.mmap(file.fileno(), 0)
        vars(mmap)["kept"][index] = ord("x")

    Path("marks").write_text("--")
    for text in "ab":
        pool.submit(log, text).result()
    for index in range(2):
        pool.submit(mark, index).result()
    assert Path("calls.log").read_text() == "a\nb\n"
    assert Path("marks").read_text() == "xx"


@pytest.mark.full
def test_file_that_would_be_lost_or_missed_is_an_error(pool: swarm.Executor) -> None:
    with pytest.raises(swarm.WorkspaceError, match="outside the project"):
        pool.submit(lambda: Path.cwd().with_name("elsewhere").touch()).result()
    with pytest.raises(swarm.WorkspaceError, match="temporary files stay on the node"):
        pool.submit(tempfile.mkdtemp).result()
    Path("../data").mkdir()
    Path("../data/a").write_text("private")
    Path("../data/a").chmod(0o600)
    error = pool.submit(
        lambda: (Path.cwd().with_name("data") / "a").read_text()
    ).exception()
    assert type(error) is swarm.WorkspaceError and "include=[" in str(error)


def test_unread_error_is_printed_while_the_program_waits_for_its_effect(
    directory: Path,
) -> None:
    script = """
        import io, multiprocessing, sys, time, swarm._node
        swarm._node.UNREAD_NOTICE_SECONDS = 0.1
        sys.stderr = io.StringIO()
        with swarm.Pool(1) as pool:
            unread = pool.map_async(multiprocessing.Pipe()[0].send, [1])
            while not sys.stderr.getvalue():
                time.sleep(0.02)
        print(sys.stderr.getvalue())
    """
    printed = run_script(script, directory).stdout
    assert (
        "has not been read yet" in printed and "multiprocessing.connection" in printed
    )


@pytest.mark.full
def test_error_in_a_future_that_nobody_reads_is_printed_at_exit(
    directory: Path,
) -> None:
    with open("table.bin", "wb") as table:
        table.truncate(UNSENT_BYTES)
    script = """
        import glob
        with swarm.Executor(exclude=["*.bin"]) as pool:
            read, unread = (pool.submit(lambda: open(glob.glob("*bin")[0]).read(1)) for _ in "ab")
            read.exception()
    """
    stderr = run_script(script, directory).stderr
    assert "never read (1 in total)" in stderr and "table.bin" in stderr


@pytest.mark.full
def test_calls_may_cache_the_same_result_at_once() -> None:
    square = joblib.Memory("cache", verbose=0).cache(lambda number: number**2)
    assert list(swarm.map(square, [3, 3], chunksize=1)) == [9, 9]
    assert square.check_call_in_cache(3)


@pytest.mark.parametrize(
    "options",
    [
        {"exclude": ["da[t]a/pay"]},
        {"exclude": ["/data/*", "!/data/public"]},
        {"without": ["data/pay"]},
    ],
)
def test_file_stays_withheld_after_a_change_of_directory(
    options: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    def read(*letters: str) -> str:
        with open("".join(letters)) as file:
            return file.read()

    Path("data").mkdir()
    Path("data/pay").write_text("private")
    Path("data/public").write_text("public")
    with swarm.Executor(**options) as pool:
        monkeypatch.chdir("data")
        assert pool.submit(read, *"public").result() == "public"
        assert pool.submit(read, *"pay").exception() is not None


def test_variables_and_umask_are_inherited_but_credentials_are_not(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("STAGE", "test")
    monkeypatch.setenv("API_TOKEN", "secret")
    previous_umask = os.umask(0o027)
    try:
        job = swarm.map(lambda it: (os.getenv(it), os.umask(0o027)), ["STAGE"])
    finally:
        os.umask(previous_umask)
    assert list(job) == [("test", 0o027)]
    with pytest.raises(swarm.WorkspaceError, match="read the variable `API_TOKEN`"):
        list(swarm.map(lambda it: os.environ.get(it), ["API_TOKEN"]))

    def read_or_default(name: str) -> str:
        try:
            return os.environ[name]
        except Exception:
            return "default"

    caught = swarm.map(read_or_default, ["API_TOKEN", "UNSET"], chunksize=2)
    withheld, unset = sorted(caught.as_completed(), key=lambda result: result.index)
    assert isinstance(withheld.error, swarm.WorkspaceError)
    assert unset.value == "default"
    passed = swarm.map(os.getenv, ["API_TOKEN"], env={"API_TOKEN": "passed"})
    assert list(passed) == ["passed"]


@pytest.mark.full
def test_detached_job_delivers_its_files_once_to_each_directory(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    Path("../submitter").mkdir()
    script = """
        def note(text):
            with open("notes", "a") as file:
                file.write(text)
        print(swarm.map(note, ["x"], detach=True).id)
    """
    job_id = run_script(script, directory.with_name("submitter")).stdout.strip()
    for destination in [".", ".", "../submitter", "."]:
        monkeypatch.chdir(destination)
        list(swarm.job(job_id))
        assert Path("notes").read_text() == "x"


@pytest.mark.full
def test_long_list_of_blobs_and_a_killed_helper_do_not_matter(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(_workspace, "INLINE_BLOBS_MAX", 0)
    for text in "ab":
        Path("file").write_text(text)
        assert list(swarm.map(Path.read_text, [Path("file")])) == [text]
        helper_process = _node.connect().helper._process
        assert helper_process
        helper_process.kill()


def test_model_is_found_in_the_hugging_face_cache(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def load(_: int) -> list[str]:
        cache = Path(os.environ["HF_HUB_CACHE"])
        return [it.read_text() for it in cache.glob("models--a--b/snapshots/*/weights")]

    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / ".cache"))
    for name in ("HF_HOME", "HF_HUB_CACHE", "HUGGINGFACE_HUB_CACHE"):
        monkeypatch.delenv(name, raising=False)
    model = tmp_path / ".cache/huggingface/hub/models--a--b"
    (model / "snapshots/1").mkdir(parents=True)
    (model / "blobs").mkdir()
    (model / "blobs/hash").write_text("0.5")
    (model / "snapshots/1/weights").symlink_to("../../blobs/hash")
    assert list(swarm.map(load, [0], models=["a/b"])) == [["0.5"]]
    with pytest.raises(swarm.Error, match="hf download a/c"):
        swarm.map(load, [0], models=["a/c"])


@pytest.mark.parametrize("opener", [open, gzip.open])
def test_buffered_writes_to_a_file_that_stays_open_arrive(opener: Any) -> None:
    def open_file() -> None:
        sys.modules["kept"] = opener(f"{uuid.uuid4().hex}.part", "wt")

    def write(number: int) -> None:
        print(number, file=sys.modules["kept"])

    with swarm.Executor(initializer=open_file) as pool:
        list(pool.map(write, range(3)))
    lines = []
    for path in Path().glob("*.part"):
        with opener(path, "rt") as file:
            lines += file.read().split()
    assert sorted(lines) == ["0", "1", "2"]


@pytest.mark.parametrize("change", ["os.chdir('/')", "os.environ['STAGE'] = 'a'"])
def test_next_map_starts_in_the_callers_directory_and_environment(change: str) -> None:
    list(swarm.map(lambda _: exec(f"import os; {change}"), range(8)))
    states = swarm.map(lambda _: (os.getcwd(), os.getenv("STAGE")), range(8))
    assert set(states) == {(os.getcwd(), None)}


def test_temporary_file_late_in_nested_lists_is_reported() -> None:
    def draw() -> list[list[object]]:
        import tempfile

        rows: list[list[object]] = [list(range(60)) for _ in range(10)]
        rows[-1][0] = tempfile.mkstemp()[1]
        return rows

    with swarm.Executor() as pool, pytest.raises(swarm.WorkspaceError, match="stay"):
        pool.submit(draw).result()


@pytest.mark.full
def test_process_is_one_run_although_its_helper_is_replaced(tmp_path: Path) -> None:
    script = """
        import gc, pathlib, subprocess
        from swarm import _command, _helper
        for name in "ab":
            list(swarm.map(pathlib.Path.touch, [pathlib.Path(name + ".out")]))
            for helper in [it for it in gc.get_objects() if type(it) is _helper.HelperProcess]:
                helper.kill()
        subprocess.run([_command.find_binary(), "undo"], check=True)
    """
    assert "removed 2 new files" in run_script(script, tmp_path).stderr


@pytest.mark.full
def test_undo_in_the_middle_of_a_process_hides_no_later_change(tmp_path: Path) -> None:
    (tmp_path / "a").write_text("1")
    script = """
        import os, subprocess
        from swarm import _command
        for line in ["echo 2 > b; mv b a", "echo 3 >> a"]:
            list(swarm.map(os.system, [line]))
            if ">>" in line:
                os.rename("a", "c")
            print(subprocess.call([_command.find_binary(), "undo"]))
    """
    assert run_script(script, tmp_path).stdout.split() == ["0", "1"]


@pytest.mark.full
@pytest.mark.parametrize("directory", ["/dev/shm", "/dev/shm/stage/inner"])
def test_move_to_shared_memory_is_refused(tmp_path: Path, directory: str) -> None:
    (tmp_path / "a.txt").write_text("1")
    script = f"""
        import os, shutil
        def stage(name):
            os.makedirs("{directory}", exist_ok=True)
            shutil.move(name, "{directory}")
        with swarm.Executor() as pool:
            print(pool.submit(stage, "a.txt").exception())
    """
    assert "not delivered" in run_script(script, tmp_path).stdout
    assert (tmp_path / "a.txt").exists()
