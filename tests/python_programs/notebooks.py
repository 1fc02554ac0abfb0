"""Two notebooks that execute the same cells, one with loky and one with the swarm."""

import contextlib
import json
import pathlib
import select
import subprocess

from tests.harness.machine import PROJECT
from tests.harness.verdict import diff_bytes, diff_trees
from tests.python_programs.workstation import TIMEOUT_SECONDS, Workstation, Workstations

KERNEL_SOURCE = pathlib.Path(__file__).with_name("kernel.py").read_text()

# Each defines `ProcessPoolExecutor`, `WORKERS`, `POOL_MODULE`, `submit` and `parallel_map`.
LOKY_BACKEND = """\
from loky import ProcessPoolExecutor

WORKERS = 1
POOL_MODULE = "multiprocessing"

def submit(function, *args):
    future = pool.submit(function, *args)
    # loky pickles on another thread. Waiting gives the result for the arguments as submitted.
    future.exception()
    return future

def parallel_map(interface, function, *iterables):
    return list(pool.map(function, *iterables))
"""
SWARM_BACKEND = """\
import swarm
from swarm import Executor as ProcessPoolExecutor

WORKERS = None
POOL_MODULE = "swarm"

def submit(function, *args):
    return pool.submit(function, *args)

def parallel_map(interface, function, *iterables):
    if interface == "joblib":
        import joblib
        with joblib.parallel_config("swarm"):
            calls = (joblib.delayed(function)(*args) for args in zip(*iterables))
            return joblib.Parallel(-1, batch_size=1)(calls)
    return list({"swarm.map": swarm.map, "pool.map": pool.map}[interface](function, *iterables))
"""


class DifferenceError(AssertionError):
    """The two notebooks disagree, or one of them failed."""


class Notebook:
    """A running kernel on a workstation."""

    def __init__(self, workstation: Workstation, backend: str):
        """Start the kernel, and send it the cell that selects the backend."""
        # Bytecode would hide an edit that keeps a module's size and second. Unlike -B, the
        # variable also reaches loky's workers.
        self._process = workstation.start_with_pipes(
            "env", "PYTHONDONTWRITEBYTECODE=1", "python", "-c", KERNEL_SOURCE
        )
        self.send(backend)

    def send(self, cell: str) -> None:
        """Begin to execute a cell."""
        print(json.dumps(cell), file=self._process.stdin, flush=True)

    def receive(self) -> str:
        """Wait for the cell, and return what it printed.

        Raises:
            DifferenceError: If it raised an exception or did not finish.
        """
        is_ready, _, _ = select.select([self._process.stdout], [], [], TIMEOUT_SECONDS)
        if not is_ready:
            raise DifferenceError(f"a cell took more than {TIMEOUT_SECONDS} s")
        if not (line := self._process.stdout.readline()):
            raise DifferenceError("a kernel exited")
        reply = json.loads(line)
        if reply["error"]:
            raise DifferenceError(f"a cell failed:\n{reply['error']}")
        return reply["output"]

    def close(self) -> None:
        """Let the kernel exit, and kill it if it does not."""
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.communicate(timeout=TIMEOUT_SECONDS)
        self._process.kill()
        self._process.wait()


class NotebookPair(contextlib.ExitStack):
    """The notebooks with their workstations.

    Attributes:
        cells: What both have executed, since the list was last cleared.
    """

    def __init__(self, workstations: Workstations, *, validate: bool):
        """Create the workstations. With `validate`, both notebooks will use loky."""
        super().__init__()
        self.cells: list[str] = []
        self._workstations = [
            self.enter_context(workstations.create()) for _ in range(2)
        ]
        self._backends = [LOKY_BACKEND, LOKY_BACKEND if validate else SWARM_BACKEND]
        self._notebooks: list[Notebook] = []
        self.callback(self._close_notebooks)

    def restart(self) -> None:
        """Start new Python processes, which keep only the files."""
        self._close_notebooks()
        self.cells.append("# Python is restarted here.")
        self._notebooks = list(map(Notebook, self._workstations, self._backends))
        for notebook in self._notebooks:
            notebook.receive()

    def execute(self, cell: str) -> None:
        """Execute a cell in both notebooks at once.

        Raises:
            DifferenceError: If it fails in one, or its output differs.
        """
        self.cells.append(cell)
        for notebook in self._notebooks:
            notebook.send(cell)
        expected, actual = (notebook.receive().encode() for notebook in self._notebooks)
        if expected != actual:
            raise DifferenceError(
                "\n".join(["silent difference:", *diff_bytes(expected, actual)])
            )

    def compare_files(self) -> None:
        """Raise `DifferenceError` if the workstations' files differ."""
        expected, actual = (
            workstation.snapshot() for workstation in self._workstations
        )
        if differences := diff_trees({PROJECT: expected[PROJECT]}, expected, actual):
            raise DifferenceError(
                "\n".join(["silent difference in files:", *differences])
            )

    def _close_notebooks(self) -> None:
        while self._notebooks:
            self._notebooks.pop().close()
