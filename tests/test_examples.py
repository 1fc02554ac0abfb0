"""The examples in `examples/` work."""

import pytest

from tests.harness.paths import REPOSITORY
from tests.harness.prerequisites import require_installed, run_check


@pytest.mark.usefixtures("account")
@pytest.mark.full
def test_demo(swarm_binary, tmp_path):
    require_installed("demo", ["cc"])
    run_check(REPOSITORY / "examples/demo.sh", swarm_binary, cwd=tmp_path)

    [picture] = tmp_path.glob("swarm-demo/**/poster.png")
    assert picture.read_bytes().startswith(b"\x89PNG")


def test_committed_modules_match_their_sources():
    run_check("make", "--no-print-directory", "-C", "examples", "check")
