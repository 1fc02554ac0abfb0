"""Generates notebook sessions, in which state changes between submissions.

Values come from small sets, so that a sequence often returns to an earlier state. That is when a
cache is most likely to be wrong.

Starting processes costs more than all other steps together. So a sequence continues in the
notebooks of the previous one, and only some sequences restart the pool or Python. After a failure,
each sequence gets new notebooks, which lets Hypothesis shrink it.
"""

import collections
import contextlib
import textwrap
from collections.abc import Iterator

import hypothesis
from hypothesis import stateful
from hypothesis import strategies as st

from tests.python_programs.notebooks import DifferenceError, NotebookPair
from tests.python_programs.scripts import LIBRARY, scripts
from tests.python_programs.workstation import Workstations

STEPS_PER_SEQUENCE = 8

# Bytes, on both sides of the SDK's threshold for blobs and of joblib's for memory maps.
SIZES = st.sampled_from([8, 65_528, 65_536, 65_544, 200_000, 1_048_584])
VALUES = st.integers(0, 2)
ARRAYS = st.sampled_from(["a", "b"])
POSITIONS = st.sampled_from(["0", "len({0}) // 3", "-1"])
FILES = st.sampled_from(["data/x.bin", "data/y.bin"])
INTERFACES = st.sampled_from(["pool.map", "swarm.map", "joblib"])
ARGUMENTS = st.sampled_from(
    ["a", "b", "table", "model", "[a, b]", "{'x': a, 'y': a}", "a[::2]"]
)
FUNCTIONS = st.sampled_from(
    [
        "observe",
        "model.predict",
        "overwrite",
        "functools.partial(combine, b)",
        "functools.partial(combine, table)",
        "lambda value: helper.describe(digest(value))",
    ]
)
# Hypothesis favours the ends of a list.
RESTART_BUDGETS = st.sampled_from([0] * 6 + [2] + [0] * 5)
POOL_BUDGETS = st.sampled_from([0] * 3 + [1] + [0] * 2)
# Statements that give `pool` other workers.
POOL_CHANGES = st.sampled_from(
    [
        "pool.shutdown(); pool = ProcessPoolExecutor(WORKERS)",
        "pool.shutdown(wait=False); pool = ProcessPoolExecutor(WORKERS)",
        "pool = ProcessPoolExecutor(WORKERS, initializer=remember, initargs=[SCALE])",
        "pool = ProcessPoolExecutor(WORKERS, initializer=remember, initargs=[a[:2]])",
    ]
)

FIRST_CELL = """\
import functools, importlib, os, pathlib, shutil, subprocess, sys, zlib
import numpy as np

if not os.path.exists("helper.py"):
    pathlib.Path("helper.py").write_text("def describe(value): return 0, value")
import helper

def digest(value):
    if isinstance(value, np.ndarray):
        return value.dtype.str, value.shape, zlib.crc32(value.tobytes())
    if isinstance(value, (bytes, str)):
        return len(value), zlib.crc32(os.fsencode(value))
    if isinstance(value, dict):
        return digest(list(value.values()))
    if isinstance(value, list):
        return [digest(item) for item in value]
    return value if isinstance(value, int) else value.predict(0)

def combine(first, second):
    return digest(first), digest(second)

def overwrite(value):
    before = digest(value)
    if isinstance(value, np.ndarray):
        value += 1
    elif isinstance(value, dict):
        value["seen"] = 1
    elif isinstance(value, list):
        value.pop()
    else:
        value.weight += 1
    return before, digest(value)

def write(path, size, value):
    pathlib.Path(path).write_bytes(bytes([value + 1]) * size)

def append(path):
    with open(path, "ab") as file:
        file.write(b"more")

def remove(path):
    pathlib.Path(path).unlink(missing_ok=True)

def remember(value):
    sys.remembered = digest(value)

def keep_open(path):
    sys.journal = open(path, "a")

def record(value):
    print(value, file=sys.journal, flush=True)

def run_script(source):
    pathlib.Path("script.py").write_text(source)
    # A forked worker could inherit buffered output, and print it again.
    command = [sys.executable, "-u", "script.py", POOL_MODULE]
    print(subprocess.check_output(command, text=True))

pool = ProcessPoolExecutor(WORKERS)
"""
CLASS_CELL = """\
class Model:
    bias = 0
    def __init__(self):
        self.weight = 0
    def predict(self, value):
        return {version}, SCALE, self.bias, self.weight, digest(value)
"""
FUNCTION_CELL = """\
def observe(value):
    files = sorted((it.name, digest(it.read_bytes())) for it in pathlib.Path("data").iterdir())
    return helper.describe([{version}, digest(value), digest(a), Model().predict(0), files])
"""
OBSERVING_CELL = "print(submit(observe, [b, table, model]).result())"
REMEMBERED_CELL = "print(submit(lambda: getattr(sys, 'remembered', None)).result())"
VARIABLES_CELL = f"""\
{CLASS_CELL.format(version=0)}
{FUNCTION_CELL.format(version=0)}
SCALE = 0
a, b = np.zeros(1), np.zeros(10_000)
table = {{"rows": [0], "text": "x" * 70_000}}
model = Model()
"""


class Session:
    """The notebooks that sequences share.

    Attributes:
        counts: How often the sequences did what.
        failure: The latest failure, which after shrinking is that of the smallest sequence.
        failed_cells: The cells that led to it.
    """

    def __init__(self, workstations: Workstations, *, validate: bool):
        """Prepare to run notebooks on these workstations; see `NotebookPair` for `validate`."""
        self.counts: collections.Counter[str] = collections.Counter()
        self.failure: DifferenceError | None = None
        self.failed_cells: list[str] = []
        self._workstations = workstations
        self._validate = validate
        self._notebooks: NotebookPair | None = None

    def begin_sequence(self) -> None:
        """Bring the notebooks into their initial state."""
        if self.failure:
            self.close()
        if self._notebooks is None:
            self._notebooks = NotebookPair(self._workstations, validate=self._validate)
            self.restart()
        self._notebooks.cells.clear()
        self.execute(
            "for it in ['data', 'script']: shutil.rmtree(it, ignore_errors=True)"
        )
        self.execute('os.mkdir("data")')
        self.execute(VARIABLES_CELL)

    def restart(self) -> None:
        """Run the script again from its beginning, in new processes."""
        with self._recording_failure():
            self._notebooks.restart()
        self.execute(FIRST_CELL)

    def execute(self, cell: str, *, compare_files: bool = False) -> None:
        """Execute a cell in both notebooks, and raise `DifferenceError` if they disagree."""
        with self._recording_failure():
            self._notebooks.execute(textwrap.dedent(cell).strip())
            if compare_files:
                self._notebooks.compare_files()

    def run_script(self, source: str) -> None:
        """Run a script of `scripts` in both notebooks' directories, and compare the results."""
        self.counts["guarded scripts"] += 1
        self.execute(f"pathlib.Path('setup_library.py').write_text({LIBRARY!r})")
        self.execute(f"run_script({source!r})", compare_files=True)

    def close(self) -> None:
        """End the notebooks."""
        if self._notebooks is not None:
            self._notebooks.close()
            self._notebooks = None

    @contextlib.contextmanager
    def _recording_failure(self) -> Iterator[None]:
        try:
            yield
        except DifferenceError as error:
            self.failure, self.failed_cells = error, list(self._notebooks.cells)
            raise


class NotebookMachine(stateful.RuleBasedStateMachine):
    """A user who changes values, code and files, and submits calls in between."""

    def __init__(self, session: Session):
        """Run in the session's notebooks."""
        super().__init__()
        self._session = session
        self._restarts_left = 0
        self._pools_left = 0
        self._changes_accumulate = False
        self._is_consistent = False

    @stateful.initialize(
        restarts=RESTART_BUDGETS, pools=POOL_BUDGETS, changes_accumulate=st.booleans()
    )
    def begin(self, restarts: int, pools: int, changes_accumulate: bool) -> None:
        """Start from the initial variables, and without data files."""
        self._restarts_left = restarts
        self._pools_left = pools
        self._changes_accumulate = changes_accumulate
        self._session.begin_sequence()
        self._is_consistent = True

    @stateful.rule(
        name=ARRAYS, size=SIZES, value=VALUES, dtype=st.sampled_from(["f8", "i8"])
    )
    def replace_array(self, name: str, size: int, value: int, dtype: str) -> None:
        """Free an array first, so that the new one may get its address."""
        self._change(f"del {name}; {name} = np.full({size // 8}, {value}, {dtype!r})")

    @stateful.rule(name=ARRAYS, position=POSITIONS, value=VALUES)
    def mutate_array(self, name: str, position: str, value: int) -> None:
        """Change one element in place."""
        self._change(f"{name}[{position.format(name)}] = {value}")

    @stateful.rule(
        target_name=st.sampled_from(
            ["SCALE", "Model.bias", "model.weight", "table['rows'][0]"]
        ),
        value=VALUES,
    )
    def assign(self, target_name: str, value: int) -> None:
        """Change a global, or something that a global refers to."""
        self._change(f"{target_name} = {value}")

    @stateful.rule(size=SIZES)
    def resize_table(self, size: int) -> None:
        """Change the size of a value that has no buffer of its own."""
        self._change(f"table['text'] = 'x' * {size}")

    @stateful.rule(
        cell=st.sampled_from(
            [CLASS_CELL, CLASS_CELL + "model = Model()", FUNCTION_CELL]
        ),
        version=VALUES,
    )
    def redefine(self, cell: str, version: int) -> None:
        """Redefine the function or the class, whose old instance may survive."""
        self._change(cell.format(version=version))

    @stateful.rule(
        change=st.one_of(
            st.tuples(st.just("write"), st.tuples(FILES, SIZES, VALUES)),
            st.tuples(st.sampled_from(["append", "remove"]), st.tuples(FILES)),
        ),
        in_call=st.booleans(),
    )
    def change_file(self, change: tuple[str, tuple], in_call: bool) -> None:
        """Write, extend or remove a file, in the caller or in a call."""
        function, arguments = change
        if in_call:
            self._submit(
                f"submit({function}, *{arguments}).result()", compare_files=True
            )
        else:
            self._change(f"{function}(*{arguments})")

    @stateful.rule(interface=INTERFACES, function=FUNCTIONS, argument=ARGUMENTS)
    def map_calls(self, interface: str, function: str, argument: str) -> None:
        """Map a function over one object, twice."""
        self._submit(
            f"print(parallel_map({interface!r}, {function}, [{argument}] * 2))"
        )

    @stateful.rule(function=FUNCTIONS, argument=ARGUMENTS, value=VALUES)
    def mutate_between_submissions(
        self, function: str, argument: str, value: int
    ) -> None:
        """Change the arguments while a call is pending, and submit them again."""
        self._submit(f"""
            first = submit({function}, {argument})
            a[0] = b[-1] = table["rows"][0] = model.weight = SCALE = {value}
            second = submit({function}, {argument})
            print(first.result(), second.result(), sep="\\n")
        """)

    @stateful.rule(name=ARRAYS, source=ARRAYS, value=VALUES)
    def keep_result(self, name: str, source: str, value: int) -> None:
        """Continue with an array that a call returned."""
        self._submit(
            f"{name} = submit(np.add, {source}, {value}).result(); print(digest({name}))"
        )

    @stateful.precondition(lambda self: self._restarts_left > 0)
    @stateful.rule(version=VALUES)
    def edit_module(self, version: int) -> None:
        """Edit and reload a module. Only a new local pool would import it again."""
        self._restarts_left -= 1
        self._session.counts["edits of a module"] += 1
        self._change(f"""
            pathlib.Path("helper.py").write_text("def describe(value): return {version}, value")
            importlib.reload(helper)
            pool.shutdown()
            pool = ProcessPoolExecutor(WORKERS)
        """)

    @stateful.precondition(lambda self: self._restarts_left > 0)
    @stateful.rule()
    def rerun_script(self) -> None:
        """Start again in a new process, with the files as they are."""
        self._restarts_left -= 1
        self._session.counts["reruns"] += 1
        self._is_consistent = False
        self._session.restart()
        self._change(VARIABLES_CELL)

    @stateful.precondition(lambda self: self._pools_left > 0)
    @stateful.rule(change=POOL_CHANGES)
    def replace_pool(self, change: str) -> None:
        """Start another pool, whose workers have only the state of its initializer."""
        self._pools_left -= 1
        self._session.counts["new pools"] += 1
        self._change(change)
        self._submit(REMEMBERED_CELL)

    @stateful.precondition(lambda self: self._pools_left > 0)
    @stateful.rule(path=FILES, value=VALUES)
    def write_through_open_file(self, path: str, value: int) -> None:
        """Append to a file that the workers of a short-lived pool keep open."""
        self._pools_left -= 1
        self._session.counts["pools with open files"] += 1
        cell = f"""
            with ProcessPoolExecutor(1, initializer=keep_open, initargs=[{path!r}]) as writers:
                list(writers.map(record, range({value + 1})))
        """
        self._submit(cell, compare_files=True)

    @stateful.precondition(lambda self: self._pools_left > 0)
    @stateful.rule(source=scripts())
    def run_guarded_script(self, source: str) -> None:
        """Run a script that workers import."""
        self._pools_left -= 1
        self._is_consistent = False
        self._session.run_script(source)
        self._is_consistent = True

    def teardown(self) -> None:
        """Observe all state once more, so that no change goes unchecked."""
        if self._is_consistent:
            self._submit(OBSERVING_CELL, compare_files=True)
            self._session.counts["sequences"] += 1

    def _change(self, cell: str) -> None:
        self._execute(cell)
        if not self._changes_accumulate:
            self._submit(OBSERVING_CELL)

    def _submit(self, cell: str, *, compare_files: bool = False) -> None:
        self._session.counts["cells that submit"] += 1
        self._execute(cell, compare_files=compare_files)

    def _execute(self, cell: str, *, compare_files: bool = False) -> None:
        self._is_consistent = False
        self._session.execute(cell, compare_files=compare_files)
        self._is_consistent = True


def run_sequences(session: Session, count: int, *, seed: int, shrink: bool) -> None:
    """Run `count` sequences, and raise the error of one that fails."""

    @hypothesis.seed(seed)
    def create_machine() -> NotebookMachine:
        return NotebookMachine(session)

    stateful.run_state_machine_as_test(
        create_machine, settings=_settings(count, shrink)
    )


def run_scripts(session: Session, count: int, *, seed: int, shrink: bool) -> None:
    """Like `run_sequences`, for sequences that only run a script. Few of the others do."""

    @hypothesis.seed(seed)
    @_settings(count, shrink)
    @hypothesis.given(scripts())
    def run(source: str) -> None:
        session.begin_sequence()
        session.run_script(source)

    run()


def _settings(count: int, shrink: bool) -> hypothesis.settings:
    shrinking = [hypothesis.Phase.shrink] if shrink else []
    return hypothesis.settings(
        max_examples=count,
        stateful_step_count=STEPS_PER_SEQUENCE,
        deadline=None,
        database=None,
        derandomize=False,
        print_blob=False,
        report_multiple_bugs=False,
        phases=[hypothesis.Phase.generate, *shrinking],
        suppress_health_check=list(hypothesis.HealthCheck),
    )
