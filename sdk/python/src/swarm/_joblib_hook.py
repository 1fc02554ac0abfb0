"""Registers the joblib backend as soon as the program has imported joblib.

Importing joblib here would also import NumPy, which takes longer than a small job.
"""

from __future__ import annotations

import importlib
import importlib.util
import sys
import types
from importlib.machinery import ModuleSpec


class JoblibFinder:
    """An entry of `sys.meta_path` that imports the backend right after joblib."""

    def __init__(self) -> None:
        self.is_searching = False

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        if name != "joblib" or self.is_searching:
            return None
        self.is_searching = True
        try:
            spec = importlib.util.find_spec(name)
        finally:
            self.is_searching = False
        if spec and spec.loader:
            execute = spec.loader.exec_module

            def execute_and_register(module: types.ModuleType) -> None:
                execute(module)
                if module.__name__ == name:
                    import_backend()

            spec.loader.exec_module = execute_and_register  # type: ignore[method-assign]
        return spec


def install() -> None:
    if "joblib" in sys.modules:
        import_backend()
    else:
        sys.meta_path.insert(0, JoblibFinder())


def import_backend() -> None:
    importlib.import_module("._joblib", __package__)
