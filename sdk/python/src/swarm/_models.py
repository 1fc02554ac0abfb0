"""Finds models in this machine's Hugging Face cache, so that they can be shipped."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

from ._errors import Error

# The variable with which Hugging Face libraries find the cache.
CACHE_VARIABLE = "HF_HUB_CACHE"


def cache_directory() -> Path:
    """Locate the cache in the same way as `huggingface_hub`."""
    variables = os.environ
    user_cache = variables.get("XDG_CACHE_HOME") or "~/.cache"
    home = variables.get("HF_HOME") or f"{user_cache}/huggingface"
    configured = variables.get(CACHE_VARIABLE) or variables.get("HUGGINGFACE_HUB_CACHE")
    return Path(os.path.expandvars(configured or f"{home}/hub")).expanduser().resolve()


def directories(names: Sequence[str]) -> list[str]:
    """Return the directory in the cache of each model.

    Raises:
        Error: If a model has not been downloaded.
    """
    return [str(directory(name)) for name in names]


def directory(name: str) -> Path:
    cache = cache_directory()
    found = cache / f"models--{name.replace('/', '--')}"
    if not any(found.glob("snapshots/*/*")):
        raise Error(
            f"the model `{name}` is not in the Hugging Face cache in {cache}\n"
            f"hint: load it once on this machine, or run `hf download {name}`"
        )
    return found
