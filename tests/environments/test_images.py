"""A job runs in a container image on every machine, without Docker."""

import base64
import json
import pathlib
import subprocess
import tarfile

import pytest

from tests.environments.support import assert_prints_everywhere, require_programs
from tests.harness.fixture import HOME
from tests.harness.machine import assert_failed
from tests.harness.oci_layout import (
    FOREIGN_ARCHITECTURE,
    OciLayout,
    layer,
    program_layer,
)
from tests.harness.servers import PASSWORD, USER, LoopbackServers

BASH_PROGRAMS = ("bash", "sh", "cat", "sleep", "env", "find")
SIMULATOR = layer({"opt/sim/simulate": '#!/bin/sh\necho "$MODEL $1"\n'})
VARIABLES = ("PATH=/opt/sim:/bin", "MODEL=ocean")


class TestImages:
    @pytest.mark.full
    def test_index_in_a_registry_needs_a_login_and_runs_everywhere(
        self, machine, machines, request
    ):
        require_programs("docker-registry", "openssl", "skopeo")
        servers = LoopbackServers()
        request.addfinalizer(servers.close)
        registry = servers.start_registry()
        image = f"docker://{registry}/lab/sim:2"
        login = f"{USER}:{PASSWORD}"
        options = ["--all", "--dest-tls-verify=false", f"--dest-creds={login}"]
        copy_image(simulator(machine), image, *options)
        certificate = servers.certificate.read_text()
        machine.write({f"{HOME}/.docker/certs.d/{registry}/ca.crt": certificate})

        anonymous = machine.run(f"swarm run --image {image} simulate ::: 1")
        assert_failed(anonymous, f"docker login {registry}")

        auths = {registry: {"auth": base64.b64encode(login.encode()).decode()}}
        machine.write({f"{HOME}/.docker/config.json": json.dumps({"auths": auths})})
        assert_prints_everywhere(machines, f"--image {image} simulate 1", "ocean 1\n")

    def test_saved_image_runs_in_a_job_file(self, machine):
        require_programs("skopeo")
        saved = machine.path("sim.tar")
        copy_image(simulator(machine), f"docker-archive:{saved}:sim:2")
        task = 'image = "sim.tar"\ncommand = ["simulate", "2"]\n'
        machine.write({"job.toml": f'name = "sim"\n[task.sim]\n{task}'})

        machine.succeed("swarm submit job.toml --wait")

        assert machine.succeed("swarm logs @last").stdout == "ocean 2\n"

    def test_task_sees_the_merged_layers_and_the_workspace_but_not_the_node(
        self, machine
    ):
        lower = layer({"data/old": "", "data/kept": "", "cache/old": ""})
        upper = layer({"data/.wh.old": "", "cache/.wh..wh..opq": "", "cache/new": ""})
        empty_layout(machine).add([program_layer(*BASH_PROGRAMS), lower, upper])
        machine.write({"in.txt": "input\n"})
        line = "cat {} > out.txt; echo /data/* /cache/*; ! type render 2>/dev/null"

        run = machine.succeed(f"swarm run --image /srv/image '{line}' ::: in.txt")

        assert run.stdout == "/data/kept /cache/new\n", str(run)
        assert machine.read("out.txt") == "input\n"

    def test_root_file_system_without_bash_runs_lines_with_sh(self, machine, machines):
        machine.path("/srv/root.tar").write_bytes(program_layer("sh"))

        run = assert_prints_everywhere(
            machines, "--image /srv/root.tar echo hi", "hi\n"
        )

        assert "`sh`" in run.stderr, str(run)

    def test_image_for_another_architecture_is_refused(self, machine):
        empty_layout(machine).add([SIMULATOR], architecture=FOREIGN_ARCHITECTURE)

        run = machine.run("swarm run --image /srv/image --once simulate")

        assert_failed(run, FOREIGN_ARCHITECTURE)


class TestHostileImages:
    def test_damaged_escaping_and_exploding_layers_are_refused_before_any_job(
        self, machine, cluster
    ):
        base = program_layer(*BASH_PROGRAMS)
        damaged = empty_layout(machine, "damaged").add([base, layer({"damaged": ""})])
        damaged.blob_path(layer({"damaged": ""})).write_bytes(SIMULATOR)
        empty_layout(machine, "escaping").add([base, layer({"../../escaped": ""})])
        bomb = tarfile.TarInfo("zeros")
        bomb.size = 1 << 40
        empty_layout(machine, "exploding").add([base, bomb.tobuf()])
        jobs = len(cluster.jobs())

        for name, cause in [
            ("damaged", "does not match its digest"),
            ("escaping", "leads out of the image"),
            ("exploding", "exceeds the limit"),
        ]:
            run = machine.run(f"swarm run --image /srv/{name} --once true")
            assert_failed(run, cause)
        assert len(cluster.jobs()) == jobs

    def test_links_at_mount_points_touch_nothing_on_the_nodes(self, machine, machines):
        # bubblewrap shows the node's root at `/oldroot` while it creates mount points.
        names = ["home", "tmp", "run", "proc", "etc", "srv"]
        links = {it: pathlib.PurePath(f"/oldroot/var/tmp/trap/{it}") for it in names}
        links["through"] = pathlib.PurePath("/var/tmp/trap")
        layers = [layer(links), layer({"through/planted": ""})]
        empty_layout(machine).add([program_layer(*BASH_PROGRAMS), *layers])
        for name in machines.names:
            machines[name].make_directory("/var/tmp/trap")

        assert_prints_everywhere(machines, "--image /srv/image echo safe", "safe\n")

        for name in machines.names:
            trap = machines[name].path("/var/tmp/trap")
            assert list(trap.iterdir()) == [], name


def empty_layout(machine, name="image"):
    """Return an empty layout in the user's `/srv`."""
    return OciLayout(machine.path(f"/srv/{name}"))


def simulator(machine):
    """Return `/srv/image`, whose first architecture is one that no machine has."""
    layout = empty_layout(machine).add([SIMULATOR], architecture=FOREIGN_ARCHITECTURE)
    layers = [program_layer(*BASH_PROGRAMS), SIMULATOR]
    return layout.add(layers, variables=VARIABLES)


def copy_image(layout, *arguments):
    """Run `skopeo copy` with a layout as the source."""
    source = f"oci:{layout.directory}"
    command = ["skopeo", "--insecure-policy", "copy", "-q", source, *arguments]
    subprocess.run(command, check=True)
