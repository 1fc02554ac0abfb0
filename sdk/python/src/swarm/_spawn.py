"""`swarm.spawn`: calls that add more calls to their job."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, ParamSpec

from ._errors import Error
from ._worker import calls

P = ParamSpec("P")


def spawn(function: Callable[P, Any], /, *args: P.args, **kwargs: P.kwargs) -> None:
    """Add a call to the running job, from inside one of its calls.

    The new call may run on any machine, and its result becomes one of the job's results.
    It is discarded if the current call raises an exception.

    Args:
        function: The function to call.
        *args: Its positional arguments.
        **kwargs: Its keyword arguments.

    Raises:
        Error: If the caller was not started by ``swarm.map(..., dynamic=True)``.

    Example:
        >>> def count_down(number):
        ...     if number > 0:
        ...         swarm.spawn(count_down, number - 1)
        ...     return number
        >>> list(swarm.map(count_down, [2], dynamic=True))
        [2, 1, 0]
    """
    if not calls.current or not calls.current.task.settings.dynamic:
        raise Error(
            "`swarm.spawn` works only inside a call of a dynamic job\n"
            "hint: start the first calls with `swarm.map(..., dynamic=True)`"
        )
    calls.current.spawn(function, args, kwargs)
