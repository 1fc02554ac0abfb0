"""A submission survives a restart of the node, and Ctrl-C cancels it at any moment."""

import contextlib
import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.cluster import Account, Cluster, NodeOptions, running_cluster
from tests.harness.gate import Gate
from tests.harness.proxy import HoldingProxy
from tests.python_sdk.support import (
    DEADLINE_SECONDS,
    SECOND_WORKER,
    wait_until,
    write_script,
)

pytestmark = SECOND_WORKER

NODE = "node"
SUBMISSION = r"POST /v1/jobs[ ?]"
# Prints `submitting` and then two values for each line of its input.
CALLER = """
    import sys

    with swarm.Executor() as executor:
        for line in sys.stdin:
            print("submitting", flush=True)
            future = executor.submit(abs, -int(line))
            print(*swarm.map(abs, [-int(line)]), future.result(), flush=True)
"""


@pytest.fixture
def cluster(
    swarm_binary: Path, account: Account, scratch_directory: Path
) -> Iterator[Cluster]:
    nodes = [NodeOptions(NODE, flags=("--drain-timeout", "10m"))]
    with running_cluster(
        swarm_binary, scratch_directory / "nodes", account, nodes
    ) as it:
        yield it


@contextlib.contextmanager
def running_script(
    script: str, directory: Path, **variables: Path
) -> Iterator[subprocess.Popen[str]]:
    inherited = {name: it for name, it in os.environ.items() if name != "SWARM_NODE"}
    with subprocess.Popen(
        # A test that runs in the background has inherited an ignored SIGINT.
        ["env", "--default-signal", *write_script(script, directory)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        cwd=directory,
        env=inherited | {name: str(it) for name, it in variables.items()},
        text=True,
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def start_calls(caller: subprocess.Popen[str], value: int) -> None:
    print(value, file=caller.stdin, flush=True)
    assert read_line(caller) == "submitting"


def read_line(process: subprocess.Popen[str]) -> str:
    assert process.stdout
    return str(process.stdout.readline().strip())


def holding_proxy(
    cluster: Cluster, directory: Path
) -> contextlib.closing[HoldingProxy]:
    node_directory = cluster.data_directory(NODE)
    return contextlib.closing(
        HoldingProxy(
            directory / "proxy", node_directory, SUBMISSION, holds_response=True
        )
    )


def test_calls_wait_for_a_node_that_restarts(cluster: Cluster, tmp_path: Path) -> None:
    data_home = cluster.data_directory(NODE).parent / "data"
    data_home.mkdir()
    (data_home / "swarm").symlink_to(cluster.data_directory(NODE))
    with running_script(CALLER, tmp_path, XDG_DATA_HOME=data_home) as caller:
        start_calls(caller, 1)
        assert read_line(caller) == "1 1"

        cluster.stop_node(NODE)
        start_calls(caller, 2)
        cluster.start_node_again(NODE)

        assert read_line(caller) == "2 2"
    # None has gone to a temporary node.
    assert cluster.job_count() == 4


@pytest.mark.full
def test_calls_wait_for_a_node_that_is_stopping(
    cluster: Cluster, tmp_path: Path
) -> None:
    node_directory = cluster.data_directory(NODE)
    gate = Gate()
    job_file = node_directory.parent / "job.toml"
    job_file.write_text(f'name = "busy"\n[task.t]\ncommand = ["bash", "-c", "{gate}"]')
    with running_script(CALLER, tmp_path, SWARM_NODE=node_directory) as caller:
        start_calls(caller, 1)
        assert read_line(caller) == "1 1"
        cluster.query("submit", str(job_file))
        wait_until(gate.waiting)
        os.kill(cluster.process_ids(NODE)[0], signal.SIGTERM)
        wait_until(lambda: "draining" in cluster.query("nodes"))

        # A refused job becomes the node's latest, although the node does not know it.
        start_calls(caller, 2)
        show_latest = [*cluster.client_command(), "show", "@last"]
        wait_until(lambda: subprocess.run(show_latest, capture_output=True).returncode)
        gate.release_waiting()
        cluster.wait_for_exit(NODE)
        cluster.start_node_again(NODE)

        assert read_line(caller) == "2 2"


def test_submission_whose_response_is_lost_creates_one_job(
    cluster: Cluster, scratch_directory: Path, tmp_path: Path
) -> None:
    script = "print(*swarm.map(abs, [-1, -2]))"
    with (
        holding_proxy(cluster, scratch_directory) as proxy,
        running_script(script, tmp_path, SWARM_NODE=proxy.directory) as caller,
    ):
        assert proxy.is_holding.wait(DEADLINE_SECONDS)
        cluster.stop_node(NODE)
        proxy.drop_connection()
        cluster.start_node_again(NODE)

        assert read_line(caller) == "1 2"
    assert len(cluster.jobs()) == 1


@pytest.mark.variants_in_full
@pytest.mark.parametrize(
    "call",
    [
        "swarm.map(time.sleep, [600])",
        "swarm.map(time.sleep, [600], detach=True)",
        "swarm.Executor().submit(time.sleep, 600).result()",
    ],
)
def test_ctrl_c_before_the_response_cancels_the_job(
    cluster: Cluster, scratch_directory: Path, tmp_path: Path, call: str
) -> None:
    script = f"import time; {call}"
    with (
        holding_proxy(cluster, scratch_directory) as proxy,
        running_script(script, tmp_path, SWARM_NODE=proxy.directory) as caller,
    ):
        assert proxy.is_holding.wait(DEADLINE_SECONDS)
        caller.send_signal(signal.SIGINT)

        assert caller.wait(DEADLINE_SECONDS) == -signal.SIGINT
    [job] = cluster.jobs()
    assert job["state"] in ("stopping", "cancelled")
