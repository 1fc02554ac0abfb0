"""Warns about a script that may compare its own hashes of strings with those of workers.

Python chooses a secret for them when it starts. A fork inherits that, but a new process cannot be
given it.
"""

from __future__ import annotations

import functools
import marshal
import os
import types

from ._errors import print_message
from ._main_script import MainScript, instructions_of, nested_code
from ._module_state import imported_modules, module_and_class_attributes


@functools.lru_cache(maxsize=1)
def warn_if_used(script: MainScript, own_modules: frozenset[str]) -> None:
    """Warn once if one of the user's functions calls `hash`, and this process has a random secret."""
    if has_fixed_seed():
        return
    functions = [
        code
        for _, module in imported_modules(own_modules)
        if "hash" not in vars(module)
        for it in module_and_class_attributes(module)
        if type(it) is types.FunctionType and it.__globals__ is vars(module)
        for code in (it.__code__, *nested_code(it.__code__))
    ]
    if "hash" not in script.namespace:
        functions[:0] = nested_code(marshal.loads(script.wire.code))
    if function := next(filter(exposes_hash, functions), None):
        print_message(
            f"warning: `{function.co_name}` uses `hash`, whose values for strings differ "
            "between workers and your program\n"
            "hint: use `zlib.crc32`, or start Python with `PYTHONHASHSEED=0`"
        )


def exposes_hash(code: types.CodeType) -> bool:
    return (
        code.co_name != "__hash__"
        and "hash" in code.co_names
        and ("LOAD_GLOBAL", "hash")
        in ((it.opname, it.argval) for it in instructions_of(code))
    )


def has_fixed_seed() -> bool:
    return os.environ.get("PYTHONHASHSEED", "").isdigit()
