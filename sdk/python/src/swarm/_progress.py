"""A progress bar for terminals and notebooks, if tqdm is installed."""

from __future__ import annotations

import contextlib
import importlib.util
import sys
from collections.abc import Callable, Iterator
from typing import Any

from ._errors import Error

# A job that finishes sooner shows no bar, unless one was requested.
DELAY_SECONDS = 1

open_bars: list[Any] = []


def is_enabled(requested: bool | None) -> bool:
    """Decide whether to show a bar. ``None`` shows one where a person is watching.

    Raises:
        Error: If a bar was requested, but tqdm is missing.
    """
    is_watched = is_notebook() or bool(sys.stderr and sys.stderr.isatty())
    if requested is False or not (requested or is_watched):
        return False
    is_installed = importlib.util.find_spec("tqdm") is not None
    if requested and not is_installed:
        raise Error("`progress=True` needs tqdm\nhint: run `pip install tqdm`")
    return is_installed


@contextlib.contextmanager
def progress_bar(
    name: str, total: int | None, requested: bool | None
) -> Iterator[Callable[[int], None]]:
    """Show a bar, and yield a function that takes the number of finished calls."""
    if not is_enabled(requested):
        yield lambda _: None
        return
    # Without widgets, tqdm's notebook bar fails, but its text bar works.
    has_widgets = is_notebook() and importlib.util.find_spec("ipywidgets")
    module = importlib.import_module("tqdm.notebook" if has_widgets else "tqdm")
    delay = 0 if requested else DELAY_SECONDS
    with module.tqdm(desc=name, total=total, unit="call", delay=delay) as bar:
        open_bars.append(bar)
        try:
            yield lambda finished: bar.update(finished - bar.n)
        finally:
            open_bars.remove(bar)


def suspended() -> contextlib.AbstractContextManager[Any]:
    """Hide the bars while other output is written."""
    bars = list(open_bars)
    return bars[0].external_write_mode() if bars else contextlib.nullcontext()


def is_notebook() -> bool:
    return "ipykernel" in sys.modules
