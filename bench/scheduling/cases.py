"""Fleets of unlike machines, and the jobs that run on them."""

import dataclasses
import heapq


@dataclasses.dataclass(frozen=True)
class Machine:
    """A worker on which every task takes `slowness` times as long as on the fastest."""

    slots: int
    slowness: int = 1


@dataclasses.dataclass(frozen=True)
class Job:
    """Tasks with their durations on the fastest machine, in milliseconds."""

    label: str
    durations_ms: list[int]


@dataclasses.dataclass(frozen=True)
class Fleet:
    """Machines that are started once for several jobs.

    Attributes:
        is_cpu_bound: Whether tasks compute, and a cgroup throttles the slow machines.
            Otherwise tasks sleep, for longer on those machines.
    """

    name: str
    label: str
    machines: list[Machine]
    jobs: list[Job]
    is_cpu_bound: bool = False

    def warm_up(self) -> Job:
        """Return a job that reaches every slot, so that workers have started."""
        slots = sum(machine.slots for machine in self.machines)
        return Job("warm-up", [100] * 4 * slots)

    def ideal_seconds(self, job: Job) -> float:
        """Return the makespan if the longest tasks go first, each where it ends soonest."""
        free_at = [[0] * machine.slots for machine in self.machines]
        for duration in sorted(job.durations_ms, reverse=True):
            ends = [
                slots[0] + duration * machine.slowness
                for slots, machine in zip(free_at, self.machines, strict=True)
            ]
            heapq.heapreplace(free_at[ends.index(min(ends))], min(ends))
        return max(map(max, free_at)) / 1000


THREE_WAVES = Job("24 × 2 s", [2000] * 24)
FLEETS = [
    Fleet("fast", "4 + 4", [Machine(4), Machine(4)], [THREE_WAVES]),
    Fleet(
        "slow",
        "4 + 4 + 4 slow",
        [Machine(4), Machine(4), Machine(4, slowness=8)],
        [THREE_WAVES, Job("8 × 2 s", [2000] * 8)],
    ),
    Fleet(
        "unequal",
        "2 + 2 + 2",
        [Machine(2)] * 3,
        [
            Job(
                "150 × 10 ms, 12 × 3 s, 450 × 10 ms",
                [10] * 150 + [3000] * 12 + [10] * 450,
            ),
            Job("300 × 10 ms, 12 × 3 s", [10] * 300 + [3000] * 12),
        ],
    ),
    Fleet(
        "wide",
        "64 + 4 + 4",
        [Machine(64), Machine(4), Machine(4)],
        [Job("72 × 5 s", [5000] * 72)],
    ),
    Fleet(
        "throttled",
        "1 + 1 throttled",
        [Machine(1), Machine(1, slowness=8)],
        [Job("4 × 1.5 s of CPU", [1500] * 4)],
        is_cpu_bound=True,
    ),
]
