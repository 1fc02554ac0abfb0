"""Ray driver: one local node with two CPUs, and usage statistics disabled."""

import os
import signal
import sys

import measure

os.environ["RAY_USAGE_STATS_ENABLED"] = "0"
# The network is private, and token authentication would leave a file in the user's home.
os.environ["RAY_AUTH_MODE"] = "disabled"


class Ray:
    def __init__(self, directory):
        self.directory = directory

    def version(self):
        import ray

        return f"Ray {ray.__version__}"

    def start(self):
        import ray

        self.ray = ray
        ray.init(
            num_cpus=measure.SLOTS,
            include_dashboard=False,
            log_to_driver=False,
            object_store_memory=256 << 20,
            _node_ip_address="127.0.0.1",
            _temp_dir=self.directory,
        )
        self.noop_task = ray.remote(num_cpus=1)(do_nothing)
        self.busy_task = ray.remote(num_cpus=1)(measure.keep_busy)
        self.sleeping_task = ray.remote(num_cpus=1)(measure.record_start_and_sleep)
        # Warm up, so that both workers have started and loaded the functions.
        ray.get([self.busy_task.remote(200) for _ in range(4 * measure.SLOTS)])
        self.noop(50)

    def stop(self):
        self.ray.shutdown()

    def noop(self, count):
        return measure.timed(
            lambda: self.ray.get([self.noop_task.remote() for _ in range(count)])
        )

    def latency(self, count, pause):
        return measure.sample_sequentially(
            lambda: measure.timed(lambda: self.ray.get(self.noop_task.remote())),
            count,
            pause,
        )

    def busy(self, ms, count):
        ideal = ms / 1000 * count / measure.SLOTS
        return ideal / measure.timed(
            lambda: self.ray.get([self.busy_task.remote(ms) for _ in range(count)])
        )

    def failover(self, signal_name, limit):
        start_log = measure.StartLog(self.directory)
        # Without a reference to its result, the task would be cancelled.
        _reference = self.sleeping_task.remote(start_log.path, limit + 300)
        return measure.measure_failover(
            start_log, lambda pid: pid, signal.Signals[signal_name], limit
        )


def do_nothing():
    pass


if __name__ == "__main__":
    measure.serve(Ray(sys.argv[1]))
