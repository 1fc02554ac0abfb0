"""Finds the variables of an imported script that a call uses, and pickles them after it.

The script's functions and classes are sent by name, so their pickles have no variables. A
variable is a global one, an attribute of one of the script's classes or functions, or a default
value or free variable that is the same object as a global one, or a free variable with plain data
or a path.

See also: `_worker.script` assigns those that differ from the worker's.
"""

from __future__ import annotations

import abc
import contextlib
import enum
import functools
import operator
import pathlib
import re
import types
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from cloudpickle import cloudpickle as cloudpickle_internals

from . import _packages, _wire
from ._custom_pickles import digest_droppable_attributes
from ._fork_snapshot import ForkSnapshot
from ._inherited_arrays import InheritedArrays
from ._machine_local import MachineLocalStateError, reject_shared_object
from ._main_script import (
    MainScript,
    imports_of_scripts,
    needs_of_function,
    nested_code,
    uses_reflection,
)
from ._module_state import (
    digest_deeply,
    imported_modules,
    module_and_class_attributes,
    objects_in,
)
from ._partial_copy import partial_copy
from ._stand_ins import Original, UnsentObject

# Other metaclasses, as of an ORM, keep their own objects in a class.
ORDINARY_METACLASSES = (type, abc.ABCMeta)
PLAIN_TYPES = (bool, bytes, float, int, str, types.NoneType)
# A larger container in a closure is a cache, which each worker fills for itself.
OPTION_ITEMS_MAX = 32
# This also ends the search in a container that contains itself.
TABLE_DEPTH_MAX = 4
# NumPy takes 128 bits from the operating system.
CHOSEN_SEED_BITS_MAX = 64
# How `DataFrame.query` refers to a variable of its caller.
QUERY_VARIABLE = re.compile(r"(?<!\w)@(\w+)")
# The attributes in which descriptors and wrappers of the standard library keep a function.
FUNCTION_HOLDERS = {
    classmethod: ["__func__"],
    staticmethod: ["__func__"],
    property: ["fget", "fset", "fdel"],
    functools.cached_property: ["func"],
    functools.partial: ["func"],
    functools.partialmethod: ["func"],
}


class UnsentValue(NamedTuple):
    """A value that cannot be pickled, and the error for a call that needs it."""

    value: Any
    reason: str


class ScriptVariables:
    """The variables that one pickle needs. It is pickled as a list of `_wire.Variable`.

    Args:
        script: The script.
        unsent: The variables that could not be pickled before.
        fork: What the workers of a local pool would have, if it would fork.

    Attributes:
        keys: The variables that have been found.
        current: The variable that is being pickled.
        modules: The top-level modules that the script's functions import when they run.
        constants: Their strings and default values, which may name files.
    """

    def __init__(
        self,
        script: MainScript,
        unsent: dict[_wire.VariableKey, UnsentValue],
        fork: ForkSnapshot | None = None,
    ) -> None:
        self.script = script
        self.keys: dict[_wire.VariableKey, None] = {}
        self.current: tuple[_wire.VariableKey, Any] | None = None
        self.modules: set[str] = set()
        self.constants: list[Any] = []
        self._unsent = unsent
        self._fork = fork
        self._arrays = InheritedArrays()
        self._pickled_count = 0
        self._visited: dict[int, Any] = {}

    def add(self, key: _wire.VariableKey) -> None:
        """Add a variable, if it exists."""
        if not is_special(key.name) and key.name in self._namespace(key):
            self.keys[key] = None
            if self._fork and not key.owner:
                self._fork.check_variable(key.name)

    def add_those_of(self, definition: Any) -> None:
        """Add the variables that a function, class or object which is not pickled may use."""
        if id(definition) in self._visited:
            return
        self._visited[id(definition)] = definition
        if isinstance(definition, type):
            self._add_those_of_class(definition)
        elif isinstance(definition, types.FunctionType):
            self._add_those_of_function(definition)
        for inner in wrapped_objects(definition):
            self.add_those_of(inner)

    def add_those_of_callbacks(self, modules: set[str]) -> None:
        """Add what the script's code may use if one of these top-level modules calls it."""
        # No reference shows whether an installed library calls it, so only small values are sent.
        for name in sorted(self.script.callback_names & self.script.reassigned_names):
            if is_option(self.script.namespace.get(name)):
                self.add(_wire.VariableKey(None, name))
        own_modules, callbacks = find_callbacks(self.script)
        if callbacks and not own_modules.isdisjoint(modules | self.modules):
            for callback in callbacks:
                self.add_those_of(callback)

    def check_inherited_state(self, definition: Any) -> None:
        """Warn if a function of the user relies on what only a forked worker would have."""
        if self._fork and type(definition) is types.FunctionType:
            self._fork.check_function(definition)

    def reduce_remaining(self) -> tuple[Any, ...]:
        """Reduce the variables that are known, and then those that their pickles reveal."""
        keys = list(self.keys)[self._pickled_count :]
        self._pickled_count += len(keys)
        if not keys:
            return list, ()
        return operator.add, (list(map(PendingVariable, keys)), RemainingVariables())

    def reduce_variable(
        self, key: _wire.VariableKey, is_random: bool
    ) -> tuple[Any, ...]:
        """Reduce one variable. `is_random` if its value is a random number generator."""
        value = self.value(key)
        self.current = (key, value)
        unsent = self._unsent.get(key)
        if unsent and unsent.value is value:
            return _wire.Variable, (key, self._describe_unsent(key, unsent))
        try:
            reject_shared_object(value)
        except MachineLocalStateError as error:
            # The initializer may replace it before any call uses it.
            reason = f"the variable `{key.name}` cannot be used: {error}"
            original = Original(key.name, reason, f"<{type(value).__name__}>", b"")
            return _wire.Variable, (key, UnsentObject(original))
        # With copies of this process's, all workers would draw the same numbers.
        if is_random and (key.owner or key.name in self.script.constant_names):
            # Without a reason, the worker's own generator counts as equal.
            reason = (
                "each worker creates its own generator"
                if repeats_in_worker(value)
                else ""
            )
            return _wire.Variable, (key, _wire.UnsentVariable(reason))
        digests = digest_droppable_attributes(value) if self._fork else None
        return _wire.Variable, (key, value, digests or None)

    def reduce_inherited_array(self, array: Any) -> Any:
        """Reduce an array in a variable as a forked worker would have it, or return ``None``."""
        return self._arrays.reduce(array) if self._fork else None

    def value(self, key: _wire.VariableKey) -> Any:
        """Return the current value of a variable."""
        return self._namespace(key)[key.name]

    @functools.cached_property
    def module_sentinels(self) -> dict[object, list[tuple[str, str]]]:
        """The module and name of each `MISSING = object()` in the packages that the script imports."""
        sentinels: dict[object, list[tuple[str, str]]] = {}
        for module_name, module in imported_modules(self.script.modules):
            for name, value in list(vars(module).items()):
                if type(value) is object:
                    sentinels.setdefault(value, []).append((module_name, name))
        return sentinels

    def _describe_unsent(
        self, key: _wire.VariableKey, unsent: UnsentValue
    ) -> _wire.UnsentVariable:
        self.add_those_of(unsent.value)
        copy = partial_copy(key.name, unsent.value, self.add_those_of)
        # The digest cannot tell one connection from another that has taken its place.
        is_comparable = copy or key.owner or key.name in self.script.constant_names
        digest = digest_deeply(unsent.value) if is_comparable else b""
        return _wire.UnsentVariable(unsent.reason, digest, copy)

    def _namespace(self, key: _wire.VariableKey) -> Any:
        return key.namespace(self.script.namespace)

    def _add_those_of_function(self, function: types.FunctionType) -> None:
        if function.__globals__ is self.script.namespace:
            self.check_inherited_state(function)
            needs = needs_of_function(function.__code__)
            self.modules |= needs.modules
            self.constants += [*needs.strings, *wrapped_objects(function)]
            for name in cloudpickle_internals._extract_code_globals(function.__code__):
                self.add(_wire.VariableKey(None, name))
            self._add_those_found_by_name(function.__code__, needs.strings)
            self._add_imports_of_child(function.__code__)
        if is_defined_by_import(self.script, function):
            self._add_shared_values(function)
            self._add_arguments_of_decorator(function)
            for name, value in list(vars(function).items()):
                # Decorators such as `functools.singledispatch` keep their machinery there.
                is_data = not (callable(value) or type(value) is types.MappingProxyType)
                if is_data and not is_special(name):
                    self.add(_wire.VariableKey(function, f".{name}"))

    def _add_those_found_by_name(
        self, code: types.CodeType, strings: Iterable[str]
    ) -> None:
        """Add what some code may look up through a string."""
        text = " ".join(sorted(strings))
        is_reflective = may_look_up_names(code)
        for name in re.findall(r"\w+" if is_reflective else QUERY_VARIABLE, text):
            self.add(_wire.VariableKey(None, name))
        if is_reflective:
            for name in sorted(self.script.constant_names - self.script.guarded_names):
                if callable(value := self.script.namespace.get(name)):
                    self.add_those_of(value)
            # The name may come from data, and the worker's import has an outdated value for it.
            for name in sorted(self.script.reassigned_names):
                if is_option(self.script.namespace.get(name)):
                    self.add(_wire.VariableKey(None, name))

    def _add_imports_of_child(self, code: types.CodeType) -> None:
        """Add the imports of a script whose path is in a variable, if some code starts Python."""
        if "executable" in code.co_names:
            values = map(self.script.namespace.get, code.co_names)
            paths = (it for it in values if type(it) in (str, pathlib.PosixPath))
            self.modules |= imports_of_scripts(frozenset(map(str, paths)))

    def _add_shared_values(self, function: types.FunctionType) -> None:
        """Keep the two names in `def f(config=CONFIG)` or `@use(CONFIG)` bound to one object."""
        for parameter, value in _wire.bound_values(function).items():
            if type(value) in PLAIN_TYPES or isinstance(
                value, (type, types.FunctionType)
            ):
                continue
            for name in sorted(self.script.constant_names):
                if self.script.namespace.get(name) is value:
                    self.add(_wire.VariableKey(None, name))
                    self.add(_wire.VariableKey(function, parameter))

    def _add_arguments_of_decorator(self, function: types.FunctionType) -> None:
        """Add the plain data in a closure, which another import may compute differently."""
        values = _wire.bound_values(function)
        for name in _wire.closure_cells(function):
            value = values.get(name)
            if name in values and is_option(value):
                self.add(_wire.VariableKey(function, name))

    def _add_those_of_class(self, cls: type) -> None:
        if not is_defined_by_import(self.script, cls):
            return
        for base in cls.__bases__:
            self.add_those_of(base)
        for name, value in list(vars(cls).items()):
            self.add_those_of(value)
            if self._is_class_variable(cls, name, value):
                self.add(_wire.VariableKey(cls, name))
        # Members that are also numbers or strings could equal those of another class.
        if (
            issubclass(cls, enum.Enum)
            and cls.__eq__ is object.__eq__
            and not issubclass(cls, enum.Flag)
        ):
            for member in filter(None, cls):
                for name, value in vars(member).items():
                    if not name.startswith("_") and is_option(value):
                        self.add(_wire.VariableKey(member, name))

    def _is_class_variable(self, cls: type, name: str, value: Any) -> bool:
        if issubclass(cls, enum.Enum) or name == "_abc_impl":
            return False
        if type(cls) not in ORDINARY_METACLASSES:
            is_table = not name.startswith("_") and is_plain_container(value)
            return is_table or type(value) in PLAIN_TYPES
        if isinstance(value, types.FunctionType):  # a method may have been replaced
            return value.__qualname__ != f"{cls.__qualname__}.{name}"
        return not hasattr(type(value), "__get__")


class RemainingVariables:
    """Stands for the variables that have not been pickled when the pickler reaches it."""


class PendingVariable:
    """Stands for one variable."""

    def __init__(self, key: _wire.VariableKey) -> None:
        self.key = key


class ScriptNamespace:
    """Unpickles as the global variables of the worker's script."""

    def __reduce__(self) -> tuple[Any, ...]:
        return _wire.script_namespace, ()


@functools.lru_cache(maxsize=1)
def find_callbacks(script: MainScript) -> tuple[frozenset[str], list[Any]]:
    """Return the user's modules, and the script's functions and classes that they refer to."""
    packages = frozenset(_packages.select(script.modules).own_modules)
    callbacks = []
    for _, module in imported_modules(packages):
        if vars(module) is script.namespace:
            continue
        for attribute in module_and_class_attributes(module):
            for value in objects_in(attribute, packages):
                is_definition = issubclass(type(value), (type, types.FunctionType))
                definition = value if is_definition else type(value)
                if definition.__module__ == "__main__":
                    callbacks.append(definition)
    return packages, list({id(it): it for it in callbacks}.values())


def repeats_in_worker(generator: Any) -> bool:
    """Return whether a NumPy generator has a chosen seed, and this process has drawn from it."""
    bits: Any = getattr(generator, "bit_generator", None)
    seed: Any = getattr(bits, "seed_seq", None)
    entropy = getattr(seed, "entropy", None)
    if type(entropy) is not int or entropy.bit_length() > CHOSEN_SEED_BITS_MAX:
        return False
    return digest_deeply(bits.state) != digest_deeply(type(bits)(seed).state)


def is_defined_by_import(script: MainScript, definition: Any) -> bool:
    """Return whether a worker finds a function or class by its name in the script."""
    if getattr(definition, "__module__", None) != "__main__":
        return False
    outermost, *inner = getattr(definition, "__qualname__", "").split(".")
    found = script.namespace.get(outermost)
    for name in inner:
        found = getattr(found, name, None)
    return found is definition and outermost in script.constant_names


@functools.lru_cache(maxsize=4096)
def may_look_up_names(code: types.CodeType) -> bool:
    return any(map(uses_reflection, [code, *nested_code(code)]))


def is_wrapper(value: Any) -> bool:
    """Return whether an object takes the place of a function, as one of Numba does."""
    attributes = getattr(value, "__dict__", ()) if callable(value) else ()
    return "__wrapped__" in attributes


def wrapped_objects(value: Any) -> Iterator[Any]:
    """Yield the objects whose code may run when an object is called or used."""
    yield type(value)
    for name in FUNCTION_HOLDERS.get(type(value), ()):
        yield getattr(value, name)
    if is_wrapper(value):
        yield vars(value)["__wrapped__"]
    if isinstance(value, types.FunctionType):
        yield from value.__defaults__ or ()
        yield from (value.__kwdefaults__ or {}).values()
        if isinstance(registry := vars(value).get("registry"), types.MappingProxyType):
            yield from registry.values()  # `functools.singledispatch`
        for cell in value.__closure__ or ():
            with contextlib.suppress(ValueError):  # it is empty
                yield cell.cell_contents


def is_option(value: Any) -> bool:
    """Return whether a value is a plain one, or a small table of those under plain names."""
    if type(value) is dict:
        is_named = len(value) <= OPTION_ITEMS_MAX and set(map(type, value)) <= {str}
        return is_named and is_option(list(value.values()))
    if type(value) in (list, set):
        return len(value) <= OPTION_ITEMS_MAX and set(map(type, value)) <= set(
            PLAIN_TYPES
        )
    return isinstance(value, (str, pathlib.PurePath)) or type(value) in (
        bool,
        float,
        int,
    )


def is_plain_container(value: Any, depth: int = TABLE_DEPTH_MAX) -> bool:
    """Return whether a built-in container has only plain values, and such containers."""
    if type(value) not in (dict, frozenset, list, set, tuple) or depth == 0:
        return False
    items = [*value, *value.values()] if type(value) is dict else value
    return all(
        type(it) in PLAIN_TYPES or is_plain_container(it, depth - 1) for it in items
    )


def is_special(name: str) -> bool:
    return name.startswith("__") and name.endswith("__")
