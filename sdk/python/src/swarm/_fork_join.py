"""`swarm.call` and `swarm.gather`: calls that use the results of other calls.

Inside a worker they suspend and replay the running call. Elsewhere they submit a job.

See also: `_worker.replay`. The caller's modules are imported late, as workers lack them.
"""

from __future__ import annotations

import os
import warnings
from collections.abc import Callable
from typing import (
    TYPE_CHECKING,
    Any,
    Generic,
    Literal,
    NoReturn,
    ParamSpec,
    TypeVar,
    cast,
    overload,
)

from . import _wire
from ._errors import Error, SerializationError
from ._worker import calls as worker
from ._worker.replay import ChildCall, Replay

if TYPE_CHECKING:
    from ._capture import CapturedCall

P = ParamSpec("P")
T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)
T2 = TypeVar("T2")
T3 = TypeVar("T3")
T4 = TypeVar("T4")


class Call(Generic[T_co]):
    """A function with its arguments, which runs when it is passed to `gather`.

    Create one with `call`. It cannot be sent to another call.

    Example:
        >>> power = swarm.call(pow, 2, 10)
        >>> power, swarm.gather(power)
        (<swarm.Call of pow>, (1024,))
    """

    def __init__(
        self, captured: CapturedCall | ChildCall, parent: Replay | None
    ) -> None:
        self._captured = captured
        self._parent = parent
        self._is_gathered = False

    def __repr__(self) -> str:
        return f"<swarm.Call of {self._captured.name}>"

    def __reduce__(self) -> NoReturn:
        raise SerializationError(
            f"{self!r} cannot be sent to another machine\n"
            "hint: get its value with `swarm.gather`, and send that"
        )

    def __del__(self) -> None:
        # A parent that was suspended creates the call again when it is replayed.
        if not (self._is_gathered or (self._parent and self._parent.is_interrupted)):
            message = f"{self!r} never ran, because it was not passed to `swarm.gather`"
            warnings.warn(message, RuntimeWarning, stacklevel=2)


def call(function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Call[T]:
    """Describe a call for `gather`.

    The arguments are captured now, but nothing runs until the call is gathered.

    Args:
        function: The function to call.
        *args: Its positional arguments.
        **kwargs: Its keyword arguments.

    Returns:
        The call, to be passed to `gather`.

    Raises:
        SerializationError: If the function or an argument cannot be sent.
        Error: If this is a call of an `Executor`, or of `swarm.map` without ``dynamic=True``.

    Example:
        >>> swarm.gather(swarm.call(int, "ff", base=16))
        (255,)
    """
    if parent := running_parent():
        return Call(parent.capture(function, args, kwargs), parent)
    from ._map import capture_call

    return Call(capture_call(function, args, kwargs), None)


@overload
def gather(
    first: Call[T], /, *, return_exceptions: Literal[False] = False
) -> tuple[T]: ...
@overload
def gather(
    first: Call[T], second: Call[T2], /, *, return_exceptions: Literal[False] = False
) -> tuple[T, T2]: ...
@overload
def gather(
    first: Call[T],
    second: Call[T2],
    third: Call[T3],
    /,
    *,
    return_exceptions: Literal[False] = False,
) -> tuple[T, T2, T3]: ...
@overload
def gather(
    first: Call[T],
    second: Call[T2],
    third: Call[T3],
    fourth: Call[T4],
    /,
    *,
    return_exceptions: Literal[False] = False,
) -> tuple[T, T2, T3, T4]: ...
@overload
def gather(
    *calls: Call[T], return_exceptions: Literal[False] = False
) -> tuple[T, ...]: ...
@overload
def gather(
    *calls: Call[T], return_exceptions: bool
) -> tuple[T | BaseException, ...]: ...
def gather(*calls: Call[Any], return_exceptions: bool = False) -> tuple[Any, ...]:
    """Run calls in parallel on the swarm, and return their results.

    The calls may use `gather` themselves, to any depth. Such a parent does not wait in a
    slot: it ends here, and is *replayed* from its beginning once its calls have finished.
    **Code before a gather therefore runs more than once**, and must ask for the same
    calls each time.

    In your main program, this submits a job and waits for it. To set options, or to detach
    the job, start the parent with ``swarm.map(..., dynamic=True)`` instead.

    Args:
        *calls: The calls, from `call`.
        return_exceptions: Return the exception of a failed call in place of its value,
            instead of raising it.

    Returns:
        The return value of each call, in the order of the arguments.

    Raises:
        BaseException: What the first failed call raised, once all calls have finished.
        ReplayError: If a parent asked for different calls when it was replayed.
        TypeError: If an argument is not a `Call`.
        Error: If a call could not run.

    Example:
        >>> def square(x):
        ...     return x * x
        >>> def hypotenuse(a, b):
        ...     x, y = swarm.gather(swarm.call(square, a), swarm.call(square, b))
        ...     return (x + y) ** 0.5
        >>> swarm.gather(swarm.call(hypotenuse, 3, 4), swarm.call(hypotenuse, 5, 12))
        (5.0, 13.0)
    """
    parent = running_parent()
    for argument in calls:
        check_argument(argument, parent)
        argument._is_gathered = True
    if not calls:
        return ()
    captured = [argument._captured for argument in calls]
    if parent:
        results = parent.join(cast("list[ChildCall]", captured))
    else:
        from ._map import run_calls

        results = run_calls(cast("list[CapturedCall]", captured))
    values = []
    for value, error in results:
        if error is not None and not return_exceptions:
            raise error
        values.append(value if error is None else error)
    return tuple(values)


def running_parent() -> Replay | None:
    """Return the call that this worker is running, or ``None`` outside of a worker."""
    if _wire.CALLER_VARIABLE not in os.environ:
        return None
    if worker.current and not worker.current.task.settings.dynamic:
        raise Error(
            "`swarm.call` and `swarm.gather` work only in a dynamic job\n"
            "hint: start the parent with `swarm.map(..., dynamic=True)` or "
            "`swarm.gather(swarm.call(...))`"
        )
    replay = worker.current and worker.current.replay
    if not replay or not replay.is_current_thread():
        raise Error(
            "`swarm.call` and `swarm.gather` work only in the thread that runs the call\n"
            "hint: pass all calls to one `swarm.gather`, which runs them in parallel"
        )
    return replay


def check_argument(argument: object, parent: Replay | None) -> None:
    if not isinstance(argument, Call):
        raise TypeError(
            f"swarm.gather() takes the results of `swarm.call`, not a "
            f"`{type(argument).__name__}`; unpack a list with `swarm.gather(*calls)`"
        )
    if argument._parent is not parent:
        raise Error(
            f"{argument!r} was created by another call, or before a replay\n"
            "hint: do not keep it in a global variable or a cache"
        )
