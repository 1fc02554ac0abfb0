"""Everyday commands work as typed, in a home directory that has been used.

Each command first runs locally, which leaves its settings, logs and caches behind. The
workers see none of that, and the submitter runs no task.
"""

import contextlib
import importlib.metadata
import pathlib
import re
import shutil
import sys

import pytest

from tests.harness.cluster import NodeOptions
from tests.harness.fixture import HOME
from tests.harness.machine import UserMachine
from tests.harness.paths import public_directory
from tests.harness.prerequisites import require_installed

# Three suffice, but a slow machine may stop an attempt before it has reached all its misses.
ATTEMPTS_MAX = 4
# matplotlib with what it imports.
PLOTTING_PACKAGES = "contourpy cycler fonttools kiwisolver matplotlib numpy packaging pillow pyparsing python-dateutil"

HOME_FILES = {
    ".gitconfig": "[user]\nname = Anna\nemail = anna@example.org\n"
    "[credential]\nhelper = store\n[alias]\nst = status --short\n",
    ".config/git/ignore": "*.swp\n",
    ".bashrc": "alias ll='ls -l'\n",
    ".netrc": "machine example.org login anna password hunter2\n",
    ".ssh/id_ed25519": "key\n",
    ".jq": "def double: . * 2;\n",
    ".local/bin/shout": "#!/bin/sh\ntr a-z A-Z\n",
    "editable/rates.py": "BASE = 2\n",
}
PROJECT_FILES = {
    ".gitignore": "data/\n.venv/\nnode_modules/\ntarget/\nbuild/\n__pycache__/\n",
    "README.md": "TODO: explain\n",
    "data/s1.txt": "pear\napple\n",
    "data/s2.txt": "fig\n",
    "counts.json": '{"count": 4}\n',
    "pyproject.toml": '[project]\nname = "lab"\nversion = "1"\nrequires-python = ">=3.9"\n'
    '[tool.pytest.ini_options]\npythonpath = ["src"]\n',
    "src/words.py": "def count(path):\n    return len(open(path).read().split())\n",
    "tests/test_words.py": "import words\n\ndef test_count(tmp_path):\n"
    "    (tmp_path / 'a').write_text('x y')\n    assert words.count(tmp_path / 'a') == 2\n",
    "tests/test_data.py": "import pathlib, words\n\ndef test_data():\n"
    "    assert words.count(pathlib.Path('data', 's1.txt')) == 2\n",
    "train.py": "import sys, rates, units\n"
    "print(rates.BASE + units.SCALE * float(sys.argv[1]))\n",
    "plot.py": "import sys\nimport matplotlib.pyplot as plt\nplt.plot([1, 2])\n"
    "plt.savefig(sys.argv[1] + '.png')\n",
    "report.py": "import logging.handlers, sys\n"
    "handler = logging.handlers.RotatingFileHandler('run.log', maxBytes=10**6, backupCount=1)\n"
    "logging.basicConfig(handlers=[handler], level='INFO')\n"
    "logging.info(open(f'data/{sys.argv[1]}.txt').readline().strip())\n",
    "sort.sh": '#!/bin/sh\nmkdir -p sorted\nsort "data/$1.txt" > "sorted/$1.txt"\n',
    "fan.sh": "#!/bin/bash\nseq 3 | parallel -k -j2 echo $1 {}\n",
    "Makefile": "build/hello: hello.c\n\tmkdir -p build\n\t$(CC) -o $@ $<\n"
    "check: build/hello\n\tbuild/hello\n"
    "loud.md: README.md\n\tshout < $< > $@\n",
    "hello.c": '#include <stdio.h>\nint main(void) { puts("hello"); }\n',
    "package.json": '{"name": "lab", "version": "1.0.0", "scripts": {"test": "check"}}\n',
    "node_modules/add/index.js": "module.exports = (a, b) => a + b;\n",
    "node_modules/.bin/check": "#!/usr/bin/env node\nconsole.log(require('add')(1, 2));\n",
    "sum.js": "console.log(require('add')(1, +process.argv[2]));\n",
    "Cargo.toml": '[package]\nname = "lab"\nversion = "1.0.0"\n[lib]\npath = "lib.rs"\n'
    "doctest = false\n",
    "lib.rs": "#[test]\nfn adds() {\n    assert_eq!(1 + 1, 2);\n}\n",
}
SETUP = """set -e
    git init -q; git add .; git commit -qm 'Count words'; echo more >> README.md
    uv sync -q --offline --python /usr/bin/python3
    echo 'SCALE = 3' > "$(echo .venv/lib/*/site-packages)/units.py"
    echo ~/editable > "$(echo .venv/lib/*/site-packages)/rates.pth"
"""
# A login shell puts this directory first.
PROFILE = "export PATH=~/.local/bin:$PATH; "


def command(line, *needs, is_quick=False):
    """A line in which `RUN` stands for `swarm run` or for GNU parallel."""
    return pytest.param(
        line, needs, id=line, marks=[] if is_quick else [pytest.mark.full]
    )


COMMANDS = [
    command("RUN pytest -q ::: tests/test_words.py", is_quick=True),
    command("RUN -k python3 -m pytest -q ::: tests/*.py"),
    command("cd tests; RUN pytest -q ::: test_words.py"),
    command("RUN npm ::: test", "npm"),
    command("RUN -k node sum.js ::: 1 2", "node"),
    command("RUN -k uv run train.py ::: 0.5 2"),
    command("RUN -k .venv/bin/python train.py ::: 0.5 2"),
    command("source .venv/bin/activate; RUN python train.py ::: 2"),
    command("RUN make ::: check", "cc", is_quick=True),
    command("RUN make ::: loud.md", is_quick=True),
    command("RUN cargo ::: test", "/usr/bin/cargo"),
    command("RUN cargo ::: build", "/usr/bin/cargo"),
    command("RUN git log --format=%s -- ::: README.md", is_quick=True),
    command("RUN git ::: st"),
    command("RUN -k git diff --stat -- ::: README.md src"),
    command("cd src; RUN git blame -s ::: words.py"),
    command("RUN -k ./fan.sh ::: a b", is_quick=True),
    command("RUN ./sort.sh ::: s1 s2"),
    command("RUN python3 report.py ::: s1"),
    command("RUN jq \"'.count | double'\" ::: counts.json", "jq"),
    command("RUN gzip -n ::: data/*.txt"),
    command("RUN grep -rn TODO --include='*.md' ::: ."),
    command("RUN 'shout < {} > {.}.loud' ::: data/*.txt"),
]


@pytest.fixture(scope="class")
def machine(cluster, swarm_binary, account, work_root):
    uv = pathlib.Path(sys.prefix, "bin/uv")
    require_installed(
        "everyday work", ["git", "make", "parallel", "/usr/bin/pytest", str(uv)]
    )
    with public_directory(work_root) as root:
        machine = UserMachine(
            root, account, swarm_binary, cluster.data_directory("node1")
        )
        # An unoptimized binary packs software slowly.
        machine.timeout_seconds = 300
        with contextlib.closing(machine):
            machine.write({f"{HOME}/{name}": text for name, text in HOME_FILES.items()})
            machine.write(PROJECT_FILES)
            shutil.copy(uv, machine.path(f"{HOME}/.local/bin"))
            machine.succeed(f"{PROFILE}{SETUP} cp -a . /srv/original")
            yield machine


class TestEverydayWork:
    nodes = (NodeOptions("node1", slots=0), NodeOptions("node2", slots=2))

    @pytest.mark.parametrize(("line", "needs"), COMMANDS)
    def test_command_gives_the_local_result(self, machine, cluster, line, needs):
        require_installed(line, needs)
        assert_local_result(machine, cluster, line)

    @pytest.mark.full
    def test_plot_gives_the_local_result(self, machine, cluster):
        machine.succeed(f"{PROFILE} uv venv -q --python {sys._base_executable} ~/plots")
        (site,) = machine.path(f"{HOME}/plots").glob("lib/*/site-packages")
        for name in PLOTTING_PACKAGES.split():
            for file in importlib.metadata.files(name):
                if not {"..", "tests"} & set(file.parts):
                    (site / file).parent.mkdir(parents=True, exist_ok=True)
                    shutil.copy2(file.locate(), site / file)

        line = ". ~/plots/bin/activate; RUN python plot.py ::: a b"
        assert_local_result(machine, cluster, line)


def assert_local_result(machine, cluster, line):
    """Compare the first two runs of a line with GNU parallel's, and count their attempts."""
    machine.succeed("rm -rf ~/.local/state/swarm/projects")
    expected = outcome(machine, line.replace("RUN", "parallel --will-cite"))

    for attempts_max in [ATTEMPTS_MAX, 1]:
        job_count = cluster.job_count()
        assert outcome(machine, line.replace("RUN", "swarm run")) == expected
        assert 1 <= cluster.job_count() - job_count <= attempts_max


def outcome(machine, line):
    """Run a line in a fresh copy of the project, and return its output and the visible files."""
    machine.succeed("find . -mindepth 1 -delete; cp -a /srv/original/. .")
    run = machine.succeed(PROFILE + line)
    # Programs report how long they took, and swarm states as a fact what was left in scratch space.
    output = re.sub(r"in \d+\.\d+s", "", run.stdout + run.stderr)
    output = re.sub(r"(?m)^.* scratch space.*\n", "", output)
    # Matplotlib says this only if it has taken five seconds, as on a busy machine.
    output = re.sub(r"(?m)^Matplotlib is building the font cache.*\n", "", output)
    files = machine.files()
    for path in list(files):
        if re.search(r"(^|/)(\.|__pycache__|incremental/)", path):
            del files[path]
        elif path.startswith("target/"):
            files[path] = "a build product, which may have times in it"
    return output, files
