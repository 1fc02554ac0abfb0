"""HyperQueue driver: a server and two single-CPU workers from the PyPI package.

Each is a separate process. Nothing is persisted: there is no journal and no task output.
"""

import os
import pathlib
import signal
import subprocess
import sys
import time

import machine
import measure


class HyperQueue:
    def __init__(self, directory, noop_program, busy_program):
        self.directory = directory
        self.noop_program = noop_program
        self.busy_program = busy_program

    def version(self):
        import hyperqueue

        return f"HyperQueue {hyperqueue.get_version()}"

    def start(self):
        server_dir = os.path.join(self.directory, "server")
        self.server = self.start_process("server", server_dir)
        self.workers = [
            self.start_process(
                "worker", server_dir, os.path.join(self.directory, f"worker{number}")
            )
            for number in range(measure.SLOTS)
        ]
        from hyperqueue import Client

        self.client = Client(server_dir)
        self.noop(50)

    def start_process(self, *arguments):
        process = machine.start(
            [sys.executable, __file__, *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            cwd=self.directory,
        )
        if not any(line == b"ready\n" for line in process.stdout):
            raise RuntimeError(f"the {arguments[0]} did not start")
        return process

    def stop(self):
        for process in [*self.workers, self.server]:
            process.kill()
            process.wait()

    def job(self, arguments, count):
        from hyperqueue import Job

        job = Job(default_workdir=self.directory, max_fails=None)
        for _ in range(count):
            job.program(arguments, stdout=None, stderr=None)
        return job

    def is_done(self, job):
        """Poll a job once. The package's own wait function only polls every second."""
        statuses = []
        try:
            self.client.connection.wait_for_jobs(
                (job.id,), lambda jobs: collect_statuses(statuses, jobs)
            )
        except JobStillRunning:
            return False
        if any(status["failed"] for status in statuses):
            raise RuntimeError("tasks failed")
        return True

    def run(self, job, limit=600.0, not_before=0.0):
        """Return the seconds from submitting a job until it is seen to be done."""
        started = time.perf_counter()
        submitted = self.client.submit(job)
        if (
            measure.poll_until(lambda: self.is_done(submitted), limit, not_before)
            is None
        ):
            raise RuntimeError("the job timed out")
        elapsed = time.perf_counter() - started
        self.client.forget(submitted)
        return elapsed

    def noop(self, count):
        return self.run(self.job([self.noop_program], count))

    def latency(self, count, pause):
        return measure.sample_sequentially(
            lambda: self.run(self.job([self.noop_program], 1)), count, pause
        )

    def busy(self, ms, count):
        ideal = ms / 1000 * count / measure.SLOTS
        return ideal / self.run(
            self.job([self.busy_program, str(ms)], count), not_before=ideal
        )

    def failover(self, signal_name, limit):
        start_log = measure.StartLog(self.directory)
        script = f'echo $$ >>"{start_log.path}"; exec sleep {limit + 300}'
        self.client.submit(self.job(["sh", "-c", script], 1))
        return measure.measure_failover(
            start_log, parent_pid, signal.Signals[signal_name], limit
        )


class JobStillRunning(Exception):
    """Raised from the progress callback to abort the package's wait loop."""


def collect_statuses(statuses, jobs):
    if not all(status["completed"] for status in jobs.values()):
        raise JobStillRunning
    statuses.extend(jobs.values())


def parent_pid(pid):
    """Return a process's parent, which for a task is its worker."""
    with open(f"/proc/{pid}/stat", encoding="ascii", errors="replace") as file:
        return int(file.read().rsplit(")", 1)[1].split()[1])


def serve_server(directory):
    from hyperqueue.ffi.cluster import Cluster

    os.makedirs(directory)
    cluster = Cluster(directory)
    return cluster


def serve_worker(server_dir, directory):
    """Start a worker that connects to the server in `server_dir`.

    The package can only start workers inside a server process. So this process runs an
    unused server, and redirects the symlink by which the worker finds its server.
    """
    from hyperqueue.ffi.cluster import Cluster

    os.makedirs(directory)
    cluster = Cluster(directory)
    current = pathlib.Path(directory, "hq-current")
    current.unlink()
    current.symlink_to(pathlib.Path(server_dir, "hq-current").resolve())
    cluster.add_worker(1)
    return cluster


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["server", directory]:
            cluster = serve_server(directory)
        case ["worker", server_dir, directory]:
            cluster = serve_worker(server_dir, directory)
        case [directory, *programs]:
            measure.serve(HyperQueue(directory, *programs))
    print("ready", flush=True)
    # The parent stops reading stdout after "ready".
    os.dup2(2, 1)
    sys.stdin.read()
    os._exit(0)
