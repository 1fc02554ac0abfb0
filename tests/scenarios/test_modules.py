"""`swarm module run` sends the files that its arguments name, and delivers the new ones."""

import datetime
import os
import pathlib
import shutil

import pytest

from tests.harness.cluster import NodeOptions
from tests.harness.machine import assert_failed
from tests.harness.prerequisites import run_check, skip_unsupported

RUN = "swarm module run ~/tool.wasm"
BOOKS = {"books/a.txt": "apple\n", "books/it's {{ b }}.txt": "fig\n"}
COPIES = {name.replace(".txt", ".out"): text for name, text in BOOKS.items()}


@pytest.fixture(scope="session")
def tool(tmp_path_factory):
    if not os.path.exists("/usr/lib/wasm32-wasi/libc.a"):
        skip_unsupported("modules with files", "wasi-libc is not installed")
    module = tmp_path_factory.mktemp("tool") / "tool.wasm"
    source = pathlib.Path(__file__).with_name("tool.c")
    run_check("clang", "--target=wasm32-wasi", "--sysroot=/usr", source, "-o", module)
    return module


@pytest.fixture(autouse=True)
def _files(machine, tool):
    shutil.copy(tool, machine.path("../tool.wasm"))
    machine.write(BOOKS)


def test_each_item_is_a_task_and_undo_removes_the_new_files(machine):
    machine.write({"books/a.out": "old\n"})
    machine.succeed(f"{RUN} copy {{}} {{.}}.out ::: books/*.txt")
    assert machine.files() == BOOKS | COPIES

    machine.succeed("swarm undo")
    assert machine.files() == BOOKS | {"books/a.out": "old\n"}


def test_file_that_no_argument_names_is_delivered_but_not_a_temporary_one(machine):
    machine.succeed(f"{RUN} result copy books/a.txt /tmp/a")
    assert machine.files() == BOOKS | {"result.txt": "42\n"}


def test_named_directory_exists_even_if_it_is_empty_or_called_out(machine):
    machine.make_directory("out")
    machine.succeed(f"{RUN} copy {{}} out/{{/}} ::: books/a.txt")
    assert machine.files() == BOOKS | {"out/a.txt": "apple\n"}


def test_file_in_a_missing_tmp_is_delivered(machine):
    machine.succeed(f"{RUN} copy books/a.txt tmp/x")
    assert machine.files() == BOOKS | {"tmp/x": "apple\n"}


def test_changed_input_is_delivered_and_a_removed_one_stays(machine):
    machine.write({"log": "start\n"})
    run = machine.succeed(f"{RUN} append books/a.txt log remove books/a.txt")
    assert machine.files() == BOOKS | {"log": "start\napple\n"}
    assert "removed `books/a.txt`" in run.stderr


def test_declared_inputs_and_outputs_keep_their_places(machine):
    options = "--include books/a.txt --out b --get results"
    machine.succeed(f"{RUN} {options} copy /in/a.txt /out/b")
    assert machine.files() == BOOKS | {"results/main/b": "apple\n"}


def test_versions_of_one_file_are_a_conflict_and_all_are_kept(machine):
    assert_failed(machine.run(f"{RUN} copy {{}} one ::: books/*.txt"), "`one`")
    new = {name: text for name, text in machine.files().items() if name not in BOOKS}
    assert "one" not in new
    assert set(BOOKS.values()) <= set(new.values())


def test_edit_during_the_run_is_not_overwritten(machine):
    # The edit waits until the command has read far more than a pipe holds.
    edit = "{ head -c 20M /dev/zero; echo mine > notes; }"
    run = machine.run(f"{edit} | {RUN} copy books/a.txt notes")
    assert_failed(run, "conflict", "`notes`")
    assert machine.read("notes") == "mine\n"


def test_item_outside_the_directory_is_refused(machine):
    run = machine.run(f"{RUN} copy {{}} x ::: $PWD/books/a.txt")
    assert_failed(run, "not a path within the current directory")


def test_clock_shows_today_and_differs_between_tasks(machine):
    def today():
        return datetime.datetime.now(datetime.UTC).date()

    before = today()
    times = machine.succeed(f"{RUN} --range 0..20 time").stdout.split()
    assert len(set(times)) == 20
    for time in times:
        moment = datetime.datetime.fromtimestamp(int(time), datetime.UTC)
        assert before <= moment.date() <= today()


class TestVolunteers:
    nodes = (NodeOptions("node1", slots=0), NodeOptions("ben", is_volunteer=True))

    def test_only_items_are_sent_and_only_declared_outputs_return(self, machine):
        machine.write({"private.txt": "mine\n"})
        run = f"{RUN} --volunteers --out copy"
        machine.succeed(
            f"{run} --get results result copy {{}} /out/copy ::: books/a.txt"
        )
        assert not machine.path("result.txt").exists()
        assert "apple\n" in machine.files("results").values()

        leak = machine.run(f"{run} copy private.txt /out/copy ::: books/a.txt")
        assert_failed(leak, "private.txt: No such file")
