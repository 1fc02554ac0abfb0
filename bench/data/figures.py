"""What the benchmarks report."""

import dataclasses

MB = 1_000_000
LINK_MEGABITS = 100


@dataclasses.dataclass(frozen=True)
class Figure:
    """One measurement of `swarm`.

    Attributes:
        label: What was measured, with the unit.
        value: The result.
        reference: The result of GNU parallel or rsync, if there is one.
        limit: The highest value that meets the target, if there is one.
    """

    label: str
    value: float
    reference: float | None = None
    limit: float | None = None
