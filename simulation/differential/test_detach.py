"""A job outlives its client and its machine, and `swarm attach` delivers it anywhere."""

import shlex
import shutil
import signal
import stat

from cluster import THREE_NODES, NodeOptions
from fixture import HOME, OLDEST_SECONDS
from scenario import INTERRUPTED, Gate, Scenario

MAY_SWITCH_OFF = "may be switched off"
MUST_STAY_ON = "keep this machine on"
ONLY_HERE = "only on this machine"

ORIGINALS = {
    "a.txt": "one\n",
    "b.txt": "two\n",
    "c.txt": "three\n",
    "log": "old\n",
    "rerun.out": "same\n",
    "stamp": "stamp\n",
    "tool": "tool\n",
    "untouched": "untouched\n",
}
# One command for each kind of change.
COMMANDS = [
    "tr a-z A-Z < a.txt | tee upper.txt",
    "gzip -n b.txt",
    "mkdir moved; mv c.txt moved/",
    "echo first >> log",
    "echo second >> log",
    "echo same > rerun.out",
    "touch stamp",
    "chmod +x tool",
    "seq 100000 > numbers; echo counted",
    "cp a.txt ../results/copy.txt",
]


class LostSubmitter(Scenario):
    @classmethod
    def nodes(cls):
        return THREE_NODES

    def test_other_machines_deliver_the_same_as_a_local_run(self):
        local, with_copy = self.new_machine(None), self.new_machine("node2")
        for machine in (self.machine, local, with_copy):
            machine.write(ORIGINALS)
            machine.make_directory("../results")
        expected_stdout = self.succeed("\n".join(COMMANDS), local).stdout
        expected = describe_files(local)

        finished_job = self.detach("'seq {} 50000 > {}.out' ::: {1..12}")
        self.succeed(f"swarm wait {finished_job}")
        gate = Gate()
        lines = shlex.join(f"{gate}; {command}" for command in COMMANDS)
        run = self.succeed(f"swarm -o id run --detach -k ::: {lines}")
        self.cluster.destroy_node("node1")
        shutil.rmtree(self.machine.path(HOME))
        self.assertIn(MAY_SWITCH_OFF, run.stderr)
        job = run.stdout.strip()

        with self.subTest("into a copy of the directory"):
            attach = gate.open_for(with_copy.start(f"swarm attach {job}"))
            self.assertEqual(self.assert_succeeded(attach).stdout, expected_stdout)
            self.assert_delivered(with_copy, ".", expected)

        with self.subTest("into a new directory"):
            empty = self.new_machine("node3")
            empty.make_directory("../results")
            attach = self.succeed(f"swarm attach {job} --to new", empty)
            self.assertEqual(attach.stdout, expected_stdout)
            del expected["a.txt"], expected["untouched"]
            self.assert_delivered(empty, "new", expected)

        with self.subTest("a job that had already finished"):
            self.succeed(f"swarm attach {finished_job} --to finished", with_copy)
            check = (
                "for n in {1..12}; do seq $n 50000 | cmp finished/$n.out || exit; done"
            )
            self.succeed(check, with_copy)

    def assert_delivered(self, machine, directory, expected):
        files = describe_files(machine, directory)
        outside = files.pop(f"swarm-outside{HOME}/results/copy.txt")
        self.assertEqual(outside, expected["upper.txt"] | {"text": "one\n"})
        self.assertEqual(machine.files("../results"), {})
        self.assertEqual(files, expected)


class Attach(Scenario):
    def test_attaching_twice_applies_the_results_once(self):
        self.machine.write({"log": "old\n", "a": "one\n", "b": "two\n"})
        job = self.detach("'cat {} >> log; mv {} {}.done' ::: a b")
        self.succeed(f"swarm attach {job}")
        self.machine.write({"a": "new\n", "b.done": "edited\n"})
        self.succeed(f"swarm attach {job}")

        self.assertEqual(
            self.machine.files(),
            {
                "log": "old\none\ntwo\n",
                "a": "new\n",
                "a.done": "one\n",
                "b.done": "edited\n",
            },
        )

    def test_submitting_machine_gets_the_files_in_place_from_any_directory(self):
        self.machine.make_directory("../results")
        job = self.detach("'echo {} | tee {} > ../results/{}' ::: a")
        self.succeed(f"cd /tmp && swarm attach {job}")

        self.assertEqual(self.machine.files(), {"a": "a\n"})
        self.assertEqual(self.machine.files("../results"), {"a": "a\n"})

    def test_other_machine_keeps_files_that_differ_from_the_submitted_ones(self):
        self.machine.write({"a": "one\n", "b": "two\n"})
        job = self.detach("::: 'rm a' 'sed -i s/two/new/ b'")
        other = self.new_machine("node2")
        other.write({"a": "ONE\n", "b": "TWO\n"})

        self.assert_failed(other.run(f"swarm attach {job}"), "`a`", "`b`")
        self.assertEqual((other.read("a"), other.read("b")), ("ONE\n", "TWO\n"))

    def test_ctrl_c_cancels_and_the_hint_reruns_what_is_left(self):
        self.machine.write({"log": "old\n"})
        gate = Gate()
        run = self.machine.start(
            f"swarm run '[ {{}} = a ] || {gate}; echo {{}} | tee -a log' ::: a b"
        )
        run.wait_until("only `b` is left", lambda: run.stdout and gate.waiting())
        run.send_signal(signal.SIGINT)

        self.assertEqual(run.wait().exit_code, INTERRUPTED, run)
        self.assertRegex(run.stderr, "hint: .*swarm retry.*swarm attach")
        self.wait_for_no_running_job()
        self.assertEqual(self.jobs()[0]["state"], "cancelled")
        self.assertEqual(self.machine.files(), {"log": "old\na\n"})

        hinted_commands = run.stderr.partition("hint: ")[2].split("`")[1::2]
        rerun = self.machine.start(" && ".join(hinted_commands))
        self.assert_succeeded(gate.open_for(rerun))
        self.assertEqual(self.machine.files(), {"log": "old\na\nb\n"})

    def test_retry_replaces_what_the_failed_attempt_wrote(self):
        gate = Gate()
        run = self.machine.start(
            f"swarm run 'echo partial > {{}}; [ {{}} = a ] || {gate}"
            " || exit; echo complete > {}' ::: a b"
        )
        run.wait_until("the second task starts", gate.waiting)
        gate.fail_waiting()
        self.assertNotEqual(run.wait().exit_code, 0, run)
        self.assertEqual(self.machine.files(), {"a": "complete\n", "b": "partial\n"})

        retry = self.machine.start("swarm retry @last --failed && swarm attach @last")
        self.assert_succeeded(gate.open_for(retry))
        self.assertEqual(self.machine.files(), {"a": "complete\n", "b": "complete\n"})

    def test_job_that_only_this_node_can_run_needs_the_machine(self):
        node = self.cluster.query("status", "-o", "id").strip()
        run = self.succeed(f"swarm run --detach --where 'node = {node}' echo ::: a")

        self.assertIn(MUST_STAY_ON, run.stderr)
        self.assertNotIn(MAY_SWITCH_OFF, run.stderr)


class FailedPeer(Scenario):
    @classmethod
    def nodes(cls):
        return [NodeOptions("node1"), NodeOptions("node2")]

    def test_peer_that_is_still_listed_as_alive_is_not_a_replica(self):
        self.cluster.destroy_node("node2")
        run = self.succeed("swarm run --detach echo ::: a")

        self.assertIn(MUST_STAY_ON, run.stderr)
        self.assertNotIn(MAY_SWITCH_OFF, run.stderr)

        with self.subTest("a retry"):
            self.succeed("swarm wait @last")
            retry = self.succeed("swarm retry @last")
            self.assertIn(ONLY_HERE, retry.stderr)

        with self.subTest("a client that detaches later"):
            gate = Gate()
            line = f"swarm run '{gate}; echo {{}}' ::: a"
            run = self.machine.start(line, on_terminal=True)
            run.wait_until("the task starts", gate.waiting)
            run.wait_until("it reads keys", lambda: not run.is_terminal_echoing())
            run.press("d")
            self.assertIn(ONLY_HERE, run.wait().stdout)


class SingleNode(Scenario):
    @classmethod
    def nodes(cls):
        return [NodeOptions("node1")]

    def test_detached_job_needs_the_machine(self):
        run = self.succeed("swarm run --detach echo ::: a")

        self.assertIn(MUST_STAY_ON, run.stderr)
        self.assertNotIn(MAY_SWITCH_OFF, run.stderr)
        self.assertEqual(self.succeed("swarm attach @last").stdout, "a\n")


class NoNode(Scenario):
    def setUp(self):
        super().setUp()
        self.machine = self.new_machine(None)

    def test_embedded_node_runs_the_job_and_says_so(self):
        self.machine.write({"a": "one\n", "b": "two\n"})
        run = self.succeed("swarm run -k 'cat {}; mv {} {}.done' ::: a b")

        self.assertEqual(run.stdout, "one\ntwo\n")
        self.assertRegex(run.stderr, r"\Ano node is running.*\n\Z")
        self.assertEqual(self.machine.files(), {"a.done": "one\n", "b.done": "two\n"})
        self.assertEqual(self.machine.files("/tmp"), {})

    def test_detaching_is_refused(self):
        run = self.machine.run("swarm run --detach touch ::: a")

        self.assert_failed(run, "--detach", "swarm start")
        self.assertEqual(self.machine.files(), {})


def describe_files(machine, directory="."):
    """Return each file's content and mode, and whether its time is still the original."""
    files = {}
    for name, text in machine.files(directory).items():
        status = (machine.path(directory) / name).stat()
        files[name] = {
            "text": text if len(text) < 100 else hash(text),
            "mode": stat.filemode(status.st_mode),
            "is_old": status.st_mtime == OLDEST_SECONDS,
        }
    return files
