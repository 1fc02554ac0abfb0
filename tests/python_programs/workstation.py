"""The machine of a Python programmer, whose files and packages the nodes cannot see."""

import contextlib
import pathlib
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator

from tests.harness.cluster import Account, Cluster
from tests.harness.fixture import HOME, ROOTS, is_scratch_directory
from tests.harness.machine import PROJECT, UserMachine
from tests.harness.runner import CLOCK_TOLERANCE_NS
from tests.harness.tree import Tree, read_tree

# Where programs see their virtual environment.
VENV = f"{HOME}/.venv"
# Generous, because a loaded machine is slow to ship NumPy.
TIMEOUT_SECONDS = 240


class Workstation(UserMachine):
    """A user's machine with an activated virtual environment."""

    timeout_seconds = TIMEOUT_SECONDS

    def __init__(
        self,
        root: pathlib.Path,
        account: Account,
        cluster: Cluster,
        environment: pathlib.Path,
        layers: pathlib.Path,
    ):
        """Keep the files in `root`, and the cache of packed software in `layers`."""
        self._virtual_environment = environment
        self._started_ns = time.time_ns() - CLOCK_TOLERANCE_NS
        self._layers = layers
        binary, _, node_directory = map(pathlib.Path, cluster.client_command())
        super().__init__(root, account, binary, node_directory)
        for mount_point in [VENV, f"{HOME}/.cache"]:
            self.make_directory(mount_point)

    def snapshot(self) -> Tree:
        """Return the user's files, without caches."""
        run_ns = range(self._started_ns, time.time_ns() + CLOCK_TOLERANCE_NS)
        tree: Tree = {}
        for top in ROOTS:
            tree |= read_tree(
                str(self._root), top, run_ns=run_ns, is_ignored=is_scratch_directory
            )
        return tree

    def start_with_pipes(self, *words: str) -> subprocess.Popen[str]:
        """Start a program in `PROJECT`, with pipes as its standard input and output.

        It has a PID namespace, so killing it also ends its children.
        """
        return subprocess.Popen(
            [
                *("bwrap", *self.namespace_options(), "--chdir", PROJECT),
                *("--unshare-pid", "--proc", "/proc"),
                *self._account.command_prefix(),
                *words,
            ],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env=self._environment(),
            text=True,
        )

    def namespace_options(self) -> list[str]:
        """Return the options with which bubblewrap shows this machine to a command."""
        return [
            *super().namespace_options(),
            *("--ro-bind", str(self._virtual_environment), VENV),
            *("--bind", str(self._layers), f"{HOME}/.cache"),
        ]

    def _environment(self) -> dict[str, str]:
        variables = super()._environment()
        return {
            **variables,
            "PATH": f"{VENV}/bin:{variables['PATH']}",
            "VIRTUAL_ENV": VENV,
            # OpenBLAS's idle threads would spin after each import of NumPy.
            "OPENBLAS_NUM_THREADS": "1",
        }


class Workstations:
    """Creates empty workstations that use one swarm.

    They share the user's cache directory, so each package is packed only once.
    """

    def __init__(
        self,
        directory: pathlib.Path,
        account: Account,
        cluster: Cluster,
        environment: pathlib.Path,
    ):
        """Keep all files in `directory`, which must not exist yet."""
        self._virtual_environment = environment
        self._directory = account.make_directory(directory)
        self._layers = account.make_directory(directory / "cache")
        self._account = account
        self._cluster = cluster

    @contextlib.contextmanager
    def create(self) -> Iterator[Workstation]:
        """Yield a new workstation, and remove it afterwards.

        Raises:
            ClusterError: If a node has exited.
        """
        self._cluster.check_alive()
        root = pathlib.Path(tempfile.mkdtemp(dir=self._directory))
        workstation = Workstation(
            root, self._account, self._cluster, self._virtual_environment, self._layers
        )
        try:
            yield workstation
        finally:
            workstation.close()
            shutil.rmtree(root, ignore_errors=True)
