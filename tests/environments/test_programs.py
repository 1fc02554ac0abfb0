"""A job runs the programs that the submitter's shell would run, on every machine."""

import re

import pytest

from tests.environments.support import NAMES, assert_prints_everywhere, require_programs
from tests.harness.fixture import HOME
from tests.harness.gate import Gate
from tests.harness.machine import assert_failed, assert_succeeded

LOCAL_BIN = f"{HOME}/.local/bin"
# Room for a job's own small blobs, such as its commands and their output.
JOB_BYTES_MAX = 64 << 10


class TestShippedPrograms:
    @pytest.mark.full
    def test_program_that_one_machine_has_keeps_all_busy(self, machine, machines):
        gate = Gate()
        run = machine.start(f"swarm run -k '{gate}; render {{}}' ::: a b c")
        run.wait_until("each machine has a task", lambda: len(gate.waiting()) == 3)

        assert_succeeded(gate.open_for(run))
        assert run.stdout == "rendered a\nrendered b\nrendered c\n"
        assert sorted(machines.nodes_of_job()) == sorted(NAMES), str(run)

    def test_every_program_of_a_pipe_and_a_shell_script_is_shipped(
        self, machine, machines
    ):
        machine.write({"loudly.sh": "#!/bin/sh\ncat | shout\n"})

        assert_prints_everywhere(machines, "'render a | ./loudly.sh'", "RENDERED A\n")

    def test_compiled_program_brings_its_library(self, machine, machines):
        require_programs("cc")
        machine.write(
            {
                "../physics/area.c": "int area(int side) { return side * side; }\n",
                "main.c": "#include <stdio.h>\nint area(int);\n"
                'int main(void) { printf("%d\\n", area(9)); }\n',
            }
        )
        machine.succeed(
            "cc -shared -fPIC ../physics/area.c -o ../physics/libarea.so"
            " && cc main.c -L../physics -larea -Wl,-rpath,$HOME/physics -o with-rpath"
            " && cc main.c -L../physics -larea -o without-rpath"
        )

        assert_prints_everywhere(machines, "./with-rpath", "81\n")
        assert_prints_everywhere(
            machines,
            "./without-rpath",
            "81\n",
            before="export LD_LIBRARY_PATH=$HOME/physics",
        )

    def test_program_in_the_home_directory_comes_without_its_neighbours(self, machine):
        machine.write(
            {
                f"{LOCAL_BIN}/neighbours": '#!/bin/sh\nls "${0%/*}"\n',
                f"{LOCAL_BIN}/notes.txt": "private\n",
                # Not `swarm run`, whose workspace has the small files beside a program.
                "job.toml": job_on_ben(["neighbours"]),
            }
        )
        machine.succeed("swarm submit job.toml --wait")

        assert machine.succeed("swarm logs @last").stdout == "neighbours\n"

    def test_program_of_the_user_wins_over_the_one_of_a_node(self, machine, machines):
        machine.write({f"{LOCAL_BIN}/rev": "#!/bin/sh\necho mine\n"})

        assert_prints_everywhere(machines, "rev", "mine\n")

    def test_edited_program_is_shipped_again(self, machine, machines):
        # The size and the modification time stay the same.
        for version in "12":
            machine.write({f"{LOCAL_BIN}/version": f"#!/bin/sh\necho {version}\n"})
            assert_prints_everywhere(machines, "version", f"{version}\n")

    def test_command_of_a_job_file_is_shipped(self, machine, machines):
        machine.write({"job.toml": job_on_ben(["render", "a"])})
        machine.succeed("swarm submit job.toml --wait")

        assert machine.succeed("swarm logs @last").stdout == "rendered a\n"
        assert machines.nodes_of_job() == ["ben"]

    def test_allowing_a_program_by_its_path_is_refused(self, machine):
        start = machine.run(
            "timeout 60 swarm start --data /tmp/node --listen /ip4/127.0.0.1/tcp/0"
            " --allow-commands /usr/bin/render"
        )

        assert start.exit_code == 2, str(start)
        assert re.search("error: .*/usr/bin/render.*`any`.*jobs ship", start.stderr)


class TestWorkingDirectory:
    @pytest.mark.full
    def test_it_may_be_where_the_environment_has_or_lacks_a_directory(
        self, machine, machines, subtests
    ):
        for directory in ["/tmp/work", "/usr/src/app", "/Users/anna/work"]:
            with subtests.test(directory):
                machine.write({f"{directory}/input": "text\n"})
                assert_prints_everywhere(
                    machines,
                    "'pwd; shout < input | tee output'",
                    f"{directory}\nTEXT\n",
                    before=f"cd {directory}",
                )
                assert machine.read(f"{directory}/ben/output") == "TEXT\n"

    def test_root_directory_is_refused(self, machine):
        run = machine.run("cd / && swarm run render ::: a")

        assert_failed(run, "`/`")
        assert run.stdout == ""


class TestStoredLayers:
    def test_second_job_uploads_nothing(self, machines):
        # No other test uses this program.
        at_start = self.all_blobs(machines)

        first = self.run_on_terminal(machines, "large 1")
        after_first = self.all_blobs(machines)
        second = self.run_on_terminal(machines, "large 2")

        assert added_bytes(at_start, after_first) > JOB_BYTES_MAX
        assert added_bytes(after_first, self.all_blobs(machines)) < JOB_BYTES_MAX
        assert "shipping" in first.stdout
        assert "shipping" not in second.stdout

    def run_on_terminal(self, machines, command):
        line = f"swarm run --on-all {command}"
        return assert_succeeded(machines["anna"].start(line, on_terminal=True))

    @pytest.mark.full
    def test_restarted_node_does_not_unpack_again(self, machine, cluster):
        # A literal format is refused, since it describes the node's copy.
        line = (
            "swarm run --where 'node = ben' --with render"
            " --once -q sh -c 'stat -c \"$(echo %i %w)\" $0' /usr/bin/render"
        )
        before = machine.succeed(line).stdout

        cluster.stop_node("ben")
        cluster.start_node_again("ben")

        assert machine.succeed(line).stdout == before

    @pytest.mark.full
    def test_detached_job_finishes_without_the_submitter(
        self, machine, machines, cluster, request
    ):
        machine.write({f"{LOCAL_BIN}/finish": "#!/bin/sh\nrender $1 | shout\n"})
        gate = Gate()
        run = machine.succeed(
            f"swarm -o id run --detach -k '{gate}; finish {{}}' ::: a b c"
        )
        cluster.stop_node("anna")
        request.addfinalizer(lambda: cluster.start_node_again("anna"))

        attach = machines["ben"].start(f"swarm attach {run.stdout.strip()}")

        assert "may be switched off" in run.stderr
        assert_succeeded(gate.open_for(attach))
        assert attach.stdout == "RENDERED A\nRENDERED B\nRENDERED C\n"

    def all_blobs(self, machines):
        blobs = {}
        for node in NAMES:
            blobs |= machines.blobs(node)
        return blobs


def job_on_ben(command):
    """Return a job file that runs a command once, on ben."""
    return (
        f'name = "on-ben"\n[task.main]\ncommand = {command}\n'
        'where = { require = ["node = ben"] }\n'
    )


def added_bytes(before, after):
    """Return the total size of the blobs that only the second listing has."""
    return sum(size for blob, size in after.items() if blob not in before)
