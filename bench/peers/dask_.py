"""Dask driver: a scheduler and two single-threaded worker processes."""

import signal
import sys

import measure


class Dask:
    def __init__(self, directory):
        self.directory = directory

    def version(self):
        import distributed

        return f"Dask {distributed.__version__}"

    def start(self):
        import dask
        import distributed

        dask.config.set(
            {"temporary-directory": self.directory, "distributed.version-check": False}
        )
        self.cluster = distributed.LocalCluster(
            n_workers=measure.SLOTS,
            threads_per_worker=1,
            processes=True,
            host="127.0.0.1",
            dashboard_address=None,
            memory_limit=0,
        )
        self.client = distributed.Client(self.cluster)
        self.client.wait_for_workers(measure.SLOTS)
        self.noop(50)

    def stop(self):
        self.client.close()
        self.cluster.close()

    def noop(self, count):
        return measure.timed(
            lambda: self.client.gather(
                self.client.map(do_nothing, range(count), pure=False)
            )
        )

    def latency(self, count, pause):
        def run_one():
            self.client.submit(do_nothing, 0, pure=False).result()

        return measure.sample_sequentially(lambda: measure.timed(run_one), count, pause)

    def busy(self, ms, count):
        ideal = ms / 1000 * count / measure.SLOTS

        def run():
            futures = self.client.map(measure.keep_busy, [ms] * count, pure=False)
            self.client.gather(futures)

        return ideal / measure.timed(run)

    def failover(self, signal_name, limit):
        start_log = measure.StartLog(self.directory)
        # Without a reference to its result, the task would be cancelled.
        _reference = self.client.submit(
            measure.record_start_and_sleep, start_log.path, limit + 300, pure=False
        )
        return measure.measure_failover(
            start_log, lambda pid: pid, signal.Signals[signal_name], limit
        )


def do_nothing(_):
    pass


if __name__ == "__main__":
    measure.serve(Dask(sys.argv[1]))
