"""Each test has a network of its own."""

import contextlib
import os

import pytest

from tests.harness.prerequisites import require_installed, skip_missing
from tests.hosts.network import ADMINISTRATOR_PATH, LAPTOP, SSHD, Network


@pytest.fixture
def network(swarm_binary, account, scratch_directory):
    """A network without hosts."""
    name = "tests with ssh hosts"
    programs = [SSHD, "ssh", "ssh-keygen", "ip", "nft", "openssl"]
    require_installed(name, programs, search_path=ADMINISTRATOR_PATH)
    if os.geteuid() != 0:
        skip_missing(name, "creating hosts needs root")
    with contextlib.closing(Network(scratch_directory, account, swarm_binary)) as it:
        yield it


@pytest.fixture
def laptop(network):
    """The host on which swarm is installed. It runs no node yet."""
    return network.add(LAPTOP, has_swarm=True)
