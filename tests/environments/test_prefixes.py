"""A job sees the Python packages that the submitter sees.

The machines have the same installed software, so that the interpreter need not be packed.
They still differ in everything that the user has installed.
"""

import pytest

from tests.environments.support import NAMES, assert_prints_everywhere, require_programs
from tests.harness.fixture import HOME
from tests.harness.machine import PROJECT, assert_failed
from tests.harness.machines import MachineOptions

PYTHON = "/usr/bin/python3"
# Less than the smallest root file system, and more than the stubs.
STUBS_BYTES_MAX = 1 << 20


class TestPythonInstallations:
    machine_options = tuple(MachineOptions(name) for name in NAMES)

    @pytest.fixture(autouse=True)
    def prepare(self):
        require_programs(PYTHON)

    def test_program_that_all_machines_have_is_not_packed(self, machines):
        before = machines.blob_bytes()["anna"]
        run = assert_prints_everywhere(machines, "-q python3 -c 'print(6 * 7)'", "42\n")

        assert machines.blob_bytes()["anna"] - before < STUBS_BYTES_MAX
        assert run.stderr == ""

    def test_packages_that_the_user_installed_at_home_are_there(
        self, machine, machines
    ):
        site = machine.succeed(f"{PYTHON} -m site --user-site").stdout.strip()
        program = "import units\nprint(units.DOZEN)\n"
        machine.write(
            {
                f"{site}/units.py": "DOZEN = 12\n",
                f"{HOME}/.local/bin/dozen": f"#!{PYTHON}\n{program}",
                "dozen.py": program,
            }
        )

        assert_prints_everywhere(machines, "python3 dozen.py", "12\n")
        assert_prints_everywhere(machines, "dozen", "12\n")

    def test_each_job_gets_the_program_of_its_own_virtual_environment(
        self, machine, machines
    ):
        for name in ["old", "new"]:
            self.create_virtual_environment(machine, f"{HOME}/{name}", edition=name)

        for name in ["old", "new"]:
            activate = f"source ~/{name}/bin/activate"
            assert_prints_everywhere(machines, "edition", f"{name}\n", before=activate)

    @pytest.mark.full
    def test_virtual_environment_may_be_in_the_working_directory(
        self, machine, machines
    ):
        self.create_virtual_environment(machine, f"{PROJECT}/.venv", edition="inside")
        machine.write({"main.py": "import edition\nprint(edition.NAME)\n"})
        files = machine.files()

        activate = "source .venv/bin/activate"
        assert_prints_everywhere(
            machines, "python main.py", "inside\n", before=activate
        )
        assert_prints_everywhere(machines, ".venv/bin/edition", "inside\n")
        assert machine.files() == files

    def test_editable_install_outside_the_project_needs_no_question(
        self, machine, machines
    ):
        site = self.create_virtual_environment(machine, f"{HOME}/venv", edition="any")
        source = f"{HOME}/library"
        machine.write(
            {
                f"{site}/library.pth": f"{source}\n",
                f"{source}/units/__init__.py": "",
                f"{source}/units/counts.py": "DOZEN = 12\n",
                f"{source}/pairs.py": "PAIR = 2\n",
                f"{source}/notes.txt": "mine\n",
                "main.py": "import pairs, units.counts as u\nprint(pairs.PAIR * u.DOZEN)\n",
                "peek.py": "import pairs\nopen(pairs.__file__[:-8] + 'notes.txt').read()\n",
            }
        )

        activate = "source ~/venv/bin/activate"
        assert_prints_everywhere(machines, "python main.py", "24\n", before=activate)
        run = machine.run(f"{activate}; swarm run --once python peek.py")
        assert_failed(run, "notes.txt", "--include")

    def test_script_is_refused_if_no_python_is_new_enough(self, machine):
        machine.write({"future.py": script_that_requires(">=3.99")})
        run = machine.run("swarm run future.py")

        assert_failed(run, "3.99")
        assert run.stdout == ""

    @pytest.mark.full
    def test_script_runs_if_a_python_is_new_enough(self, machine, machines):
        machine.write({"present.py": script_that_requires(">=3.8")})

        assert_prints_everywhere(machines, "present.py", "started\n")

    def create_virtual_environment(self, machine, prefix, *, edition):
        """Create one with a module and a program that are both called `edition`.

        Returns:
            Its `site-packages` directory.
        """
        site = machine.succeed(
            f"{PYTHON} -m venv --without-pip {prefix}"
            f" && {prefix}/bin/python -c 'import site; print(site.getsitepackages()[0])'"
        ).stdout.strip()
        program = f"#!{prefix}/bin/python\nimport edition\nprint(edition.NAME)\n"
        machine.write(
            {
                f"{site}/edition.py": f"NAME = {edition!r}\n",
                f"{prefix}/bin/edition": program,
            }
        )
        return site


def script_that_requires(versions):
    """Return a script with PEP 723 metadata."""
    return f'# /// script\n# requires-python = "{versions}"\n# ///\nprint("started")\n'
