"""A job runs in place only where, and as, the owner of each node allows."""

import contextlib
import dataclasses
import subprocess

import pytest

from tests.harness.cluster import NodeOptions, running_cluster
from tests.harness.gate import Gate
from tests.harness.machine import UserMachine, assert_failed, assert_succeeded
from tests.harness.paths import public_directory

NODES = (
    NodeOptions("node1"),
    NodeOptions("closed"),
    NodeOptions("reader", flags=("--allow-folder", "/srv")),
    NodeOptions("writer", flags=("--allow-folder", "/srv/shared:rw")),
    NodeOptions("unsandboxed", flags=("--no-sandbox",)),
)


@pytest.fixture(scope="module")
def lab(swarm_binary, account, work_root):
    """A machine, and nodes that see its `/srv`. Only `elsewhere` has its own."""
    with public_directory(work_root) as directory:
        machine = UserMachine(
            directory / "user", account, swarm_binary, directory / "nodes/node1"
        )
        machine.write({"/srv/private/secret": "secret\n"})
        machine.make_directory("/srv/shared")
        other = account.make_directory(directory / "other")
        account.make_directory(other / "shared")
        nodes = [
            dataclasses.replace(it, mounts={"/srv": machine.path("/srv")})
            for it in NODES
        ]
        nodes.append(
            NodeOptions(
                "elsewhere", flags=("--allow-folder", "/srv:rw"), mounts={"/srv": other}
            )
        )
        with (
            running_cluster(
                swarm_binary, directory / "nodes", account, nodes
            ) as cluster,
            contextlib.closing(machine),
        ):
            yield machine, cluster


@pytest.fixture
def cluster(lab):
    return lab[1]


@pytest.fixture
def machine(lab):
    machine, cluster = lab
    yield machine
    machine.close()
    cluster.cancel_jobs()
    machine.succeed("find /srv/shared -mindepth 1 -delete")


def run_on(machine, node, words, directory="/srv/shared"):
    return machine.start(
        f"cd {directory}; swarm run --in-place --where 'node = {node}' {words}"
    )


@pytest.mark.parametrize("node", ["node1", "writer", "unsandboxed"])
def test_tasks_see_each_others_writes(machine, node):
    gate = Gate()
    run = run_on(machine, node, f"-k 'echo {{}} > {{}}; {gate}; cat a b' ::: a b")
    run.wait_until("both have written", lambda: len(gate.waiting()) == 2)
    assert machine.files("/srv/shared") == {"a": "a\n", "b": "b\n"}

    assert assert_succeeded(gate.open_for(run)).stdout == "a\nb\n" * 2
    assert machine.succeed("ls -A /srv/shared").stdout == "a\nb\n"


@pytest.mark.parametrize("node", ["writer", "unsandboxed"])
def test_shared_temporary_directory_is_used(machine, node):
    line = f"swarm run --in-place --where 'node = {node}' 'echo > $TMPDIR/{{}}' ::: a"
    machine.succeed(f"cd /srv/shared; mkdir tmp; TMPDIR=$PWD/tmp {line}")

    assert machine.files("/srv/shared") == {"tmp/a": "\n"}


def test_file_left_in_a_private_directory_is_an_error(machine):
    run = run_on(machine, "writer", "'echo > /tmp/{}' ::: result").wait()

    assert run.exit_code != 0
    assert "`result`" in run.stderr


def test_nodes_that_refuse_do_not_fail_the_job(machine):
    machine.succeed("cd /srv/shared; swarm run --in-place 'echo >> {}' ::: {1..30}")

    assert machine.files("/srv/shared") == {str(n): "\n" for n in range(1, 31)}


@pytest.mark.parametrize(
    ("node", "directory", "phrase"),
    [
        ("closed", "/srv/shared", "--allow-folder"),
        ("reader", "/srv/shared", "--allow-folder"),
        ("writer", "/srv/private", "--allow-folder"),
        ("elsewhere", "/srv/shared", "same directory"),
    ],
)
def test_node_refuses_a_directory(machine, node, directory, phrase):
    assert_failed(run_on(machine, node, "touch ::: a", directory), phrase)
    assert not machine.path(f"{directory}/a").exists()


def test_link_does_not_extend_an_allowed_directory(machine):
    # The client sees a directory there, so it sends the path of the node's link.
    mounts = ["--tmpfs", "/srv"]
    mounts += ["--perms", "0755", "--dir", "/srv/shared"]
    mounts += ["--bind", str(machine.path("/srv/private")), "/srv/shared/link"]
    machine.succeed("ln -s ../private /srv/shared/link")
    line = (
        "cd /srv/shared/link; swarm run --in-place --where 'node = writer' touch ::: a"
    )

    assert_failed(machine.start(line, mounts=mounts), "`/srv/shared/link`")
    assert not machine.path("/srv/private/a").exists()


@pytest.mark.parametrize("path", ["../private/secret", "link"])
def test_task_is_killed_before_it_misses_a_hidden_file(machine, path):
    machine.succeed("ln -s ../private/secret /srv/shared/link")
    run = run_on(machine, "writer", f"'[ -e {path} ]; touch {{}}' ::: a")

    assert_failed(run, "/srv/private", "--allow-folder")
    assert not machine.path("/srv/shared/a").exists()


def test_data_directory_is_hidden_even_from_its_owner(machine, cluster):
    key = cluster.data_directory("node1") / "identity.key"
    run = run_on(machine, "node1", f"'cp {key} {{}}' ::: a")

    assert_failed(run, "hides")
    assert machine.files("/srv/shared") == {}


def test_node_without_a_sandbox_runs_nothing_else(machine):
    job = 'name = "plain"\n[task.plain]\ncommand = ["touch", "/srv/shared/a"]\nwhere.require = ["node = unsandboxed"]\n'
    machine.write({"job.toml": job})

    run = machine.run(
        "cd /srv/shared; swarm run --where 'node = unsandboxed' touch ::: a"
    )
    assert_failed(run, "no node can run")
    submit = machine.start("swarm submit --wait job.toml")
    submit.wait_until("it finds no node", lambda: "no node satisfies" in submit.stderr)
    assert machine.files("/srv/shared") == {}
    listing = machine.succeed("swarm nodes")
    assert "no sandbox" in listing.stdout


@pytest.mark.parametrize("role", ["open", "volunteer"])
def test_no_sandbox_needs_a_trusted_node_of_a_closed_swarm(
    cluster, swarm_binary, account, scratch_directory, role
):
    flags = ["--open"]
    if role == "volunteer":
        flags = [
            "--bootstrap",
            cluster.query("invite", "--volunteer", "-o", "id").strip(),
        ]
    home = account.make_directory(scratch_directory / "home")
    start = [
        swarm_binary,
        "start",
        "--no-sandbox",
        "--listen",
        "/ip4/127.0.0.1/tcp/0",
        *flags,
    ]

    node = subprocess.run(
        [*account.command_prefix(), *start],
        env={"HOME": home, "PATH": "/usr/bin"},
        cwd=home,
        capture_output=True,
        text=True,
        timeout=60,
    )

    assert node.returncode != 0
    assert "--no-sandbox" in node.stderr


@pytest.mark.full
@pytest.mark.parametrize(("flags", "starts"), [("", 1), ("--retries 2", 2)])
def test_task_is_repeated_only_with_retries(machine, cluster, flags, starts):
    gate = Gate()
    run = run_on(machine, "writer", f"{flags} 'echo >> {{}}; {gate}' ::: log")
    run.wait_until("the task starts", gate.waiting)
    cluster.stop_node("writer")
    cluster.start_node_again("writer")

    gate.open_for(run)

    assert machine.read("/srv/shared/log") == "\n" * starts
    if flags:
        assert_succeeded(run)
    else:
        assert_failed(run, "--retries")
