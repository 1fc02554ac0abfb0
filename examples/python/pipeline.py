"""Chain calls through futures, so that their large results stay in the swarm."""

import numpy
import swarm

WALKS = 1_000
STEPS = 1_000


def simulate(generator):
    """Return the positions of many random walks: 8 MB."""
    return generator.choice([-1, 1], size=(WALKS, STEPS)).cumsum(axis=1)


def mean_square(positions):
    return (positions**2).mean(axis=0)


with swarm.Executor() as pool:
    generators = numpy.random.default_rng(1).spawn(8)
    walks = [pool.submit(simulate, generator) for generator in generators]
    spreads = [pool.submit(mean_square, future) for future in walks]
    spread = pool.submit(numpy.mean, spreads, axis=0).result()

for steps in (10, 100, 1_000):
    print(f"mean square distance after {steps} steps: {spread[steps - 1]:.1f}")
