from collections.abc import Iterator
from pathlib import Path

import pytest

import swarm
from tests.harness.cluster import Account


@pytest.fixture(scope="package")
def nodes(swarm_binary: Path, account: Account) -> Iterator[None]:
    with swarm.local(slots=2):
        yield
