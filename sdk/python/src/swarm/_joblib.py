"""The "swarm" backend for joblib, and thereby for libraries such as scikit-learn.

joblib decides how far ahead it reads its input. Its batches are unpacked into single calls,
so that options apply to each call, and calls share their large arguments.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

import joblib
from joblib.parallel import (
    AutoBatchingMixin,
    FallbackToBackend,
    ParallelBackendBase,
    SequentialBackend,
)

from . import _node
from ._capture import CapturePass
from ._executor import Executor
from ._future import Future
from ._options import with_lists
from ._worker.joblib_call import NestedCall

# The arguments of `joblib.Parallel` that only concern local backends.
LOCAL_ARGUMENTS = {
    "context",
    "idle_worker_timeout",
    "max_nbytes",
    "mmap_mode",
    "prefer",
    "require",
    "temp_folder",
    "verbose",
}


class BatchCompletion:
    """Runs joblib's callback once all calls of a batch are done."""

    def __init__(
        self, futures: list[Future[Any]], callback: Callable[[Any], None]
    ) -> None:
        self.futures = futures
        self.callback = callback
        self.remaining = len(futures)
        self.lock = threading.Lock()

    def on_call_done(self) -> None:
        with self.lock:
            self.remaining -= 1
            is_complete = self.remaining == 0
        if is_complete:
            self.callback(self)


class SwarmBackend(AutoBatchingMixin, ParallelBackendBase):
    """Runs joblib's calls on the swarm.

    Args:
        is_exclusive: Whether it belongs to one `joblib.Parallel` object.
        **kwargs: The arguments of `swarm.Executor`, as in
            ``parallel_config("swarm", memory="4GiB")``.
    """

    supports_retrieve_callback = True
    supports_inner_max_num_threads = True
    # joblib counts the round trip as part of a batch. On a slow link that alone exceeds its
    # default of 0.2 s, so tiny calls would never be batched.
    MIN_IDEAL_BATCH_DURATION = 1.0
    MAX_IDEAL_BATCH_DURATION = 5.0

    def __init__(self, *, is_exclusive: bool = False, **kwargs: Any) -> None:
        super().__init__(**kwargs)
        self.is_exclusive = is_exclusive
        self.capture_pass: CapturePass | None = None

    def configure(self, n_jobs: int = 1, parallel: Any = None, **kwargs: Any) -> int:
        if self.effective_n_jobs(n_jobs) == 1:
            raise FallbackToBackend(SequentialBackend(nesting_level=self.nesting_level))
        if not self.is_exclusive:
            # `parallel_config` gives one backend to all loops, which may overlap.
            raise FallbackToBackend(
                SwarmBackend(
                    is_exclusive=True,
                    nesting_level=self.nesting_level,
                    inner_max_num_threads=self.inner_max_num_threads,
                    **self.backend_kwargs,
                )
            )
        self.parallel = parallel
        # Each loop reads the options anew.
        self.backend_kwargs.update(with_lists(self.backend_kwargs))
        arguments = {**self.backend_kwargs, **kwargs}
        self.options = {
            "max_workers": n_jobs if n_jobs > 0 else None,
            **{
                name: it
                for name, it in arguments.items()
                if name not in LOCAL_ARGUMENTS
            },
        }
        if threads := self.inner_max_num_threads:
            limits = dict.fromkeys(self.MAX_NUM_THREADS_VARS, str(threads))
            self.options["env"] = {**limits, **self.options.get("env", {})}
        self.start_executor()
        return self.effective_n_jobs(n_jobs)

    def start_executor(self) -> None:
        # loky runs no part of the script in its workers.
        self.executor = Executor(**{"import_main": False, **self.options})
        # It also reuses them from one loop to the next.
        submitter = self.executor._dispatcher.submitter
        submitter.has_own_workers = False
        submitter.would_fork = False
        self.executor._capturer.inherits_state = False
        # It pickles with the highest protocol.
        submitter.converts_arrays = self.executor._capturer.converts_arrays = False

    def effective_n_jobs(self, n_jobs: int | None) -> int:
        if n_jobs == 0:
            raise ValueError("n_jobs == 0 in Parallel has no meaning")
        if n_jobs is None or n_jobs > 0:
            return n_jobs or 1
        # With 1, joblib would bypass the backend and run the calls sequentially.
        return max(2, _node.connect().client.count_slots())

    def start_call(self) -> None:
        self.capture_pass = self.executor._capturer.start_pass()

    def stop_call(self) -> None:
        self.capture_pass = None

    def submit(self, func: Any, callback: Callable[[Any], None]) -> BatchCompletion:
        capture_pass = self.capture_pass or self.executor._capturer.start_pass()
        # Like loky, assume that a large array does not change during one loop.
        capture_pass.forget_arguments(keep_large_arrays=True)
        # loky gives each batch its own copy of the function's global variables.
        self.executor._capturer.generation += 1
        backend, _ = self.get_nested_backend()
        nesting = (type(backend), backend.nesting_level)
        wrappers = {id(it): NestedCall(it, *nesting) for it, _, _ in func.items}
        futures = [
            self.executor._submit(capture_pass, wrappers[id(function)], args, kwargs)
            for function, args, kwargs in func.items
        ]
        batch = BatchCompletion(futures, callback)
        for future in futures:
            future._when_done(batch.on_call_done)
        return batch

    def retrieve_result_callback(self, out: BatchCompletion) -> list[Any]:
        return [future.result() for future in out.futures]

    def abort_everything(self, ensure_ready: bool = True) -> None:
        self.executor.cancel()
        if ensure_ready:
            self.start_executor()

    def terminate(self) -> None:
        if self.is_exclusive:
            self.executor.shutdown(wait=False)
        self.reset_batch_stats()


joblib.register_parallel_backend("swarm", SwarmBackend)
