"""swarm driver: one node with two slots, which syncs all data before acknowledging it.

The failover measurement uses three single-slot nodes, so that two replicas survive.

Jobs are submitted through the node's API, like those of the other systems. The API
takes an encoded job, so `swarm submit` encodes it once through a recording proxy, and
the recorded bytes are replayed for each measurement.
"""

import http.client
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time

import machine
import measure

HERE = os.path.dirname(os.path.abspath(__file__))
# Calibration times a short and a long pair of busy tasks; the difference gives the loop
# rounds per millisecond. The short run is doubled until it dwarfs a job's overhead.
CALIBRATION_ROUNDS = 100_000_000
CALIBRATION_SECONDS_MIN = 0.3
CALIBRATION_FACTOR = 4
# About ten minutes, which outlasts every timeout.
LONG_RUNNING_ROUNDS = 450_000_000_000


class Swarm:
    def __init__(self, directory, program):
        self.directory = directory
        self.program = program

    def version(self):
        return subprocess.check_output([self.program, "version"], text=True).split(
            "\n", 1
        )[0]

    def start(self):
        for guest in ("noop.wasm", "busy.wasm"):
            shutil.copy(os.path.join(HERE, guest), self.directory)
        self.node = Node(self, 0, measure.SLOTS)
        self.noop(50)

    def stop(self):
        self.node.kill()

    def write_job_file(self, guest, count, *arguments, **task_keys):
        """Write a job file with `count` identical tasks, and return its path."""
        name = "-".join(["job", guest, str(count), *map(str, arguments)])
        path = os.path.join(self.directory, f"{name}.json")
        task = {
            "wasm": f"{guest}.wasm",
            "array": f"0..{count}",
            "args": list(map(str, arguments)),
            **task_keys,
        }
        with open(path, "w", encoding="ascii") as file:
            json.dump({"name": guest, "task": {guest: task}}, file)
        return path

    def run(self, file, not_before=0.0):
        """Return the seconds from submitting a job until it is seen to be done."""
        spec = self.node.encoded(file)
        started = time.perf_counter()
        self.node.wait_until_done(self.node.submit(spec), not_before=not_before)
        return time.perf_counter() - started

    def noop(self, count):
        return self.run(self.write_job_file("noop", count))

    def latency(self, count, pause):
        file = self.write_job_file("noop", 1)
        return measure.sample_sequentially(lambda: self.run(file), count, pause)

    def latency_cli(self, count, pause):
        command = [
            self.program,
            "--node",
            self.node.data,
            "submit",
            self.write_job_file("noop", 1),
            "--wait",
            "-o",
            "id",
        ]

        def run():
            subprocess.run(
                command,
                check=True,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
            )

        return measure.sample_sequentially(lambda: measure.timed(run), count, pause)

    def busy(self, ms, count):
        """Measure efficiency. The ideal time is calibrated before and after the job."""
        before = self.rounds_per_ms()
        rounds = round(before * ms)
        elapsed = self.run(
            self.write_job_file("busy", count, rounds),
            not_before=0.9 * ms / 1000 * count / measure.SLOTS,
        )
        per_ms = (before + self.rounds_per_ms()) / 2
        ideal = rounds / per_ms / 1000 * count / measure.SLOTS
        return ideal / elapsed

    def rounds_per_ms(self):
        """Calibrate the busy loop's rounds per millisecond, with both slots in use."""
        rounds = CALIBRATION_ROUNDS
        while (
            short := self.run(self.write_job_file("busy", measure.SLOTS, rounds))
        ) < CALIBRATION_SECONDS_MIN:
            rounds *= 2
        long = self.run(
            self.write_job_file("busy", measure.SLOTS, CALIBRATION_FACTOR * rounds),
            not_before=0.8 * CALIBRATION_FACTOR * short,
        )
        return (CALIBRATION_FACTOR - 1) * rounds / (long - short) / 1000

    def failover(self, signal_name, limit):
        self.node.kill()
        nodes = []
        try:
            for count in range(1, 4):
                nodes.append(
                    Node(
                        self,
                        count,
                        1,
                        *(["--bootstrap", nodes[0].address] if nodes else []),
                    )
                )
            if (
                measure.poll_until(
                    lambda: all(node.get("/v1/status")["alive"] == 3 for node in nodes),
                    60,
                )
                is None
            ):
                raise RuntimeError("three nodes did not find each other in a minute")
            return self.signal_busy_node(nodes, signal.Signals[signal_name], limit)
        finally:
            for node in nodes:
                node.kill()

    def signal_busy_node(self, nodes, signum, limit):
        file = self.write_job_file("busy", 1, LONG_RUNNING_ROUNDS, timeout="1h")
        command = [self.program, "--node", nodes[0].data, "submit", file]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
        if (
            measure.poll_until(lambda: any(node.is_busy() for node in nodes), 60)
            is None
        ):
            raise RuntimeError("the failover task did not start within a minute")
        time.sleep(1)
        victim = next(node for node in nodes if node.is_busy())
        os.kill(victim.process.pid, signum)
        return measure.poll_until(
            lambda: any(node.is_busy() for node in nodes if node is not victim), limit
        )


class Node:
    """A running node, and a connection to its API."""

    def __init__(self, swarm, number, slots, *extra_args):
        self.swarm = swarm
        self.data = os.path.join(swarm.directory, f"node{number}")
        self.specs = {}
        command = [
            swarm.program,
            "start",
            "--open",
            "--data",
            self.data,
            "--slots",
            str(slots),
            *extra_args,
        ]
        command += ["--listen", "/ip4/127.0.0.1/tcp/0"]
        # The default log has several lines per job, which would bury the results.
        environment = {"SWARM_LOG": "warn", **os.environ}
        self.process = machine.start(
            command, stdout=subprocess.PIPE, text=True, env=environment
        )
        self.address = None
        for line in self.process.stdout:
            match line.split():
                case ["listen", address]:
                    self.address = self.address or address
                case ["ready"]:
                    break
        else:
            raise RuntimeError("the node did not start")
        self.api = ApiClient(os.path.join(self.data, "api.sock"))

    def kill(self):
        self.process.kill()
        self.process.wait()
        self.process.stdout.close()

    def get(self, path):
        return self.api.request("GET", path)

    def is_busy(self):
        return self.get("/v1/status")["slots_busy"] > 0

    def submit(self, spec):
        return self.api.request("POST", "/v1/jobs", spec)["job"]

    def is_done(self, job):
        state = self.get(f"/v1/jobs/{job}")["state"]
        if state not in ("running", "done"):
            raise RuntimeError(f"the job is {state}")
        return state == "done"

    def wait_until_done(self, job, limit=600.0, not_before=0.0):
        if measure.poll_until(lambda: self.is_done(job), limit, not_before) is None:
            raise RuntimeError("the job timed out")

    def encoded(self, file):
        """Return the request body that `swarm submit` sends for a job file."""
        if file not in self.specs:
            self.specs[file] = self.record_submission(file)
        return self.specs[file]

    def record_submission(self, file):
        directory = os.path.join(self.swarm.directory, "proxy")
        os.makedirs(directory, exist_ok=True)
        with RecordingProxy(
            os.path.join(directory, "api.sock"), self.api.path
        ) as proxy:
            command = [
                self.swarm.program,
                "--node",
                directory,
                "submit",
                file,
                "-o",
                "id",
            ]
            completed = subprocess.run(
                command, check=True, stdout=subprocess.PIPE, text=True
            )
        self.wait_until_done(completed.stdout.strip())
        return proxy.post_body(b"/v1/jobs")


class RecordingProxy:
    """A Unix socket proxy that records the bytes that each client sends."""

    def __init__(self, path, upstream):
        self.path = path
        self.upstream = upstream
        self.recordings = []
        self.listener = socket.socket(socket.AF_UNIX)
        self.listener.bind(path)
        self.listener.listen()

    def __enter__(self):
        threading.Thread(target=self.accept, daemon=True).start()
        return self

    def __exit__(self, *_):
        self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()
        os.unlink(self.path)

    def accept(self):
        while True:
            try:
                client, _ = self.listener.accept()
            except OSError:
                return
            node = socket.socket(socket.AF_UNIX)
            node.connect(self.upstream)
            recording = bytearray()
            self.recordings.append(recording)
            for source, sink, recorded in (
                (client, node, recording),
                (node, client, bytearray()),
            ):
                threading.Thread(
                    target=forward, args=(source, sink, recorded), daemon=True
                ).start()

    def post_body(self, path):
        """Return the body of the first POST request to a path, whatever its query."""
        request_line = re.compile(b"POST " + re.escape(path) + b"[ ?]")
        for recorded in map(bytes, self.recordings):
            if request := request_line.search(recorded):
                head, _, rest = recorded[request.start() :].partition(b"\r\n\r\n")
                length = re.search(rb"(?im)^content-length: *(\d+)", head)
                return rest[: int(length[1])]
        raise RuntimeError("the command did not submit a job")


def forward(source, sink, recorded):
    try:
        while chunk := source.recv(1 << 16):
            recorded += chunk
            sink.sendall(chunk)
        sink.shutdown(socket.SHUT_WR)
    except OSError:
        pass


class ApiClient:
    """A client for a node's API that reuses one connection."""

    def __init__(self, path):
        self.path = path
        self.connection = UnixConnection(path)

    def request(self, method, path, body=None):
        # The only bodies are encoded jobs.
        self.connection.request(
            method, path, body, {"Content-Type": "application/cbor"}
        )
        response = self.connection.getresponse()
        text = response.read()
        if response.status != 200:
            raise RuntimeError(
                f"{method} {path}: {response.status} {text.decode(errors='replace')}"
            )
        return json.loads(text)


class UnixConnection(http.client.HTTPConnection):
    def __init__(self, path):
        super().__init__("localhost", timeout=60)
        self.path = path

    def connect(self):
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(self.timeout)
        self.sock.connect(self.path)


if __name__ == "__main__":
    measure.serve(Swarm(*sys.argv[1:]))
