"""Finds models in this machine's Hugging Face cache, so that they can be shipped."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from pathlib import Path

from ._errors import Error
from ._installation import current_installation

# The variable with which Hugging Face libraries find the cache.
CACHE_VARIABLE = "HF_HUB_CACHE"
MODEL_NAME = re.compile(r"[\w.-]+/[\w.-]+", re.ASCII)
# A larger model is sent only if `models` names it.
DETECTED_MODEL_BYTES_MAX = 2_000_000_000


def cache_directory() -> Path:
    """Locate the cache in the same way as `huggingface_hub`."""
    variables = os.environ
    user_cache = variables.get("XDG_CACHE_HOME") or "~/.cache"
    home = variables.get("HF_HOME") or f"{user_cache}/huggingface"
    configured = variables.get(CACHE_VARIABLE) or variables.get("HUGGINGFACE_HUB_CACHE")
    return Path(os.path.expandvars(configured or f"{home}/hub")).expanduser().resolve()


def find_named(strings: Iterable[str]) -> set[str]:
    """Return those of some strings that name a model in the cache."""
    if "huggingface_hub" not in current_installation().providers:
        return set()
    cache = cache_directory()
    cached = set(os.listdir(cache)) if cache.is_dir() else set()
    names = set(filter(MODEL_NAME.fullmatch, strings)) if cached else set()
    return {it for it in names if directory_name(it) in cached and is_sendable(it)}


def is_sendable(name: str) -> bool:
    path = cache_directory() / directory_name(name)
    size = sum(blob.stat().st_size for blob in path.glob("blobs/*"))
    return size <= DETECTED_MODEL_BYTES_MAX and any(path.glob("snapshots/*/*"))


def directory_name(name: str) -> str:
    return f"models--{name.replace('/', '--')}"


def directory(name: str) -> str:
    """Return a model's directory in the cache.

    Raises:
        Error: If it has not been downloaded.
    """
    cache = cache_directory()
    found = cache / directory_name(name)
    if not any(found.glob("snapshots/*/*")):
        raise Error(
            f"the model `{name}` is not in the Hugging Face cache in {cache}\n"
            f"hint: load it once on this machine, or run `hf download {name}`"
        )
    return str(found)
