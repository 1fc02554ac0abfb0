"""Unpickles calls: definitions once per process, and everything else once per call.

Invariants:
- A call runs with the global variables that were captured with it, except that those of the
  initializer keep the values that it gave them.
- Arguments are never shared between calls, so a call may modify them.
"""

from __future__ import annotations

import collections
import contextlib
import functools
import gc
import mmap
import sys
import types
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from .. import _wire
from .._canonical import CACHED_FUNCTION
from .destructors import skip_destructors
from .script import ImportedScript
from .task import TaskDirectory
from .variables import SentVariable, WorkerVariables

# The number of sets of definitions that a process keeps, with whatever they have cached.
LOADED_DEFINITIONS_MAX = 16
# Superseded definitions are collected at once if the process has grown by this much. That
# takes longer than many calls.
COLLECTED_BYTES_MIN = 8 << 20
DEFINITION_TYPES = (types.FunctionType, type, CACHED_FUNCTION)


class LoadedCall(NamedTuple):
    """A call that is ready to run."""

    function: Callable[..., Any]
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    references: References


@dataclass
class LoadedDefinitions:
    """Functions and classes.

    Attributes:
        members: All functions and classes among them and inside them, in the same order in
            every process. The key of a member is the complement of its index.
        classes: All classes among them and inside them.
        variables: Their variables in the imported script and in the user's modules.
        effects: What unpickling did to objects that other definitions share: classes, and
            the namespace of the initializer. This is repeated after those have been used.
    """

    generation: int = 0
    function_name: str = ""
    variables: list[SentVariable] = field(default_factory=list)
    objects: list[Any] = field(default_factory=list)
    members: list[Any] = field(default_factory=list)
    classes: set[type] = field(default_factory=set)
    effects: list[Callable[[], object]] = field(default_factory=list)

    @functools.cached_property
    def keys_by_id(self) -> dict[int, int]:
        """The key by which a pickle can refer to each member."""
        return {id(member): ~index for index, member in enumerate(self.members)}


class CallLoader:
    """Keeps the definitions that one process has loaded.

    Attributes:
        active: The definitions whose effects are in place.
        script: The caller's script, if this process has imported it.
        namespace: If there is an initializer, the globals of all functions of `__main__`.
        pinned_names: The global variables that the initializer uses.
        pinned_classes: The classes that it uses.
    """

    def __init__(self) -> None:
        self.cache: collections.OrderedDict[
            tuple[str, _wire.Payload], LoadedDefinitions
        ] = collections.OrderedDict()
        self.active: LoadedDefinitions | None = None
        self.script: ImportedScript | None = None
        self.variables = WorkerVariables()
        self.collected_at_bytes = resident_bytes()
        self.namespace: dict[str, Any] | None = None
        self.pinned_names: set[str] = set()
        self.pinned_classes: set[type] = set()
        self.restored_classes: set[type] | None = None

    @contextlib.contextmanager
    def initializing(self) -> Iterator[None]:
        """Make later calls see what is loaded and assigned in this block."""
        self.namespace = {}
        self.restored_classes = set()
        with self.variables.initializing():
            yield
        self.pinned_names = set(self.namespace)
        self.pinned_classes, self.restored_classes = self.restored_classes, None

    def begin_pool(self) -> None:
        """Note that the following calls must not see the variables of earlier ones."""
        self.variables.begin_pool()
        self.active = None

    def load(self, task: TaskDirectory, call: _wire.WireCall) -> LoadedCall:
        """Unpickle a call."""
        references = References(self, task, call)
        function, args, keyword_items = references.unpickle(call.body)
        return LoadedCall(function, args, dict(keyword_items), references)

    def definition_keys(self, call: _wire.WireCall) -> dict[int, int]:
        """Return the key of each of a call's definitions by its id, if they are loaded."""
        if not call.definitions:
            return {}
        key = (call.definitions.scope, call.definitions.payload)
        return self.cache.get(key, LoadedDefinitions()).keys_by_id

    def activate(
        self, references: References, definitions: _wire.Definitions
    ) -> LoadedDefinitions:
        """Return some definitions, with their effects in place."""
        key = (definitions.scope, definitions.payload)
        loaded = self.cache.get(key)
        if loaded and loaded.generation == definitions.generation:
            self.cache.move_to_end(key)
            if loaded is not self.active:
                for effect in loaded.effects:
                    effect()
        else:
            earlier_variables = loaded.variables if loaded else []
            self.cache.pop(key, None)
            loaded = LoadedDefinitions(
                definitions.generation, definitions.function_name
            )
            self.active = None
            if not references.task.settings.dynamic:
                self.drop_superseded(definitions.function_name)
            unpickler = CallUnpickler(references, definitions.payload, loaded)
            loaded.objects, variables = unpickler.load()
            loaded.variables = self.variables.prepare(variables, earlier_variables)
            self.cache[key] = loaded
            if len(self.cache) > LOADED_DEFINITIONS_MAX:
                self.cache.popitem(last=False)
        if loaded is not self.active:
            self.variables.assign(loaded.variables)
        self.active = loaded
        return loaded

    def drop_superseded(self, function_name: str) -> None:
        """Free the earlier versions of a function, with whatever they have cached."""
        keys = [
            key for key, it in self.cache.items() if it.function_name == function_name
        ]
        for key in keys:
            del self.cache[key]
        if keys and resident_bytes() > self.collected_at_bytes + COLLECTED_BYTES_MIN:
            gc.collect()
            self.collected_at_bytes = resident_bytes()


class References:
    """The objects that the payloads of one call refer to, each unpickled on first use."""

    def __init__(
        self, loader: CallLoader, task: TaskDirectory, call: _wire.WireCall
    ) -> None:
        self.loader = loader
        self.task = task
        self.call = call
        self.objects: dict[int, Any] = {}
        self.definitions = LoadedDefinitions()
        if call.definitions:
            loaded = self.definitions = loader.activate(self, call.definitions)
            self.objects.update(zip(call.definitions.keys, loaded.objects, strict=True))

    def resolve(self, key: int) -> Any:
        if key < 0:
            return self.definitions.members[~key]
        if key not in self.objects:
            payload = self.call.arguments.get(key) or self.call.results[key]
            assert payload
            self.objects[key] = self.unpickle(payload)
        return self.objects[key]

    def unpickle(self, payload: _wire.Payload) -> Any:
        return CallUnpickler(self, payload, None).load()


class CallUnpickler(_wire.PayloadUnpickler):
    """Unpickles one payload of a call. Its effects are recorded in `definitions`, if any."""

    def __init__(
        self,
        references: References,
        payload: _wire.Payload,
        definitions: LoadedDefinitions | None,
    ) -> None:
        task = references.task
        super().__init__(task.read(payload.data), map(task.map, payload.buffers))
        self.references = references
        self.loader = references.loader
        self.definitions = definitions

    def load_keeping_memo(self) -> Any:
        loaded = super().load_keeping_memo()
        if not self.definitions:
            return loaded
        unpickled = list(self.memo.copy().values())
        skip_destructors(unpickled)
        if self.references.task.settings.dynamic:
            members = (it for it in unpickled if issubclass(type(it), DEFINITION_TYPES))
            self.definitions.members = list(members)
        return loaded

    def persistent_load(self, key: int) -> Any:
        return self.references.resolve(key)

    def find_class(self, module: str, name: str) -> Any:
        found = super().find_class(module, name)
        if found is _wire.reference:
            return self.references.resolve
        if found is _wire.script_definition and self.loader.script:
            return self.loader.script.find_definition
        if self.loader.namespace is not None and module.startswith("cloudpickle"):
            if name == "_make_function":
                return functools.partial(make_function, found, self.loader.namespace)
            if name == "_function_setstate":
                return functools.partial(self.restore_function, found)
        return found

    def restore_class(self, cls: type, set_state: Callable[[], object]) -> None:
        if (
            cls in self.loader.pinned_classes
            or cls in self.references.definitions.classes
        ):
            return
        if self.loader.restored_classes is not None:
            self.loader.restored_classes.add(cls)
        if self.definitions:
            self.definitions.classes.add(cls)
        self.apply(set_state)
        if cls.__module__ == "__main__" and cls.__qualname__.isidentifier():
            # This lets a call pickle an instance with the standard library.
            self.apply(lambda: setattr(sys.modules["__main__"], cls.__name__, cls))

    def restore_function(
        self, set_state: Callable[..., None], function: types.FunctionType, state: Any
    ) -> None:
        namespace = function.__globals__
        if namespace is self.loader.namespace:
            _, slots = state
            pinned = self.loader.pinned_names
            variables = {
                k: v for k, v in slots["__globals__"].items() if k not in pinned
            }
            slots["__globals__"] = {}
            self.apply(lambda: namespace.update(variables))
        set_state(function, state)

    def apply(self, effect: Callable[[], object]) -> None:
        effect()
        if self.definitions:
            self.definitions.effects.append(effect)
        else:
            self.loader.active = None


def resident_bytes() -> int:
    with open("/proc/self/statm", "rb") as file:
        return int(file.read().split()[1]) * mmap.PAGESIZE


def make_function(
    make: Callable[..., Any],
    namespace: dict[str, Any],
    code: types.CodeType,
    own_globals: dict[str, Any],
    *rest: Any,
) -> Any:
    """Create a function. If it has a copy of the globals of `__main__`, it gets `namespace`."""
    is_imported = own_globals is vars(sys.modules["__main__"])
    if is_imported or own_globals.get("__name__") != "__main__":
        return make(code, own_globals, *rest)
    namespace.update(own_globals)
    return make(code, namespace, *rest)
