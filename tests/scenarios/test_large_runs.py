"""What a run costs a node follows the tasks that it runs, and not the size of the job."""

import io
import pathlib
import re
import subprocess
import tarfile

import pytest

from tests.harness.cluster import NodeOptions
from tests.harness.gate import Gate
from tests.harness.machine import assert_failed, assert_succeeded
from tests.harness.oci_layout import OciLayout, program_layer
from tests.harness.prerequisites import require_installed, skip_missing
from tests.harness.syncs import SYNC_TRACER, count_syncs

pytestmark = pytest.mark.full

# Passes 20,000 paths of over 400 bytes below the directory $1 to a command.
USE_MANY_FILES = """
long=$(printf %0200d 0)
mkdir -p "$1/many/$long" && cd "$1/many/$long" && shift
case $1 in
touch) seq -f "$long%g" 20000 | xargs touch ;;
*) for name in $(seq -f "$long%g" 20000); do ! "$@" "$name"; done ;;
esac
"""


def memory_bytes(cluster, node, field):
    status = pathlib.Path(f"/proc/{cluster.process_ids(node)[0]}/status").read_text()
    return 1024 * int(re.findall(rf"{field}:\s*(\d+)", status)[0])


def anonymous_bytes(cluster, node):
    return memory_bytes(cluster, node, "RssAnon")


def write_image(machine, directory_count, files_per_directory):
    """Create `/srv/image`, with a shell and this many empty files."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for directory in range(directory_count):
            for file in range(files_per_directory):
                archive.addfile(tarfile.TarInfo(f"opt/{directory}/{file:060}"))
    shell = program_layer("bash", "sh", "cat", "sleep", "env", "find")
    OciLayout(machine.path("/srv/image")).add([shell, buffer.getvalue()])


class TestManyItems:
    nodes = (NodeOptions("node1", slots=0), NodeOptions("worker"))

    def test_nodes_do_not_keep_the_lists_in_memory(self, machine, cluster):
        count = 100_000
        machine.timeout_seconds = 300
        before = {it.name: anonymous_bytes(cluster, it.name) for it in self.nodes}
        gate = Gate()
        run = machine.start(f"seq {count} | swarm run '{gate}; echo {{}}'")
        run.wait_until("a task starts", gate.waiting)

        # Decoded, a task and its item take over 500 bytes.
        assert anonymous_bytes(cluster, "worker") - before["worker"] < 250 * count


class TestLittleMemory:
    nodes = (
        NodeOptions("node1", slots=0, flags=("--memory", "512MiB")),
        NodeOptions("worker", flags=("--memory", "64MiB")),
    )

    def test_task_that_is_too_large_to_decode_fails_with_the_limit(self, machine):
        machine.timeout_seconds = 300
        machine.write({"items": f"{'x' * 100_000}\n" * 100})
        run = machine.run("swarm run -j1 true :::: items")

        assert_failed(run, "commands or results needs about 77MiB", "--memory")
        assert_succeeded(machine.run("head -n 10 items | swarm run -j1 true"))

    def test_image_with_too_many_files_fails_with_the_limit(self, machine):
        machine.timeout_seconds = 300
        write_image(machine, directory_count=56_000, files_per_directory=1)
        run = machine.run("swarm run --image /srv/image true ::: 1")

        assert_failed(run, "list of files exceeds 64MiB", "swarm start --memory")


class TestMachineWith512Megabytes:
    """The largest jobs that such a node accepts fit, and larger ones are refused."""

    # By default, a node offers half of its machine's memory to tasks.
    nodes = (NodeOptions("node1", flags=("--memory", "256MiB")),)
    post = "curl -sS --unix-socket $SWARM_NODE/api.sock http://swarm/v1/jobs"

    @pytest.fixture(autouse=True)
    def stay_within_the_memory(self, machine, cluster):
        machine.timeout_seconds = 1800
        yield
        assert memory_bytes(cluster, "node1", "VmHWM") < 512_000_000

    def post_job_file(self, machine, item_count):
        require_installed("job files over HTTP", ["curl"])
        job = "name = 'many'\n[task.a]\ncommand = ['true']\neach.lines = 'items'\n"
        machine.write({"job.toml": job, "items": "1\n" * item_count})
        return machine.succeed(f"{self.post} -F job=@job.toml -F items=@items").stdout

    def test_job_file_with_too_many_items_is_refused(self, machine):
        assert "too long for the memory" in self.post_job_file(machine, 4_000_000)

    def test_too_many_commands_to_reuse_are_refused(self, machine):
        machine.write({"items": f"{'x' * 100_000}\n" * 100})
        run = machine.run("swarm run --reuse true :::: items")

        assert_failed(run, "needs about", "this node offers 256MiB", "split the job")

    @pytest.mark.parametrize(
        "line",
        [
            "swarm run 'sh files.sh {} test -e' ::: .",
            "swarm run --no-trace 'sh files.sh {} touch' ::: .",
        ],
    )
    def test_command_with_too_many_files_fails_with_the_limit(self, machine, line):
        machine.write({"files.sh": USE_MANY_FILES})
        run = machine.run(line)

        assert_failed(run, "the task's files exceeds 8MiB", "swarm start --memory")

    def test_task_with_too_many_outputs_fails_with_the_limit(self, machine):
        command = f"['sh', '-c', '''{USE_MANY_FILES}''', 'sh', '/out', 'touch']"
        job = f"name = 'many'\n[task.a]\ncommand = {command}\noutputs = ['many']\n"
        machine.write({"job.toml": job})
        run = machine.run("swarm submit --wait job.toml")

        assert_failed(run, "the task's files exceeds 8MiB", "swarm start --memory")

    @pytest.mark.trial
    def test_longest_list_of_a_job_file(self, machine):
        assert '"acknowledged":true' in self.post_job_file(machine, 1_290_000)

    @pytest.mark.trial
    def test_largest_image(self, machine):
        write_image(machine, directory_count=30_000, files_per_directory=32)
        machine.succeed("swarm run --image /srv/image true ::: 1")

    @pytest.mark.trial
    def test_million_commands(self, machine):
        run = machine.start("seq 1000000 | swarm run echo")
        run.wait_until("tasks finish", lambda: run.stdout.count("\n") > 1000)

    @pytest.mark.trial
    def test_most_commands_to_reuse(self, machine):
        line = "seq 170000 | swarm run --reuse --halt now,success=1000 echo"
        machine.succeed(line)
        assert "reused" in machine.succeed(line).stderr


class TestManySmallFiles:
    nodes = (NodeOptions("node1", slots=0, wrapper=SYNC_TRACER), NodeOptions("worker"))

    @pytest.fixture(scope="class", autouse=True)
    @classmethod
    def prerequisites(cls, work_root):
        require_installed("count of syncs", ["strace"])
        query = ["findmnt", "--noheadings", "--output=FSTYPE", "--target", work_root]
        kind = subprocess.check_output(query, text=True).split()[-1]
        if kind not in ("btrfs", "ext4", "f2fs", "tmpfs", "xfs"):
            skip_missing("count of syncs", f"each file on {kind} is synced separately")

    def test_files_share_their_syncs(self, machine, cluster):
        count = 2000
        machine.write({f"in/{number}": f"{number}\n" for number in range(count)})
        before = count_syncs(cluster)
        gate = Gate()
        run = machine.start(f"swarm run '{gate}; cat {{}}' ::: in/*")
        run.wait_until("a task starts", gate.waiting)

        syncs = count_syncs(cluster) - before
        assert 0 < syncs < count / 10
