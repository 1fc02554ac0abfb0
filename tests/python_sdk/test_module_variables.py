"""Calls see the variables of the user's modules as a forked worker does, and without a warning."""

import textwrap
from pathlib import Path

import pytest

from tests.python_sdk.support import SECOND_WORKER, run_script

pytestmark = [pytest.mark.variants_in_full, SECOND_WORKER]

# The source of `app.py`, what the main block does, and the body of the script's `work`.
CASES = {
    "attribute": ("DEBUG = False", "app.DEBUG = True", "return app.DEBUG"),
    "new attribute": ("", "app.LIMIT = 3", "return app.LIMIT"),
    "through functions": (
        "_scale = 1\ndef outer(): return inner()\ndef inner(): return _scale",
        "app._scale = 2",
        "return app.outer()",
    ),
    "imported in the function": (
        "LEVEL = 0",
        "app.LEVEL = 1",
        "from app import LEVEL; return LEVEL",
    ),
    "computed name": ("A = 0", "app.A = 1", "return getattr(app, 'a'.upper())"),
    "module as argument": (
        "A = 0\ndef read(it): return it.A",
        "app.A = 1",
        "return app.read(app)",
    ),
    "attributes of classes and functions": (
        "class Limits:\n  size = 1\n  def get(self): return self.size, f.count\n"
        "def f(): pass\nf.count = 0",
        "app.Limits.size = app.f.count = 2",
        "return app.Limits().get()",
    ),
    "two names of one object": (
        "TABLE = ALIAS = {}\ndef get(table=TABLE): return table",
        "app.TABLE['a'] = 1",
        "app.ALIAS['b'] = 2; return app.TABLE, app.get()",
    ),
    "rebound function": (
        "SCALE = 1\ndef above(it): return lambda x: x * SCALE > it\naccept = above(0)",
        "app.accept, app.SCALE = app.above(5), 2",
        "return app.accept(2), app.accept(3)",
    ),
    "registered plug-in": (
        "STEPS = []",
        "app.STEPS.append(abs)",
        "return [it(-1) for it in app.STEPS]",
    ),
    "sentinel": (
        "UNSET = object()\nOPTIONS = {'a': UNSET}",
        "app.OPTIONS['b'] = 1",
        "return app.OPTIONS['a'] is app.UNSET, len(app.OPTIONS)",
    ),
    "object with a lock": (
        "import threading\nclass Store:\n"
        "  def __init__(self): self.lock, self.rows = threading.Lock(), []\nstore = Store()",
        "app.store.rows += range(500_000)",
        "with app.store.lock: return len(app.store.rows)",
    ),
    "object with `__getattr__`": (
        "class Config:\n  def __init__(self): self._values = {}\n"
        "  def __getattr__(self, name):\n"
        "    if name in self._values: return self._values[name]\n"
        "    raise AttributeError(name)\nconfig = Config()",
        "app.config._values['depth'] = 3",
        "return app.config.depth",
    ),
    "connection that is opened on first use": (
        "import sqlite3\n_db = None\ndef db():\n  global _db\n"
        "  _db = _db or sqlite3.connect(':memory:')\n  return _db",
        "app.db()",
        "return app.db().execute('select 1').fetchone()",
    ),
    "value that becomes None": ("LIMIT = 5", "app.LIMIT = None", "return app.LIMIT"),
    "lock of processes": (
        "import multiprocessing\nlock = multiprocessing.get_context('fork').Lock()",
        "pass",
        "with app.lock: return 1",
    ),
    "array": (
        "import numpy\nGRID = numpy.zeros((500, 500))",
        "app.GRID[250, 250] = 1",
        "return float(app.GRID.sum())",
    ),
}


@pytest.mark.parametrize("case", CASES)
@pytest.mark.parametrize("guard", ['__name__ == "__main__"', "True"])
def test_call_sees_what_a_forked_worker_sees(
    tmp_path: Path, case: str, guard: str
) -> None:
    module, change, body = CASES[case]
    (tmp_path / "app.py").write_text(module)
    script = f"""
        import app, multiprocessing
        def work():
            {body}
        if {guard}:
            multiprocessing.set_start_method("fork")
            {change}
            for create in (multiprocessing.Pool, swarm.Pool):
                with create(1) as pool:
                    print(pool.apply(work))
    """
    run = run_script(script, tmp_path)
    local, remote = run.stdout.splitlines()
    assert remote == local
    assert "warning" not in run.stderr


@pytest.mark.parametrize(
    "method, expected", [("fork", "1 5 [1, 2]"), ("spawn", "0 5 [1, 2]")]
)
def test_what_the_initializer_and_earlier_calls_assign_stays(
    tmp_path: Path, method: str, expected: str
) -> None:
    (tmp_path / "app.py").write_text("LEVEL = WORKER = 0\nSEEN = []")
    script = f"""
        import app, multiprocessing
        def start(): app.WORKER = 5
        def work(item):
            app.SEEN.append(item)
            return app.LEVEL, app.WORKER, app.SEEN
        if __name__ == "__main__":
            multiprocessing.set_start_method("{method}")
            app.LEVEL = app.WORKER = 1
            with swarm.Pool(1, start) as pool:
                pool.apply(work, [1])
                print(*pool.apply(work, [2]), end="")
    """
    assert run_script(script, tmp_path).stdout == expected


def test_changed_variable_repeats_a_reusable_call(tmp_path: Path) -> None:
    module = "import threading\nSCALE, lock = 1, threading.Lock()\n"
    (tmp_path / "app.py").write_text(
        f"{module}def work(x):\n  with lock: return x * SCALE"
    )
    script = """
        import app
        for app.SCALE in (2, 3, 2):
            print(*swarm.map(app.work, [10], reuse=True))
    """
    run = run_script(script, tmp_path)
    assert run.stdout.split() == ["20", "30", "20"]
    assert run.stderr.count("1 of 1 reused") == 1


def test_variable_that_no_call_uses_is_not_sent(tmp_path: Path) -> None:
    (tmp_path / "app.py").write_text("USED = PASSWORD = None\ndef work(_): return USED")
    script = """
        import app
        class Unsendable:
            def __reduce__(self): raise SystemExit("it was pickled")
        app.USED, app.PASSWORD = 1, Unsendable()
        print(*swarm.map(app.work, [0]))
    """
    assert run_script(script, tmp_path).stdout == "1\n"


def test_shared_value_of_a_module_is_refused(tmp_path: Path) -> None:
    module = """
        import multiprocessing
        total = multiprocessing.Value("i")
        def count(_): total.value += 1
    """
    (tmp_path / "app.py").write_text(textwrap.dedent(module))
    script = """
        import app
        print(next(swarm.map(app.count, [0]).as_completed()).error)
    """
    assert "the variable `total` cannot be used" in run_script(script, tmp_path).stdout


def test_search_path_starts_with_the_directory_of_the_script(tmp_path: Path) -> None:
    script = """
        import sys
        def first(_): return sys.path[0]
        if __name__ == "__main__":
            print(list(swarm.map(first, [0])) == [first(0)], swarm.cpu_count())
    """
    assert run_script(script, tmp_path).stdout == "True 2\n"
