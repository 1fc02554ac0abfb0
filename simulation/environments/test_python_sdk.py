"""`swarm.map` ships the caller's interpreter, and each package and module separately."""

import base64
import pathlib
import random
import subprocess

import python_sdk
from cli import SKIP_SCRIPT
from environment_scenario import EnvironmentScenario
from fixture import HOME

PYTHON = "/usr/bin/python3"
SYSTEM_SITE = pathlib.Path("/usr/lib/python3/dist-packages")
DEPENDENCIES = ["cloudpickle", "packaging"]
# The compressed size of a large package's data.
TABLE_BYTES = 3_000_000
SMALL_CHANGE_BYTES_MAX = 1_000_000


class PythonSdk(EnvironmentScenario):
    def setUp(self):
        super().setUp()
        if missing := [it for it in DEPENDENCIES if not (SYSTEM_SITE / it).is_dir()]:
            reason = f"not found: python3-{missing[0]}"
            subprocess.run([SKIP_SCRIPT, "missing", self.id(), reason], check=True)
            self.skipTest(reason)
        python_sdk.install(self.machine)

    def test_node_without_python_runs_calls(self):
        printed = self.run_program("""
            import sys
            print(call_on("ben", lambda: sys.version) == sys.version)
        """)

        self.assertEqual(printed, "True\n")

    def test_large_package_is_stored_once_for_different_imports(self):
        site = self.succeed(f"{PYTHON} -m site --user-site").stdout.strip()
        self.install_package(site, "large", {"large/table.txt": random_table(1)})
        stored = []
        for name in ["first", "second", "third"]:
            self.install_package(site, name, {})
            printed = self.run_program(f"""
                import large, {name}
                print(*call_on("ben", lambda: (large.NAME, {name}.NAME)))
            """)
            self.assertEqual(printed, f"large {name}\n")
            stored.append(self.machines.blob_bytes()["ben"])

        self.assertGreater(stored[0], TABLE_BYTES)
        self.assertLess(stored[2] - stored[0], SMALL_CHANGE_BYTES_MAX)

    def test_editing_a_module_ships_little(self):
        self.machine.write({"model/table.txt": random_table(2)})
        stored = []
        for rate in [1, 20]:
            self.machine.write({"model/__init__.py": f"RATE = {rate}\n"})
            printed = self.run_program("""
                import model
                print(call_on("ben", lambda: model.RATE))
            """)
            self.assertEqual(printed, f"{rate}\n")
            stored.append(self.machines.blob_bytes()["ben"])

        self.assertLess(stored[1] - stored[0], SMALL_CHANGE_BYTES_MAX)

    def test_named_program_is_shipped(self):
        self.machine.write({f"{HOME}/.local/bin/greet": "#!/bin/sh\necho hello\n"})
        printed = self.run_program("""
            import subprocess
            def greet():
                return subprocess.getoutput("greet; render it")
            print(call_on("ben", greet, with_=["greet", "render"]))
        """)

        self.assertEqual(printed, "hello\nrendered it\n")

    def test_nodes_use_their_own_python_or_are_named_if_nothing_is_shipped(self):
        program = python_sdk.write_program(
            self.machine,
            """
            print(call_on("cleo", lambda: 6 * 7, ship="never"))
            try:
                call_on("ben", lambda: 0, ship="never")
            except swarm.Error:
                print(*swarm.map(abs, [-1], ship="never"))
            """,
        )
        run = self.succeed(f"{PYTHON} {program}")

        self.assertEqual(run.stdout, "42\n1\n")
        self.assertRegex(run.stderr, "running on .* only: ben .*`python3")

    def run_program(self, source):
        program = python_sdk.write_program(self.machine, source)
        return self.succeed(f"{PYTHON} {program}").stdout

    def install_package(self, site, name, data_files):
        """Create a package and its metadata, as pip would."""
        files = {
            f"{name}/__init__.py": f"NAME = {name!r}\n",
            f"{name}-1.dist-info/METADATA": f"Name: {name}\nVersion: 1\n",
            **data_files,
        }
        files[f"{name}-1.dist-info/RECORD"] = "".join(f"{it},,\n" for it in files)
        self.machine.write({f"{site}/{path}": text for path, text in files.items()})


def random_table(seed):
    return base64.b64encode(random.Random(seed).randbytes(TABLE_BYTES)).decode()
