"""What a user sees of `swarm run`, and the keys, terminals and pipes that stop it."""

import re

import pytest

from tests.harness.gate import Gate
from tests.harness.machine import INTERRUPTED, assert_succeeded

CTRL_C = "\x03"
ESCAPE_SEQUENCE = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")


class TestTerminal:
    def test_summary_is_the_last_line_and_only_on_a_terminal(self, machine):
        machine.write({"a": "one\n", "b": "two\n", "c": "three\n"})
        run = machine.start("swarm run gzip ::: a b c", on_terminal=True)

        screen = ESCAPE_SEQUENCE.sub("", assert_succeeded(run).stdout)
        summary = (
            r"^3 tasks on [123] machines?, 3 files written, 3 removed; `swarm undo` "
        )
        assert re.search(summary, screen.strip().splitlines()[-1])
        assert run.is_terminal_echoing()
        assert machine.succeed("swarm run gunzip ::: *.gz").stderr == ""

    def test_ctrl_c_cancels_the_job(self, machine, cluster):
        run, _ = self.start_waiting_task(machine)
        run.press(CTRL_C)

        assert run.wait().exit_code == INTERRUPTED, str(run)
        assert run.is_terminal_echoing()
        cluster.wait_for_no_running_job()
        assert cluster.jobs()[0]["state"] == "cancelled"

    def test_d_detaches(self, machine, cluster):
        run, gate = self.start_waiting_task(machine)
        run.press("d")

        assert "swarm attach" in run.wait().stdout
        assert run.is_terminal_echoing()
        self.assert_job_continues(machine, cluster, run, gate)

    def test_closing_the_terminal_detaches(self, machine, cluster):
        run, gate = self.start_waiting_task(machine)
        run.close_terminal()

        self.assert_job_continues(machine, cluster, run.wait(), gate)

    def start_waiting_task(self, machine):
        gate = Gate()
        line = f"swarm run '{gate}; echo finished > {{}}' ::: out"
        run = machine.start(line, on_terminal=True)
        run.wait_until("the task starts", gate.waiting)
        run.wait_until("the client reads keys", lambda: not run.is_terminal_echoing())
        return run, gate

    def assert_job_continues(self, machine, cluster, run, gate):
        assert run.exit_code == INTERRUPTED, str(run)
        assert cluster.jobs()[0]["state"] == "running"
        assert_succeeded(gate.open_for(machine.start("swarm attach @last")))
        assert machine.files() == {"out": "finished\n"}


class TestOutput:
    @pytest.mark.parametrize(
        ("option", "early"), [("-u", "one\ntw"), ("--line-buffer", "one\n")]
    )
    def test_output_streams_before_the_task_ends(self, machine, option, early):
        gate = Gate()
        command = f'printf "one\\ntw"; {gate}; echo o'
        run = machine.start(f"swarm run {option} ::: '{command}' true")
        run.wait_until("output arrives", lambda: run.stdout == early)

        assert_succeeded(gate.open_for(run))
        assert run.stdout == "one\ntwo\n"

    def test_closed_pipe_ends_the_run_and_the_job(self, machine, cluster):
        gate = Gate()
        run = machine.succeed(
            f"swarm run '[ {{}} = a ] || {gate}; seq 100000' ::: a b | head -n 1"
        )

        assert (run.stdout, run.stderr) == ("1\n", "")
        cluster.wait_for_no_running_job()

    def test_dry_run_lists_what_would_be_sent_on_standard_error(self, machine, cluster):
        machine.write({"a.txt": "one\n", "helper.py": "", ".env": "KEY=1\n"})
        jobs_before = [job["id"] for job in cluster.jobs()]
        run = machine.succeed(
            "THREADS=4 API_TOKEN=hunter2 swarm run --dry-run gzip ::: a.txt"
        )

        assert run.stdout == "gzip a.txt\n"
        for sent in ["a.txt", "helper.py", "THREADS", "withhold API_TOKEN"]:
            assert sent in run.stderr
        for private in [".env", "hunter2"]:
            assert private not in run.stderr
        assert [job["id"] for job in cluster.jobs()] == jobs_before

    def test_show_lists_each_tasks_node_and_item(self, machine):
        machine.succeed("swarm run echo ::: apple banana")
        lines = machine.succeed("swarm show @last --tasks").stdout.splitlines()

        for number, item in enumerate(["apple", "banana"], start=1):
            [row] = [line for line in lines if f"task {number}" in line]
            assert re.search(r"\bnode[123]\b", row)
            assert item in row
