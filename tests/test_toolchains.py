"""What real toolchains make of `examples/upper` gives the files that it gives under wasmtime."""

import os
import shutil

import pytest
import wasmtime
import wasmtime.component

from tests.harness.paths import REPOSITORY
from tests.harness.prerequisites import require_installed, run_check

# The commands of docs/programs.md.
BUILD_COMMANDS = {
    "go": "GOOS=wasip1 GOARCH=wasm go build -o upper.wasm upper.go",
    "componentize-py": "componentize-py -d command.wit componentize upper -o upper.wasm",
}
# Go would take `output.txt` for a file in `/out`, if its working directory were `/`.
TEXTS = {"books/grüne äpfel.txt": "süß\n" * 50_000, "output.txt": "pear\n"}


@pytest.mark.full
@pytest.mark.timeout(900)
@pytest.mark.parametrize("toolchain", BUILD_COMMANDS)
def test_program_gives_what_wasmtime_gives(swarm_binary, tmp_path, toolchain):
    require_installed(toolchain, [toolchain], search_path=os.environ["PATH"])
    source = shutil.copytree(REPOSITORY / "examples/upper", tmp_path / "source")
    run_check("sh", "-c", BUILD_COMMANDS[toolchain], cwd=source)
    program = source / "upper.wasm"
    actual, expected = (write_texts(tmp_path / it) for it in ["swarm", "wasmtime"])

    swarm = ["env", f"HOME={tmp_path}", swarm_binary, "module", "run", "--local"]
    run_check(*swarm, program, "{}", "{.}.out", ":::", *TEXTS, cwd=actual)
    run_in_wasmtime(program, expected)

    assert read_files(actual) == read_files(expected)
    assert read_files(actual)["output.out"] == "PEAR\n"


def write_texts(directory):
    (directory / "books").mkdir(parents=True)
    for name, text in TEXTS.items():
        (directory / name).write_text(text)
    return directory


def read_files(directory):
    files = (it for it in directory.rglob("*") if it.is_file())
    return {str(it.relative_to(directory)): it.read_text() for it in files}


def run_in_wasmtime(program, directory):
    engine = wasmtime.Engine()
    run = load(engine, program.read_bytes())
    for name in TEXTS:
        wasi = wasmtime.WasiConfig()
        wasi.argv = ["upper", name, name.replace(".txt", ".out")]
        wasi.preopen_dir(str(directory), "/")
        store = wasmtime.Store(engine)
        store.set_wasi(wasi)
        run(store)


def load(engine, code):
    """Return a function that runs a module or a component in a store."""
    if code.startswith(b"\0asm\x01\0\0\0"):
        module, linker = wasmtime.Module(engine, code), wasmtime.Linker(engine)
        linker.define_wasi()

        def run_module(store):
            with pytest.raises(wasmtime.ExitTrap):
                linker.instantiate(store, module).exports(store)["_start"](store)

        return run_module

    component = wasmtime.component.Component(engine, code)
    linker = wasmtime.component.Linker(engine)
    linker.add_wasip2()

    def run_component(store):
        instance = linker.instantiate(store, component)
        interface = instance.get_export_index(store, "wasi:cli/run@0.2.0")
        function = instance.get_export_index(store, "run", interface)
        instance.get_func(store, function)(store)

    return run_component
