"""Results arrive as tasks finish, and no local data is lost on the way."""

import filecmp
import os
import signal

import pytest

from tests.harness.fixture import HOME, LARGE_FILE_BYTES
from tests.harness.gate import Gate
from tests.harness.machine import PROJECT, assert_failed, assert_succeeded


class TestDelivery:
    def test_results_arrive_while_the_last_task_runs(self, machine):
        gate = Gate()
        run = machine.start(
            f"swarm run '[ {{}} != c ] || {gate}; echo {{}} | tee {{}}.out' ::: a b c"
        )
        run.wait_until("two tasks print", lambda: len(run.stdout.split()) == 2)
        assert machine.files() == {"a.out": "a\n", "b.out": "b\n"}

        assert_succeeded(gate.open_for(run))
        assert machine.read("c.out") == "c\n"

    def test_file_edited_during_the_run_is_kept_beside_the_result(self, machine):
        machine.write({"a.txt": "draft\n", "b.txt": "draft\n"})
        gate = Gate()
        run = machine.start(
            f"swarm run '{gate}; sed -i s/draft/final/ {{}}' ::: a.txt b.txt"
        )
        run.wait_until("a task starts", gate.waiting)
        machine.path("a.txt").write_text("edits\n")

        assert_failed(gate.open_for(run), "a.txt")
        files = machine.files()
        assert files.pop("a.txt") == "edits\n"
        assert files.pop("b.txt") == "final\n"
        [(name, text)] = files.items()
        assert text == "final\n"
        assert name in run.stderr

    def test_file_edited_during_the_run_is_not_removed(self, machine):
        machine.write({"a.txt": "draft\n"})
        gate = Gate()
        run = machine.start(f"swarm run '{gate}; gzip {{}}' ::: a.txt")
        run.wait_until("the task starts", gate.waiting)
        # Neither the size nor the modification time reveals this edit.
        machine.write({"a.txt": "edits\n"})

        assert_failed(gate.open_for(run), "a.txt")
        assert machine.read("a.txt") == "edits\n"
        assert machine.succeed("zcat a.txt.gz").stdout == "draft\n"

    def test_two_tasks_that_write_one_path_keep_both_versions(self, machine):
        machine.write({"a": "one\n", "b": "two\n"})
        run = machine.run("swarm run 'cat {} > out; rm {}' ::: a b")

        assert_failed(run, "`out`")
        files = machine.files()
        winner = files.pop("out")
        loser, text = ("a", "one\n") if winner == "two\n" else ("b", "two\n")
        assert files.pop(loser) == text, "a conflict cancels the task's removals"
        assert sorted([winner, *files.values()]) == ["one\n", "two\n"]

    def test_full_disk_keeps_the_originals_and_attach_completes_the_run(self, machine):
        machine.write(
            {"../inputs/a": "one\n", "../inputs/b": "two\n", "../inputs/log": "old\n"}
        )
        # The small disk lasts only as long as this command.
        script = """
            cp ../inputs/* . && head -c 900k /dev/zero > filler
            swarm run --exclude filler \\
                'head -c 300k /dev/zero > {}.out; echo {} >> log; rm {}' ::: a b &&
                echo 'succeeded on a full disk'
            rm filler && cp -r . ../after-failure
            swarm attach @last && cp -r . ../after-attach
            rm -rf ../after-*/.swarm-trash-*
        """
        disk = ["--perms", "0777", "--size", str(1 << 20), "--tmpfs", PROJECT]
        run = assert_succeeded(machine.start(script, mounts=disk))

        assert run.stdout == "", str(run)
        assert "No space left" in run.stderr
        assert "swarm attach" in run.stderr
        originals = machine.files("../inputs")
        assert machine.files("../after-failure") == originals
        zeros = "\0" * (300 << 10)
        expected = {"a.out": zeros, "b.out": zeros, "log": "old\na\nb\n"}
        assert machine.files("../after-attach") == expected, str(run)

    def test_client_killed_during_delivery_applies_everything_once(self, machine):
        items, parts = [f"in{number}" for number in range(8)], range(150)
        machine.write({"log": "old\n", **{item: f"{item}\n" for item in items}})
        job = machine.detach(
            f"'for n in {{0..{parts[-1]}}}; do echo {{}} $n > {{}}-$n.out; done;"
            " cat {} >> log; mv {} {}.done' ::: in*"
        )
        machine.succeed(f"swarm wait {job}")

        def names() -> list[str]:
            return os.listdir(machine.path("."))

        def outputs() -> int:
            return sum(name.endswith(".out") for name in names())

        for has_progressed in [
            lambda: len(names()) > len(items) + 1,
            lambda: outputs() > 0,
            lambda: machine.read("log") != "old\n",
            lambda: outputs() > len(items) * len(parts) // 2,
            lambda: items[-2] not in names(),
        ]:
            if has_progressed():
                continue
            attach = machine.start(f"swarm attach {job}")
            attach.wait_until(
                "the delivery advances", has_progressed, poll_seconds=0.001
            )
            attach.send_signal(signal.SIGKILL)
            attach.wait()
        machine.succeed(f"swarm attach {job}")

        expected = {f"{it}-{n}.out": f"{it} {n}\n" for it in items for n in parts}
        expected |= {f"{item}.done": f"{item}\n" for item in items}
        expected["log"] = "".join(f"{line}\n" for line in ["old", *items])
        assert sorted(names()) == sorted(expected)
        assert machine.files() == expected


class TestUnsentFile:
    """A script uses `big.dat`, which is too large to be sent without being named."""

    @pytest.fixture(autouse=True)
    def prepare(self, machine):
        machine.write({"big.dat": "real content\n"})
        os.truncate(machine.path("big.dat"), LARGE_FILE_BYTES)
        self.original = machine.path("../original")
        self.original.write_text("real content\n")
        os.truncate(self.original, LARGE_FILE_BYTES)

    @pytest.mark.full
    def test_reading_it_sends_it(self, machine):
        run = self.run_script(machine, "echo started; cp big.dat copy.dat")

        assert (assert_succeeded(run).stdout, run.stderr) == ("started\n", "")
        self.assert_is_original(machine, "copy.dat")

    @pytest.mark.full
    def test_reading_an_excluded_one_fails_and_delivers_nothing(
        self, machine, subtests
    ):
        machine.write({".swarmignore": "*.dat\n"})
        for command in [
            "cp big.dat copy.dat",
            "gzip -1 big.dat",
            "mv big.dat moved.dat; head -c 4 moved.dat",
            "echo more >> big.dat",
        ]:
            with subtests.test(command):
                run = self.run_script(
                    machine, f"echo started | tee note; {command}; true"
                )

                assert_failed(run, "excluded", "--include big.dat")
                assert run.stdout == ""
                self.assert_entries(machine, "big.dat", ".swarmignore")
                self.assert_is_original(machine, "big.dat")

    def test_moving_it_renames_the_real_file(self, machine):
        assert_succeeded(
            self.run_script(machine, "mkdir old; mv big.dat old/moved.dat")
        )

        self.assert_entries(machine, "old")
        self.assert_is_original(machine, "old/moved.dat")

    def test_removing_it_moves_it_to_the_trash(self, machine):
        self.assert_original_is_in_trash(
            machine, self.run_script(machine, "rm big.dat")
        )
        self.assert_entries(machine)

    def test_replacing_it_moves_it_to_the_trash(self, machine):
        run = self.run_script(machine, "echo new > draft; mv draft big.dat")

        self.assert_original_is_in_trash(machine, run)
        assert machine.read("big.dat") == "new\n"

    def run_script(self, machine, commands):
        machine.write({"script": f"#!/bin/bash\n{commands}\n"})
        return machine.run("swarm run --once ./script")

    def assert_entries(self, machine, *names):
        assert sorted(os.listdir(machine.path("."))) == sorted(["script", *names])

    def assert_is_original(self, machine, path):
        assert filecmp.cmp(machine.path(path), self.original, False)

    def assert_original_is_in_trash(self, machine, run):
        assert_succeeded(run)
        trash = machine.path(f"{HOME}/.local/state/swarm/trash")
        [kept] = trash.rglob("big.dat.*")
        assert filecmp.cmp(kept, self.original, False)


@pytest.mark.parametrize("option", ["", "-j1"])
def test_each_command_has_its_index_seed_and_node_name(machine, option):
    line = "-k 'echo {} $SWARM_INDEX $SWARM_SEED $SWARM_NODE_NAME' ::: a b"

    rows = machine.succeed(f"swarm run {option} {line}").stdout.splitlines()
    _, indexes, seeds, nodes = zip(*map(str.split, rows), strict=True)
    assert indexes == ("0", "1") and seeds[0] != seeds[1]
    assert all(name.startswith("node") for name in nodes)

    assert machine.succeed(f"swarm run --env SWARM_SEED=7 {line}").stdout.startswith(
        "a 0 7 "
    )


@pytest.mark.parametrize("command", ["'echo $SWARM_SEED'", "./roll"])
def test_seed_is_refused_with_reuse_unless_it_is_given(machine, command):
    machine.write({"roll": "#!/bin/sh\necho $SWARM_SEED $1\n"})

    run = machine.run(f"swarm run --reuse {command} ::: a")
    assert_failed(run, "`SWARM_SEED`", "--reuse")
    run = machine.succeed(f"swarm run --reuse --env SWARM_SEED=7 {command} ::: a")
    assert run.stdout == "7 a\n"
