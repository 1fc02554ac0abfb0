"""The global settings of common libraries, which a forked worker would inherit.

Each is a complete group of plain values behind a public getter and setter, so copying it cannot
leave a library half configured. Only values that differ from a new process's are sent.
"""

from __future__ import annotations

import contextlib
import datetime
import decimal
import fractions
import functools
import importlib
import keyword
import multiprocessing.context
import operator
import os
import pathlib
import pickle
import sys
import types
import uuid
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import cloudpickle

from ._errors import warn_once

# The changed values of one group, by their names.
Values = dict[str, Any]

SETTING_TYPES = (
    bool,
    float,
    int,
    str,
    pathlib.PosixPath,
    datetime.date,
    datetime.datetime,
    datetime.time,
    datetime.timedelta,
    datetime.timezone,
    decimal.Decimal,
    fractions.Fraction,
    uuid.UUID,
)
LOCALE_CATEGORIES = ["LC_COLLATE", "LC_MONETARY", "LC_NUMERIC", "LC_TIME"]
# `decimal.DefaultContext` cannot tell, since programs change it.
DECIMAL_DEFAULTS = {
    "prec": 28,
    "rounding": "ROUND_HALF_EVEN",
    "Emin": -999999,
    "Emax": 999999,
    "capitals": 1,
    "clamp": 0,
}
DECIMAL_DEFAULT_TRAPS = {"DivisionByZero", "InvalidOperation", "Overflow"}
LOG_LEVEL_DEFAULTS = {
    "NOTSET": 0,
    "DEBUG": 10,
    "INFO": 20,
    "WARNING": 30,
    "ERROR": 40,
    "CRITICAL": 50,
}
NUMPY_ERROR_DEFAULTS = {
    "divide": "warn",
    "over": "warn",
    "under": "ignore",
    "invalid": "warn",
}
NUMPY_PRINT_DEFAULTS = {
    "edgeitems": 3,
    "floatmode": "maxprec",
    "infstr": "inf",
    "legacy": False,
    "linewidth": 75,
    "nanstr": "nan",
    "precision": 8,
    "sign": "-",
    "suppress": False,
    "threshold": 1000,
}
# A worker has no display, so it chooses its own.
MATPLOTLIB_DISPLAY_KEYS = {"backend", "interactive"}
MATPLOTLIB_FILE_BACKENDS = ("cairo", "pdf", "pgf", "ps", "svg")
# These decide how the caller distributes its work.
DASK_CALLER_KEYS = {"dataframe.shuffle.method", "num_workers", "scheduler"}
CSV_FIELD_LIMIT_DEFAULT = 131072
RECURSION_LIMIT_DEFAULT = 1000


class SettingsGroup(NamedTuple):
    """Some settings of a module. Both functions get that module."""

    module: str
    read: Callable[[Any], Values]
    write: Callable[[Any, Values], object]


class ChangedValues(Values):
    """The settings that differ from their `defaults`."""

    defaults: Mapping[str, Any]


def changed(values: Mapping[str, Any], defaults: Mapping[str, Any]) -> Values:
    result = ChangedValues(it for it in values.items() if it[1] != defaults.get(it[0]))
    result.defaults = defaults
    return result


def read_decimal(decimal: Any) -> Values:
    context = decimal.getcontext()
    values = changed(
        {it: getattr(context, it) for it in DECIMAL_DEFAULTS}, DECIMAL_DEFAULTS
    )
    traps = {signal.__name__ for signal, is_set in context.traps.items() if is_set}
    if traps != DECIMAL_DEFAULT_TRAPS:
        values["traps"] = dict(context.traps)
    return values


def read_log_levels(logging: Any) -> Values:
    levels = {name: level for level, name in logging._levelToName.items()}
    return changed(levels, LOG_LEVEL_DEFAULTS)


def write_log_levels(logging: Any, levels: Values) -> None:
    for name, level in levels.items():
        logging.addLevelName(level, name)


def read_builtins(builtins: Any) -> Values:
    """Return the functions of `gettext.install`, and the plain values that a program has added."""
    translations = getattr(sys.modules.get("gettext"), "NullTranslations", ())
    return {
        name: value
        for name, value in list(vars(builtins).items())
        if (
            type(value) is types.MethodType and isinstance(value.__self__, translations)
        )
        or (
            type(value) in SETTING_TYPES
            # The prompt keeps its last result in `_`.
            and not (name.startswith("_") or keyword.iskeyword(name))
        )
    }


def read_gettext(gettext: Any) -> Values:
    values = {
        "_current_domain": gettext.textdomain(),
        "_localedirs": gettext._localedirs,
    }
    return changed(values, {"_current_domain": "messages", "_localedirs": {}})


def read_digit_limit(sys: Any) -> Values:
    if not hasattr(sys, "get_int_max_str_digits"):  # before Python 3.10.7
        return {}
    default = sys.int_info.default_max_str_digits
    return changed({"": sys.get_int_max_str_digits()}, {"": default})


def read_tempfile(tempfile: Any) -> Values:
    # The module also stores the directory that it has found by itself.
    exported = filter(None, map(os.getenv, ["TMPDIR", "TEMP", "TMP"]))
    defaults = [None, "/tmp", "/var/tmp", *map(os.path.abspath, exported)]
    return {} if tempfile.tempdir in defaults else {"tempdir": tempfile.tempdir}


def read_matplotlib(matplotlib: Any) -> Values:
    # Reading the backend through the subclass would select one.
    current, original = map(dict.items, (matplotlib.rcParams, matplotlib.rcParamsOrig))
    values = {name: it for name, it in current if name not in MATPLOTLIB_DISPLAY_KEYS}
    # These decide the format of a file name without an extension.
    if (backend := dict(current)["backend"]) in MATPLOTLIB_FILE_BACKENDS:
        values["backend"] = backend
    return changed(values, dict(original) | {"backend": "agg"})


def write_matplotlib(matplotlib: Any, values: Values) -> None:
    if backend := values.pop("backend", None):
        matplotlib.use(backend)
    matplotlib.rcParams.update(values)


def read_pandas(pandas: Any) -> Values:
    config = pandas._config.config
    defaults = {name: it.defval for name, it in config._registered_options.items()}
    names = defaults.keys() - config._deprecated_options.keys()
    return changed({name: pandas.get_option(name) for name in sorted(names)}, defaults)


def read_dask(config: Any) -> Values:
    defaults = initial_dask_settings(config, len(config.defaults))
    values = changed(flatten_settings(config.config), defaults)
    return {name: it for name, it in values.items() if name not in DASK_CALLER_KEYS}


@functools.lru_cache(maxsize=1)
def initial_dask_settings(config: Any, _default_count: int) -> Values:
    """Return what Dask reads by itself. Its subpackages add defaults as they are imported."""
    settings: Values = {}
    config.refresh(config=settings, defaults=config.defaults)
    return flatten_settings(settings)


def flatten_settings(table: Mapping[str, Any], prefix: str = "") -> Values:
    """Return the plain values in nested dictionaries, by dotted names."""
    values: Values = {}
    for name, value in list(table.items()):
        if type(value) is dict:
            values |= flatten_settings(value, f"{prefix}{name}.")
        elif type(value) in SETTING_TYPES:
            values[f"{prefix}{name}"] = value
    return values


def read_mimetypes(mimetypes: Any) -> Values:
    return (
        changed(mimetypes.types_map, system_types(mimetypes))
        if mimetypes.inited
        else {}
    )


@functools.cache
def system_types(mimetypes: Any) -> Values:
    files = filter(os.path.isfile, mimetypes.knownfiles)
    _, standard_types = mimetypes.MimeTypes(files).types_map
    return dict(standard_types)


def read_locale(locale: Any) -> Values:
    values = {it: locale.setlocale(getattr(locale, it)) for it in LOCALE_CATEGORIES}
    return changed(values, dict.fromkeys(LOCALE_CATEGORIES, "C"))


def set_attributes(target: Any, values: Values) -> None:
    for path, value in values.items():
        *parents, name = path.split(".")
        setattr(
            operator.attrgetter(*parents)(target) if parents else target, name, value
        )


def attributes(module: str, defaults: Values) -> SettingsGroup:
    """Describe settings that are attributes."""

    def read(target: Any) -> Values:
        return changed(
            {it: operator.attrgetter(it)(target) for it in defaults}, defaults
        )

    return SettingsGroup(module, read, set_attributes)


GROUPS = {
    "builtins": SettingsGroup("builtins", read_builtins, set_attributes),
    "csv": SettingsGroup(
        "csv",
        lambda csv: changed(
            {"": csv.field_size_limit()}, {"": CSV_FIELD_LIMIT_DEFAULT}
        ),
        lambda csv, values: csv.field_size_limit(values[""]),
    ),
    "Dask": SettingsGroup("dask.config", read_dask, lambda it, values: it.set(values)),
    "decimal": SettingsGroup(
        "decimal",
        read_decimal,
        lambda it, values: set_attributes(it.getcontext(), values),
    ),
    "gettext": SettingsGroup("gettext", read_gettext, set_attributes),
    "integers": SettingsGroup(
        "sys",
        read_digit_limit,
        lambda _, values: sys.set_int_max_str_digits(values[""]),
    ),
    "locale": SettingsGroup(
        "locale",
        read_locale,
        lambda locale, values: [
            locale.setlocale(getattr(locale, k), v) for k, v in values.items()
        ],
    ),
    "logging": SettingsGroup(
        "logging",
        lambda it: changed({"": it.root.manager.disable}, {"": it.NOTSET}),
        lambda logging, values: logging.disable(values[""]),
    ),
    "logging's levels": SettingsGroup("logging", read_log_levels, write_log_levels),
    "matplotlib": SettingsGroup("matplotlib", read_matplotlib, write_matplotlib),
    "mimetypes": SettingsGroup(
        "mimetypes",
        read_mimetypes,
        lambda it, values: [
            it.add_type(name, suffix) for suffix, name in values.items()
        ],
    ),
    "mpmath": attributes("mpmath", {"mp.prec": 53}),
    "NumPy's errors": SettingsGroup(
        "numpy",
        lambda numpy: changed(numpy.geterr(), NUMPY_ERROR_DEFAULTS),
        lambda numpy, values: numpy.seterr(**values),
    ),
    "NumPy's printing": SettingsGroup(
        "numpy",
        lambda numpy: changed(numpy.get_printoptions(), NUMPY_PRINT_DEFAULTS),
        lambda numpy, values: numpy.set_printoptions(**values),
    ),
    "pandas": SettingsGroup(
        "pandas",
        read_pandas,
        lambda it, values: [it.set_option(*item) for item in values.items()],
    ),
    "Pillow's size limit": attributes(
        "PIL.Image", {"MAX_IMAGE_PIXELS": (1 << 30) // 12}
    ),
    "Pillow's loader": attributes("PIL.ImageFile", {"LOAD_TRUNCATED_IMAGES": False}),
    "recursion": SettingsGroup(
        "sys",
        lambda _: changed({"": sys.getrecursionlimit()}, {"": RECURSION_LIMIT_DEFAULT}),
        lambda _, values: sys.setrecursionlimit(values[""]),
    ),
    "scikit-learn": SettingsGroup(
        "sklearn",
        lambda sklearn: changed(sklearn.get_config(), sklearn._config._global_config),
        lambda sklearn, values: sklearn.set_config(**values),
    ),
    "tempfile": SettingsGroup("tempfile", read_tempfile, set_attributes),
}


def would_fork(context: multiprocessing.context.BaseContext | None) -> bool:
    """Return whether a local pool with this context, or the default one, forks its workers."""
    method = (context or multiprocessing).get_start_method(allow_none=True)
    return (method or multiprocessing.get_all_start_methods()[0]) == "fork"


def read_all() -> dict[str, bytes]:
    """Return the pickled changes of each group, as this thread sees them."""
    groups = {}
    for name, group in GROUPS.items():
        try:
            if (module := sys.modules.get(group.module)) and (
                values := group.read(module)
            ):
                groups[name] = cloudpickle.dumps(dict(values))
        except Exception as error:
            warn_once(f"calls do not inherit the settings of {name}: {error!r}")
    return groups


def reset_all() -> None:
    """Undo this process's changes. The caller may have undone them too, and then sends nothing."""
    for group in GROUPS.values():
        # The caller has warned about a group that cannot be read.
        with contextlib.suppress(Exception):
            module = sys.modules.get(group.module)
            values = group.read(module) if module else None
            if isinstance(values, ChangedValues):
                names = values.keys() & values.defaults.keys()
                if names:
                    group.write(module, {it: values.defaults[it] for it in names})


def write_all(groups: Mapping[str, bytes]) -> None:
    """Adopt the caller's changes."""
    for name, pickled in groups.items():
        group = GROUPS[name]
        group.write(importlib.import_module(group.module), pickle.loads(pickled))
