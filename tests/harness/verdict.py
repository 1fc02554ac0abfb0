"""Compares two runs of a line, and decides whether `swarm run` kept its contract.

Nothing here runs a process or touches the disk.
"""

import collections
import dataclasses
import datetime
import difflib
import enum
import re
from collections.abc import Iterator

from tests.harness.runner import Observation
from tests.harness.tree import EntryKind, Tree, TreeEntry

# Longer diffs of one file or stream are cut off.
DIFF_LINES_MAX = 12

# An error that only says that commands failed, which GNU parallel's exit code says too.
TASK_FAILURE = re.compile(
    r"\b(tasks?|commands?)\b.*\b(failed|exited|exit code|killed|timed out)\b"
)
# The options of `parallel` up to its command. Numbers and quoted words are their values.
PARALLEL_OPTIONS = re.compile(
    r"\bparallel((?: +(?:(?:-a|-I|--colsep|--header|--halt|--joblog|--block) +\S+"
    r"|-\S+|[\d.]+%?(?= )))*)"
)
ORDERING_OPTION = re.compile(
    r" (-[0qvuX]*k\w*|--keep-order|(-j|-P|--jobs)[ =]?1)(?= |$)"
)


class Verdict(enum.Enum):
    """How a line's result under `swarm run` relates to that under GNU parallel."""

    SAME = "same"
    LOUD = "loud"
    LOUD_WITHOUT_REMEDY = "loud without remedy"
    SILENT = "silent"
    DAMAGED = "damaged"
    TIMEOUT = "timeout"
    # The line is no valid test, for example because it is not deterministic.
    INVALID = "invalid"

    @property
    def is_failure(self) -> bool:
        """Whether a single line with this verdict fails the test."""
        return self not in (Verdict.SAME, Verdict.LOUD, Verdict.LOUD_WITHOUT_REMEDY)


@dataclasses.dataclass(frozen=True)
class Judgement:
    """A verdict, with lines of text that justify it."""

    verdict: Verdict
    evidence: tuple[str, ...] = ()

    def __str__(self) -> str:
        """Format the verdict and the evidence for a test's report."""
        return "\n    ".join([f"the verdict is `{self.verdict.value}`", *self.evidence])


def judge(
    line: str, original: Tree, reference: Observation, candidate: Observation
) -> Judgement:
    """Judge the `candidate` run under `swarm run` by the `reference` run."""
    stderr = [f"stderr: {text}" for text in candidate.stderr.splitlines()]
    stderr = stderr[-DIFF_LINES_MAX:]
    if candidate.exit_code is None:
        return Judgement(Verdict.TIMEOUT, tuple(stderr))
    differences = find_differences(line, original, reference, candidate)
    if not differences:
        return Judgement(Verdict.SAME)
    verdict = _classify_difference(reference, candidate)
    damage = list(find_damage(original, reference.tree, candidate.tree))
    if damage and verdict is not Verdict.SILENT:
        return Judgement(Verdict.DAMAGED, (*stderr, *damage, *differences))
    return Judgement(verdict, (*stderr, *differences))


def find_differences(
    line: str, original: Tree, reference: Observation, candidate: Observation
) -> list[str]:
    """Describe how two runs differ: `-` marks the reference and `+` the candidate."""
    differences = []
    if _successes(reference) != _successes(candidate):
        differences.append("success:")
        for sign, run in [("-", reference), ("+", candidate)]:
            codes = list(run.parallel_exit_codes)
            differences.append(f"  {sign} exit code {run.exit_code}, parallel {codes}")
    expected, actual = reference.stdout, candidate.stdout
    if not has_ordered_output(line):
        expected, actual = _sort_lines(expected), _sort_lines(actual)
    if expected != actual:
        differences += ["stdout:", *diff_bytes(expected, actual)]
    return differences + diff_trees(original, reference.tree, candidate.tree)


def diff_trees(original: Tree, reference: Tree, candidate: Tree) -> list[str]:
    """Describe how the files that two runs made of `original` differ."""
    differences = []
    for path in sorted(reference.keys() | candidate.keys()):
        differences += _diff_entries(
            path, original.get(path), reference.get(path), candidate.get(path)
        )
    return differences


def diff_bytes(expected: bytes, actual: bytes) -> list[str]:
    """Describe the lines in which two outputs or files differ."""
    old, new = expected.splitlines(keepends=True), actual.splitlines(keepends=True)
    lines = []
    matcher = difflib.SequenceMatcher(a=old, b=new)
    for tag, old_start, old_end, new_start, new_end in matcher.get_opcodes():
        if tag != "equal":
            lines += [f"  - {text[:160]!r}" for text in old[old_start:old_end]]
            lines += [f"  + {text[:160]!r}" for text in new[new_start:new_end]]
    if len(lines) > DIFF_LINES_MAX:
        lines[DIFF_LINES_MAX:] = [f"  and {len(lines) - DIFF_LINES_MAX} more lines"]
    return lines


def find_damage(original: Tree, reference: Tree, candidate: Tree) -> Iterator[str]:
    """Name the original files that a failed run left neither unchanged nor finished."""
    kept_by_reference = {entry.content for entry in reference.values()}
    kept_by_candidate = {entry.content for entry in candidate.values()}
    for path, before in original.items():
        expected, actual = reference.get(path), candidate.get(path)
        if before.kind is EntryKind.DIRECTORY or actual == before:
            continue
        if actual != expected and not _is_partial_append(before, expected, actual):
            yield f"damaged: {path!a} is neither the original nor the expected result"
        elif actual is None and before.content in kept_by_reference - kept_by_candidate:
            yield f"damaged: {path!a} was removed, but did not arrive under its new name"


def has_ordered_output(line: str) -> bool:
    """Return whether every `parallel` in the line has `-k` or `-j1`."""
    return all(map(ORDERING_OPTION.search, PARALLEL_OPTIONS.findall(line)))


def _classify_difference(reference: Observation, candidate: Observation) -> Verdict:
    if not any(candidate.parallel_exit_codes):
        return Verdict.SILENT
    messages = [text for text in candidate.stderr.splitlines() if text.strip()]
    errors = [text for text in messages if text.startswith("error:")]
    if any(not TASK_FAILURE.search(error) for error in errors):
        has_hint = any(text.startswith("hint:") for text in messages)
        return Verdict.LOUD if has_hint else Verdict.LOUD_WITHOUT_REMEDY
    # A user who expects tasks to fail learns nothing from being told that they did.
    if any(reference.parallel_exit_codes):
        return Verdict.SILENT
    has_cause = any(not text.startswith(("error:", "hint:")) for text in messages)
    return Verdict.LOUD_WITHOUT_REMEDY if has_cause else Verdict.SILENT


def _is_partial_append(
    before: TreeEntry, expected: TreeEntry | None, actual: TreeEntry | None
) -> bool:
    """Return whether a file has its old content and the additions of only some tasks."""
    if expected is None or actual is None or actual.mode != expected.mode:
        return False
    expected_lines = collections.Counter(expected.content.splitlines())
    return (
        actual.content != before.content
        and actual.content.startswith(before.content)
        and expected.content.startswith(before.content)
        and not collections.Counter(actual.content.splitlines()) - expected_lines
    )


def _successes(run: Observation) -> list[bool]:
    # Sorted, because the commands of a pipeline exit in any order.
    return [run.exit_code == 0, *sorted(code == 0 for code in run.parallel_exit_codes)]


def _sort_lines(output: bytes) -> bytes:
    return b"".join(sorted(output.splitlines(keepends=True)))


def _diff_entries(
    path: str,
    before: TreeEntry | None,
    expected: TreeEntry | None,
    actual: TreeEntry | None,
) -> list[str]:
    # The time of an existing directory changes even with a temporary file in it, so
    # `swarm run` does not deliver it.
    if expected and all(
        it and it.kind is EntryKind.DIRECTORY for it in (before, actual)
    ):
        actual = dataclasses.replace(actual, mtime_ns=expected.mtime_ns)
    if expected == actual:
        return []
    lines = [f"{path!a}:"]
    if _describe(expected) != _describe(actual):
        lines += [f"  - {_describe(expected)}", f"  + {_describe(actual)}"]
    if expected and actual:
        lines += diff_bytes(expected.content, actual.content)
    return lines


def _describe(entry: TreeEntry | None) -> str:
    if entry is None:
        return "absent"
    modified = "now"
    if entry.mtime_ns is not None:
        seconds, nanoseconds = divmod(entry.mtime_ns, 10**9)
        date = datetime.datetime.fromtimestamp(seconds, datetime.UTC)
        modified = f"{date:%Y-%m-%d %H:%M:%S}.{nanoseconds:09}"
    size = f", {entry.size} bytes" if entry.kind is EntryKind.FILE else ""
    return f"{entry.kind.value}, mode {entry.mode:o}{size}, modified {modified}"
