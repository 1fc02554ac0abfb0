"""Lists the plug-ins of an installation, in the same way for the caller and for workers."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from importlib.metadata import Distribution

# Installers turn these into programs. Most packages have one.
SCRIPT_GROUPS = ("console_scripts", "gui_scripts")


def entry_point_modules(
    distributions: Iterable[Distribution], group: str | None
) -> dict[tuple[str, str], str]:
    """Return the top-level module of each entry point, by its group and name.

    Args:
        distributions: Where to look.
        group: The only group to list, or `None` for all but those of scripts.
    """
    modules = {}
    for distribution in distributions:
        for entry in distribution.entry_points:
            is_listed = (
                entry.group == group if group else entry.group not in SCRIPT_GROUPS
            )
            if is_listed:
                module = entry.value.partition(":")[0].partition("[")[0].strip()
                modules[entry.group, entry.name] = module.partition(".")[0]
    return modules
