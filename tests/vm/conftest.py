"""Each test gets a fresh copy of the machine."""

import os
import subprocess

import pytest

from tests.harness.paths import REPOSITORY
from tests.harness.prerequisites import require_installed
from tests.vm.machine import IMAGE_DIRECTORY, VirtualMachine


@pytest.fixture(scope="session")
def stripped_binary(swarm_binary, work_root):
    """The binary without symbols, which an emulated machine copies slowly."""
    stripped = work_root / "stripped/swarm"
    stripped.parent.mkdir()
    subprocess.run(["strip", "-o", stripped, swarm_binary], check=True)
    return stripped


@pytest.fixture(scope="session")
def package(stripped_binary):
    """The Debian package, uncompressed."""
    directory = stripped_binary.parent
    environment = os.environ | {"DPKG_DEB_COMPRESSOR_TYPE": "none"}
    build = [REPOSITORY / "packaging/deb", stripped_binary, directory]
    subprocess.run(build, check=True, env=environment)
    return next(directory.glob("*.deb"))


@pytest.fixture
def vm(scratch_directory):
    """A machine without swarm that is switched off."""
    needed = ["qemu-system-x86_64", "debugfs", "ssh", f"{IMAGE_DIRECTORY}/disk"]
    require_installed(
        "tests in a virtual machine", needed, search_path=os.environ["PATH"]
    )
    machine = VirtualMachine(scratch_directory)
    yield machine
    machine.cut_power()
