"""With `--node ssh://HOST`, clients need no local node, and survive a dropped connection."""

import signal

import pytest

from tests.environments import python_sdk
from tests.harness.gate import Gate
from tests.harness.machine import INTERRUPTED, assert_failed, assert_succeeded


@pytest.fixture
def server(network, laptop):
    """A host that accepts only ssh, and has the swarm's only node."""
    host = network.add("server", accepts_only_ssh_from=laptop)
    laptop.succeed("swarm add server && swarm stop && rm -r ~/.local/share/swarm")
    laptop.variables["SWARM_NODE"] = "ssh://server"
    return host


@pytest.mark.full
def test_clients_use_a_node_through_ssh(server, laptop, subtests):
    with subtests.test("a command"):
        laptop.write({"a": "one\n", "b": "two\n"})
        gate = Gate()
        run = laptop.start(
            f"swarm run -k 'cat {{}}; {gate}; tac {{}} | tee {{}}.out' ::: a b"
        )
        run.wait_until("a task starts", gate.waiting)
        laptop.kill("ssh", "ssh://server")

        assert assert_succeeded(gate.open_for(run)).stdout == "one\none\ntwo\ntwo\n"
        assert (laptop.read("a.out"), laptop.read("b.out")) == ("one\n", "two\n")

    with subtests.test("Python"):
        python_sdk.install(laptop)
        gate = Gate()
        program = python_sdk.write_program(
            laptop,
            f"""
            import subprocess

            def copy(name):
                subprocess.run(["bash", "-c", {str(gate)!r}], check=True)
                with open(f"{{name}}.copy", "w") as file:
                    return file.write(open(name).read())

            print(list(swarm.map(copy, ["a", "b"])))
            """,
        )
        run = laptop.start(f"python3 {program}")
        run.wait_until("a call starts", gate.waiting)
        laptop.kill("ssh", "ssh://server")

        assert assert_succeeded(gate.open_for(run)).stdout == "[4, 4]\n"
        assert laptop.read("b.copy") == "two\n"

    with subtests.test("Ctrl-C still reaches the node"):
        gate = Gate()
        run = laptop.start(f"swarm run '{gate}; echo {{}}' ::: a")
        run.wait_until("the task starts", gate.waiting)
        run.send_signal(signal.SIGINT)

        assert run.wait().exit_code == INTERRUPTED, str(run)
        assert laptop.succeed("swarm ls --state running -o id").stdout == ""

    with subtests.test("nothing stays on the laptop"):
        assert not laptop.find("start")
        assert laptop.succeed("ls /tmp").stdout == ""


def test_host_without_a_node_is_an_error(network, laptop):
    network.add("empty")
    laptop.variables["SWARM_NODE"] = "ssh://empty"
    python_sdk.install(laptop)

    assert_failed(laptop.run("swarm run touch ::: a"), "not installed", "swarm add")
    program = laptop.run("python3 -c 'import swarm; list(swarm.map(abs, [1]))'")
    assert "NodeUnavailableError" in program.stderr, str(program)
    assert not laptop.path("a").exists()
