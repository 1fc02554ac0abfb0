"""In a swarm too large for a full mesh, modules and jobs are found on nodes without a link."""

import json

import pytest

from tests.harness.cluster import NodeOptions, running_cluster
from tests.harness.paths import REPOSITORY

# With the first four, they exceed the 33 nodes of a full mesh.
NEWCOMERS = [NodeOptions(f"new{it}", slots=0) for it in range(36)]
FIRST_NODES = [
    *(NodeOptions(f"old{it}", slots=0) for it in range(3)),
    NodeOptions("worker", slots=1, is_temporary=True),
]
JOB = """
name = "{name}"
[task.greet]
wasm = "{module}"
where.require = ["{constraint}"]
"""


@pytest.mark.trial
def test_job_and_module_are_found(swarm_binary, account, scratch_directory):
    directory = scratch_directory / "nodes"
    with running_cluster(swarm_binary, directory, account, FIRST_NODES) as cluster:

        def submit(name, module, constraint, *flags):
            text = JOB.format(name=name, module=module, constraint=constraint)
            (directory / "job.toml").write_text(text)
            reply = cluster.query("submit", "job.toml", "-o", "json", *flags)
            return json.loads(reply)["job"]

        example = REPOSITORY / "examples/hello/hello.wasm"
        code = example.read_bytes()
        (directory / "hello.wasm").write_bytes(code)
        module = cluster.query("blob", "put", "hello.wasm", "-o", "id").strip()
        submit("cached", "hello.wasm", "node = worker", "--wait")
        (directory / "other.wasm").write_bytes(code + b"\0\x02\x01x")
        waiting = submit("waiting", "other.wasm", "label.zone = nowhere")

        cluster.add(NEWCOMERS)
        for node in NEWCOMERS:
            shown = cluster.query("show", waiting, "-o", "json", node=node.name)
            assert json.loads(shown)["name"] == "waiting"

        for name in cluster.running_nodes:
            has_module = module in cluster.query("blob", "ls", "-o", "id", node=name)
            if has_module and name != "worker":
                cluster.destroy_node(name)
        stranger = next(
            it for it in cluster.running_nodes[::-1] if not is_linked(cluster, it)
        )
        cluster.query("blob", "get", module, "found.wasm", node=stranger)
        assert (directory / "found.wasm").read_bytes() == code


def is_linked(cluster, node):
    """Return whether a node is connected to the worker."""
    nodes = json.loads(cluster.query("nodes", "-o", "json", node=node))["items"]
    return any(it["name"] == "worker" and "link" in it for it in nodes)
