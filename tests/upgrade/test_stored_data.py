"""This build finds everything that a release has stored. `write_fixture` says what that is."""

import contextlib
import json
import os
import shutil
import subprocess

import pytest

from tests.harness.cluster import Cluster
from tests.harness.fixture import HOME
from tests.harness.machine import UserMachine
from tests.harness.paths import public_directory
from tests.upgrade.write_fixture import (
    AWAITED_LABEL,
    CHANGED_FILES,
    FIXTURES,
    NODE,
    ORIGINAL_FILES,
    PINNED_CONTENT,
    REMOVED_NODE,
)

RELEASES = ["0.2.0", "0.3.0"]


@pytest.fixture(scope="module", params=RELEASES)
def unpacked(request, account, work_root):
    """The files of a release's archive, which belong to the account."""
    with public_directory(work_root) as directory:
        # Python's `tarfile` would round the modification times.
        archive = FIXTURES / f"{request.param}.tar.xz"
        subprocess.run(["tar", "-xpf", archive, "-C", directory], check=True)
        owner = f"{account.uid}:{account.gid}"
        subprocess.run(["chown", "-hR", owner, directory], check=True)
        # The client deletes its old records, and the fixture must not age.
        state = directory / "home/.local/state/swarm"
        for pattern in ["*/*", "trash/*/last-use", "trash/*/undo.log"]:
            for path in state.glob(pattern):
                os.utime(path)
        yield directory


@pytest.fixture(scope="module")
def ids(unpacked):
    return json.loads((unpacked / "ids.json").read_text())


@pytest.fixture(scope="module")
def cluster(unpacked, swarm_binary, account):
    cluster = Cluster(swarm_binary, unpacked / "nodes", account)
    (unpacked / "node").rename(cluster.data_directory(NODE.name))
    try:
        cluster.start([NODE])
        yield cluster
    finally:
        cluster.stop()


@pytest.fixture(scope="module")
def machine(unpacked, cluster, swarm_binary, account):
    node_directory = cluster.data_directory(NODE.name)
    machine = UserMachine(unpacked / "user", account, swarm_binary, node_directory)
    shutil.rmtree(machine.path(HOME))
    (unpacked / "home").rename(machine.path(HOME))
    with contextlib.closing(machine):
        yield machine


def test_node_has_its_identity_and_its_roster(cluster, ids):
    status = json.loads(cluster.query("status", "-o", "json"))
    # Only the roster can complete the id of a node that was removed.
    removal = cluster.query("remove", ids[REMOVED_NODE.name][:8], "-o", "json")

    assert status["node"] == ids[NODE.name]
    assert (status["open"], status["role"]) == (False, "trusted")
    assert ids[REMOVED_NODE.name] in removal


def test_published_module_runs(machine):
    assert "ello" in machine.succeed("swarm module run fixture.hello@1.2.3").stdout


def test_pinned_blob_outlasts_a_collection(machine, ids):
    machine.succeed("swarm blob gc --grace 1s")
    machine.succeed(f"swarm blob get {ids['blob']} fetched")

    assert machine.read("fetched") == PINNED_CONTENT


def test_finished_job_has_its_output_and_files(machine, ids):
    printed = machine.succeed(f"swarm logs {ids['finished']}").stdout
    machine.succeed(f"swarm get {ids['finished']} --to results")

    assert printed == "printed a\nprinted b\n"
    assert sorted(machine.files("results").values()) == ["wrote a\n", "wrote b\n"]


def test_unfinished_job_keeps_its_progress_and_finishes(cluster, machine, ids):
    def progress():
        job = json.loads(cluster.query("show", ids["unfinished"], "-o", "json"))
        return job["state"], job["done"]

    assert progress() == ("running", 1)
    machine.succeed(f"swarm label {AWAITED_LABEL}; swarm wait {ids['unfinished']}")
    assert progress() == ("done", 2)


def test_detached_run_is_delivered_in_place(machine, ids):
    # From another directory, to which anybody but the submitter would get the files.
    run = machine.succeed(f"swarm attach {ids['detached']}")

    assert run.stdout == "A\nB\n"
    assert machine.files("../detached") == {
        "a": "a\n",
        "a.out": "A\n",
        "b": "b\n",
        "b.out": "B\n",
    }


def test_originals_come_back_from_the_trash(machine):
    """Copies have other inodes, so the files count as edited, and no move is reversed."""
    assert machine.files("../undone") == CHANGED_FILES

    run = machine.run("cd ../undone; swarm undo --force")

    files = machine.files("../undone")
    for name in ["replaced", "removed"]:
        assert files[name] == ORIGINAL_FILES[name], str(run)
