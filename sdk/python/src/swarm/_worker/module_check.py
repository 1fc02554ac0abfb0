"""Finds the attributes of the user's modules that have other values than in the caller."""

from __future__ import annotations

import contextlib
import sys
import types
from collections.abc import Iterator, Mapping

from .._module_state import (
    NAME_END,
    ModuleDigests,
    differing_names,
    digest_lazy_state,
    digest_module,
    imported_modules,
)


class ModuleChecker:
    """Compares each module as it was before the first call that could have changed it."""

    def __init__(self) -> None:
        self._expected: Mapping[str, ModuleDigests] = {}
        self._packages: set[str] = set()
        self._initial: dict[str, ModuleDigests] = {}
        # What the initializer has set is meant to differ.
        self._initialized: set[str] = set()
        self._unchecked: set[str] = set()
        self._unchecked_lazy: dict[str, ModuleDigests] = {}
        self._imported_lazy: dict[str, ModuleDigests] = {}
        self._has_run_initializer = False
        self._has_run_calls = False

    def expect(
        self,
        digests: Mapping[str, ModuleDigests],
        lazy_digests: Mapping[str, ModuleDigests],
    ) -> None:
        """Adopt the digests of the caller's modules."""
        self._expected = digests
        self._packages = {name.partition(".")[0] for name in digests}
        self._unchecked = set(digests)
        self._unchecked_lazy = {name: it for name, it in lazy_digests.items() if it}

    def record_import(self, module: types.ModuleType) -> None:
        """Note a module that has just been executed, possibly by a call."""
        if module.__name__ in self._expected:
            self._initial[module.__name__] = digest_module(module, self._packages)
        is_final = self._has_run_initializer and module.__name__ in self._imported_lazy
        if module.__name__ in self._unchecked_lazy and not is_final:
            self._imported_lazy[module.__name__] = digest_lazy_state(
                module, self._packages
            )

    def record_all(self) -> None:
        """Note the modules again, unless a call has run. One's import may change another."""
        if not self._has_run_calls:
            for _, module in imported_modules(self._packages):
                self.record_import(module)

    @contextlib.contextmanager
    def initializing(self) -> Iterator[None]:
        """Exempt the attributes that a block changes."""
        self.record_all()
        self._has_run_initializer = True
        yield
        before = dict(self._initial)
        self.record_all()
        for name, digests in self._initial.items():
            changed = differing_names(before.get(name, digests), digests)
            self._initialized.update(f"{name}.{it}" for it in changed)

    def begin_call(self) -> None:
        """Note that a call is about to run."""
        self.record_all()
        self._has_run_calls = True

    def take_differences(self) -> list[str]:
        """Return the differing attributes of the modules that have not been compared yet."""
        differences = set(self._take_lazy_differences())
        for name in self._unchecked & self._initial.keys():
            self._unchecked.remove(name)
            attributes = differing_names(self._expected[name], self._initial[name])
            differences |= {f"{name}.{it}" for it in attributes} - self._initialized
        return sorted(differences)

    def _take_lazy_differences(self) -> Iterator[str]:
        """Compare the state that a call may compute, once the first one has had its chance."""
        for name in [it for it in self._unchecked_lazy if it in sys.modules]:
            expected = self._unchecked_lazy.pop(name)
            current = digest_lazy_state(sys.modules[name], self._packages)
            imported = self._imported_lazy.get(name, current)
            for key in expected.keys() & current.keys():
                # A variable that calls or the initializer fill is a cache, or meant to differ.
                is_filled_here = imported.get(key, current[key]) != current[key]
                is_filled_here |= f"{name}.{key}" in self._initialized
                # With an empty digest, the caller has nothing that a worker could lack.
                if expected[key] not in (b"", current[key]) and not is_filled_here:
                    description = key.partition(NAME_END)[0]
                    yield f"{name}.{description}".removeprefix("__main__.")
