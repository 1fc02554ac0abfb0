"""Runs the programs and the generated sequences, and reports on them."""

import argparse
import collections
import concurrent.futures
import contextlib
import shlex
import sys
import textwrap
import time

import hypothesis.errors

import comparison
from notebooks import DifferenceError
from program import PROGRAMS_DIRECTORY, Program, ProgramError, read_programs
from sequences import Session, run_sequences
from verdict import Judgement, Verdict
from workstation import Workstations

SAME_PERCENT_MIN = 90


def select_programs(options: argparse.Namespace) -> list[Program]:
    """Return the programs that the options select, and exit if that is an error."""
    if options.programs is None:
        return []
    try:
        programs = read_programs(
            options.programs or sorted(PROGRAMS_DIRECTORY.glob("*.toml"))
        )
    except ProgramError as error:
        sys.exit(f"error: {error}")
    if options.only:
        programs = [it for it in programs if options.only.search(it.name)]
    if options.quick:
        programs = [it for it in programs if not it.slow]
    if not programs:
        sys.exit("error: no program was selected")
    return programs


def run_all(
    programs: list[Program], workstations: Workstations, options: argparse.Namespace
) -> bool:
    """Run the programs and then the sequences, and return whether all passed."""
    programs_passed = not programs or _check_programs(programs, workstations, options)
    sequences_passed = not options.sequences or _check_sequences(workstations, options)
    return programs_passed and sequences_passed


def _check_programs(
    programs: list[Program], workstations: Workstations, options: argparse.Namespace
) -> bool:
    def evaluate(program: Program) -> tuple[Judgement, float]:
        started = time.monotonic()
        judgement = comparison.evaluate(
            program, workstations, validate=options.validate
        )
        return judgement, time.monotonic() - started

    started = time.monotonic()
    counts: collections.Counter[Verdict] = collections.Counter()
    failures = []
    pool = concurrent.futures.ThreadPoolExecutor(options.jobs)
    try:
        results = pool.map(evaluate, programs)
        for program, (judgement, seconds) in zip(programs, results, strict=True):
            verdict = judgement.verdict
            counts[verdict] += 1
            has_passed = (
                verdict is Verdict.SAME
                if options.validate
                else program.accepts(verdict)
            )
            if not has_passed:
                failures.append(program.name)
            if options.verbose or not has_passed:
                label = "ok" if has_passed else "FAILED"
                heading = f"{label} {program.name} is {verdict.value} ({seconds:.1f} s)"
                print(heading, *judgement.evidence, sep="\n    ", flush=True)
    finally:
        pool.shutdown(cancel_futures=True)

    same_percent = 100 * counts[Verdict.SAME] / len(programs)
    tally = ", ".join(f"{counts[it]} {it.value}" for it in Verdict if counts[it])
    print(
        f"programs: {tally} ({same_percent:.1f} % same, {time.monotonic() - started:.0f} s)"
    )
    if failures:
        print(f"error: failed: {', '.join(failures)}")
        files = ["--programs", *map(str, options.programs)] if options.programs else []
        _print_repeat_command(options, *files, "--only", failures[0])
    is_selection = options.only or options.programs
    if same_percent < SAME_PERCENT_MIN and not is_selection:
        print(f"error: fewer than {SAME_PERCENT_MIN} % of the programs are the same")
        return False
    return not failures


def _check_sequences(workstations: Workstations, options: argparse.Namespace) -> bool:
    started = time.monotonic()
    with contextlib.closing(
        Session(workstations, validate=options.validate)
    ) as session:
        try:
            run_sequences(
                session, options.sequences, seed=options.seed, shrink=options.shrink
            )
        except (DifferenceError, hypothesis.errors.Flaky):
            _print_failed_sequence(session)
            selection = f"--sequences={options.sequences}", f"--seed={options.seed}"
            _print_repeat_command(options, *selection, "--shrink")
            return False
        finally:
            # Also after Ctrl-C, which is a way to end a long run.
            tally = ", ".join(
                f"{count} {name}" for name, count in sorted(session.counts.items())
            )
            print(f"checked in {time.monotonic() - started:.0f} s: {tally}")
    return True


def _print_failed_sequence(session: Session) -> None:
    print("FAILED sequence, with the definitions of sequences.py:")
    print(textwrap.indent("\n".join(session.failed_cells), "    "))
    print(f"error: {session.failure}")


def _print_repeat_command(options: argparse.Namespace, *arguments: str) -> None:
    print(f"repeat: {shlex.join([sys.argv[0], str(options.binary), *arguments])}")
