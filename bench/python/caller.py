"""The user's program: runs workloads on one system, and checks their results.

Usage: caller.py SYSTEM WORKLOAD...

A workload prepares its data and warms the workers up, and then enters `measured`. That tells the
parent process, which owns the meters, when the measurement begins and ends.
"""

import contextlib
import json
import os
import pathlib
import socket
import statistics
import sys
import tempfile
import time

import numpy as np

import clients

MB = 1_000_000
CALLS = 100
SHARED_ARRAY_BYTES = 200 * MB
RESULT_BYTES = 8 * MB
# Long enough that every machine takes part.
CALL_SECONDS = 0.05
CHAINED_CALLS = 200
SHORT_CALLS = 10_000


@contextlib.contextmanager
def measured(name):
    """Measure the block as the workload `name`. It may add figures to the yielded dict."""
    report({"begin": name})
    figures = {}
    started = time.perf_counter()
    yield figures
    report(
        {"end": name, "figures": {"wall_s": time.perf_counter() - started, **figures}}
    )


def report(event):
    """Send an event to the parent, and wait until it has read its meters."""
    print(json.dumps(event), file=events, flush=True)
    sys.stdin.readline()


def random_array(size):
    return np.random.default_rng().random(size // 8)


def window_sum(array, index):
    time.sleep(CALL_SECONDS)
    return float(array[index * 1000 : (index + 1) * 1000].sum())


def check_window_sums(sums, array):
    assert sums == array[: CALLS * 1000].reshape(CALLS, 1000).sum(axis=1).tolist()


def warm_up(client):
    """Start a worker on each machine, and import NumPy in it."""
    client.map(lambda _: time.sleep(0.3) or np.ones(1), range(3 * clients.MACHINES))


def argument(client):
    array = random_array(SHARED_ARRAY_BYTES)
    warm_up(client)
    with measured("argument"):
        sums = client.map(window_sum, [client.share(array)] * CALLS, range(CALLS))
    check_window_sums(sums, array)


def closure(client):
    array = random_array(SHARED_ARRAY_BYTES)
    shared = None
    warm_up(client)
    # The second function is a new one, as after an edit in a notebook.
    for name in ["closure", "edited"]:
        with measured(name):
            if client.sends_closures_once:
                sums = client.map(lambda i: name and window_sum(array, i), range(CALLS))
            else:
                shared = shared or client.share(array)
                sums = client.map(
                    lambda a, i: name and window_sum(a, i),
                    [shared] * CALLS,
                    range(CALLS),
                )
        check_window_sums(sums, array)


def through_joblib(client):
    if client.joblib_backend is None:
        return
    import joblib

    def window_sums(array):
        with joblib.parallel_config(client.joblib_backend, n_jobs=-1):
            return joblib.Parallel()(
                joblib.delayed(window_sum)(array, i) for i in range(CALLS)
            )

    window_sums(random_array(8000))
    array = random_array(SHARED_ARRAY_BYTES)
    with measured("joblib"):
        sums = window_sums(array)
    check_window_sums(sums, array)


def dictionary(client):
    def look_up(table, key):
        time.sleep(CALL_SECONDS)
        return table[key]

    table = {key: os.urandom(250).hex() for key in range(10_000)}
    warm_up(client)
    with measured("dict"):
        values = client.map(look_up, [client.share(table)] * CALLS, range(CALLS))
    assert values == [table[key] for key in range(CALLS)]


def results(client):
    warm_up(client)
    with measured("results"):
        arrays = client.map(
            lambda _: time.sleep(CALL_SECONDS) or random_array(RESULT_BYTES), range(50)
        )
    assert [array.nbytes for array in arrays] == [RESULT_BYTES] * 50


def pipeline(client):
    # Ray accepts only functions that are written in Python.
    def sort(array):
        return np.sort(array)

    def length(array):
        return len(array)

    def run(size, count):
        sources = [client.submit(random_array, size) for _ in range(count)]
        ordered = [client.submit(sort, source) for source in sources]
        return client.gather([client.submit(length, array) for array in ordered])

    warm_up(client)
    run(8, 3)
    with measured("pipeline") as figures, counting_received_bytes() as received:
        assert run(RESULT_BYTES, 12) == [RESULT_BYTES // 8] * 12
        # Ray receives in native code and through shared memory, which this cannot count.
        if not isinstance(client, clients.RayClient):
            figures["caller_mb"] = received() / MB


@contextlib.contextmanager
def counting_received_bytes():
    """Yield a function that returns the bytes read from sockets, pipes and files since."""

    def read_bytes():
        return int(pathlib.Path("/proc/self/io").read_text().split()[1])

    def recv_into(connection, *args):
        sizes.append(size := super(socket.socket, connection).recv_into(*args))
        return size

    def recv(connection, *args):
        sizes.append(len(data := super(socket.socket, connection).recv(*args)))
        return data

    # The kernel's counter leaves out `recv`.
    sizes = [-read_bytes()]
    socket.socket.recv_into, socket.socket.recv = recv_into, recv
    yield lambda: sum(sizes) + read_bytes()
    del socket.socket.recv_into, socket.socket.recv


def chain(client):
    def increment(value):
        return value + 1

    def call(value):
        return client.gather([client.submit(increment, value)])[0]

    for name, file_count in [("chain", 0), ("chain-files", 2000)]:
        with tempfile.TemporaryDirectory(dir=pathlib.Path.home()) as directory:
            for number in range(file_count):
                pathlib.Path(directory, f"{number}.txt").write_text(f"{number}\n" * 100)
            with client.working_directory(directory):
                client.gather(
                    [client.submit(lambda: time.sleep(0.3)) for _ in range(9)]
                )
                with measured(name) as figures:
                    value, seconds = 0, []
                    for _ in range(CHAINED_CALLS):
                        started = time.perf_counter()
                        value = call(value)
                        seconds.append(time.perf_counter() - started)
                    figures["median_ms"] = 1000 * statistics.median(seconds)
        assert value == CHAINED_CALLS


def short_calls(client):
    def spin(value):
        deadline = time.perf_counter() + 0.001
        while time.perf_counter() < deadline:
            pass
        return value

    items = list(range(SHORT_CALLS))
    warm_up(client)
    client.map(spin, range(100))
    with measured("short-map"):
        assert client.map(spin, items) == items
    client.gather([client.submit(spin, item) for item in range(100)])
    with measured("short-submit"):
        assert client.gather([client.submit(spin, item) for item in items]) == items


def merge(client):
    if client.compute is None:
        return
    import dask.dataframe
    import pandas

    def partition(number, rows, side):
        keys = np.arange(rows) * 6 + (number + side) % 6
        columns = {f"{name}{side}": random_array(8 * rows) for name in "xy"}
        return pandas.DataFrame({"key": keys, f"group{side}": keys % 100, **columns})

    def count_matches(rows):
        left, right = (
            dask.dataframe.from_map(
                partition, range(6), args=[rows, side], meta=partition(0, 1, side)
            )
            for side in (0, 1)
        )
        groups = left.merge(right, on="key", broadcast=False).groupby("group0")
        return client.compute(groups.count())["x1"].sum()

    count_matches(10)
    with measured("merge"):
        assert count_matches(166_667) == 6 * 166_667


WORKLOADS = {
    "argument": argument,
    "closure": closure,
    "dict": dictionary,
    "results": results,
    "pipeline": pipeline,
    "chain": chain,
    "short": short_calls,
    "merge": merge,
    "joblib": through_joblib,
}

if __name__ == "__main__":
    # Whatever the systems print goes to the log.
    events = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)
    system, *selected = sys.argv[1:]
    connected_client = clients.CLIENTS[system]()
    for workload_name, workload in WORKLOADS.items():
        if workload_name in selected:
            workload(connected_client)
