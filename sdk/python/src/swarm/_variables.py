"""Finds the variables that a call uses in the imported script and in the user's modules.

Their functions and classes are sent by name, so their pickles have no variables, and these are
pickled after them. A variable is a global one, an attribute of one of those classes or functions,
or a default value or free variable that is the same object as a global one, or a free variable
with plain data or a path.

See also: `_worker.variables` assigns those that differ from the worker's.
"""

from __future__ import annotations

import abc
import contextlib
import enum
import functools
import operator
import pathlib
import re
import sys
import types
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from . import _wire
from ._inherited_arrays import InheritedArrays
from ._library_objects import is_library_attribute
from ._machine_local import (
    MachineLocalStateError,
    keep_with_worker,
    reject_shared_object,
)
from ._main_script import (
    MainScript,
    imports_of_scripts,
    needs_of_function,
    nested_code,
    uses_reflection,
)
from ._own_modules import (
    CodeNames,
    is_global,
    is_own_module,
    modules_named_by,
    names_in,
    own_module_of,
)
from ._partial_copy import PartialPickler, describe
from ._paths import is_user_code
from ._shared_objects import SharedObjects
from ._stand_ins import Original, UnsentObject, attributes_of

# Other metaclasses, as of an ORM, keep their own objects in a class.
ORDINARY_METACLASSES = (type, abc.ABCMeta)
PLAIN_TYPES = (bool, bytes, float, int, str, types.NoneType)
# A larger container in a closure is a cache, which each worker fills for itself.
OPTION_ITEMS_MAX = 32
# This also ends the search in a container that contains itself.
TABLE_DEPTH_MAX = 4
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


class UsedVariables:
    """The variables that one pickle needs. It is pickled as a list of `_wire.Variable`.

    Args:
        script: The script, if workers import one.
        unsent: The variables that could not be pickled before.
        would_fork: Whether a local pool would fork its workers.
        sends_modules: Whether the variables of the user's modules count.
        shared_objects: Takes the locks and queues, if calls can share them.

    Attributes:
        keys: The variables that have been found.
        current: The variable that is being pickled.
        modules: The top-level modules that the script's functions import when they run.
        constants: Their strings and default values, which may name files.
        sent_of_modules: What has been pickled of each variable that is not the script's.
    """

    def __init__(
        self,
        script: MainScript | None,
        unsent: dict[_wire.VariableKey, UnsentValue],
        *,
        would_fork: bool,
        sends_modules: bool,
        shared_objects: SharedObjects | None,
    ) -> None:
        self._shared_objects = shared_objects
        self.script = script
        self.sends_modules = sends_modules
        self.keys: dict[_wire.VariableKey, None] = {}
        self.current: tuple[_wire.VariableKey, Any] | None = None
        self.modules: set[str] = set()
        self.constants: list[Any] = []
        self.sent_of_modules: list[tuple[_wire.VariableKey, Any]] = []
        self._globals = script.namespace if script else {}
        self._unsent = unsent
        self._would_fork = would_fork
        self._arrays = InheritedArrays()
        self._pickled_count = 0
        self._visited: dict[int, Any] = {}
        self._named_modules: set[types.ModuleType] = set()
        # A module that is passed around may meet the attributes of any of the code.
        self._passed_modules: dict[types.ModuleType, None] = {}
        self._attributes: set[str] = set()
        self._is_reflective = False

    def add(self, key: _wire.VariableKey) -> None:
        """Add a variable, if it exists."""
        if key in self.keys or is_special(key.name):
            return
        if key.name not in (namespace := self._namespace(key)):
            return
        value = namespace[key.name]
        if is_own_module(key.owner) and is_bound_by_import(key, value):
            if not isinstance(value, types.ModuleType):
                self.add_those_of(value)
        elif (self.script and self._would_fork) or not is_library_attribute(value):
            self.keys[key] = None

    def add_those_of(self, definition: Any) -> None:
        """Add the variables that a function, class or object which is not pickled may use."""
        if id(definition) in self._visited:
            return
        self._visited[id(definition)] = definition
        if isinstance(definition, type):
            self._add_those_of_class(definition)
        elif isinstance(definition, types.FunctionType):
            self._add_those_of_function(definition)
        elif (
            self.is_defined_by_module(definition)
            and is_own_module(definition)
            and definition not in self._named_modules
        ):
            self._passed_modules[definition] = None
        for inner in wrapped_objects(definition):
            self.add_those_of(inner)

    def add_attributes_used_by(self, function: types.FunctionType) -> None:
        """Add what a function of the user reaches through a module, as in `config.DEBUG`."""
        if not self.sends_modules or not is_user_code(function.__code__):
            return
        names = names_in(function.__code__)
        self._attributes |= names.attributes
        self._is_reflective |= names.is_reflective
        for name, module in modules_named_by(function):
            self._add_attributes(name, module, names, set())

    def add_those_of_callbacks(self) -> None:
        """Add what the script's code may use if a library calls it."""
        if script := self.script:
            # No reference shows whether it does, so only small values are sent.
            self._add_options(None, script.callback_names & script.reassigned_names)

    def is_defined_by_script(self, definition: Any) -> bool:
        """Return whether a worker finds a function or class by its name in the script."""
        if not self.script or getattr(definition, "__module__", None) != "__main__":
            return False
        outermost = getattr(definition, "__qualname__", "").partition(".")[0]
        return outermost in self.script.constant_names and is_global(definition)

    def is_defined_by_module(self, value: Any) -> bool:
        """Return whether an object is one of the user's modules, or has its own name in one."""
        if not self.sends_modules:
            return False
        if isinstance(value, (type, types.FunctionType)) or is_wrapper(value):
            name = str(getattr(value, "__module__", None))
            return is_own_module(sys.modules.get(name)) and is_global(value)
        return is_own_module(value)

    def is_of_script(self, function: types.FunctionType) -> bool:
        """Return whether a function has the variables of the imported script."""
        return function.__globals__ is self._globals

    def is_of_module(self, key: _wire.VariableKey) -> bool:
        """Return whether a variable belongs to a module, and not to the script."""
        return (
            key.owner is not None and getattr(key.owner, "__module__", "") != "__main__"
        )

    def reduce_remaining(self) -> tuple[Any, ...]:
        """Reduce the variables that are known, and then those that their pickles reveal."""
        self.add_those_of_callbacks()
        self._add_those_of_passed_modules()
        keys = list(self.keys)[self._pickled_count :]
        self._pickled_count += len(keys)
        if not keys:
            return list, ()
        return operator.add, (list(map(PendingVariable, keys)), RemainingVariables())

    def reduce_variable(
        self, key: _wire.VariableKey, is_random: bool
    ) -> tuple[Any, ...]:
        """Reduce one variable. `is_random` if its value is a random number generator."""
        self.current = (key, self.value(key))
        sent = self._value_to_send(*self.current, is_random)
        if self.is_of_module(key):
            is_unsent = type(sent) is _wire.UnsentVariable
            self.sent_of_modules.append((key, sent.partial_copy if is_unsent else sent))
        return _wire.Variable, (key, sent)

    def reduce_inherited_array(self, array: Any) -> Any:
        """Reduce an array in a variable as a forked worker would have it, or return ``None``."""
        return self._arrays.reduce(array) if self._would_fork else None

    def value(self, key: _wire.VariableKey) -> Any:
        """Return the current value of a variable."""
        return self._namespace(key)[key.name]

    @functools.cached_property
    def module_sentinels(self) -> dict[object, list[tuple[str, str]]]:
        """The module and name of each `MISSING = object()` in the packages that the script imports."""
        sentinels: dict[object, list[tuple[str, str]]] = {}
        packages = self.script.modules if self.script else ()
        for module_name, module in list(sys.modules.items()):
            is_imported = module_name.partition(".")[0] in packages or is_own_module(
                module
            )
            if is_imported and type(module) is types.ModuleType:
                for name, value in list(vars(module).items()):
                    if type(value) is object:
                        sentinels.setdefault(value, []).append((module_name, name))
        return sentinels

    def _value_to_send(
        self, key: _wire.VariableKey, value: Any, is_random: bool
    ) -> Any:
        if is_library_attribute(value):
            return _wire.UnsentVariable("", text=describe(value))
        is_of_module = self.is_of_module(key)
        constant_names = self.script.constant_names if self.script else ()
        is_reassigned = key.owner is None and key.name not in constant_names
        unsent = self._unsent.get(key)
        if unsent and unsent.value is value:
            self.add_those_of(value)
            pickler = PartialPickler(
                key.name,
                self.add_those_of,
                self._shared_objects,
                is_of_module=is_of_module,
            )
            return _wire.UnsentVariable(
                unsent.reason, is_reassigned, pickler.copy(value)
            )
        if self._shared_objects and self._shared_objects.reduce(value):
            return value
        if is_of_module:
            keep_with_worker(value)
        try:
            reject_shared_object(value)
        except MachineLocalStateError as error:
            # The initializer may replace it before any call uses it.
            reason = f"the variable `{key.name}` cannot be used: {error}"
            return UnsentObject(
                Original(key.name, reason, f"<{type(value).__name__}>", "")
            )
        # With copies of this process's, all workers would draw the same numbers.
        return _wire.UnsentVariable("") if is_random and not is_reassigned else value

    def _namespace(self, key: _wire.VariableKey) -> Any:
        return key.namespace(self._globals)

    def _is_defined_by_import(self, definition: Any) -> bool:
        return self.is_defined_by_script(definition) or self.is_defined_by_module(
            definition
        )

    def _add_options(
        self, owner: types.ModuleType | None, names: Iterable[str]
    ) -> None:
        namespace = vars(owner) if owner else self._globals
        for name in sorted(names):
            if is_option(namespace.get(name)):
                self.add(_wire.VariableKey(owner, name))

    def _add_attributes(
        self,
        name: str,
        module: types.ModuleType,
        names: CodeNames,
        visited: set[types.ModuleType],
    ) -> None:
        """Add the variables of a module, and of its submodules, that some code names."""
        visited.add(module)
        self._named_modules.add(module)
        if name in names.passed:
            self._passed_modules[module] = None
        for attribute in sorted(vars(module).keys() & names.attributes):
            self.add(_wire.VariableKey(module, attribute))
            inner = vars(module)[attribute]
            if is_own_module(inner) and inner not in visited:
                self._add_attributes(attribute, inner, names, visited)

    def _add_those_of_passed_modules(self) -> None:
        visited_count = None
        while visited_count != len(self._visited):
            visited_count = len(self._visited)
            for module in list(self._passed_modules):
                for name in sorted(vars(module).keys() & self._attributes):
                    self.add(_wire.VariableKey(module, name))
                if self._is_reflective:
                    self._add_options(module, list(vars(module)))

    def _add_those_of_function(self, function: types.FunctionType) -> None:
        code = function.__code__
        owner = own_module_of(function) if self.sends_modules else None
        if owner or self.is_of_script(function):
            for name in names_in(code).variables:
                self.add(_wire.VariableKey(owner, name))
            self.add_attributes_used_by(function)
        if owner and may_look_up_names(code):
            self._add_options(owner, list(vars(owner)))
        if self.script and self.is_of_script(function):
            needs = needs_of_function(code)
            self.modules |= needs.modules
            self.constants += [*needs.strings, *wrapped_objects(function)]
            self._add_those_found_by_name(self.script, code, needs.strings)
            self._add_imports_of_child(code)
        if self._is_defined_by_import(function):
            self._add_shared_values(function)
            self._add_arguments_of_decorator(function)
            for name, value in list(vars(function).items()):
                # Decorators such as `functools.singledispatch` keep their machinery there.
                is_data = not (callable(value) or type(value) is types.MappingProxyType)
                if is_data and not is_special(name):
                    self.add(_wire.VariableKey(function, f".{name}"))

    def _add_those_found_by_name(
        self, script: MainScript, code: types.CodeType, strings: Iterable[str]
    ) -> None:
        """Add what some code of the script may look up through a string."""
        text = " ".join(sorted(strings))
        is_reflective = may_look_up_names(code)
        for name in re.findall(r"\w+" if is_reflective else QUERY_VARIABLE, text):
            self.add(_wire.VariableKey(None, name))
        if is_reflective:
            for name in sorted(script.constant_names - script.guarded_names):
                if callable(value := self._globals.get(name)):
                    self.add_those_of(value)
            # The name may come from data, and the worker's import has an outdated value for it.
            self._add_options(None, script.reassigned_names)

    def _add_imports_of_child(self, code: types.CodeType) -> None:
        """Add the imports of a script whose path is in a variable, if some code starts Python."""
        if "executable" in code.co_names:
            values = map(self._globals.get, code.co_names)
            paths = (it for it in values if type(it) in (str, pathlib.PosixPath))
            self.modules |= imports_of_scripts(frozenset(map(str, paths)))

    def _add_shared_values(self, function: types.FunctionType) -> None:
        """Keep the two names in `def f(config=CONFIG)` or `@use(CONFIG)` bound to one object."""
        module = sys.modules[function.__module__]
        owner = module if is_own_module(module) else None
        names = vars(module) if owner or not self.script else self.script.constant_names
        for parameter, value in _wire.bound_values(function).items():
            if type(value) in PLAIN_TYPES or isinstance(
                value, (type, types.FunctionType)
            ):
                continue
            for name in sorted(
                it for it in list(names) if vars(module).get(it) is value
            ):
                self.add(_wire.VariableKey(owner, name))
                self.add(_wire.VariableKey(function, parameter))

    def _add_arguments_of_decorator(self, function: types.FunctionType) -> None:
        """Add the plain data in a closure, which another import may compute differently."""
        values = _wire.bound_values(function)
        for name in _wire.closure_cells(function):
            value = values.get(name)
            if name in values and is_option(value):
                self.add(_wire.VariableKey(function, name))

    def _add_those_of_class(self, cls: type) -> None:
        if not self._is_defined_by_import(cls):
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


class ModuleNamespace:
    """Unpickles as the global variables of one of the worker's modules."""

    def __init__(self, name: str) -> None:
        self.name = name

    def __reduce__(self) -> tuple[Any, ...]:
        return _wire.module_namespace, (self.name,)


def is_bound_by_import(key: _wire.VariableKey, value: Any) -> bool:
    """Return whether a module's variable is a plain `import`, or the definition of that name."""
    if isinstance(value, types.ModuleType):
        is_plain = str(vars(value).get("__name__")).rpartition(".")[2] == key.name
        return is_plain or not key.name.isidentifier()
    is_definition = isinstance(value, (type, types.FunctionType)) or is_wrapper(value)
    names = [
        getattr(value, it, None) for it in ("__module__", "__name__") if is_definition
    ]
    return names == [vars(key.owner)["__name__"], key.name]


@functools.lru_cache(maxsize=4096)
def may_look_up_names(code: types.CodeType) -> bool:
    return any(map(uses_reflection, [code, *nested_code(code)]))


def is_wrapper(value: Any) -> bool:
    """Return whether an object takes the place of a function, as one of Numba does."""
    return callable(value) and "__wrapped__" in attributes_of(value)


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
