"""Test cases, and the text format in which corpus.txt lists them."""

import dataclasses
import pathlib
import re

from tests.harness.fixture import STATES
from tests.harness.verdict import Verdict

CORPUS_PATH = pathlib.Path(__file__).resolve().with_name("corpus.txt")

ENTRY = re.compile(r"(?P<verdict>same|loud)(?P<words>( [\w=-]+)*): +(?P<line>.+)")


class CorpusError(Exception):
    """A file of command lines is malformed."""


@dataclasses.dataclass(frozen=True)
class Case:
    """A command line, with what it needs and what is expected of it.

    Attributes:
        line: Bash text that uses `parallel`.
        states: The fixture's states.
        expected: The verdict that the line must get, or ``None`` if it is not known.
        fails: Whether the line fails under GNU parallel, or ``None`` if it is not known.
            Checking it exposes a mistyped line, which would fail equally on both sides.
        is_serial: Whether GNU parallel runs one command at a time, as it does on a single
            core. This fixes the order of appends without adding `-j1` to the line.
        is_quick: Whether `make test` runs the line, and not only `make test-full`.
    """

    line: str
    states: tuple[str, ...] = ()
    expected: Verdict | None = None
    fails: bool | None = None
    is_serial: bool = False
    is_quick: bool = False

    def as_entry(self) -> str:
        """Format the case as a line of corpus.txt."""
        words = [(self.expected or Verdict.SAME).value, *self.states]
        words += ["fails"] if self.fails else []
        words += ["serial"] if self.is_serial else []
        return f"{' '.join(words)}: {self.line}"


def read_cases(path: pathlib.Path) -> list[tuple[int, Case]]:
    """Return the cases in a file, each with its line number.

    Raises:
        CorpusError: If a line names an unknown state or does not use `parallel`.
    """
    cases = []
    for number, text in enumerate(path.read_text("utf-8").splitlines(), start=1):
        if not text.strip() or text.startswith("#"):
            continue
        case = _parse_entry(text)
        if unknown := set(case.states) - STATES:
            raise CorpusError(f"{path}:{number}: unknown state `{min(unknown)}`")
        if "parallel" not in case.line:
            raise CorpusError(f"{path}:{number}: the line does not use `parallel`")
        cases.append((number, case))
    return cases


def _parse_entry(text: str) -> Case:
    entry = ENTRY.fullmatch(text)
    if entry is None:
        return Case(text)
    words = entry["words"].split()
    return Case(
        entry["line"],
        states=tuple(
            word for word in words if word not in ("fails", "serial", "quick")
        ),
        expected=Verdict(entry["verdict"]),
        fails="fails" in words,
        is_serial="serial" in words,
        is_quick="quick" in words,
    )
