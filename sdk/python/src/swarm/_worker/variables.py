"""Keeps the variables of the script and of the user's modules at the values that calls were sent with.

Invariant: a variable is assigned only if the caller's value differs from the one that this
process last got, or from that of its import. So objects keep their identity, and what calls
have changed stays, as in a local worker.
"""

from __future__ import annotations

import argparse
import contextlib
import copy
import hashlib
import pickle
import sys
import types
import uuid
from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import dataclass
from typing import Any

from .. import _stand_ins, _wire
from .._canonical import CanonicalPickler
from .._errors import SerializationError
from .._own_modules import is_own_module
from .._partial_copy import describe
from . import buffers

IMMUTABLE_TYPES = (bool, bytes, float, int, str, types.NoneType)
CONTAINER_TYPES = (argparse.Namespace, dict, list, tuple, types.SimpleNamespace)


class StaleProcessError(BaseException):
    """The calls of an earlier pool have run with other values, and may have cached results."""


@dataclass
class SentVariable:
    """A variable as a call was sent with it.

    Attributes:
        referenced_ids: The ids of the values of other variables that its value contains.
    """

    key: _wire.VariableKey
    value: Any
    digest: str
    referenced_ids: set[int]


class WorkerVariables:
    """The variables that this process has got.

    Attributes:
        keeps_own_values: Whether the variables that the import assigns keep its values, as with
            `spawn`. It may have read a newer file or environment variable than the caller's did.
    """

    def __init__(self) -> None:
        self.keeps_own_values = False
        self._script: dict[str, Any] = {}
        self._own_keys: set[_wire.VariableKey] = set()
        self._differences: list[str] = []
        self._compared_ids: set[int] = set()
        self._has_initializer = False
        self._digests: dict[_wire.VariableKey, str | None] = {}
        self._earlier_keys: set[_wire.VariableKey] = set()
        self._pinned: set[_wire.VariableKey] = set()
        self._buffers: dict[_wire.VariableKey, Any] = {}
        self._unsent: dict[_wire.VariableKey, str] = {}

    def add_script(
        self, namespace: dict[str, Any], constant_names: Sequence[str]
    ) -> None:
        """Note the global variables of the script, which has just been imported."""
        self._script = namespace
        constants = {name: namespace.get(name) for name in constant_names}
        for name, buffer in buffers.find_shared(constants).items():
            self._buffers[_wire.VariableKey(None, name)] = buffer

    def begin_pool(self) -> None:
        """Note that the following calls expect a process in which no others have run."""
        self._earlier_keys.update(self._digests)
        self._digests.clear()

    @contextlib.contextmanager
    def initializing(self) -> Iterator[None]:
        """Keep later calls from assigning the variables that this block uses or assigns."""
        self._has_initializer = True
        owners = [None, *filter(is_own_module, list(sys.modules.values()))]
        before = {it: dict(vars(it) if it else self._script) for it in owners}
        yield
        self._pinned.update(self._digests)
        for owner, earlier in before.items():
            for name, value in (vars(owner) if owner else self._script).items():
                if name not in earlier or earlier[name] is not value:
                    self._pinned.add(_wire.VariableKey(owner, name))

    def prepare(
        self, variables: Sequence[_wire.Variable], earlier: Sequence[SentVariable]
    ) -> list[SentVariable]:
        """Hash the variables of a call. `earlier` are those of an equal pickle, if any."""
        values = (it.value for it in variables if type(it.value) not in IMMUTABLE_TYPES)
        ids = set(map(id, values))
        known = {it.key: it for it in earlier if not it.referenced_ids}
        prepared = []
        for key, value in variables:
            if type(value) is _wire.UnsentVariable:
                prepared += self._prepare_unsent(key, value)
                continue
            found_ids: set[int] = set()
            if key in known:
                digest = known[key].digest
            else:
                pickler = VariablePickler(ids - {id(value)})
                digest, found_ids = pickler.digest_or_unique(value), pickler.found_ids
            prepared.append(SentVariable(key, value, digest, found_ids))
        return prepared

    def assign(self, variables: Sequence[SentVariable]) -> None:
        """Give the variables the values of a call.

        Raises:
            StaleProcessError: If the call needs a new process.
        """
        changed = {}
        compared = set()
        kept = []
        for variable in variables:
            key, namespace = variable.key, self._namespace(variable.key)
            if key not in self._digests and key not in self._pinned:
                self._digests[key] = self._current_digest(key)
                compared.add(key)
                if self.keeps_own_values and key.name in namespace:
                    self._own_keys.add(key)
                if key in self._earlier_keys and self._digests[key] != variable.digest:
                    raise StaleProcessError
            differs = key not in self._pinned and self._digests[key] != variable.digest
            if differs and key not in self._own_keys:
                changed[key] = variable
            elif key.name in namespace and type(variable.value) not in IMMUTABLE_TYPES:
                kept.append((variable, namespace[key.name]))
        for key, own in self._buffers.items():
            if key in changed and buffers.update(own, changed[key].value):
                self._script[key.name] = own
                self._digests[key] = changed[key].digest
                kept.append((changed.pop(key), own))
        # A new value that contains an unchanged one must contain this process's object.
        kept_objects = {id(it.value): own for it, own in kept if it.value is not own}
        for variable in changed.values():
            if not kept_objects.keys().isdisjoint(
                {id(variable.value), *variable.referenced_ids}
            ):
                with contextlib.suppress(Exception):
                    variable.value = copy.deepcopy(variable.value, kept_objects)
            owner, name = variable.key
            if isinstance(owner, types.FunctionType):
                set_bound_value(owner, name, variable.value)
            elif owner is None:
                self._script[name] = variable.value
            else:
                setattr(owner, name, variable.value)
            self._digests[variable.key] = variable.digest
        for variable, own in kept:
            if variable.key in compared and variable.key not in self._buffers:
                variable.value = own  # this frees the copy

    def take_differences(self) -> list[str]:
        """Return the variables that differ here, because their values could not be sent."""
        differences, self._differences = self._differences, []
        return [
            it for it in differences if _wire.VariableKey(None, it) not in self._pinned
        ]

    def explain(self, error: BaseException) -> BaseException:
        """Return a better exception if a call has used a variable that could not be sent."""
        name = getattr(error, "name", None)
        is_about_none = type(error) is AttributeError and error.obj is None and name
        reasons = [
            reason
            for key, reason in self._unsent.items()
            if self._namespace(key).get(key.name) is None
            and (key.name == name or is_about_none)
        ]
        if reasons and type(error) in (AttributeError, NameError):
            reason = "\n".join(reasons)
        elif is_about_stand_in(error) and _stand_ins.received:
            reason = "\n".join(it.reason for it in _stand_ins.received.values())
        else:
            return error
        return SerializationError(reason).with_traceback(error.__traceback__)

    def _prepare_unsent(
        self, key: _wire.VariableKey, unsent: _wire.UnsentVariable
    ) -> list[SentVariable]:
        """Return a copy of what could be sent of a variable, with this process's other parts."""
        namespace = self._namespace(key)
        own = namespace.get(key.name)
        if (
            unsent.text
            and not self._has_initializer
            and id(own) not in self._compared_ids
        ):
            self._compared_ids.add(id(own))  # calls may change it later
            self._differences += [key.name] if describe(own) != unsent.text else []
        if not unsent.reason or key in self._pinned:
            return []
        with contextlib.suppress(Exception):  # there is none, or it cannot be rebuilt
            own_parts: set[int] = set()
            copied = pickle.loads(unsent.partial_copy)
            value = _stand_ins.fill_in(copied, own, set(), own_parts)
            # Code that finds `None` may create a client of its own, but not a container.
            is_lazy = key.name in namespace and own is None
            if not is_lazy or isinstance(value, CONTAINER_TYPES):
                digest = hashlib.sha256(unsent.partial_copy).hexdigest()
                digests = {
                    VariablePickler(set(), own_parts).digest_or_unique(it)
                    for it in (value, own)
                }
                if len(digests) == 1:
                    self._digests.setdefault(key, digest)
                return [SentVariable(key, value, digest, set())]
        if own is not None and unsent.is_reassigned and key not in self._unsent:
            self._differences.append(key.name)
        self._unsent[key] = unsent.reason
        return []

    def _current_digest(self, key: _wire.VariableKey) -> str | None:
        namespace = self._namespace(key)
        if key.name not in namespace:
            return None
        return VariablePickler(set()).digest_or_unique(namespace[key.name])

    def _namespace(self, key: _wire.VariableKey) -> Mapping[str, Any]:
        return key.namespace(self._script)


def set_bound_value(function: types.FunctionType, parameter: str, value: Any) -> None:
    if parameter.startswith("."):
        setattr(function, parameter.removeprefix("."), value)
        return
    if cell := _wire.closure_cells(function).get(parameter):
        cell.cell_contents = value
        return
    if function.__kwdefaults__ and parameter in function.__kwdefaults__:
        function.__kwdefaults__[parameter] = value
        return
    values = _wire.default_values(function) | {parameter: value}
    positional_count = len(function.__defaults__ or ())
    function.__defaults__ = tuple(values.values())[:positional_count]


def has_shared_globals(function: types.FunctionType) -> bool:
    """Return whether a function has the variables of an imported module, instead of copies."""
    module = sys.modules.get(function.__globals__.get("__name__", ""))
    return getattr(module, "__dict__", None) is function.__globals__


def is_about_stand_in(error: BaseException) -> bool:
    """Return whether native code has rejected an `UnsentObject` without calling any method."""
    texts = (it for it in error.args if type(it) is str)
    name = _stand_ins.UnsentObject.__name__
    return type(error) in (AttributeError, TypeError) and any(
        name in it for it in texts
    )


class VariablePickler(CanonicalPickler):
    """Hashes a value without the variables of its functions, and notes which of some objects it has.

    Of the objects with the `opaque_ids`, only the identity counts.
    """

    def __init__(
        self, wanted_ids: set[int], opaque_ids: Set[int] = frozenset()
    ) -> None:
        super().__init__()
        self.opaque_ids = opaque_ids
        self.wanted_ids = wanted_ids
        self.found_ids: set[int] = set()

    def digest_or_unique(self, value: Any) -> str:
        try:
            return self.digest(value)
        except Exception:
            return uuid.uuid4().hex

    def persistent_id(self, value: Any) -> Any:
        if id(value) in self.wanted_ids:
            self.found_ids.add(id(value))
        return (
            id(value) if id(value) in self.opaque_ids else super().persistent_id(value)
        )

    def reducer_override(self, value: Any) -> Any:
        reduced = super().reducer_override(value)
        is_by_value = (
            isinstance(value, types.FunctionType) and reduced is not NotImplemented
        )
        if is_by_value and has_shared_globals(value):
            _, slots = reduced[2]
            slots.update(__globals__={}, __module__=None)
        return reduced
