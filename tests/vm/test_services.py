"""A node under systemd and cgroup v2, and in a Slurm allocation."""

import json
import os
import re
import shlex
import subprocess

import pytest

from tests.harness.paths import REPOSITORY

pytestmark = pytest.mark.trial

# Like many solvers, it reports what it has when it gets SIGTERM. `FINISH` lets it complete.
SOLVER = shlex.quote(
    "#!/bin/bash\ntrap 'echo partial; exit 0' TERM\n"
    "sleep 6000 & wait $!; [ $? = 141 ] && echo complete\n"
)
START_SOLVER = (
    f"echo {SOLVER} > solve; chmod +x solve; swarm -o id run --detach ./solve ::: 1"
)
SOLVERS = "-u {} -fx 'sleep 6000'"
IS_SOLVING = "pgrep " + SOLVERS
FINISH = "pkill -PIPE " + SOLVERS
ALLOCATE = shlex.quote(
    "python3 -I -c 'import time; kept = b\"x\" * ({} << 20); time.sleep(600)'"
)


@pytest.mark.xdist_group("vm-services")
def test_package_and_its_services(vm, package, subtests):
    vm.put(package, "/root/swarm.deb")
    vm.boot(memory_mib=1536)
    assert vm.succeed("root", "stat -fc %T /sys/fs/cgroup") == "cgroup2fs\n"
    vm.succeed(
        "root",
        "dpkg -i swarm.deb; adduser --quiet anna swarm; systemctl enable --now swarm",
    )
    vm.wait_for("anna", "swarm status")
    main_process = "systemctl show --property=MainPID swarm"
    node = vm.succeed("root", main_process)

    with subtests.test("the system service runs commands for its group"):
        assert (
            vm.succeed("anna", "swarm run 'echo {} > out' ::: hello; cat out")
            == "hello\n"
        )
        assert re.search(r"(?m)^commands +ok", vm.run("anna", "swarm doctor").stdout)

    with subtests.test("a memory limit"):
        run = vm.run("anna", f"swarm run --memory 100MiB {ALLOCATE} ::: 300")
        assert run.returncode != 0
        assert "memory" in run.stderr

    with subtests.test("the node survives the OOM killer"):
        vm.succeed("root", "systemctl set-property --runtime swarm MemoryMax=350M")
        run = vm.run("anna", f"swarm run {ALLOCATE} ::: 500")
        events = vm.succeed(
            "root", "cat /sys/fs/cgroup/system.slice/swarm.service/memory.events"
        )
        vm.succeed("root", "systemctl set-property --runtime swarm MemoryMax=infinity")
        assert re.search(r"oom_kill [1-9]", events)
        assert run.returncode != 0
        assert "ran out of resources" in run.stderr
        assert vm.succeed("root", main_process) == node

    vm.succeed("ben", "swarm service install")
    vm.wait_for("ben", "swarm status")
    jobs = {}
    for user, node_user in [("anna", "swarm"), ("ben", "ben")]:
        jobs[user] = vm.succeed(user, START_SOLVER).strip()
        vm.wait_for("root", IS_SOLVING.format(node_user))

    with subtests.test("tasks are in cgroups below their service's"):
        for node_user in ["swarm", "ben"]:
            cgroup = vm.succeed(
                "root", f"cat /proc/$({IS_SOLVING.format(node_user)})/cgroup"
            )
            assert "/swarm.service/" in cgroup

    with subtests.test("tasks run again after a reboot, without a login"):
        vm.reboot()
        for user, node_user in [("anna", "swarm"), ("ben", "ben")]:
            vm.wait_for("root", FINISH.format(node_user))
            assert vm.succeed(user, f"swarm attach {jobs[user]}") == "complete\n"


@pytest.mark.xdist_group("vm-services")
def test_small_machine_and_a_power_cut_after_installing(vm, stripped_binary):
    vm.put(stripped_binary, "/usr/local/bin/swarm")
    vm.boot(memory_mib=512)
    vm.succeed("ben", "swarm service install")
    vm.cut_power()
    vm.boot(memory_mib=512)
    vm.wait_for("ben", "swarm status")

    compress = "swarm run 'head -c 5M /dev/zero | tee {}.raw | gzip > {}.gz' ::: {1..6}"
    vm.succeed(
        "ben", f"{compress}; for n in {{1..6}}; do zcat $n.gz | cmp - $n.raw; done"
    )
    too_large = vm.run("ben", f"swarm run {ALLOCATE} ::: 400")

    assert too_large.returncode != 0
    assert "memory" in too_large.stderr
    assert vm.succeed("ben", "swarm run echo ::: alive") == "alive\n"
    assert (
        vm.succeed("ben", "systemctl --user show --value --property=NRestarts swarm")
        == "0\n"
    )


@pytest.mark.xdist_group("vm-slurm")
def test_slurm_allocation_that_ends_loses_nothing(vm, stripped_binary):
    guide = (REPOSITORY / "docs/guides/slurm.md").read_text()
    invite = re.search(r"\$ (swarm invite .*)", guide)[1]
    script = re.search(r"(?s)```sh\n(.*?)```", guide)[1]
    submit = "sbatch --parsable --nodes=1 --mem=700M allocation"
    vm.put(stripped_binary, "/usr/local/bin/swarm")
    vm.boot(memory_mib=1536)
    vm.succeed("root", "systemctl start munge slurmctld slurmd")
    vm.succeed("anna", "swarm service install --slots 0")
    vm.wait_for("anna", "swarm status")
    vm.succeed("anna", f"{invite}; echo {shlex.quote(script)} > allocation")

    allocation = vm.succeed("anna", submit).strip()
    vm.wait_for("anna", "swarm nodes | grep 'alive.*temporary'")
    finished = vm.succeed(
        "anna", "swarm -o id run --detach 'seq {} > numbers' ::: 50000"
    ).strip()
    vm.succeed("anna", f"swarm wait {finished}")
    solver = vm.succeed("anna", START_SOLVER).strip()
    vm.wait_for("root", IS_SOLVING.format("anna"))
    cgroup = vm.succeed("root", f"cat /proc/$({IS_SOLVING.format('anna')})/cgroup")
    assert f"/job_{allocation}/" in cgroup

    vm.succeed("root", f"scontrol update JobId={allocation} TimeLimit=1")
    vm.wait_for("root", '[ -z "$(squeue --noheader)" ]')
    vm.succeed("anna", submit)
    vm.wait_for("root", FINISH.format("anna"))

    assert vm.succeed("anna", f"swarm attach {solver}") == "complete\n"
    vm.succeed("anna", "scancel --signal=KILL --me")
    vm.succeed("anna", f"swarm attach {finished}; seq 50000 | cmp - numbers")


@pytest.mark.xdist_group("vm-slurm")
def test_added_host_has_a_user_service(vm, stripped_binary, scratch_directory):
    wrapper = scratch_directory / "ssh"
    wrapper.write_text(
        f'#!/bin/sh\nexec /usr/bin/ssh {shlex.join(vm.ssh_options)} "$@"\n'
    )
    wrapper.chmod(0o755)
    environment = {
        "HOME": str(scratch_directory),
        "PATH": f"{scratch_directory}:{os.defpath}",
    }

    def swarm(*words):
        run = subprocess.run(
            [stripped_binary, *words],
            env=environment,
            cwd=scratch_directory,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=600,
        )
        assert run.returncode == 0, run.stdout + run.stderr
        return run.stdout

    def is_connected():
        nodes = json.loads(swarm("nodes", "-o", "json"))["items"]
        return any(it["state"] == "alive" and it.get("link") for it in nodes)

    vm.boot(memory_mib=1024)
    try:
        added = swarm("add", "--sudo", "anna@vm")
        assert "runs commands" in added
        assert "reboot" not in added

        vm.reboot()
        vm.wait_until("its node is back", is_connected, poll_seconds=2)
        node = "/proc/$(pgrep -u anna -f 'swarm [s]tart')"
        assert vm.succeed("root", f"cat {node}/attr/current").startswith("swarm-added")
        assert vm.succeed("root", f"stat -Lc %U {node}/exe") == "root\n"
        assert "swarm-vm.service" in vm.succeed("root", f"cat {node}/cgroup")
        assert "unchanged" in swarm("add", "anna@vm")

        swarm("remove", "anna@vm", "--uninstall")
        assert (
            vm.succeed(
                "root",
                "find ~anna /var/lib/systemd/linger -name '*swarm*' -o -type f -name anna",
            )
            == ""
        )
    finally:
        subprocess.run([stripped_binary, "stop"], env=environment)
