"""Three unlike machines, whose files are removed after each test."""

import secrets

import pytest

from tests.harness.machines import (
    DEBIAN_MACHINES,
    MachineOptions,
    find_missing_prerequisite,
    running_machines,
)
from tests.harness.prerequisites import skip_missing

# For one command. Less than trials allow, because scenarios ship little.
TIMEOUT_SECONDS = 180

# What only anna has installed.
ANNAS_FILES = {
    "bin/large": f"#!/bin/sh\necho $1\nexit\n{secrets.token_hex(1 << 20)}\n",
    "bin/render": '#!/bin/sh\necho "rendered $1"\n',
    "bin/shout": "#!/bin/sh\ntr a-z A-Z\n",
    "share/palettes/default": "green\n",
}
COMMON_MACHINES = (
    MachineOptions("anna", has=ANNAS_FILES),
    MachineOptions("ben", lacks=["bin/python3*", "lib/python3*", "local/bin/python3*"]),
    MachineOptions("cleo"),
)


@pytest.fixture(scope="package")
def start_machines(swarm_binary, account):
    """A function like `running_machines`, which skips the test if they cannot run here."""

    def start(options):
        if reason := find_missing_prerequisite(options):
            skip_missing("environments", reason)
        return running_machines(swarm_binary, options)

    return start


@pytest.fixture(scope="package")
def common_machines(start_machines):
    with start_machines(COMMON_MACHINES) as machines:
        yield machines


@pytest.fixture(scope="class")
def class_machines(request, start_machines):
    """The class's `machine_options` if it has that attribute, or else the common ones."""
    if not hasattr(request.cls, "machine_options"):
        yield request.getfixturevalue("common_machines")
        return
    with start_machines(request.cls.machine_options) as machines:
        yield machines


@pytest.fixture
def machines(class_machines):
    """The machines, with empty home directories and no running job."""
    for name in class_machines.names:
        class_machines[name].timeout_seconds = TIMEOUT_SECONDS
    yield class_machines
    class_machines.reset()
    class_machines.cluster.check_alive()
    class_machines.cluster.cancel_jobs()


@pytest.fixture
def machine(machines):
    """The machine of the user who submits jobs."""
    return machines["anna"]


@pytest.fixture
def cluster(machines):
    return machines.cluster


@pytest.fixture(scope="module")
def debian_machines(start_machines):
    """The host, and two minimal Debian systems."""
    with start_machines(DEBIAN_MACHINES) as machines:
        yield machines
