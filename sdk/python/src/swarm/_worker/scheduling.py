"""The formats in which a worker exchanges unfinished calls with the node.

The node joins parents and children between generations, as docs/design.md specifies.
Payloads and results are opaque text to it. Here they are pickles in Base64.
"""

from __future__ import annotations

import base64
import json
import pickle
from typing import Any, NamedTuple

from .. import _wire

# Starts the item of a task with scheduled calls. Other items are Base64.
ITEM_PREFIX = b"{"


class RecordedJoin(NamedTuple):
    """One gather of an earlier run. It has no outcomes while its calls are running."""

    fingerprints: tuple[bytes, ...]
    outcomes: tuple[_wire.CallOutcome, ...] = ()


class ReplayableCall(NamedTuple):
    """A call that any task of its job can run, and bring back to where it was suspended.

    Attributes:
        name: The function's name.
        own_definitions: The call's `definitions` and `results`, unless they are those of
            the job's first call.
    """

    name: str
    body: _wire.Payload
    arguments: dict[int, _wire.Payload]
    own_definitions: (
        tuple[_wire.Definitions | None, dict[int, _wire.Payload | None]] | None
    ) = None
    history: tuple[RecordedJoin, ...] = ()

    def to_wire(self, root: _wire.WireCall) -> _wire.WireCall:
        """Complete the call with what it shares with the job's first call."""
        definitions, results = self.own_definitions or (root.definitions, root.results)
        return _wire.WireCall(
            self.body, definitions, self.arguments, results, root.context
        )


class Fork(NamedTuple):
    """A suspended call, and the calls that it waits for."""

    parent: ReplayableCall
    children: list[ReplayableCall]


class ScheduledCall(NamedTuple):
    """A child's first run, or the replay of a parent.

    Attributes:
        origin: ``None`` if the outcome goes to a parent instead of the job's caller.
        aborted: Why it must not run again, if it has failed a task of its own.
    """

    call: ReplayableCall
    origin: _wire.CallOrigin | None
    aborted: str | None


def parse_item(item: bytes) -> list[ScheduledCall]:
    """Read the item of a task that the node created from runnable calls."""
    scheduled = []
    for entry in json.loads(item)["calls"]:
        call: ReplayableCall = decode(entry["payload"])
        if call.history:
            *earlier, latest = call.history
            completed = latest._replace(outcomes=tuple(map(decode, entry["results"])))
            call = call._replace(history=(*earlier, completed))
        origin = entry.get("origin") and tuple(entry["origin"])
        scheduled.append(ScheduledCall(call, origin, entry.get("aborted")))
    return scheduled


def fork_line(position: int, fork: Fork) -> str:
    """Return the line that asks for a call's children, and then for its replay."""
    children = list(map(encode, fork.children))
    fields = {
        "position": position,
        "payload": encode(fork.parent),
        "children": children,
    }
    return json.dumps({"fork": fields}) + "\n"


def return_line(position: int, outcome: _wire.CallOutcome | None) -> str:
    """Return the line that ends a call, with the outcome for its parent if it has one."""
    result = encode(outcome) if outcome else ""
    return json.dumps({"return": {"position": position, "result": result}}) + "\n"


def encode(record: object) -> str:
    return base64.b64encode(pickle.dumps(record)).decode()


def decode(text: str) -> Any:
    return pickle.loads(base64.b64decode(text))
