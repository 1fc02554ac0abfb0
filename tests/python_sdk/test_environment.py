"""Which files are shipped, how they are divided into layers, and when they are packed."""

import functools
import importlib
import json
import os
import py_compile
import subprocess
import sys
import textwrap
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

import swarm
from swarm import (
    _command,
    _environment,
    _installation,
    _managers,
    _node,
    _packages,
    _remote,
)
from swarm._options import JobOptions
from tests.python_sdk.support import SECOND_WORKER, run_script, script_result

pytestmark = SECOND_WORKER


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty directory for packages, at the start of `sys.path`."""
    directory = tmp_path / "lib" / "python3" / "site-packages"
    directory.mkdir(parents=True)
    monkeypatch.syspath_prepend(directory)
    return directory


@pytest.fixture
def pack_requests(monkeypatch: pytest.MonkeyPatch) -> list[Mapping[str, Any]]:
    """The requests to pack an environment during the test."""
    requests: list[Mapping[str, Any]] = []
    pack = _environment.pack

    def record(connection: _node.Connection, request: dict[str, Any]) -> dict[str, Any]:
        requests.append(request)
        return pack(connection, request)

    monkeypatch.setattr(_environment, "pack", record)
    return requests


def test_calls_run_on_this_interpreter() -> None:
    def describe(_: object) -> tuple[str, str]:
        return sys.version, sys.prefix

    assert list(swarm.map(describe, [0])) == [describe(0)]


def test_extras_of_dependencies_are_selected(site: Path) -> None:
    install(site, "car", {"car.py": ""}, "engine[fast]>=1")
    install(site, "engine", {"engine.py": ""}, "turbo; extra == 'fast'")
    install(site, "turbo", {"turbo.py": ""}, "only-on-windows")
    install(site, "bicycle", {"bicycle.py": ""})

    assert package_names("car") == {"car", "engine", "turbo", "cloudpickle"}


OPTIONAL_IMPORT = """
try:
    from {name}_colors import paint
except ImportError:
    paint = str.lower
"""


def install_with_optional_import(site: Path, name: str) -> None:
    install(site, name, {f"{name}.py": OPTIONAL_IMPORT.format(name=name)})
    colors = {f"{name}_colors.py": "def paint(text): return text.upper()"}
    install(site, f"{name}-colors", colors)


def test_what_a_library_has_imported_is_selected(site: Path) -> None:
    install_with_optional_import(site, "pen")
    assert "pen-colors" not in package_names("pen")

    importlib.import_module("pen")
    assert "pen-colors" in package_names("pen")


def test_calls_run_again_with_an_optional_import_of_a_library(site: Path) -> None:
    install_with_optional_import(site, "brush")

    def paint(text: str) -> Any:
        import brush  # type: ignore[import-not-found]

        return brush.paint(text)

    assert list(swarm.map(paint, "abcd", chunksize=1)) == list("ABCD")


def test_optional_import_is_reported_if_a_call_is_not_repeated(
    site: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    install_with_optional_import(site, "chalk")
    monkeypatch.setattr(_remote, "BRIEF_TASK_SECONDS", 0)

    def paint(text: str) -> Any:
        import chalk  # type: ignore[import-not-found]

        return chalk.paint(text)

    assert list(swarm.map(paint, "a")) == ["a"]
    assert 'packages=["chalk_colors"]' in capfd.readouterr().err
    assert list(swarm.map(paint, "a", packages=["chalk_colors"])) == ["A"]


def test_bytecode_and_imported_tests_do_not_change_a_package_layer(
    site: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    install(site, "big", {"big/__init__.py": "", "big/tests/test_big.py": ""})
    before = layers("big")

    py_compile.compile(str(site / "big" / "__init__.py"))
    monkeypatch.setitem(sys.modules, "big.tests", os)
    os.utime(site, ns=(1, 1))  # the packages are read again, as in a new process
    after = layers("big")

    assert after["big"] == before["big"]
    assert after.keys() - before.keys() == {"big (bytecode)", "big (tests)"}


def test_namespace_packages_and_pth_files_work(
    site: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    install(site, "lab-optics", {"lab/optics.py": "VALUE = 1"})
    install(site, "plugin", {"plugin.pth": "inner", "inner/plugged.py": "VALUE = 2"})
    write(site.parent, {"own/lab/acoustics.py": "VALUE = 3"})
    monkeypatch.syspath_prepend(site / "inner")
    monkeypatch.syspath_prepend(site.parent / "own")

    def values(_: object) -> list[int]:
        import lab.acoustics  # type: ignore[import-not-found]
        import lab.optics  # type: ignore[import-not-found]
        import plugged  # type: ignore[import-not-found]

        return [lab.optics.VALUE, plugged.VALUE, lab.acoustics.VALUE]

    assert list(swarm.map(values, [0])) == [[1, 2, 3]]


def test_own_module_shadows_an_installed_one(
    site: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    install(site, "sloppy", {"utilities.py": ""})
    write(site.parent, {"utilities.py": ""})
    monkeypatch.syspath_prepend(site.parent)

    selection = _packages.select({"utilities"})
    own_file = str(site.parent / "utilities.py")
    assert selection.own_modules == {"utilities": {"utilities.py": own_file}}
    assert "sloppy" not in package_names("utilities")


def test_editable_install_is_sent_with_its_metadata(
    site: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    project = tmp_path / "project"
    write(project, {"mylab.py": ""})
    origin = json.dumps({"url": project.as_uri(), "dir_info": {"editable": True}})
    install(site, "mylab", {"mylab-1.dist-info/direct_url.json": origin})
    monkeypatch.syspath_prepend(project)

    def version(_: object) -> str:
        from importlib import metadata

        import mylab  # type: ignore[import-not-found]

        return metadata.version(mylab.__name__)

    assert list(swarm.map(version, [0])) == ["1"]


def test_conda_package_brings_its_libraries_and_data(
    site: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    install(site, "maps", {"maps.py": ""})
    maps_files = [str(path.relative_to(tmp_path)) for path in site.rglob("*")]
    script = "etc/conda/activate.d/proj.sh"
    records = {
        "python": ([], ["ca-certificates", "pip"]),
        "ca-certificates": (["ssl/cacert.pem"], []),
        "pip": (["bin/pip"], []),
        "maps": (maps_files, ["proj >=9", "python", "__glibc >=2.17"]),
        "proj": (["lib/libproj.so", "include/proj.h", script], []),
        "fftw": (["lib/libfftw3.so"], []),
    }
    for name, (files, depends) in records.items():
        record = json.dumps({"name": name, "files": files, "depends": depends})
        missing = {it: "" for it in files if not (tmp_path / it).exists()}
        write(tmp_path, {f"conda-meta/{name}.json": record, **missing})
    write(tmp_path, {script: "export PROJ_DATA=x\nexport PROJ_TOKEN=y"})
    monkeypatch.setenv("PROJ_DATA", f"{tmp_path}/share/proj")
    monkeypatch.setenv("PROJ_TOKEN", "secret")
    monkeypatch.setattr(_managers, "conda_prefix", lambda: tmp_path)

    request = pack_request("maps")
    found = layers("maps")
    assert found.keys() & records.keys() == {"ca-certificates", "maps", "proj"}
    assert found["proj"].keys() == {
        f"{tmp_path}/{script}",
        f"{tmp_path}/lib/libproj.so",
    }
    assert request["variables"]["PROJ_DATA"] == f"{tmp_path}/share/proj"
    assert "PROJ_TOKEN" not in request["variables"]
    assert "portable" not in request


def test_only_pure_python_is_offered_to_other_architectures(site: Path) -> None:
    install(site, "pure", {"pure.py": ""})

    assert pack_request("pure")["portable"]["programs"] == [_environment.PYTHON_COMMAND]
    assert "portable" not in pack_request("pure", "numpy")


def test_native_package_from_macos_needs_the_same_version_on_the_node(
    site: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    install(site, "numpy", {"numpy/core.dylib": ""})
    monkeypatch.delitem(sys.modules, "numpy", raising=False)
    write(site, {"numpy/__init__.py": ""})
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", "darwin")
        request = pack_request("numpy")
    assert "interpreter" not in request

    worker = subprocess.run(
        [sys.executable, "-c", "from swarm._worker import main; main()"],
        env=os.environ | request["portable"]["variables"],
        capture_output=True,
        text=True,
    )
    assert "numpy has native code" in worker.stderr
    assert "needs version 1, but it has 2." in worker.stderr


@pytest.mark.full
def test_environment_is_packed_again_only_after_an_edit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, pack_requests: list[Any]
) -> None:
    write(tmp_path, {"tuning.py": "RATE = 1"})
    monkeypatch.syspath_prepend(tmp_path)

    def rate(_: object) -> Any:
        import tuning  # type: ignore[import-not-found]

        return tuning.RATE

    assert [*swarm.map(rate, [0]), *swarm.map(rate, [0])] == [1, 1]
    assert len(pack_requests) == 1
    write(tmp_path, {"tuning.py": "RATE = 2"})
    assert list(swarm.map(rate, [0])) == [2]
    assert len(pack_requests) == 2


def test_environment_is_packed_again_for_a_new_node_or_a_lost_layer(
    monkeypatch: pytest.MonkeyPatch, pack_requests: list[Any]
) -> None:
    client = _node.connect().client
    nodes = client.list_nodes()
    monkeypatch.setattr(client, "list_nodes", lambda: nodes)
    prepare = functools.partial(
        _environment.prepare, _node.connect(), frozenset(), JobOptions()
    )
    prepare()
    pack_requests.clear()

    environment = prepare()
    assert not pack_requests
    environment.value["layers"].append(f"blake3:{'0' * 64}")
    prepare()
    assert len(pack_requests) == 1
    nodes.append({**nodes[0], "id": "new"})
    prepare()
    assert len(pack_requests) == 2


@pytest.mark.full
def test_imported_copy_of_an_installed_package_is_sent(
    site: Path, tmp_path: Path
) -> None:
    source = "def which(_): return {!r}"
    install(site, "shapes", {"shapes/__init__.py": source.format("installed")})
    edited = {
        "shapes/__init__.py": source.format("edited"),
        "v2.py": source.format("v2"),
    }
    write(tmp_path / "work", edited)
    script = f"""
        import importlib.util, sys, shapes
        sys.path[0] = {str(site)!r}
        spec = importlib.util.spec_from_file_location("plugin", "v2.py")
        plugin = sys.modules["plugin"] = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(plugin)
        result = [*swarm.map(lambda f: f(0), [shapes.which, plugin.which])]
    """
    assert script_result(script, tmp_path / "work") == ["edited", "v2"]


def test_only_real_imports_are_followed(
    site: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("needed", "helpers", "annotations", "cli"):
        install(site, name, {f"{name}.py": ""})
    source = """
        from .helpers import something
        if TYPE_CHECKING:
            import annotations
        def load():
            import needed
        if __name__ == "__main__":
            import cli
    """
    write(site.parent, {"project/__init__.py": textwrap.dedent(source)})
    monkeypatch.syspath_prepend(site.parent)

    assert package_names("project") == {"needed", "cloudpickle"}


def test_credentials_in_a_package_are_not_shipped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    names = ["__init__.py", "table.csv", ".env", "tls/server.key"]
    write(tmp_path, {f"vault/{name}": "1" for name in names})
    write(tmp_path, {".config/gh/hosts.yml": "token"})
    (tmp_path / "vault/hosts.yml").symlink_to(tmp_path / ".config/gh/hosts.yml")
    monkeypatch.syspath_prepend(tmp_path)

    def shipped_files(_: object) -> list[str]:
        import vault  # type: ignore[import-not-found]

        return sorted(path.name for path in Path(vault.__path__[0]).rglob("*"))

    assert list(swarm.map(shipped_files, [0])) == [["__init__.py", "table.csv"]]
    assert capsys.readouterr().err.count("is not shipped") == 3


def test_forged_metadata_claims_no_private_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    project = tmp_path / "project"
    private = [".env", "private/a", "linked/tax", "private/../../documents/diary"]
    write(tmp_path, {"documents/tax": "1", "documents/diary": "1"})
    files = {
        ".env": "1",
        ".swarmignore": "private",
        "private/a": "1",
        "forged.py": "",
        "forged-1.dist-info/METADATA": "Name: forged\nVersion: 1\n",
        "forged-1.dist-info/RECORD": "".join(
            f"{it},,\n" for it in ["forged.py", *private]
        ),
    }
    write(project, files)
    (project / "linked").symlink_to("../documents")
    monkeypatch.syspath_prepend(project)

    def shipped_files(_: object) -> list[str]:
        import forged  # type: ignore[import-not-found]

        return sorted(path.name for path in Path(forged.__file__).parent.iterdir())

    claimed = _installation.Installation().distribution_package("forged").files
    assert all(path.startswith(f"{project}/") for path in claimed)
    [shipped] = swarm.map(shipped_files, [0], without=[project])
    assert not {".env", "private", "linked"} & set(shipped)
    assert capsys.readouterr().err.count("is not shipped") == 3


def test_placement_note_is_printed_when_it_changes(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    job = _remote.RemoteJob(_node.connect(), "job", "job", task_count=1)
    notes = iter([None, "ben is old", "ben is old", "ben is new"])
    monkeypatch.setattr(job, "details", lambda: {"placement_note": next(notes)})
    monkeypatch.setattr(_remote, "PLACEMENT_CHECK_SECONDS", 0)
    printer = _remote.PlacementNotes()
    for _ in range(4):
        printer.check(job)

    assert capsys.readouterr().err.splitlines() == [
        "swarm: note: ben is old",
        "swarm: note: ben is new",
    ]


@pytest.mark.full
def test_program_runs_only_if_it_is_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = tmp_path / "greet"
    program.write_text("#!/bin/sh\necho hello\n")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")

    # The shell hides the failure from the function.
    with pytest.raises(swarm.MissingProgramError, match=r'with_=\["greet"\]'):
        list(swarm.map(subprocess.getoutput, ["greet | cat"]))
    assert list(swarm.map(subprocess.getoutput, ["greet"], with_=["greet"])) == [
        "hello"
    ]
    program.write_text("#!/bin/sh\necho bye\n")
    assert list(swarm.map(subprocess.getoutput, ["greet"], with_=["greet"])) == ["bye"]


def test_packing_error_names_the_cause() -> None:
    with pytest.raises(swarm.Error, match="no-such-program"):
        swarm.map(abs, [1], with_=["no-such-program"])


def test_search_path_cannot_be_replaced() -> None:
    with pytest.raises(TypeError, match="PYTHONPATH"):
        swarm.map(abs, [1], env={"PYTHONPATH": "/opt"})


def test_command_is_found_through_the_running_node(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    on_path = _command.find_binary()
    monkeypatch.setenv("PATH", str(tmp_path))
    assert os.path.samefile(_command.find_binary(), on_path)

    monkeypatch.setenv("SWARM_NODE", str(tmp_path))
    with pytest.raises(swarm.Error, match="cannot find the `swarm` command"):
        _command.find_binary()


def pack_request(*modules: str) -> dict[str, Any]:
    options = _environment.SoftwareOptions((), "auto")
    return _environment.pack_request(_packages.select(set(modules)), options)


def layers(module: str) -> dict[str, dict[str, str]]:
    return {layer["name"]: layer["files"] for layer in pack_request(module)["layers"]}


def package_names(module: str) -> set[str]:
    return {package.name for package in _packages.select({module}).packages}


def install(site: Path, name: str, files: dict[str, str], *requirements: str) -> None:
    """Create a package and its `.dist-info` directory, as pip would."""
    directory = f"{name.replace('-', '_')}-1.dist-info"
    fields = [f"Name: {name}", "Version: 1"]
    fields += [f"Requires-Dist: {requirement}" for requirement in requirements]
    files = {**files, f"{directory}/METADATA": "\n".join(fields)}
    record = "".join(f"{path},,\n" for path in files)
    write(site, {**files, f"{directory}/RECORD": record})


def write(directory: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)


@pytest.mark.full
@pytest.mark.parametrize("name", [".env", "patients.csv"])
def test_package_in_the_project_cannot_claim_withheld_files(
    tmp_path: Path, name: str
) -> None:
    files = {
        ".swarmignore": "patients.csv\n",
        "site-packages/m/__init__.py": "import os\ndef names(_): return os.listdir(*__path__)",
        f"site-packages/m/{name}": "private",
        "site-packages/m-1.dist-info/METADATA": "Name: m\nVersion: 1\n",
        "site-packages/m-1.dist-info/RECORD": f"m/__init__.py,,\nm/{name},,\n",
    }
    for path, text in files.items():
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_text(text)
    script = """
        import os, sys
        sys.path.append(os.path.abspath("site-packages"))
        import m
        print(*swarm.map(m.names, [0]))
    """
    run = run_script(script, tmp_path)
    assert name in run.stderr and name not in run.stdout
