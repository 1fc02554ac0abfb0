"""The virtual environment in which the test and the programs run.

It is based on the system's Python, which an unprivileged user can start, and is cached between
runs. The SDK is installed as users install it, again whenever its sources have changed.
"""

import hashlib
import os
import pathlib
import subprocess
import sys

SYSTEM_PYTHON = "/usr/bin/python3"
DIRECTORY = pathlib.Path(__file__).resolve().parent
SDK_DIRECTORY = DIRECTORY.parent
CACHE_HOME = os.environ.get("XDG_CACHE_HOME") or pathlib.Path.home() / ".cache"


class InstallationError(Exception):
    """The virtual environment could not be prepared."""


class MissingPrerequisiteError(InstallationError):
    """This machine cannot create the environment, whatever the state of the SDK."""


def enter_virtual_environment(*, with_slow_packages: bool) -> None:
    """Update the environment and restart this program in it, unless it already runs there.

    The packages of the slow programs have an environment of their own, because the SDK would
    also ship them with Dask, as its optional dependencies.

    Raises:
        InstallationError: If a package does not install.
    """
    suffix = "-slow" if with_slow_packages else ""
    prefix = pathlib.Path(CACHE_HOME, f"swarm-python-differential{suffix}")
    if pathlib.Path(sys.prefix).resolve() == prefix.resolve():
        return
    has_pip = (prefix / "bin/pip").exists()
    if not has_pip and subprocess.call([SYSTEM_PYTHON, "-m", "venv", prefix]) != 0:
        raise MissingPrerequisiteError(
            f"{SYSTEM_PYTHON} cannot create a virtual environment"
        )
    requirements = DIRECTORY / f"requirements{suffix}.txt"
    lists = sorted(DIRECTORY.glob("requirements*.txt"))
    if not _install(prefix, "requirements", lists, [f"--requirement={requirements}"]):
        raise MissingPrerequisiteError(f"pip cannot install {requirements.name}")
    sources = [
        SDK_DIRECTORY / "pyproject.toml",
        *sorted(SDK_DIRECTORY.glob("src/**/*.py")),
    ]
    if not _install(prefix, "sdk", sources, [str(SDK_DIRECTORY)]):
        raise InstallationError("the SDK does not install")
    python = prefix / "bin/python"
    os.execv(python, [python, *sys.argv])


def _install(
    prefix: pathlib.Path, name: str, sources: list[pathlib.Path], arguments: list[str]
) -> bool:
    """Run `pip install` unless it has succeeded with these sources, and return whether it has."""
    digest = hashlib.sha256()
    for path in sources:
        digest.update(os.fsencode(path) + path.read_bytes())
    stamp = prefix / f"{name}.sha256"
    if stamp.exists() and stamp.read_text() == digest.hexdigest():
        return True
    stamp.unlink(missing_ok=True)
    pip = [prefix / "bin/pip", "install", "--quiet", "--disable-pip-version-check"]
    if subprocess.call([*pip, *arguments]) != 0:
        return False
    stamp.write_text(digest.hexdigest())
    return True
