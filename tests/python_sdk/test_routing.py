"""Simulates a router's servers from a seed, with delays, crashes and second attempts."""

import collections
import dataclasses
import functools
import itertools
import random
from collections.abc import Callable, Iterator

import pytest

from swarm._routing import Router, Server, ServerId

SEEDS = range(500)
BATCHES = 20
SLOTS = 2
# A fault is this much less likely than any other step.
FAULT_WEIGHT = 0.03

Step = Callable[[], None]


@dataclasses.dataclass(eq=False)
class Attempt:
    """An attempt of a server, with what is under way on its stream."""

    server: ServerId
    stream: int
    commands: collections.deque[int | None]
    events: collections.deque[Step]
    batch: int | None = None
    is_alive: bool = True


class Simulation:
    """One router, and the nodes around it. Any step that is possible may be the next."""

    def __init__(self, router: Router[int], seed: int, *, has_faults: bool) -> None:
        self.router = router
        self.random = random.Random(seed)
        self.has_faults = has_faults
        self.unsent = list(range(BATCHES))
        self.departures: collections.Counter[int] = collections.Counter()
        self.runs: collections.Counter[int] = collections.Counter()
        self.returned: set[int] = set()
        self.job_numbers = itertools.count()
        self.unfinished: list[ServerId] = []
        self.attempts: list[Attempt] = []
        self.is_connected = True
        # What the caller learns through its requests about jobs, in order for each job.
        self.replies: dict[str, collections.deque[Step]] = {}

    def run(self) -> None:
        while steps := list(self.ordinary_steps()):
            faults = list(self.faults()) if self.has_faults else []
            weights = [1.0] * len(steps) + [FAULT_WEIGHT] * len(faults)
            [step] = self.random.choices(steps + faults, weights)
            step()
            self.carry_out_decisions()

    def ordinary_steps(self) -> Iterator[Step]:
        if self.unsent:
            yield self.add_batches
        for queue in [*self.replies.values(), *(it.events for it in self.attempts)]:
            if queue:
                yield functools.partial(deliver_first, queue)
        for server in self.unfinished:
            if not self.live_attempts(server):
                yield functools.partial(self.start_attempt, server)
        for attempt in filter(lambda it: it.is_alive, self.attempts):
            if attempt.batch is not None:
                yield functools.partial(self.stream_result, attempt)
            elif attempt.commands:
                yield functools.partial(self.receive_command, attempt)
            else:
                yield functools.partial(self.end_empty, attempt)

    def faults(self) -> Iterator[Step]:
        yield from [self.router.release_idle, self.disconnect]
        for attempt in filter(lambda it: it.is_alive, self.attempts):
            yield functools.partial(self.stop, attempt)
            yield functools.partial(self.start_attempt, attempt.server)
            yield functools.partial(self.end_empty, attempt)
            if attempt.batch is not None:
                yield functools.partial(self.record, attempt.server, attempt.batch)

    def carry_out_decisions(self) -> None:
        router = self.router
        for stream, batch in router.commands:
            self.attempts[stream].commands.append(batch)
        self.departures.update(router.returned)
        self.returned.update(router.returned)
        router.commands, router.returned = [], []
        if count := router.request_servers(SLOTS):
            job = str(next(self.job_numbers))
            self.unfinished += [(job, task) for task in range(count)]
            submitted = functools.partial(router.on_submitted, job, count)
            self.replies[job] = collections.deque([submitted])

    def add_batches(self) -> None:
        count = self.random.randint(1, 4)
        batches, self.unsent = self.unsent[:count], self.unsent[count:]
        if self.router.is_closed:
            self.departures.update(batches)
        else:
            self.router.add(batches)

    def live_attempts(self, server: ServerId) -> list[Attempt]:
        return [it for it in self.attempts if it.server == server and it.is_alive]

    def start_attempt(self, server: ServerId) -> None:
        stream = len(self.attempts)
        attempt = Attempt(server, stream, collections.deque(), collections.deque())
        self.attempts.append(attempt)
        self.send_event(attempt, lambda: self.router.on_opened(stream, server))

    def send_event(self, attempt: Attempt, event: Step) -> None:
        if self.is_connected:
            attempt.events.append(event)

    def receive_command(self, attempt: Attempt) -> None:
        attempt.batch = attempt.commands.popleft()
        if attempt.batch is None:
            self.end_empty(attempt)
        else:
            self.runs[attempt.batch] += 1

    def stream_result(self, attempt: Attempt) -> None:
        batch, attempt.batch = attempt.batch, None
        is_last = self.random.random() < 0.3

        def receive() -> None:
            if finished := self.router.on_finished(attempt.stream, is_last=is_last):
                self.resolve(finished[1], with_result_of=batch)

        self.send_event(attempt, receive)
        if is_last:
            self.end_empty(attempt)

    def end_empty(self, attempt: Attempt) -> None:
        self.record(attempt.server, None)

    def record(self, server: ServerId, batch: int | None) -> None:
        """Finish a server's task with the outcome of a batch, or with an empty one."""

        def receive() -> None:
            owner = self.router.on_ended(server, has_outcome=batch is not None)
            if owner is not None:
                self.resolve(owner, with_result_of=batch)

        self.unfinished.remove(server)
        self.replies[server[0]].append(receive)
        for attempt in self.live_attempts(server):
            self.stop(attempt)

    def stop(self, attempt: Attempt) -> None:
        attempt.is_alive = False
        self.send_event(attempt, lambda: self.router.on_closed(attempt.stream))

    def disconnect(self) -> None:
        self.is_connected = False
        for attempt in self.attempts:
            attempt.events.clear()
        self.router.on_disconnected()

    def resolve(self, batch: int, *, with_result_of: int | None) -> None:
        assert batch == with_result_of
        self.departures[batch] += 1


def deliver_first(queue: collections.deque[Step]) -> None:
    queue.popleft()()


class RouterThatTrustsSecondAttempts(Router[int]):
    """A planted bug: a server with two streams still gets new batches."""

    def on_opened(self, stream: int, server_id: ServerId) -> None:
        server = self.servers.get(server_id)
        was_retired = not server or server.is_retired
        super().on_opened(stream, server_id)
        if server and server.batch is not None:
            server.is_retired = was_retired


class RouterThatTrustsEmptyOutcomes(Router[int]):
    """A planted bug: it does not wait for a result that an empty outcome has overtaken."""

    def _return_batch_if_lost(self, server: Server[int]) -> None:
        if server.has_ended and server.batch is not None:
            self.returned.append(server.batch)
            server.batch = None
        super()._return_batch_if_lost(server)


def check_seeds(router_type: type[Router[int]]) -> None:
    for seed, has_faults in itertools.product(SEEDS, [False, True]):
        simulation = Simulation(router_type(), seed, has_faults=has_faults)
        simulation.run()
        assert simulation.departures == dict.fromkeys(range(BATCHES), 1), seed
        assert simulation.router.is_finished, seed
        if not has_faults:
            assert not simulation.runs.keys() & simulation.returned, seed
            assert set(simulation.runs.values()) <= {1}, seed


def test_each_batch_leaves_once_with_its_own_result() -> None:
    check_seeds(Router)


@pytest.mark.parametrize(
    "router_type", [RouterThatTrustsSecondAttempts, RouterThatTrustsEmptyOutcomes]
)
def test_planted_bug_is_found(router_type: type[Router[int]]) -> None:
    with pytest.raises(AssertionError):
        check_seeds(router_type)
