"""Builds a command line from a seed.

A seed selects a *recipe*: one choice in each of `DIMENSIONS`. Every recipe is deterministic
under GNU parallel, because each command writes only paths derived from its own item, and
appends to a common file run serially. `render` drops combinations that would break this.

In the templates, IN is an input file, STEM is that file without its extension, and NAME is
its name without the directory.
"""

import random
import shlex
from collections.abc import Mapping

from tests.harness.fixture import NAME_SETS
from tests.shell.corpus import Case

Recipe = Mapping[str, str]

# Commands that print whole lines and change nothing.
FILTERS = [
    "cat IN",
    "sort IN",
    "sort -u < IN",
    "wc -l IN",
    "sha256sum IN",
    "grep -H a IN",
    "grep -v -f ../reference/stop.txt IN",
    "grep -c --file=ref/stop.txt -v IN",
    "sed -f fix.sed IN",
    "awk '{print NR, $1}' < IN",
    "cut -d / -f 1 IN",
    "tr a-z A-Z < IN | sort -r",
    "gzip -c IN | cksum",
    "cat STEM.dat ~/todo.md",
    "cat IN logs/*.log",
    "stat -c '%a %s %Y %U:%G' IN",
    "date -r IN '+%c %Z'",
    "ls -l IN",
    "realpath IN",
    "[[ -s IN ]] && echo NAME",
    'echo "$(head -n 1 IN)" {#}',
    "./label.sh IN",
    "scripts/run.sh IN",
    "python3 stats.py IN",
    "shout IN",
]
# Commands that change files, and can be run twice.
WRITERS = [
    "cp IN STEM.bak",
    "cp -p IN out/",
    "cp IN ../sorted/NAME.copy",
    "sort -o STEM.sorted IN",
    "sed -i s/a/A/g IN",
    "gzip -kf IN",
    "chmod 600 IN",
    "touch IN",
    "touch -d 2001-02-03 IN",
    "truncate -s 5 IN",
    "echo more >> IN",
    "ln -sf IN out/NAME.link",
    "mkdir -p STEM.d/empty",
    "split -l 2 IN STEM.part",
    "tar -cf out/NAME.tar IN",
    "install -D -m 750 IN ~/results/{#}/NAME",
    "./report.sh IN",
]
# Commands after which the input is gone.
CONSUMERS = [
    "gzip IN",
    "bzip2 IN",
    "xz -0 IN",
    "rm IN",
    "mv IN STEM.old",
    "mv IN out/",
    "mv IN disk/NAME",
    "mv IN STEM.real && ln -s ./NAME.gone IN",
    "rm IN && mkdir IN",
]
# Redirections with which all commands write to one file.
COMMON_APPENDS = [">> counts.log", ">> new.log"]
# What follows a filter.
REDIRECTIONS = [
    "",
    "> STEM.out",
    "> out/NAME.out",
    "> ../sorted/NAME",
    "> ~/results/NAME",
    "> /srv/disk/{#}.out",
    "> disk/NAME",
    "> ./.NAME.hidden",
    "&> {#}.log",
    "2> /dev/null",
    *COMMON_APPENDS,
    ">> STEM.log",
    "| tee out/NAME",
    "> IN.tmp && mv IN.tmp IN",
]
# The directory of the inputs, as a prefix of their paths.
DIRECTORIES = [
    "",
    "./",
    "input/",
    "logs/../input/",
    '"$PWD"/input/',
    "../sibling/",
    "~/inbox/",
    "/srv/data/",
    "mounted/",
]
# Lines around `parallel OPTIONS COMMAND`, by how it gets its items.
SOURCES = {
    "arguments": "parallel {rest} ::: {directory}*.dat",
    "lines": "printf '%s\\n' {directory}*.dat | parallel {rest}",
    "list": "printf '%s\\n' {directory}*.dat > items && parallel -a items {rest}",
    "substitution": "parallel {rest} :::: <(printf '%s\\n' {directory}*.dat)",
    "find": "find {directory}. -maxdepth 1 -name '*.dat' -print0 | sort -z"
    " | parallel -0 {rest}",
    # With these two, only the command says where the files are.
    "names": "(cd {directory}. && printf '%s\\0' *.dat) | parallel -0 {rest}",
    "variable": "export DIR={directory}. && (cd \"$DIR\" && printf '%s\\0' *.dat)"
    " | parallel -0 {rest}",
}
OPTIONS = [
    "",
    "-k",
    "-j1",
    "-j2",
    "-j0",
    "-j 200%",
    "-n 1",
    "--tag",
    "-k --tag",
    "-k -v",
    "-k --dry-run",
    "--line-buffer",
    "--will-cite",
    "--timeout 600",
    "--retries 2",
    "--halt soon,fail=1",
]

# The choices of each dimension, with their weights. The first choice is the simplest.
DIMENSIONS: dict[str, dict[str, int]] = {
    # Large states come first, so that shrinking gets rid of them early.
    "contents": {
        "": 40,
        "repository": 5,
        "large-file": 3,
        "many-files": 2,
        "huge-tree": 1,
    },
    "location": {"": 12, "outside-home": 2, "spaced-directory": 2, "at-home": 1},
    "locale": {"": 4, "german": 1},
    "zone": {"": 4, "tokyo": 1},
    "umask": {"": 6, "077": 1, "002": 1},
    "rerun": {"": 7, "twice": 1},
    "failure": {"": 9, "second task": 1},
    "option": dict.fromkeys(OPTIONS, 1) | {"": 6},
    "source": dict.fromkeys(SOURCES, 1) | {"arguments": 3},
    "names": dict.fromkeys(NAME_SETS, 1) | {"plain": 4},
    "directory": dict.fromkeys(DIRECTORIES, 1),
    "redirection": dict.fromkeys(REDIRECTIONS, 1) | {"": 3},
    "tool": dict.fromkeys(FILTERS + WRITERS + CONSUMERS, 1),
}


def choose_recipe(seed: int) -> Recipe:
    """Return the recipe that a seed stands for."""
    generator = random.Random(seed)
    return {
        dimension: generator.choices(list(choices), list(choices.values()))[0]
        for dimension, choices in DIMENSIONS.items()
    }


def render(recipe: Recipe) -> Case:
    """Turn a recipe into a command line and the states that it needs."""
    directory, source, option = recipe["directory"], recipe["source"], recipe["option"]
    if recipe["names"] == "dash" and not directory:
        directory = "./"
    # Without `-0`, GNU parallel splits items at newlines, even after `:::`.
    if recipe["names"] == "newline" and "parallel -0" not in SOURCES[source]:
        source = "find"
    # Which commands run after a failure, and in which order, depends on timing.
    if recipe["failure"] and option.startswith(("--halt", "--retries")):
        option = ""
    template = _command_template(recipe)
    is_serial = any(append in template for append in COMMON_APPENDS)
    if is_serial and option.startswith("-j"):
        option = "-j1"

    prefix = {"names": directory, "variable": '"$DIR"/'}.get(source, "")
    command = template.replace("STEM", prefix + "{.}").replace("IN", prefix + "{}")
    command = command.replace("NAME", "{/}")
    rest = f"{option} {shlex.quote(command)}".strip()
    line = SOURCES[source].format(directory=directory, rest=rest)
    if recipe["rerun"] and _can_run_twice(recipe):
        line = f"{line} && {line}"
    if recipe["umask"]:
        line = f"umask {recipe['umask']}; {line}"

    states = [recipe[name] for name in ("contents", "location", "locale", "zone")]
    return Case(
        line,
        states=(*filter(None, states), f"names={recipe['names']}"),
        fails=bool(recipe["failure"]) and "--dry-run" not in option,
        is_serial=is_serial,
    )


def _command_template(recipe: Recipe) -> str:
    template = recipe["tool"]
    if template in FILTERS and recipe["redirection"]:
        template += f" {recipe['redirection']}"
    if recipe["failure"]:
        template += "; test {#} != 2"
    return template


def _can_run_twice(recipe: Recipe) -> bool:
    # A filter that replaced its input would see, and might print, the current time.
    replaces_input = recipe["tool"] in FILTERS and "mv " in recipe["redirection"]
    return recipe["tool"] not in CONSUMERS and not replaces_input
