"""Snakemake's conformance tests for executor plugins."""

import pytest
from snakemake.common import tests

pytestmark = [pytest.mark.full, pytest.mark.usefixtures("nodes")]


class TestWorkflows(tests.TestWorkflowsLocalStorageBase):
    __test__ = True

    def get_executor(self) -> str:
        return "swarm"

    def get_executor_settings(self) -> None:
        return None
