"""Builds a line from a seed that runs a destructive script.

The script's paths are not on the command line, so `swarm run` has to guess what to send,
and tasks get in each other's way. Such a line may fail or give another result than GNU
parallel. Only `swarm undo` has to work.
"""

import random
import shlex

from tests.shell.corpus import Case

FILES = [
    *("a.txt", "b.txt", "counts.log", "final.md", "empty.md", ".settings", "latest"),
    *("logs/app.log", "logs/old/web.log", "data/jan.csv", "papers/private.txt"),
    *("../reference/stop.txt", "~/todo.md", "mounted/x.txt", "big/genome.bin"),
    *(".env", "drafts/plan.md", ".git/HEAD", "many/2099.rec", '"$1"', '"$1"'),
]
DIRECTORIES = [
    *("logs", "logs/old", "data", "out", "unused", "packed", "model", "papers"),
    *("model/__pycache__", "crate", "crate/target", "disk", "../sorted", "/srv/disk"),
    *("~/results", "~/.originals", "/tmp", "big", "drafts", ".git", "new"),
]
# FILE and DIR stand for a choice of the above, and each number for another one.
STEPS = [
    "rm -f FILE1",
    "rm -rf DIR1",
    "rm -f DIR1/*",
    "rmdir DIR1",
    "find DIR1 -type f -delete",
    "find . -name '*.log' -delete",
    "find . -empty -delete",
    "mv FILE1 FILE2",
    "mv FILE1 DIR1/",
    "mkdir -p DIR1 && mv FILE1 DIR1/",
    "mv DIR1 DIR2",
    'mv DIR1 "moved.$PARALLEL_SEQ"',
    "mv FILE1 swap && mv FILE2 FILE1 && mv swap FILE2",
    "mv DIR1 swap && mv DIR2 DIR1 && mv swap DIR2",
    "cp FILE1 FILE2",
    "cp -a DIR1 DIR2",
    "[ -e DIR1/done ] || rm FILE1",
    "tar -cf bundle.tar DIR1 && rm -r DIR1",
    "gzip -f FILE1",
    "gzip -r DIR1",
    ": > FILE1",
    "echo new > FILE1",
    "echo more >> FILE1",
    "echo more >> FILE1 && mv FILE1 FILE2",
    "sed -i s/a/A/ FILE1",
    "truncate -s 3 FILE1",
    "printf x | dd of=FILE1 conv=notrunc",
    "chmod 0 FILE1",
    "chmod -R go= DIR1",
    "chmod a-w DIR1",
    "touch -d 2001-02-03 FILE1 DIR1",
    "ln -f FILE1 FILE2",
    "ln -sfn FILE1 FILE2",
    "rm -rf DIR1 && echo file > DIR1",
    "rm -rf DIR1 && ln -s DIR2 DIR1",
    "rm -f FILE1 && mkdir FILE1 && echo x > FILE1/x",
]
STEPS_MAX = 5
# A file with a second name is overwritten in place.
SETUP = "ln b.txt papers/b.txt"
ITEMS = ["c.txt", "a.txt b.txt c.txt", "logs data", "1", "1 2", "mounted/*.txt"]
# Named directories outside the project receive results.
ARGUMENTS = ["", "", "disk ../sorted ~/results", "../reference/stop.txt ~/todo.md"]
STATES = {
    (): 12,
    ("repository",): 4,
    ("outside-home",): 3,
    ("large-file",): 2,
    ("at-home",): 1,
    ("many-files",): 1,
}


def render_script(seed: int) -> Case:
    """Return the line that a seed stands for."""
    generator = random.Random(seed)
    steps = []
    for step in generator.choices(STEPS, k=generator.randint(1, STEPS_MAX)):
        for number in "12":
            step = step.replace(f"FILE{number}", generator.choice(FILES))
            step = step.replace(f"DIR{number}", generator.choice(DIRECTORIES))
        steps.append(step)
    script = shlex.quote(
        "; ".join([*steps, generator.choice(["true", "true", "false"])])
    )
    option = generator.choice(["", "", "-j1", "--retries 2"])
    command = f"{option} bash tidy.sh {{}} {generator.choice(ARGUMENTS)}"
    items = generator.choice(ITEMS)
    [states] = generator.choices(list(STATES), list(STATES.values()))
    return Case(
        f"{SETUP}; echo {script} > tidy.sh; parallel {command} ::: {items}",
        states=(*states, "caches-and-links"),
    )
