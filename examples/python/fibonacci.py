"""Compute a Fibonacci number by recursive fork and join.

    python fibonacci.py 19

The computation continues if this program exits. `python fibonacci.py --job ID` gets its result.
"""

import sys

import swarm


def fibonacci(n):
    if n < 2:
        return n
    # The first run ends at this line. The second finds the results, and continues.
    a, b = swarm.gather(swarm.call(fibonacci, n - 1), swarm.call(fibonacci, n - 2))
    return a + b


match sys.argv[1:]:
    case [n]:
        job = swarm.map(fibonacci, [int(n)], dynamic=True, detach=True)
    case ["--job", job_id]:
        job = swarm.job(job_id)
    case _:
        sys.exit("usage: fibonacci.py N | --job ID")

print("job", job.id, flush=True)
print(*job)
