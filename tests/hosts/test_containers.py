"""Hosts without user namespaces run commands in place, if their owner consents."""

import signal

import pytest

from tests.environments import python_sdk
from tests.harness.gate import Gate
from tests.harness.machine import assert_failed, assert_succeeded
from tests.harness.prerequisites import require_installed
from tests.hosts.network import EQUAL_SPEED, wait_until

FILES = {"a.txt": "one\n", "b c.txt": "two\n", "sub/d.txt": "three\n"}
# What follows `parallel`.
LINES = [
    "-k 'tr a-z A-Z < {} | tee {.}.upper' ::: *.txt sub/*.txt",
    "-k 'echo {#} {} $PARALLEL_SEQ $GREETING; umask; exit {}' ::: 0 1 2",
    "-k --tag 'mv {} {}.old; echo moved; echo note >&2' ::: a.txt 'b c.txt'",
    "'flock counter bash -c \"echo \\$((\\$(cat counter) + 1)) > new; cat new > counter\" #' ::: {1..12}",
    "-k --pipe -N1 rev < a.txt",
    "'ln -s {} {/}.link; chmod 600 {}' ::: sub/d.txt",
]


@pytest.mark.full
def test_two_containers_give_the_result_of_gnu_parallel(network, subtests):
    require_installed("comparison with GNU parallel", ["parallel"])
    first = network.add("first", has_swarm=True, has_user_namespaces=False)
    network.add("second", has_user_namespaces=False)
    first.variables["GREETING"] = "hello"

    with subtests.test("there is no fallback"):
        added = first.succeed("swarm add second")
        assert "swarm add --no-sandbox second" in added.stdout
        for flags in ["", "--in-place"]:
            assert_failed(
                first.run(f"cd /srv; swarm run {flags} touch ::: a"), "sandbox"
            )
        assert first.files("/srv") == {}

    first.succeed("swarm stop")
    first.start(f"swarm start --no-sandbox {EQUAL_SPEED}")
    wait_until("the node answers", lambda: first.run("swarm status").exit_code == 0)
    first.succeed(f"swarm add --no-sandbox second -- {EQUAL_SPEED}")

    for number, line in enumerate(LINES):
        with subtests.test(line):
            results = []
            for name, command in enumerate(["parallel", "swarm run --in-place"]):
                directory = f"/srv/{number}/{name}"
                first.write({f"{directory}/{it}": text for it, text in FILES.items()})
                run = first.run(
                    f"cd {directory}; umask 027; echo 0 > counter; {command} {line}"
                )
                listing = first.succeed(
                    f"cd {directory}; find -printf '%M %p\\n' | sort"
                )
                results.append(
                    (
                        run.exit_code == 0,
                        run.stdout,
                        listing.stdout,
                        first.files(directory),
                    )
                )
            assert results[1] == results[0], str(run)

    with subtests.test("both nodes work, and Ctrl-C ends every process"):
        slots = sum(node["slots"] for node in first.nodes().values())
        gate, daemon = Gate(), Gate()
        task = f'setsid bash -c "{daemon}" & uname -n > {{}}; {gate}'
        run = first.start(
            f"mkdir /srv/names; cd /srv/names; swarm run --in-place '{task}' ::: $(seq {slots})"
        )
        run.wait_until(
            "every slot has a task",
            lambda: len(daemon.waiting()) == len(gate.waiting()) == slots,
        )
        assert set(first.files("/srv/names").values()) == {"first\n", "second\n"}
        run.send_signal(signal.SIGINT)
        wait_until("they have ended", lambda: not gate.waiting() + daemon.waiting())

    with subtests.test("Python"):
        python_sdk.install(first)
        first.succeed("cp -r $PYTHONPATH /srv/sdk; mkdir /srv/python")
        program = (
            "import os, swarm\n"
            "def work(name):\n"
            "    open(name, 'w').write(os.uname().nodename)\n"
            "    return name * 2\n"
            "where = {'require': ['node = second']}\n"
            "print(list(swarm.map(work, 'ab', in_place=True, where=where)))\n"
        )
        first.write({"/srv/main.py": program})
        run = first.start(
            "cd /srv/python; PYTHONPATH=/srv/sdk python3 ../main.py; ls -A"
        )
        assert assert_succeeded(run).stdout == "['aa', 'bb']\na\nb\n"
        assert first.files("/srv/python") == {"a": "second", "b": "second"}

    with subtests.test("the import of a script may not change the shared directory"):
        program = (
            "import os, swarm\n"
            "os.makedirs('out', exist_ok=True)\n"
            "open('out/log', 'w').close()\n"
            "if __name__ == '__main__':\n"
            "    open('out/log', 'w').write('kept')\n"
            "    list(swarm.map(abs, [1], in_place=True))\n"
        )
        first.write({"/srv/main.py": program})
        run = first.run("cd /srv/python; PYTHONPATH=/srv/sdk python3 ../main.py")
        assert "changes `/srv/python/out/log`" in run.stderr, run.stderr
        assert "import_main=False" in run.stderr
        assert first.files("/srv/python/out") == {"log": "kept"}


@pytest.mark.full
def test_embedded_node_has_no_fallback_either(network):
    host = network.add("container", has_swarm=True, has_user_namespaces=False)

    assert_failed(host.run("swarm run touch ::: a"), "--no-sandbox")
    assert host.files() == {}
