"""In a swarm too large for a full mesh, modules and jobs are found on nodes without a link.

Forty nodes need an optimised binary: pass it with `--swarm`.
"""

import itertools
import json

import pytest

from tests.harness.cluster import NodeOptions, running_cluster
from tests.harness.paths import REPOSITORY

FIRST_NODES = [NodeOptions(name, slots=0) for name in ["anna", "ben", "cleo", "cache"]]
# With the first four, they exceed the 33 nodes of a full mesh.
NEWCOMERS = [NodeOptions(f"new{it}", slots=0) for it in range(36)]
# A node also asks random peers, so a single lookup would often succeed without the DHT.
MODULE_COUNT = 12
# Appending it to a module changes only its hash.
EMPTY_SECTION = b"\0\x02\x01x"
JOB = 'name = "waiting"\n[task.greet]\nwasm = "hello.wasm"\n'


@pytest.mark.trial
def test_job_and_module_are_found(swarm_binary, account, scratch_directory):
    directory = scratch_directory / "nodes"
    with running_cluster(swarm_binary, directory, account, FIRST_NODES) as cluster:
        code = (REPOSITORY / "examples/hello/hello.wasm").read_bytes()
        (directory / "hello.wasm").write_bytes(code)
        (directory / "job.toml").write_text(JOB)
        job = json.loads(cluster.query("submit", "job.toml", "-o", "json"))["job"]
        # No job refers to these modules, so no node makes further copies of them.
        modules = {}
        for number in range(MODULE_COUNT):
            other = code + EMPTY_SECTION * (number + 1)
            (directory / "other.wasm").write_bytes(other)
            module = cluster.query("blob", "put", "other.wasm", "-o", "id").strip()
            cluster.query("blob", "get", module, f"cached{number}", node="cache")
            modules[module] = other

        cluster.add(NEWCOMERS)
        for node in NEWCOMERS:
            shown = cluster.query("show", job, "-o", "json", node=node.name)
            assert json.loads(shown)["name"] == "waiting"

        cluster.destroy_node("anna")
        strangers = [it.name for it in NEWCOMERS if not has_link(cluster, it.name)]
        assert strangers
        askers = itertools.cycle(strangers)
        for module, content in modules.items():
            cluster.query("blob", "get", "--force", module, "found", node=next(askers))
            assert (directory / "found").read_bytes() == content


def has_link(cluster, node):
    """Return whether a node is connected to the one that has cached the module."""
    nodes = json.loads(cluster.query("nodes", "-o", "json", node=node))["items"]
    return any(it["name"] == "cache" and "link" in it for it in nodes)
