"""Runs a call of a joblib loop. Only such a call imports this module, and so joblib."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import joblib
from joblib.parallel import LokyBackend

from .._wire import FunctionWrapper


class NestedCall(FunctionWrapper):
    """Calls a function with the backend that joblib prescribes for nested loops."""

    def __init__(self, function: Callable[..., Any], backend: type, level: int) -> None:
        super().__init__(function)
        self.backend = backend
        self.level = level

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        with joblib.parallel_config(backend=self.backend(nesting_level=self.level)):
            return self.function(*args, **kwargs)


# A call cannot submit jobs, so a loop inside it that asks for the swarm stays on its machine.
joblib.register_parallel_backend("swarm", LokyBackend)
