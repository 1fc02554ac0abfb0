"""Jobs run on a swarm of one x86-64 node and one emulated Arm node."""

import contextlib
import json
import os
import pathlib
import re
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator

import pytest

from tests.environments import arm_machine
from tests.harness.oci_layout import OciLayout, layer, program_layer
from tests.harness.paths import REPOSITORY
from tests.harness.prerequisites import require_installed

pytestmark = [pytest.mark.trial, pytest.mark.xdist_group("arm")]

EXAMPLES = REPOSITORY / "examples"
# Emulation is about twenty times slower than the host.
TIMEOUT_SECONDS = 900


class Client:
    """Runs `swarm` against the x86-64 node, in a project directory."""

    def __init__(self, binary: pathlib.Path, work: pathlib.Path):
        self.command = [binary, "--node", work / "desk"]
        self.directory = work / "project"
        self.directory.mkdir()

    def run(
        self, *arguments: object, exit_code: int = 0
    ) -> subprocess.CompletedProcess[str]:
        """Run a command that must end with `exit_code`."""
        result = subprocess.run(
            [*self.command, *map(str, arguments)],
            cwd=self.directory,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_SECONDS,
        )
        assert result.returncode == exit_code, result
        return result

    def live_architectures(self) -> list[str]:
        nodes = json.loads(self.run("nodes", "-o", "json").stdout)["items"]
        return sorted(node["arch"] for node in nodes if node["state"] == "alive")


@pytest.fixture(scope="module")
def package(pytestconfig: pytest.Config) -> pathlib.Path:
    return pytestconfig.getoption("arm_deb") or pytest.skip("needs --arm-deb=FILE")


@pytest.fixture(scope="module")
def debian_root(package: pathlib.Path) -> pathlib.Path:
    require_installed("Arm trial", ["cc", "cpio", "mmdebstrap", "qemu-system-aarch64"])
    return arm_machine.debian_root()


@pytest.fixture(scope="module")
def client(swarm_binary, package, debian_root, tmp_path_factory) -> Iterator[Client]:
    """A client of `desk`, whose swarm `pi` has joined. pytest keeps the logs of both."""
    work = tmp_path_factory.mktemp("arm")
    client = Client(swarm_binary, work)
    log = work / "desk.log"
    start = [swarm_binary, "start", "--data", work / "desk", "--listen", "127.0.0.1:0"]
    start += ["--name", "desk", "--slots", "1"]
    print(f"the logs of the nodes are in {work}")
    with contextlib.ExitStack() as stack:
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        patch.setenv("XDG_CACHE_HOME", str(work / "cache"))
        patch.setenv("XDG_STATE_HOME", str(work / "state"))
        output = stack.enter_context(log.open("w"))
        desk = stack.enter_context(
            subprocess.Popen(start, stdout=output, stderr=output)
        )
        stack.callback(desk.kill)
        wait_until("desk is ready", lambda: "ready\n" in log.read_text(), desk)

        invitation = client.run("invite", "-o", "id").stdout.strip()
        invitation = invitation.replace("127.0.0.1", arm_machine.HOST_ADDRESS)
        pi = stack.enter_context(
            arm_machine.running_machine(
                debian_root,
                package,
                f"swarm start --name pi --slots 1 --bootstrap {invitation}",
                work,
            )
        )
        both = ["aarch64", "x86_64"]
        wait_until("pi has joined", lambda: client.live_architectures() == both, pi)
        assert re.search(r"KernelPageSize: +16 kB", (work / "pi.log").read_text())
        yield client


@pytest.mark.parametrize("example", ["fractal", "pi"])
def test_modules_give_the_same_bytes_on_both(client: Client, example: str) -> None:
    on_x86 = run_example(client, example, "x86_64")

    assert run_example(client, example, "aarch64") == on_x86
    if example == "pi":
        assert run_example(client, example, "aarch64", last_stage="x86_64") == on_x86


def test_each_node_runs_its_variant_of_an_image(
    client: Client, debian_root: pathlib.Path, tmp_path: pathlib.Path
) -> None:
    arm_programs = {
        "bin/busybox": (debian_root / "usr/bin/busybox").read_bytes(),
        **{f"bin/{it}": pathlib.PurePath("busybox") for it in ["sh", "cat", "uname"]},
    }
    image = OciLayout(tmp_path / "image")
    image.add([program_layer("sh", "cat", "uname"), layer({"variant": "amd64"})])
    image.add([layer(arm_programs), layer({"variant": "arm64"})], architecture="arm64")
    command = "echo $(uname -m) $(cat /variant)"
    output = client.run("run", "--image", image.directory, "--on-all", command).stdout
    assert "aarch64 arm64" in output and "x86_64 amd64" in output, output


def test_shipped_x86_program_leaves_arm_out(client: Client) -> None:
    source = EXAMPLES / "repeats/longest-repeat.c"
    subprocess.run(["cc", "-o", client.directory / "repeat", source], check=True)
    texts = [f"{number}.txt" for number in range(8)]
    for name in texts:
        (client.directory / name).write_text("abcd, abcd")
    result = client.run("run", "./repeat", ":::", *texts)
    assert result.stdout == "4 bytes: abcd\n" * len(texts), result
    assert re.search(r"\bpi\b.*aarch64", result.stderr), result


def test_native_command_runs_in_the_sandbox_on_arm(client: Client) -> None:
    """Arm's own programs run under the seccomp filter, which is specific to the architecture."""
    command = "uname -m; busybox grep Seccomp: /proc/self/status; echo {} > from-{}.txt"
    options = ["--ship", "never", "--where", "arch = aarch64"]
    output = client.run("run", *options, command, ":::", "arm").stdout
    assert output.split() == ["aarch64", "Seccomp:", "2"], output
    assert (client.directory / "from-arm.txt").read_text() == "arm\n"


def test_tracer_on_arm_notices_what_a_task_misses(client: Client) -> None:
    (client.directory / ".hidden").mkdir()
    (client.directory / ".hidden/notes").write_text("found\n")
    run = ["run", "--ship", "never", "--where", "arch = aarch64", "--once"]
    assert client.run(*run, "cat $(printf .hid)den/*").stdout == "found\n"

    # A placeholder would reveal that much, but only the tracer sees a test for a process.
    result = client.run(*run, f"kill -0 {os.getpid()} || true", exit_code=3)
    assert "which runs on this machine" in result.stderr


def test_tutorial_runs_on_arm(package, debian_root, tmp_path) -> None:
    pages = ["first-result.md", "second-machine.md", "pipeline.md"]
    check = f"cd /opt/docs/tutorial; ../site/check-commands /usr/bin/swarm {' '.join(pages)}"
    with arm_machine.running_machine(debian_root, package, check, tmp_path) as machine:
        machine.wait(TIMEOUT_SECONDS)

    console = (tmp_path / "pi.log").read_text()
    assert all(f"{page}: ok" in console for page in pages), console


def run_example(
    client: Client, example: str, architecture: str, last_stage: str | None = None
) -> dict[str, bytes]:
    """Run an example on one architecture, and return its files and its standard output."""
    directory = client.directory.parent / f"{example}-{architecture}-{last_stage}"
    shutil.copytree(EXAMPLES / example, directory)
    job_file = directory / "job.toml"
    # The default seed differs between jobs. The end of the file belongs to its last stage.
    job_file.write_text(
        f"seed = 1\n{job_file.read_text()}"
        f"where = {placement(last_stage or architecture)}\n"
        f"[defaults]\nwhere = {placement(architecture)}\n"
    )
    client.run("submit", job_file, "--wait")
    results = {"stdout": client.run("logs", "@last").stdout.encode()}
    if "outputs" in job_file.read_text():
        downloads = directory / "results"
        client.run("get", "@last", downloads)
        for path in filter(pathlib.Path.is_file, downloads.rglob("*")):
            results[str(path.relative_to(downloads))] = path.read_bytes()
    assert any(results.values())
    return results


def placement(architecture: str) -> str:
    return f'{{ require = ["arch = {architecture}"] }}'


def wait_until(
    description: str, condition: Callable[[], bool], process: subprocess.Popen
) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        assert process.poll() is None, f"a process exited before {description}"
        assert time.monotonic() < deadline, f"timed out waiting until {description}"
        time.sleep(0.5)
