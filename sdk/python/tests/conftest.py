import os
from collections.abc import Iterator

import pytest
from support import SLOTS

import swarm


@pytest.fixture(scope="session", autouse=True)
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Start the swarm that most tests share, and work in an empty directory."""
    os.chdir(tmp_path_factory.mktemp("work"))
    with swarm.local(nodes=SLOTS, disk="2GiB"):
        yield
