"""Summarizes the attributes of the user's modules, to compare them between processes.

A program that was written for `fork` may assign to them at any time, but workers have only
what the import assigns. No user code runs here, and the cost of each attribute is bounded.
"""

from __future__ import annotations

import collections
import contextlib
import contextvars
import datetime
import decimal
import enum
import fractions
import functools
import gc
import hashlib
import heapq
import io
import itertools
import logging
import marshal
import operator
import pathlib
import pickle
import re
import sys
import threading
import types
import uuid
import zlib
from collections.abc import Container, Iterable, Iterator, Mapping
from typing import Any

from ._wire import default_values

# The digests of a module's attributes, by their names.
ModuleDigests = dict[str, bytes]

# Of a container with more objects, only the length and a sample count; of a deeper one, the length.
OBJECTS_MAX = 10_000
SAMPLE_LENGTH = 100
DEPTH_MAX = 6
# A container of only `FLAT_TYPES` is hashed without Python code, and may be this much longer.
FLAT_LENGTH_FACTOR = 50
FLAT_TEXT_LENGTH_MAX = 16 << 20
FLAT_TYPES = {bool, bytes, float, int, str, types.NoneType}
# The other values in a table that their text describes, with subclasses such as `pandas.Timestamp`.
CELL_TYPES = (datetime.date, datetime.time, datetime.timedelta, decimal.Decimal)
# Later formats depend on the identities of objects.
MARSHAL_VERSION = 2
# Of a larger array, only evenly spaced items count.
ARRAY_BYTES_MAX = 64 << 20
# Of a larger data frame, only evenly spaced rows count. Its text has the limits of a flat container.
TABLE_CELLS_MAX = ARRAY_BYTES_MAX // 8
# Of a string, only the length and this many bytes count.
CONTENT_BYTES_MAX = 1 << 20
DIGEST_BYTES = 6
# CPython's `Py_TPFLAGS_IMMUTABLETYPE`.
IMMUTABLE_TYPE_FLAG = 1 << 8
SCALAR_TYPES = (bool, complex, float, range, types.NoneType)
PRINTABLE_TYPES = (
    datetime.date,
    datetime.datetime,
    datetime.time,
    datetime.timedelta,
    datetime.timezone,
    decimal.Decimal,
    fractions.Fraction,
    uuid.UUID,
)
SETTING_TYPES = (bool, float, int, str, pathlib.PosixPath, *PRINTABLE_TYPES)
COLLECTION_TYPES = (bytes, frozenset, list, set, tuple)
CACHED_FUNCTION_TYPE: type = type(functools.cache(abs))
# A larger cache holds results rather than settings.
CACHED_RESULTS_MAX = 8
# Messages omit what follows it in the description of a value.
NAME_END = "#"
PYDANTIC_FIELD_TABLES = ("__pydantic_fields__", "model_fields")
PRIVATE_NAME = re.compile("_[^_]")
RECORD_MODULES = ("argparse", "types", "__main__", "__mp_main__")
# What a SQLite connection does not get from its file.
CONNECTION_PRAGMAS = ("collation_list", "foreign_keys", "function_list", "query_only")
# Their hooks decide only how the caller reports errors.
REPORTING_MODULES = ("sys", "threading", "warnings")
# The objects of these are compared in other ways, or are iterators and files.
OPAQUE_MODULES = ("_io", "builtins", "itertools", "re")
# The first with which an `array.array` is reduced to its bytes.
PICKLE_PROTOCOL = 3
# Each process has its own, which lead to most other objects.
SINGLETON_TYPES = (logging.Logger, type, types.FunctionType, types.ModuleType)


def imported_modules(
    packages: Container[str],
) -> Iterator[tuple[str, types.ModuleType]]:
    """Yield the imported modules that are, or are inside, these top-level modules."""
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] in packages and type(module) is types.ModuleType:
            yield name, module


def digest_module(module: types.ModuleType, packages: Container[str]) -> ModuleDigests:
    """Return the digests of a module's attributes. `packages` are the user's modules."""
    digests = {
        name: digest(value, packages)
        for name, value in list(vars(module).items())
        if type(value) in (*SETTING_TYPES, itertools.count) and PRIVATE_NAME.match(name)
    }
    for name, value in function_attributes(module):
        digests[name] = digest(value, packages)
    for name, value in public_data(vars(module)):
        if not issubclass(type(value), type):
            digests[name] = digest(value, packages)
        elif (value.__module__, value.__name__) == (module.__name__, name):
            for inner_name, inner in public_data(vars(value)):
                digests[f"{name}.{inner_name}"] = digest(inner, packages)
        elif value.__name__ != name:
            digests[name] = digest(value, packages)
    return digests


def function_attributes(module: types.ModuleType) -> Iterator[tuple[str, Any]]:
    """Yield the data on a module's own functions, such as the registry of `singledispatch`."""
    for name, value in list(vars(module).items()):
        if type(value) is types.FunctionType and value.__module__ == module.__name__:
            for inner_name, inner in public_data(vars(value)):
                yield f"{name}.{inner_name}", inner


def lazy_state(namespace: Mapping[str, Any], *, with_variables: bool) -> dict[str, Any]:
    """Return the values of a module that a worker may compute for itself, by their descriptions.

    They are the plain default values of its functions, the results that `functools.cache` has
    for them and, `with_variables`, its private containers and objects.
    """
    state: dict[str, Any] = {}
    for name, value in list(namespace.items()):
        kind = type(value)
        if with_variables and kind is types.FunctionType:
            # It may be bound to another module's function of the same name.
            is_of_script = value.__module__ in ("__main__", "__mp_main__")
            state[f"{name}{NAME_END}origin"] = is_of_script or value.__module__
        if kind is types.FunctionType and value.__globals__ is namespace:
            state.update(plain_defaults(name, value))
            if with_variables and PRIVATE_NAME.match(name):
                state[name] = value  # it may be bound to another function
        elif issubclass(kind, type) and is_defined_in(value, namespace):
            for inner_name, inner in list(vars(value).items()):
                if type(inner) is types.FunctionType:
                    state.update(plain_defaults(f"{name}.{inner_name}", inner))
                elif inner_name in PYDANTIC_FIELD_TABLES and type(inner) is dict:
                    state.update(plain_field_defaults(name, inner))
        elif with_variables and kind is types.ModuleType:
            # It may be bound to another module. The plain name is for the library's callbacks.
            state[f"{name}{NAME_END}module"] = vars(value).get("__name__")
        elif kind is CACHED_FUNCTION_TYPE:
            for arguments in cached_arguments(value):
                # The arguments may be secrets that no call needs.
                suffix = f"{NAME_END}{digest(arguments, ()).hex()}"
                state[f"{name}(){suffix}"] = value(*arguments)
        elif (
            with_variables
            and type(name) is str
            and PRIVATE_NAME.match(name)
            and kind not in SETTING_TYPES
        ):
            state[name] = value
            state.update(nested_items(name, value, namespace))
    return state


def is_defined_in(cls: type, namespace: Mapping[str, Any]) -> bool:
    names = {cls.__module__, namespace["__name__"]}
    # A worker may rename the script after its import.
    return len(names) == 1 or names == {"__main__", "__mp_main__"}


def is_own_record(value: Any, namespace: Mapping[str, Any]) -> bool:
    return type(value).__module__ in (namespace["__name__"], *RECORD_MODULES)


def nested_items(
    name: str, table: Any, namespace: Mapping[str, Any], count_max: int = OBJECTS_MAX
) -> dict[str, Any]:
    """Return the values in small, nested dictionaries and records.

    Unlike the keys, they are equal even in a cache.
    """
    if is_own_record(table, namespace):
        table = attributes_of(table)
    if not issubclass(type(table), dict) or dict.__len__(table) > min(
        count_max, SAMPLE_LENGTH
    ):
        return {}
    values = {}
    items = [it for it in list(dict.items(table)) if is_setting(it[0])]
    share = count_max // (len(items) + 1)
    for key, value in items:
        description = f"{name}{NAME_END}{digest(key, ()).hex()}"
        if is_plain_data(value):
            values[description] = value
        else:
            values |= nested_items(description, value, namespace, share)
    return values


def plain_defaults(name: str, function: types.FunctionType) -> dict[str, Any]:
    defaults = default_values(function).items()
    return {
        f"{name}({key}=)": it
        for key, it in defaults
        if is_plain_data(it) or type(it) is dict
    }


def is_plain_data(value: Any) -> bool:
    """Return whether a value is compared as a whole, since it is neither a cache nor unset."""
    kind = type(value)
    return (
        kind in SETTING_TYPES
        or kind in COLLECTION_TYPES
        or issubclass(kind, (enum.Enum, re.Pattern))
    )


def is_setting(value: Any) -> bool:
    items = value if type(value) is tuple else [value]
    return all(type(it) in SETTING_TYPES for it in items)


def closure_settings(function: types.FunctionType) -> list[Any]:
    """Return the plain values with which a factory has created a function."""
    values = list(default_values(function).values())
    for cell in function.__closure__ or ():
        with contextlib.suppress(ValueError):  # it is unset
            values.append(cell.cell_contents)
    return list(filter(is_setting, values))


def plain_field_defaults(name: str, fields: Mapping[str, Any]) -> dict[str, Any]:
    defaults = ((key, getattr(it, "default", None)) for key, it in fields.items())
    return {f"{name}({key}=)": it for key, it in defaults if type(it) in SETTING_TYPES}


def cached_arguments(function: Any) -> Iterator[tuple[Any, ...]]:
    """Yield plain positional arguments with which a cached function runs none of its code."""
    count = function.cache_info().currsize
    if not 0 < count <= CACHED_RESULTS_MAX:
        return
    # There is no public way to list a cache. CPython reports its table after any results.
    tables = [
        it
        for it in gc.get_referents(function)
        if type(it) is dict and it is not vars(function)
    ]
    if not tables or len(tables[-1]) != count:
        return
    for key in list(tables[-1]):
        arguments = key if type(key) is tuple else (key,)
        if all(it is None or type(it) in SETTING_TYPES for it in arguments):
            yield arguments


def digest_lazy_state(
    module: types.ModuleType, packages: Container[str]
) -> ModuleDigests:
    """Return the digests of `lazy_state`. The script's variables are sent, so it has none."""
    is_script = module is sys.modules["__main__"]
    state = lazy_state(vars(module), with_variables=not is_script)
    digests = dict(digest_library_callbacks(module, packages))
    if not is_script:
        for name, value in private_attributes(module, packages):
            state[name] = value
            state.update(nested_items(name, value, vars(module)))
        state.update(subclass_registries(module))
        for name, value in public_data(vars(module)):
            # An initializer may set some keys, and leave the others to be inherited.
            state.update(nested_items(name, value, vars(module)))
            if is_library_object(value, packages):
                digests[name] = digest_deeply(value)
    return digests | {name: digest(value, packages) for name, value in state.items()}


def digest_library_callbacks(
    importer: types.ModuleType, packages: Container[str]
) -> Iterator[tuple[str, bytes]]:
    """Yield each library that a module has imported, with a digest of the user's functions in it.

    That covers registries and patched methods. The digest is empty if there are none.
    """

    def is_users(value: Any) -> bool:
        if type(value) is functools.partial:
            return is_users(value.func)
        if type(value) is not types.FunctionType:
            return type(value).__module__ == "unittest.mock"
        return (
            value.__globals__ is vars(importer)
            or str(value.__module__).partition(".")[0] in packages
        )

    def name_of(value: Any) -> str:
        is_function = type(value) is types.FunctionType
        return str((value if is_function else type(value)).__name__)

    for library in list(vars(importer).values()):
        if type(library) is not types.ModuleType or library is importer:
            continue
        package = library.__name__.partition(".")[0]
        if package in packages or package in (*REPORTING_MODULES, "unittest"):
            continue
        names: set[str] = set()
        for value in module_and_class_attributes(library):
            is_registry = type(value) is dict and len(value) <= OBJECTS_MAX
            candidates = list(value.values()) if is_registry else [value]
            names.update([name_of(it) for it in candidates if is_users(it)])
        yield library.__name__, digest(names, packages) if names else b""


def is_library_object(value: Any, packages: Container[str]) -> bool:
    """Return whether only `digest_deeply` looks inside an object, such as a `ConfigParser`."""
    package = str(type(value).__module__).partition(".")[0]
    is_record = package in RECORD_MODULES or package in packages
    # A decorator's result has the name of its function.
    is_definition = callable(value) and "__name__" in attributes_of(value)
    return not (is_record or is_definition or own_content(value)) and bool(
        attributes_of(value)
    )


def private_attributes(
    module: types.ModuleType, packages: Container[str]
) -> Iterator[tuple[str, Any]]:
    """Yield the private data of the user's classes and objects in a module, by qualified names."""
    variables = (it for it in list(vars(module).items()) if it[0] != "__builtins__")
    for name, value in (it for pair in variables for it in with_members(*pair)):
        is_class = issubclass(type(value), type)
        kind = value if is_class else type(value)
        if str(kind.__module__).partition(".")[0] not in packages or issubclass(
            kind, enum.Enum
        ):
            continue
        attributes = vars(value) if is_class else attributes_of(value)
        for inner_name, inner in list(attributes.items()):
            # Each process may use other members of a container, and so fill other caches.
            is_compared = name in vars(module) or is_plain_data(inner)
            if (
                PRIVATE_NAME.match(str(inner_name))
                and is_compared
                and not callable(inner)
            ):
                yield f"{name}.{inner_name}", inner


def with_members(name: str, value: Any) -> Iterator[tuple[str, Any]]:
    """Yield a variable, and the items of a small list or table of settings, with their expressions."""
    yield name, value
    if type(value) in (list, tuple) and len(value) <= SAMPLE_LENGTH:
        yield from ((f"{name}[{index}]", it) for index, it in enumerate(list(value)))
    elif type(value) is dict and len(value) <= SAMPLE_LENGTH:
        # The keys may be secrets that no call needs.
        items = (it for it in list(value.items()) if is_setting(it[0]))
        yield from (
            (f"{name}{NAME_END}{digest(key, ()).hex()}", it) for key, it in items
        )


def subclass_registries(module: types.ModuleType) -> Iterator[tuple[str, set[str]]]:
    """Yield the subclasses of a module's classes, if it finds plug-ins with `__subclasses__`."""
    functions = (
        it.__func__ if type(it) in (classmethod, staticmethod) else it
        for it in module_and_class_attributes(module)
    )
    if not any(
        type(it) is types.FunctionType and "__subclasses__" in it.__code__.co_names
        for it in functions
    ):
        return
    for name, value in list(vars(module).items()):
        if issubclass(type(value), type) and value.__module__ == module.__name__:
            subclasses: list[type] = type.__subclasses__(value)
            yield f"{name}.__subclasses__()", {it.__name__ for it in subclasses}


def public_data(attributes: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield the public attributes, except submodules and functions under their own names."""
    for name, value in list(attributes.items()):
        kind = type(value)
        is_definition = kind is types.FunctionType and value.__code__.co_name == name
        is_definition |= kind is types.BuiltinFunctionType and value.__name__ == name
        is_public = type(name) is str and not name.startswith("_")
        if is_public and not (is_definition or issubclass(kind, types.ModuleType)):
            yield name, value


def objects_in(
    value: Any, packages: Container[str], objects_max: int = OBJECTS_MAX, depth: int = 0
) -> Iterator[Any]:
    """Yield an object and those inside it, within the same bounds as `digest`."""
    yield value
    children, _ = find_children(value, packages)
    if 0 < len(children) <= objects_max and depth < DEPTH_MAX:
        share = objects_max // len(children)
        for child in list(children):
            yield from objects_in(child, packages, share, depth + 1)


def module_and_class_attributes(module: types.ModuleType) -> Iterator[Any]:
    """Yield the values in a module and in its classes, which is where registries are."""
    for name, value in list(vars(module).items()):
        if name != "__builtins__":
            yield value
        if issubclass(type(value), type) and not value.__flags__ & IMMUTABLE_TYPE_FLAG:
            yield from list(vars(value).values())


def digest_deeply(value: Any) -> bytes:
    """Return a digest that also covers private attributes and the objects of libraries."""
    return digest(value, None)


def digest(
    value: Any,
    packages: Container[str] | None,
    objects_max: int = OBJECTS_MAX,
    depth: int = 0,
) -> bytes:
    kind = type(value)
    parts = [kind.__name__.encode(), own_content(value)]
    children, is_ordered = find_children(value, packages)
    parts.append(b"%d" % len(children))
    if 0 < len(children) <= objects_max and depth < DEPTH_MAX:
        share = objects_max // len(children)
        digests = [digest(it, packages, share, depth + 1) for it in list(children)]
        parts += digests if is_ordered else sorted(digests)
    elif 0 < len(children) <= objects_max * FLAT_LENGTH_FACTOR and (
        flat := flat_content(children, is_ordered, are_pairs=issubclass(kind, dict))
    ):
        parts.append(flat)
    elif objects_max >= SAMPLE_LENGTH and depth < DEPTH_MAX:
        share = objects_max // SAMPLE_LENGTH
        parts += [digest(it, packages, share, depth + 1) for it in sample_of(value)]
    return hashlib.blake2b(b"\0".join(parts), digest_size=DIGEST_BYTES).digest()


def sample_of(value: Any) -> list[Any]:
    """Return up to `SAMPLE_LENGTH` items of a table, the same ones in every process."""
    if type(value) in (list, tuple):
        return list(value[:: len(value) // SAMPLE_LENGTH + 1])
    if type(value) is dict and len(value) <= OBJECTS_MAX * FLAT_LENGTH_FACTOR:
        # Its order may be that of a set.
        table = value.copy()
        if set(map(type, table)) in ({int}, {str}):
            return [(it, table[it]) for it in heapq.nsmallest(SAMPLE_LENGTH, table)]
    return []


def flat_content(
    children: Iterable[Any], is_ordered: bool, *, are_pairs: bool
) -> bytes:
    """Encode numbers and strings. Returns nothing if there are other objects, or too many bytes."""
    items = list(children)
    values = list(itertools.chain.from_iterable(items)) if are_pairs else items
    if not FLAT_TYPES.issuperset(map(type, values)):
        return b""
    if sum(map(operator.length_hint, values)) > FLAT_TEXT_LENGTH_MAX:
        return b""
    encoded = map(marshal.dumps, items, itertools.repeat(MARSHAL_VERSION))
    return b"".join(encoded if is_ordered else sorted(encoded))


def own_content(value: Any) -> bytes:
    """Return what identifies a plain value, apart from the objects that it contains."""
    kind = type(value)
    if kind is int:
        return b"%x" % value
    if kind in (str, bytes, bytearray):
        return ascii((len(value), value[:CONTENT_BYTES_MAX])).encode()
    if kind in (*SCALAR_TYPES, itertools.count) or issubclass(kind, pathlib.PurePath):
        return ascii(value).encode()
    if kind is re.Pattern:
        return own_content(value.pattern) + own_content(value.flags)
    if kind in PRINTABLE_TYPES:
        return str(value).encode()
    if issubclass(kind, enum.Enum):
        return ascii(value._name_).encode()
    if kind is types.FunctionType:  # a wrapper has the name of its function
        return ascii((value.__qualname__, value.__code__.co_name)).encode()
    if issubclass(kind, (type, types.BuiltinFunctionType)):
        return ascii(value.__qualname__).encode()
    if issubclass(kind, (io.BufferedIOBase, io.FileIO, io.TextIOWrapper)):
        with contextlib.suppress(AttributeError, ValueError):  # unnamed or detached
            return ascii(value.name).encode()
    sqlite3 = sys.modules.get("sqlite3")
    if sqlite3 and kind is sqlite3.Connection:
        with contextlib.suppress(sqlite3.Error):  # closed, or another thread's
            # Unlike `cursor()`, this ignores the user's row factory.
            cursor = sqlite3.Cursor(value)
            # Temporary tables and attached databases may be in memory too.
            files = [file for _, _, file in cursor.execute("PRAGMA database_list")]
            state = [
                0 if all(files) else value.total_changes,
                own_content(value.row_factory),
                *(sorted(cursor.execute(f"PRAGMA {it}")) for it in CONNECTION_PRAGMAS),
            ]
            return ascii(state).encode()
    numpy = sys.modules.get("numpy")
    if numpy and (kind is numpy.ndarray or issubclass(kind, numpy.generic)):
        if value.dtype.hasobject:
            return ascii(value.shape).encode()
        if value.nbytes > ARRAY_BYTES_MAX:
            # An odd step does not stay in one column of the usual shapes.
            content = value.flat[:: value.nbytes // CONTENT_BYTES_MAX | 1].tobytes()
        else:
            content = value.tobytes()
        return ascii((value.shape, zlib.crc32(content))).encode()
    return b""


def find_children(value: Any, packages: Container[str] | None) -> tuple[Any, bool]:
    """Return the objects inside a container or a record, and whether their order matters."""
    kind = type(value)
    if issubclass(kind, (list, tuple, collections.deque)):
        return value, True
    if issubclass(kind, (set, frozenset)):
        return value, False
    if issubclass(kind, collections.OrderedDict):
        return collections.OrderedDict.items(value), True
    if issubclass(kind, dict):
        return dict.items(value), False
    if kind is types.MappingProxyType:
        return gc.get_referents(value), True
    if kind is functools.partial:
        return [value.func, value.args, value.keywords], True
    if kind is contextvars.ContextVar:
        return [value.get(None)], True
    if issubclass(kind, threading.local):
        return attributes_in_any_thread(value), False
    if kind is types.FunctionType and "<locals>" in value.__qualname__:
        is_users = str(value.__module__).partition(".")[0] in (packages or ())
        return closure_settings(value) if is_users else (), True
    if issubclass(kind, SINGLETON_TYPES):
        return (), True
    if state := native_state(value):
        return state, True
    pandas = sys.modules.get("pandas") if packages is None else None
    if pandas and kind in (pandas.DataFrame, pandas.Series):
        return table_content(pandas.DataFrame(value)), True
    package = str(kind.__module__).partition(".")[0]
    is_record = package in RECORD_MODULES or package in (packages or ())
    # Libraries also keep caches in slots, as `pathlib` does.
    attributes = attributes_of(value) | (slots_of(value) if is_record else {})
    if packages is None:
        return list(attributes.items()), False
    return (list(public_data(attributes)), False) if is_record else ((), True)


def attributes_in_any_thread(local: threading.local) -> list[tuple[str, Any]]:
    """Return what any thread has assigned. The one that submits jobs is not the caller's."""
    # There is no public way. CPython reports a table with a dictionary for each thread.
    tables = [it for it in gc.get_referents(local) if type(it) is dict]
    threads = [
        it for table in tables for it in list(table.values()) if type(it) is dict
    ]
    items = [it for own in threads for it in list(own.items())]
    # A subclass may give each thread the same defaults.
    return list({(name, id(it)): (name, it) for name, it in items}.values())


def native_state(value: Any) -> list[Any]:
    """Return what a pickle would hold of an object that the standard library implements in C."""
    kind = type(value)
    package = str(kind.__module__).partition(".")[0]
    if (
        not kind.__flags__ & IMMUTABLE_TYPE_FLAG
        or package not in sys.stdlib_module_names
        or package in OPAQUE_MODULES
        or kind in PRINTABLE_TYPES
        or {"__reduce__", "__reduce_ex__"}.isdisjoint(vars(kind))
    ):
        return []
    try:
        return list(value.__reduce_ex__(PICKLE_PROTOCOL)[1:])
    except (TypeError, pickle.PicklingError):
        return []


def table_content(frame: Any) -> list[Any]:
    """Return a data frame's numbers, shape, labels and evenly spaced rows, which are in no `__dict__`."""
    sample = frame.iloc[:: frame.size // OBJECTS_MAX + 1, :OBJECTS_MAX]
    values = [
        *frame.shape,
        *sample.columns,
        *sample.index,
        *sample.to_numpy(object).flat,
    ]
    # NaN has several encodings.
    content: list[Any] = [
        ascii(it)
        if type(it) in FLAT_TYPES or isinstance(it, CELL_TYPES)
        else type(it).__name__
        for it in values
    ]
    if frame.size <= TABLE_CELLS_MAX:
        numbers = frame.select_dtypes("number", exclude=["complex", "timedelta"])
        content.insert(0, own_content(numbers.to_numpy(float, na_value=0.0, copy=True)))
        others = frame.select_dtypes(exclude="number")
        times = frame.select_dtypes(["datetime", "datetimetz", "timedelta", "bool"])
        if times.size:
            hashes = sys.modules["pandas"].util.hash_pandas_object(times, index=False)
            content.insert(0, own_content(hashes.to_numpy(copy=True)))
        if others.size <= OBJECTS_MAX * FLAT_LENGTH_FACTOR:
            texts = [it for it in others.to_numpy(object).flat if type(it) is str]
            checksum = zlib.crc32(flat_content(texts, True, are_pairs=False))
            content.insert(0, checksum)
    return content


def slots_of(value: Any) -> dict[str, Any]:
    slots = {}
    for base in (it for it in type(value).__mro__ if "__slots__" in vars(it)):
        for name, member in vars(base).items():
            if type(member) is types.MemberDescriptorType:
                with contextlib.suppress(AttributeError):  # it is unset
                    slots[name] = member.__get__(value)
    return slots


def attributes_of(value: Any) -> dict[str, Any]:
    """Return an object's `__dict__`, or an empty one, without running its `__getattr__`."""
    try:
        attributes = object.__getattribute__(value, "__dict__")
    except AttributeError:
        return {}
    return attributes if isinstance(attributes, dict) else {}


def differing_names(first: ModuleDigests, second: ModuleDigests) -> Iterable[str]:
    """Return the attributes that only one side has, or that differ."""
    return {name for name, _ in first.items() ^ second.items()}
