"""Measurement helpers, and the protocol between `run` and each system's driver.

A driver is a class with `start`, `stop`, `version` and these measurements:

    noop(count)
        Seconds from submitting `count` no-op tasks until all are seen to be done.
    latency(count, pause)
        The round-trip seconds of each of `count` tasks, each after `pause` seconds.
    busy(ms, count)
        Ideal time divided by actual time for `count` CPU-bound tasks on two slots.
    failover(signal_name, limit)
        Seconds from signalling a worker until its task restarts; None on timeout.

Run as a script, a driver reads one `{"do": NAME, "with": [ARGUMENT, ...]}` per line from
stdin, and writes `{"ok": VALUE}` or `{"error": TEXT}` to stdout. When stdin closes, it
exits and kills all processes that it started.
"""

import json
import os
import select
import signal
import subprocess
import sys
import time
import traceback

import machine

SLOTS = 2
# A system is idle after this pause. It covers TCP's delayed acknowledgements, which
# would otherwise hold up HyperQueue's next task.
IDLE_SECONDS = 0.1
# Discarded samples at the start of a latency measurement.
WARMUP_TASKS = 5
# The polling interval is this fraction of the time spent polling, within the bounds.
POLL_FRACTION = 0.01
POLL_SECONDS_MIN = 0.0005
POLL_SECONDS_MAX = 0.02


def poll_until(done, limit, not_before=0.0):
    """Return the seconds until `done()` is true, or None after `limit` seconds."""
    started = time.perf_counter()
    time.sleep(not_before)
    while not done():
        elapsed = time.perf_counter() - started
        if elapsed > limit:
            return None
        polling_seconds = elapsed - not_before
        interval = max(polling_seconds * POLL_FRACTION, POLL_SECONDS_MIN)
        time.sleep(min(interval, POLL_SECONDS_MAX))
    return time.perf_counter() - started


def timed(work):
    """Return the duration of `work()` in seconds."""
    started = time.perf_counter()
    work()
    return time.perf_counter() - started


def sample_sequentially(run, count, pause):
    """Return the results of `count` calls, each after a pause, and a warm-up."""
    results = []
    for _ in range(WARMUP_TASKS + count):
        time.sleep(pause)
        results.append(run())
    return results[WARMUP_TASKS:]


class StartLog:
    """A file to which a Python or shell task appends its pid each time it starts."""

    def __init__(self, directory):
        self.path = os.path.join(directory, f"starts-{time.monotonic_ns()}")

    def pids(self):
        try:
            with open(self.path, encoding="ascii") as file:
                return [int(line) for line in file.read().split()]
        except FileNotFoundError:
            return []


def keep_busy(ms):
    """Occupy one CPU for `ms` milliseconds."""
    deadline = time.perf_counter() + ms / 1000
    while time.perf_counter() < deadline:
        pass


def record_start_and_sleep(path, seconds):
    """The task for `failover`: append the pid to the start log, then sleep."""
    with open(path, "a", encoding="ascii") as file:
        file.write(f"{os.getpid()}\n")
    time.sleep(seconds)


def measure_failover(start_log, worker_pid_of, signum, limit):
    """Signal the running task's worker, and return the seconds until it restarts."""
    if poll_until(lambda: len(start_log.pids()) == 1, 60) is None:
        raise RuntimeError("the failover task did not start exactly once in a minute")
    time.sleep(1)
    os.kill(worker_pid_of(start_log.pids()[0]), signum)
    return poll_until(lambda: len(start_log.pids()) > 1, limit)


def serve(system):
    """Serve requests from stdin. The system's own output is redirected to stderr."""
    responses = os.fdopen(os.dup(1), "w", encoding="utf-8")
    os.dup2(2, 1)
    machine.become_subreaper()
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    try:
        for line in sys.stdin:
            responses.write(json.dumps(handle_request(system, json.loads(line))) + "\n")
            responses.flush()
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        machine.kill_descendants()
        # Skips the libraries' exit handlers, which wait for the killed processes.
        os._exit(0)


def handle_request(system, request):
    time.sleep(IDLE_SECONDS)
    try:
        return {"ok": getattr(system, request["do"])(*request["with"])}
    except Exception as error:
        traceback.print_exc()
        return {"error": f"{type(error).__name__}: {error}"}


class DriverError(Exception):
    """A driver reported an error, exited or timed out."""


class DriverProcess:
    """The client of `serve`: a child process that runs one system's driver."""

    def __init__(self, python, file, arguments, log):
        command = [python, file, *arguments]
        # SIGTERM lets the driver clean up its own children.
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": log}
        self.process = machine.start(
            command, parent_death_signal=signal.SIGTERM, start_new_session=True, **pipes
        )
        self.buffer = b""

    def call(self, name, *arguments, limit):
        """Call a driver method, and return its result within `limit` seconds."""
        request = json.dumps({"do": name, "with": arguments}) + "\n"
        try:
            self.process.stdin.write(request.encode())
            self.process.stdin.flush()
        except BrokenPipeError as error:
            raise DriverError(f"{name}: the driver exited") from error
        reply = json.loads(self.read_line(name, time.monotonic() + limit))
        if "error" in reply:
            raise DriverError(f"{name}: {reply['error']}")
        return reply["ok"]

    def read_line(self, name, deadline):
        while b"\n" not in self.buffer:
            if not select.select(
                [self.process.stdout], [], [], max(0, deadline - time.monotonic())
            )[0]:
                raise DriverError(f"{name}: timed out")
            chunk = os.read(self.process.stdout.fileno(), 1 << 16)
            if not chunk:
                raise DriverError(f"{name}: the driver exited")
            self.buffer += chunk
        line, self.buffer = self.buffer.split(b"\n", 1)
        return line

    def close(self):
        """Terminate the driver and all processes that it started."""
        self.process.terminate()
        try:
            self.process.wait(3 * machine.GRACE_SECONDS)
        except subprocess.TimeoutExpired:
            pass
        machine.kill_descendants()
        self.process.stdin.close()
        self.process.wait()
        self.process.stdout.close()
