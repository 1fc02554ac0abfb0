"""Measure what an environment costs a job once the nodes have it. See README.md.

Usage: python3 -m bench.environments SWARM_BINARY [PROGRAM...]
"""

import argparse
import pathlib
import shlex
import statistics
import sys

from tests.harness.machines import (
    DEBIAN_MACHINES,
    Machines,
    find_missing_prerequisite,
    running_machines,
)

OVERHEAD_SECONDS_MAX = 0.3
# Room for a job's own small blobs, such as its command and output.
JOB_BYTES_MAX = 64 << 10


def main() -> int:
    """Measure each program, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("binary", type=pathlib.Path, help="the `swarm` binary")
    parser.add_argument(
        "programs", nargs="*", default=["jq", "ffmpeg"], help="the programs to ship"
    )
    parser.add_argument("--rounds", type=int, default=9, help="jobs of each kind")
    arguments = parser.parse_args()
    # A third node would replicate layers in the background of the measurement.
    options = DEBIAN_MACHINES[:2]
    if reason := find_missing_prerequisite(options):
        sys.exit(f"error: {reason}")
    with running_machines(arguments.binary, options) as machines:
        results = [measure(machines, it, arguments.rounds) for it in arguments.programs]
    return 0 if all(results) else 1


def measure(machines: Machines, program: str, rounds: int) -> bool:
    """Print the cost of shipping a program, and return whether it is within the targets."""
    shipping, not_shipping = f"--with {shlex.quote(program)}", "--ship never"
    at_start = machines.received_bytes("ben")
    first_seconds = time_job(machines, shipping)
    first_bytes = machines.received_bytes("ben") - at_start
    if first_bytes <= JOB_BYTES_MAX:
        sys.exit(f"error: nothing was shipped for `{program}`")
    time_job(machines, not_shipping)

    when_warm = machines.received_bytes("ben")
    # By turns, so that a change in the machine's load affects both alike.
    pairs = [
        (time_job(machines, shipping), time_job(machines, not_shipping))
        for _ in range(rounds)
    ]
    later_bytes = (machines.received_bytes("ben") - when_warm) // rounds
    shipped, baseline = map(statistics.median, zip(*pairs))
    overhead = shipped - baseline
    print(
        f"{program}: the first job takes {first_seconds:.1f} s and ships "
        f"{first_bytes / 1e6:.0f} MB\n"
        f"  later jobs ship {later_bytes} bytes (limit {JOB_BYTES_MAX})\n"
        f"  and take {shipped:.2f} s instead of {baseline:.2f} s: "
        f"{overhead:+.2f} s (limit {OVERHEAD_SECONDS_MAX} s)",
        flush=True,
    )
    return later_bytes <= JOB_BYTES_MAX and overhead <= OVERHEAD_SECONDS_MAX


def time_job(machines: Machines, options: str) -> float:
    """Return the seconds until the user has the result of a trivial command from ben."""
    run = machines.run(
        f"TIMEFORMAT=%R; time swarm run {options} --where 'node = ben' --once uname"
    )
    if run.exit_code != 0 or run.stdout != "Linux\n":
        sys.exit(f"error: a job failed:{run}")
    return float(run.stderr.splitlines()[-1])


if __name__ == "__main__":
    sys.exit(main())
