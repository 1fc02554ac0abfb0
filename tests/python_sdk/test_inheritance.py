"""What a forked worker would inherit reaches calls."""

from pathlib import Path

import pytest

from tests.python_sdk.support import run_script

pytestmark = pytest.mark.variants_in_full


@pytest.mark.parametrize("method, output", [("fork", "high x"), ("spawn", "low xx")])
@pytest.mark.full
def test_variables_that_the_top_level_sets(
    tmp_path: Path, method: str, output: str
) -> None:
    script = f"""
        import multiprocessing, os
        os.environ["PRECISION"] = "low"
        os.environ["FLAGS"] = os.getenv("FLAGS", "") + "x"
        def read(name): return os.environ[name]
        if __name__ == "__main__":
            multiprocessing.set_start_method("{method}")
            os.environ["PRECISION"] = "high"
            print(*swarm.map(read, ["PRECISION", "FLAGS"]), end="")
    """
    assert run_script(script, tmp_path).stdout == output


@pytest.mark.parametrize("seed", ["random", "7"])
@pytest.mark.full
def test_workers_agree_on_the_hashes_of_strings(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: str
) -> None:
    monkeypatch.setenv("PYTHONHASHSEED", seed)
    script = """
        import multiprocessing
        def bucket(word): return hash(word)
        if __name__ == "__main__":
            multiprocessing.set_start_method("fork")
            with swarm.Pool() as first, swarm.Pool() as second:
                [value] = {pool.apply(bucket, ["a"]) for pool in (first, second)}
            print(value == bucket("a"))
    """
    run = run_script(script, tmp_path)
    assert (run.stdout == "True\n") == (seed == "7")


@pytest.mark.full
def test_log_of_the_caller_is_no_edited_input(tmp_path: Path) -> None:
    script = """
        import logging, pathlib
        logging.basicConfig(filename="all.log")
        def work(name): pathlib.Path(name).touch()
        if __name__ == "__main__":
            job = swarm.map(work, ["a"])
            logging.warning("submitted")
            list(job)
    """
    assert "has changed" not in run_script(script, tmp_path).stderr


@pytest.mark.full
def test_variables_of_decorators_and_subclasses_are_sent(tmp_path: Path) -> None:
    script = """
        import functools
        CONFIG, SCALE = {"offset": 0}, 1
        def shifted(config):
            return lambda f: functools.wraps(f)(lambda x: f(x) + config["offset"])
        class Step: pass
        class Scale(Step):
            def run(self, x): return x * SCALE
        @shifted(CONFIG)
        def work(x): return Step.__subclasses__()[0]().run(x)
        if __name__ == "__main__":
            CONFIG["offset"], SCALE = 5, 10
            print(*swarm.map(work, [2]))
    """
    assert run_script(script, tmp_path).stdout == "25\n"


@pytest.mark.full
def test_filter_of_a_handler_sees_the_context_of_the_call(tmp_path: Path) -> None:
    script = """
        import logging, threading
        context = threading.local()
        def add_item(record):
            record.item = getattr(context, "item", "-")
            return True
        logging.basicConfig(format="%(item)s %(message)s")
        logging.root.handlers[0].addFilter(add_item)
        def work(item):
            context.item = item
            logging.warning("checked")
        if __name__ == "__main__":
            list(swarm.map(work, ["a"]))
    """
    assert "a checked" in run_script(script, tmp_path).stderr


@pytest.mark.parametrize("arguments", ['"tool.py"', '"-m", "tool"'])
@pytest.mark.full
def test_child_interpreter_gets_the_packages_of_its_script(
    tmp_path: Path, arguments: str
) -> None:
    (tmp_path / "tool.py").write_text("import tqdm")
    script = f"""
        import subprocess, sys
        def work(_): return subprocess.call([sys.executable, {arguments}])
        if __name__ == "__main__":
            print(*swarm.map(work, [0]))
    """
    assert run_script(script, tmp_path).stdout == "0\n"


@pytest.mark.parametrize("guard", ['__name__ == "__main__"', "True"])
@pytest.mark.full
def test_seed_and_exit_handler_of_an_import_are_not_repeated(
    tmp_path: Path, guard: str
) -> None:
    (tmp_path / "report.py").write_text(
        "import atexit, random\nrandom.seed(1)\ndef draw(_): return random.random()\n"
        "atexit.register(lambda: open('log', 'a').write('x'))"
    )
    script = f"""
        import multiprocessing, report
        if {guard}:
            multiprocessing.set_start_method("fork")
            print(report.draw(0) in swarm.map(report.draw, [0]))
    """
    assert run_script(script, tmp_path).stdout == "False\n"
    assert (tmp_path / "log").read_text() == "x"


@pytest.mark.parametrize("change", ["pass", "stage.label = 1"])
@pytest.mark.full
def test_destructors_run_only_for_the_objects_of_calls(
    tmp_path: Path, change: str
) -> None:
    script = f"""
        import os, shutil
        class Staging:
            def __init__(self, path):
                self.path = path
                os.makedirs(path, exist_ok=True)
            def __del__(self): shutil.rmtree(self.path)
        stage = Staging("stage")
        def work(name):
            Staging(name)
            return os.path.exists(name), os.path.exists(stage.path)
        if __name__ == "__main__":
            {change}
            print(*swarm.map(work, ["own"]), os.path.exists("stage"))
            del stage
    """
    assert run_script(script, tmp_path).stdout == "(False, True) True\n"


@pytest.mark.full
def test_files_have_the_callers_times_and_link_counts(tmp_path: Path) -> None:
    script = """
        import os
        def describe(name):
            return os.path.getctime(name), os.path.getatime(name), os.stat(name).st_nlink
        if __name__ == "__main__":
            open("old", "w").close()
            os.link("old", "link")
            os.utime("old", (1000, 2000))
            print(list(swarm.map(describe, ["old"])) == [describe("old")])
    """
    assert run_script(script, tmp_path).stdout == "True\n"


@pytest.mark.full
def test_host_name_is_the_callers(tmp_path: Path) -> None:
    script = """
        import socket
        def name(_): return socket.gethostname()
        if __name__ == "__main__":
            print(list(swarm.map(name, [1])) == [name(1)])
    """
    assert run_script(script, tmp_path).stdout == "True\n"


@pytest.mark.full
def test_disabled_logger_is_inherited(tmp_path: Path) -> None:
    script = """
        import logging.config
        log = logging.getLogger("detail")
        def work(_): return log.disabled
        if __name__ == "__main__":
            logging.config.dictConfig(dict(version=1))
            print(*swarm.map(work, [1]))
    """
    assert run_script(script, tmp_path).stdout == "True\n"


@pytest.mark.full
def test_attributes_of_functions_are_sent(tmp_path: Path) -> None:
    script = """
        def work(x): return x * work.scale + sum(work.offsets)
        work.scale = 1
        if __name__ == "__main__":
            work.scale, work.offsets = 10, [5]
            print(*swarm.map(work, [2]))
    """
    assert run_script(script, tmp_path).stdout == "25\n"


@pytest.mark.full
def test_caller_continues_a_file_after_the_rows_of_calls(tmp_path: Path) -> None:
    script = """
        import multiprocessing
        table = open("table", "w", buffering=1)
        print("header", file=table)
        def work(row): print(row, file=table)
        if __name__ == "__main__":
            multiprocessing.set_start_method("fork")
            list(swarm.map(work, ["row"]))
            print("total", file=table)
    """
    run_script(script, tmp_path)
    assert (tmp_path / "table").read_text() == "header\nrow\ntotal\n"


@pytest.mark.parametrize(
    "reset", ["open('out/table', 'w')", "shutil.rmtree('out'); os.mkdir('out')"]
)
@pytest.mark.full
def test_import_in_a_call_erases_nothing(tmp_path: Path, reset: str) -> None:
    (tmp_path / "out").mkdir()
    (tmp_path / "report.py").write_text(f"import os, shutil; {reset}")
    script = """
        import multiprocessing
        def work(): import report
        if __name__ == "__main__":
            multiprocessing.set_start_method("fork")
            work()
            open("out/table", "a").write("row")
            print(swarm.Executor().submit(work).exception())
    """
    assert "importing `report` again" in run_script(script, tmp_path).stdout
    assert (tmp_path / "out/table").read_text() == "row"


@pytest.mark.full
def test_disabled_log_levels_are_inherited(tmp_path: Path) -> None:
    script = """
        import logging, multiprocessing
        multiprocessing.set_start_method("fork")
        logging.disable(logging.ERROR)
        print(*swarm.map(lambda it: logging.root.isEnabledFor(it), [40, 50]))
    """
    assert run_script(script, tmp_path).stdout == "False True\n"


@pytest.mark.full
def test_changed_buffers_keep_their_views_and_writers(tmp_path: Path) -> None:
    script = """
        import csv, io, numpy
        state, text = numpy.zeros(2), io.StringIO()
        position, writer = state[:1], csv.writer(text, lineterminator=";")
        def step(distance):
            state[:] += distance
            writer.writerow([int(position[0])])
            return text.getvalue()
        if __name__ == "__main__":
            step(1)
            print(*swarm.map(step, [2]))
    """
    assert run_script(script, tmp_path).stdout == "1;3;\n"


@pytest.mark.full
def test_write_during_a_delivery_overwrites_no_row(tmp_path: Path) -> None:
    script = """
        import contextlib, multiprocessing
        from swarm import _file_offsets
        table = open("table", "w", buffering=1)
        def work(row): print(row, file=table)
        if __name__ == "__main__":
            @contextlib.contextmanager
            def interleaved(*arguments, original=_file_offsets.following_appends):
                with original(*arguments):
                    yield
                    print("progress", file=table)
            _file_offsets.following_appends = interleaved
            multiprocessing.set_start_method("fork")
            list(swarm.map(work, ["row"]))
            table.seek(0)
            table.write("R")
            table.close()
    """
    run_script(script, tmp_path)
    assert (tmp_path / "table").read_text() == "Row\nprogress\n"


@pytest.mark.parametrize("function", ["steps.run", "work"])
@pytest.mark.full
def test_registered_callback_sees_the_current_variables(
    tmp_path: Path, function: str
) -> None:
    (tmp_path / "steps.py").write_text(
        "STEPS = {}\ndef run(name): return STEPS[name]()\n"
    )
    script = f"""
        import steps
        SCALE = OFFSET = 1
        class Shift:
            def __call__(self): return OFFSET
        steps.STEPS.update(scale=lambda: SCALE, shift=Shift())
        def work(name): return steps.run(name)
        if __name__ == "__main__":
            SCALE, OFFSET = 10, 20
            print(*swarm.map({function}, ["scale", "shift"]))
    """
    assert run_script(script, tmp_path).stdout == "10 20\n"


@pytest.mark.parametrize(
    "failure",
    [
        "open(name)",
        "error.status = 404; raise",
        "eval('1 +* 2')",
        "raise ExceptionGroup(name, [OSError(2, name)])",
        "error.add_note(name); raise",
    ],
)
@pytest.mark.full
def test_formatter_gets_the_exception_of_a_record(tmp_path: Path, failure: str) -> None:
    script = f"""
        import logging
        class Handler(logging.Handler):
            def emit(self, record):
                text = logging.Formatter().formatException(record.exc_info)
                print([it for it in text.splitlines() if it.strip(" |~^")], record.exc_info[0], end=" ")
                print(*(getattr(record.exc_info[1], it, 0) for it in ("errno", "status")))
        def work(name):
            try:
                try: dict()[name]
                except KeyError as error: {failure}
            except Exception: logging.exception("failed")
        if __name__ == "__main__":
            logging.root.addHandler(Handler())
            work("absent")
            list(swarm.map(work, ["absent"]))
    """
    local, remote = run_script(script, tmp_path).stdout.splitlines()
    assert remote == local


@pytest.mark.full
def test_objects_of_libraries_are_the_workers_own(tmp_path: Path) -> None:
    script = """
        import decimal, os
        from os import environ
        context = decimal.getcontext()
        def work(digits):
            environ["SAMPLE"], context.prec = "a", digits
            return os.getenv("SAMPLE"), str(decimal.Decimal(2).sqrt()), "canary" in repr(environ)
        if __name__ == "__main__":
            environ["SOME_API_TOKEN"] = "canary"
            decimal.Decimal(2).sqrt()
            print(*swarm.map(work, [3]))
    """
    assert run_script(script, tmp_path).stdout == "('a', '1.41', False)\n"


@pytest.mark.full
@pytest.mark.parametrize("setup", ["", "log.propagate = False; logging.basicConfig()"])
def test_handler_that_the_main_block_adds_gets_the_records(
    tmp_path: Path, setup: str
) -> None:
    script = f"""
        import logging
        log = logging.getLogger("app")
        {setup}
        log.addHandler(logging.StreamHandler())
        def work(text): log.warning(text)
        if __name__ == "__main__":
            log.addHandler(logging.FileHandler("run.log"))
            list(swarm.map(work, ["rejected"]))
    """
    assert run_script(script, tmp_path).stderr == "rejected\n"
    assert (tmp_path / "run.log").read_text() == "rejected\n"


@pytest.mark.full
def test_extra_fields_of_a_record_keep_their_types(tmp_path: Path) -> None:
    script = """
        import collections, datetime, http, json, logging, numpy, pathlib
        class Handler(logging.Handler):
            def emit(self, record):
                print(record.values, json.dumps(record.values, default=str))
        def work(count):
            array = numpy.arange(count)
            values = [
                {1: array.mean(), "shape": array.shape}, array, array.sum(), {b"a"}, range(2),
                collections.Counter("aab"), http.HTTPStatus.OK, pathlib.Path("a"),
                datetime.datetime(2020, 1, 2), datetime.timedelta(seconds=-1.5),
            ]
            logging.error("done", extra={"values": values})
        if __name__ == "__main__":
            logging.root.addHandler(Handler())
            work(3)
            list(swarm.map(work, [3]))
    """
    local, remote = run_script(script, tmp_path).stdout.splitlines()
    assert remote == local


@pytest.mark.full
def test_records_quote_only_source_files(tmp_path: Path) -> None:
    (tmp_path / ".env").write_text("canary\n")
    script = """
        import logging, os, sys, traceback
        from swarm import _logged_exceptions, _wire
        class Handler(logging.Handler):
            def emit(self, record): traceback.print_exception(*record.exc_info)
        error = _logged_exceptions.describe_exception(ValueError("forged"))
        error["frames"] = [(".env", "f", 1)]
        events = [
            _wire.WarningRecord("forged", [("builtins", "Warning")], ".env", 1),
            _wire.LogRecord({"name": "a", "levelno": 40}, {}, exception=error),
        ]
        logging.root.addHandler(Handler())
        list(swarm.map(lambda line: os.write(2, line), map(_wire.encode_live_event, events)))
    """
    stderr = run_script(script, tmp_path).stderr
    assert stderr.count("forged") == 2 and "canary" not in stderr


@pytest.mark.full
def test_warning_filter_of_the_initializer_outlasts_a_new_one_of_the_caller(
    tmp_path: Path,
) -> None:
    script = """
        import warnings
        def work():
            try: warnings.warn("inexact")
            except UserWarning: return "strict"
        with swarm.Pool(1, warnings.simplefilter, ["error", UserWarning]) as pool:
            print(pool.apply(work))
            warnings.filterwarnings("ignore", "unrelated")
            print(pool.apply(work))
    """
    assert run_script(script, tmp_path).stdout == "strict\nstrict\n"


@pytest.mark.full
@pytest.mark.parametrize("argument", ["RUN", "RUN + '/a'", "pathlib.Path(RUN)"])
def test_arguments_of_a_decorator_are_the_callers(
    tmp_path: Path, argument: str
) -> None:
    script = f"""
        import functools, pathlib, uuid
        RUN = uuid.uuid4().hex
        def saved_to(directory):
            return lambda function: functools.wraps(function)(lambda _: directory)
        @saved_to({argument})
        def work(_): pass
        if __name__ == "__main__":
            print(list(swarm.map(work, [0])) == [work(0)])
    """
    assert run_script(script, tmp_path).stdout == "True\n"


@pytest.mark.full
def test_added_mime_types_are_inherited(tmp_path: Path) -> None:
    script = """
        import mimetypes, multiprocessing
        multiprocessing.set_start_method("fork")
        mimetypes.add_type("text/x-fastq", ".fq")
        print(*swarm.map(lambda name: mimetypes.guess_type(name)[0], ["a.fq"]))
    """
    assert run_script(script, tmp_path).stdout == "text/x-fastq\n"


@pytest.mark.full
def test_levels_default_context_and_temporary_directory_are_inherited(
    tmp_path: Path,
) -> None:
    script = """
        import decimal, logging, multiprocessing, os, tempfile
        def work(_):
            tempfile.mkstemp(".part")
            return logging.getLevelName(25), decimal.getcontext().rounding
        if __name__ == "__main__":
            multiprocessing.set_start_method("fork")
            logging.addLevelName(25, "SUCCESS")
            decimal.DefaultContext.rounding = decimal.ROUND_UP
            decimal.setcontext(decimal.DefaultContext)
            tempfile.tempdir = os.getcwd()
            print(*swarm.map(work, [0]))
    """
    assert run_script(script, tmp_path).stdout == "('SUCCESS', 'ROUND_UP')\n"
    assert len(list(tmp_path.glob("*.part"))) == 1


@pytest.mark.full
def test_withheld_variable_in_a_started_script_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HMAC_SECRET", "canary")
    (tmp_path / "sign.sh").write_text('echo "$HMAC_SECRET"')
    script = """
        import subprocess
        list(swarm.map(lambda _: subprocess.check_output(["sh", "sign.sh"]), [0]))
    """
    assert "`sign.sh` mentions `HMAC_SECRET`" in run_script(script, tmp_path).stderr


@pytest.mark.full
def test_selecting_a_withheld_variable_by_prefix_fails_the_call(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("APP_SECRET", "x")
    script = """
        import os, re
        PREFIX = "APP_"
        class Config: pattern = re.compile("^APP_")
        def by_global(): return {k: v for k, v in os.environ.items() if k.startswith(PREFIX)}
        def by_attribute(): return [it for it in os.environ if Config.pattern.match(it)]
        def settings(): return {k: v for k, v in os.environ.items() if k.startswith("APP_")}
        def split(): return [it for it in os.environ if it.split("_")[0] == "APP"]
        def listed(): return [it for it in os.environ if it in ("HOME", "APP_SECRET")]
        def others(): return [it for it in os.environ if it.startswith("LC_")]
        if __name__ == "__main__":
            with swarm.Executor() as pool:
                print(*(type(pool.submit(it).exception()).__name__ for it in (by_global, by_attribute, settings, split, listed, others)))
    """
    assert run_script(script, tmp_path).stdout == "WorkspaceError " * 5 + "NoneType\n"


@pytest.mark.parametrize(
    "method, outputs", [("spawn", ("1\n", "")), ("fork", ("", "1\n"))]
)
@pytest.mark.full
def test_only_a_fork_prints_to_a_redirected_file(
    tmp_path: Path, method: str, outputs: tuple[str, str]
) -> None:
    script = f"""
        import contextlib, multiprocessing
        if __name__ == "__main__":
            multiprocessing.set_start_method("{method}")
            with open("table", "w") as table, contextlib.redirect_stdout(table):
                list(swarm.map(print, [1]))
    """
    stdout = run_script(script, tmp_path).stdout
    assert (stdout, (tmp_path / "table").read_text()) == outputs


@pytest.mark.full
def test_filter_of_the_main_block_can_redact_arguments(tmp_path: Path) -> None:
    script = """
        import fractions, logging, sys
        def redact(record):
            if isinstance(record.args, dict): record.args["password"] = "***"
            return True
        def work(_):
            logging.getLogger("app").error("%(password)s", dict(password="canary"))
            logging.getLogger("app").error("%.1f%%", fractions.Fraction(1, 2))
        if __name__ == "__main__":
            logging.basicConfig(stream=sys.stdout, format="%(message)s")
            logging.getLogger("app").addFilter(redact)
            list(swarm.map(work, [0]))
    """
    assert run_script(script, tmp_path).stdout == "***\n0.5%\n"


@pytest.mark.full
def test_calls_do_not_print_into_the_callers_memory(tmp_path: Path) -> None:
    script = """
        import contextlib, io
        with contextlib.redirect_stdout(io.StringIO()) as buffer:
            list(swarm.map(print, ["call"]))
        print([buffer.getvalue()])
    """
    assert run_script(script, tmp_path).stdout == "call\n['']\n"


@pytest.mark.full
@pytest.mark.parametrize(
    "setup, expression, expected",
    [
        ("Shouting().install()", "_('a')", "A"),
        ("builtins.SCALE = 2", "SCALE", "2"),
        ("sys.set_int_max_str_digits(0)", "int('1' * 5000) % 10", "1"),
        ("gettext.textdomain('app')", "gettext.textdomain()", "app"),
    ],
)
def test_settings_of_the_interpreter_are_inherited(
    tmp_path: Path, setup: str, expression: str, expected: str
) -> None:
    script = f"""
        import builtins, gettext, multiprocessing, sys
        class Shouting(gettext.NullTranslations):
            def gettext(self, text): return text.upper()
        gettext.install("app")
        builtins.SCALE = 1
        def work(number): return {expression}
        if __name__ == "__main__":
            multiprocessing.set_start_method("fork")
            {setup}
            print(*swarm.map(work, [1]))
    """
    assert run_script(script, tmp_path).stdout == f"{expected}\n"


@pytest.mark.full
@pytest.mark.parametrize("change", ["options.update(scale=10)", "count = 10"])
def test_changed_options_of_a_decorator_reach_calls(
    tmp_path: Path, change: str
) -> None:
    script = f"""
        import functools
        def configurable(function):
            options, count = dict(), 1
            @functools.wraps(function)
            def wrapper(x): return count * function(x, **options)
            def configure():
                nonlocal count
                {change}
            wrapper.configure = configure
            return wrapper
        @configurable
        def score(x, scale=1): return x * scale
        if __name__ == "__main__":
            score.configure()
            print(*swarm.map(score, [2]))
    """
    assert run_script(script, tmp_path).stdout == "20\n"


@pytest.mark.full
def test_each_worker_fills_the_cache_of_a_decorator(tmp_path: Path) -> None:
    script = """
        import functools, threading
        def memoize(function):
            cache = {}
            @functools.wraps(function)
            def wrapper(key):
                if key not in cache: cache[key] = function(key)
                return cache[key]
            return wrapper
        @memoize
        def lock(name): return threading.Lock()
        def work(name): return lock(name).locked()
        if __name__ == "__main__":
            lock("a")
            print(*swarm.map(work, ["a"]))
    """
    assert run_script(script, tmp_path).stdout == "False\n"


@pytest.mark.full
@pytest.mark.parametrize(
    "expand",
    ["os.path.expandvars(text)", "string.Template(text).substitute(os.environ)"],
)
def test_expanding_a_withheld_variable_fails_the_call(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, expand: str
) -> None:
    monkeypatch.setenv("APP_SECRET", "x")
    script = f"""
        import os, string
        def salt(text): return {expand}
        if __name__ == "__main__":
            with swarm.Executor() as pool:
                print(type(pool.submit(salt, "$APP_SECRET").exception()).__name__)
    """
    assert run_script(script, tmp_path).stdout == "WorkspaceError\n"


@pytest.mark.full
def test_calls_inherit_the_settings_of_dask(tmp_path: Path) -> None:
    script = """
        import dask, multiprocessing
        def work(_): return dask.config.get("array.chunk-size")
        if __name__ == "__main__":
            multiprocessing.set_start_method("fork")
            dask.config.set({"array.chunk-size": "1MiB"})
            with swarm.Pool(1) as pool:
                print(*pool.map(work, [1]))
    """
    assert run_script(script, tmp_path).stdout == "1MiB\n"


@pytest.mark.full
@pytest.mark.parametrize(
    "call, is_refused",
    [
        ("subprocess.run('echo $APP_SECRET', shell=True)", True),
        ("subprocess.run(['/bin/bash', '-ec', 'echo $APP_SECRET'])", True),
        ("os.system('echo ${APP_SECRET:-none}')", True),
        ("subprocess.run(['echo', '$APP_SECRET'])", False),
        (
            "subprocess.run('echo $APP_SECRET', shell=True, env={'APP_SECRET': ''})",
            False,
        ),
        ("os.system('APP_SECRET=1; echo $APP_SECRET')", False),
        ("subprocess.run([sys.executable, '-u', 'sign.py'])", True),
        ("os.system(f'{sys.executable} sign.py')", True),
        ("subprocess.run(['perl', '-e', 'print $ENV{APP_SECRET}'])", True),
        ("subprocess.run(['perl', '-e', '$ENV{APP_SECRET} = 1'])", False),
        ("subprocess.run(['wc', 'sign.py'])", False),
    ],
)
def test_child_process_does_not_miss_a_withheld_variable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str, is_refused: bool
) -> None:
    monkeypatch.setenv("APP_SECRET", "pepper")
    (tmp_path / "sign.py").write_text("import os; os.environ.get('APP_SECRET')")
    script = f"""
        import os, subprocess, sys
        def sign(): {call}
        if __name__ == "__main__":
            with swarm.Executor() as pool:
                print(pool.submit(sign).exception())
    """
    stdout = run_script(script, tmp_path).stdout
    assert ("`APP_SECRET`" in stdout) if is_refused else stdout.endswith("None\n")


@pytest.mark.full
def test_executor_inherits_the_settings_at_its_first_call(tmp_path: Path) -> None:
    script = """
        import decimal, multiprocessing
        def third(): return decimal.Decimal(1) / 3
        if __name__ == "__main__":
            multiprocessing.set_start_method("fork")
            with swarm.Executor() as executor, swarm.Pool(1) as pool:
                decimal.getcontext().prec = 2
                print(executor.submit(third).result(), len(str(pool.apply(third))))
    """
    assert run_script(script, tmp_path).stdout == "0.33 30\n"


@pytest.mark.full
def test_formula_sees_a_variable_that_the_main_block_has_set(tmp_path: Path) -> None:
    script = """
        RATE = 1
        def evaluate(formula): return eval(formula)
        if __name__ == "__main__":
            RATE = 2
            print(*swarm.map(evaluate, ["10 * RATE"]))
    """
    assert run_script(script, tmp_path).stdout == "20\n"


def test_spawned_workers_keep_what_their_import_has_read(tmp_path: Path) -> None:
    (tmp_path / "offset").write_text("0")
    script = """
        import multiprocessing, os, pathlib
        SCALE = int(os.environ.get("SCALE", "1"))
        OFFSETS = [int(pathlib.Path("offset").read_text())]
        def work(x): return x * SCALE + OFFSETS[0]
        if __name__ == "__main__":
            multiprocessing.set_start_method("spawn")
            for value in ["10", "100"]:
                os.environ["SCALE"] = value
                pathlib.Path("offset").write_text(value)
                with swarm.Pool(1) as pool:
                    print(pool.map(work, [2]))
    """
    run = run_script(script, tmp_path)
    assert run.stdout == "[30]\n[300]\n" and "warning" not in run.stderr


def test_calls_of_a_chunk_share_a_copy_of_an_object(tmp_path: Path) -> None:
    script = """
        class Counter:
            count = 0
            def next(self, first, second):
                self.count += 1
                return first + second, self.count
        if __name__ == "__main__":
            with swarm.Executor() as pool:
                print(*pool.map(Counter().next, "abc", iter("xyz"), chunksize=2))
    """
    assert run_script(script, tmp_path).stdout == "('ax', 1) ('by', 2) ('cz', 1)\n"


def test_joblib_loop_does_not_inherit_an_error_filter(tmp_path: Path) -> None:
    script = """
        import joblib, warnings
        def work(): return warnings.warn("inexact") or 1
        warnings.filterwarnings("error", message="inexact")
        with joblib.parallel_config("swarm", n_jobs=2):
            print(joblib.Parallel()([joblib.delayed(work)()]))
    """
    assert run_script(script, tmp_path).stdout == "[1]\n"


@pytest.mark.full
def test_table_of_a_class_with_a_metaclass_is_sent(tmp_path: Path) -> None:
    script = """
        class Meta(type): pass
        class Order(metaclass=Meta):
            RATES = {}
        def work(_): return Order.RATES
        if __name__ == "__main__":
            Order.RATES["USD"] = [0.9]
            print(*swarm.map(work, [1]))
    """
    assert run_script(script, tmp_path).stdout == "{'USD': [0.9]}\n"


@pytest.mark.full
def test_settings_that_the_main_block_resets_are_inherited(tmp_path: Path) -> None:
    script = """
        import decimal, multiprocessing, numpy
        decimal.getcontext().prec = 3
        numpy.set_printoptions(precision=2, linewidth=50)
        def read(_):
            options = numpy.get_printoptions()
            return decimal.getcontext().prec, options["precision"], options["linewidth"]
        if __name__ == "__main__":
            multiprocessing.set_start_method("fork")
            decimal.getcontext().prec = 28
            numpy.set_printoptions(precision=8)
            print(*swarm.map(read, [0]))
    """
    assert run_script(script, tmp_path).stdout == "(28, 8, 50)\n"


@pytest.mark.full
def test_callback_of_a_library_sees_the_current_options(tmp_path: Path) -> None:
    script = """
        import codecs
        MARK = "?"
        def replace(error): return MARK, error.end
        codecs.register_error("mark", replace)
        def encode(text): return text.encode("ascii", "mark").decode()
        if __name__ == "__main__":
            MARK = "_"
            print(*swarm.map(encode, [chr(228)]))
    """
    assert run_script(script, tmp_path).stdout == "_\n"
