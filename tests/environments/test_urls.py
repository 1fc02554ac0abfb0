"""The client downloads inputs from web servers and S3, and uploads results to S3."""

import hashlib
import json
import shlex

import pytest

from tests.environments.support import require_programs
from tests.harness.fixture import HOME
from tests.harness.machine import assert_failed, assert_succeeded
from tests.harness.servers import MINIO, PASSWORD, USER, LoopbackServers

GENOME = "ACGT\n"
FILMS_JOB = """
name = "films"

[task.raw]
command = ["sh", "-c", "echo one > 'a b.mov'; echo two > c.mov; echo three > c.txt"]
outputs = ["a b.mov", "c.mov", "c.txt"]
"""


class TestUrls:
    """The bucket `films` holds the outputs of `FILMS_JOB`, in `raw/`."""

    @pytest.fixture(scope="class")
    @classmethod
    def servers(cls):
        require_programs("openssl", MINIO)
        with LoopbackServers() as servers:
            cls.endpoint = servers.start_minio("films")
            cls.web = servers.start_web_server({"ref.fa": GENOME})
            cls.films_job = None
            yield servers

    @pytest.fixture(autouse=True)
    def prepare(self, machine, cluster, servers):
        machine.write({f"{HOME}/ca.crt": servers.certificate.read_text()})
        machine.variables |= {
            "AWS_ENDPOINT_URL": self.endpoint,
            "AWS_ACCESS_KEY_ID": USER,
            "AWS_SECRET_ACCESS_KEY": PASSWORD,
            "SSL_CERT_FILE": f"{HOME}/ca.crt",
        }
        if self.films_job is None:
            machine.write({"/tmp/films.toml": FILMS_JOB})
            machine.succeed("swarm submit /tmp/films.toml --wait")
            machine.succeed("swarm get @last --to s3://films")
            type(self).films_job = cluster.jobs()[0]["id"]

    def test_job_file_reads_inputs_from_https_and_s3(self, machine):
        checksum = hashlib.sha256(GENOME.encode()).hexdigest()
        self.write_job(
            machine,
            f'inputs.ref = {{ url = "{self.web}/ref.fa", sha256 = "{checksum}" }}\n'
            'inputs.film = { url = "s3://films/raw/a b.mov" }',
            "cat /in/ref /in/film",
        )

        machine.succeed("swarm submit job.toml --wait")

        assert machine.succeed("swarm logs @last").stdout == f"{GENOME}one\n"

    def test_each_mistake_gets_one_error_before_anything_runs(self, machine, cluster):
        jobs = len(cluster.jobs())
        wrong_checksum = f'url = "{self.web}/ref.fa", sha256 = "{"0" * 64}"'
        for source, variables, cause in [
            (wrong_checksum, "", "SHA-256 checksum is"),
            ('url = "s3://films/missing"', "", "object does not exist"),
            ('url = "s3://films/raw/c.mov"', "AWS_SECRET_ACCESS_KEY=x", "rejected"),
        ]:
            self.write_job(machine, f"inputs.x = {{ {source} }}", "cat /in/x")
            run = machine.run(f"{variables} swarm submit job.toml")
            assert_failed(run, cause)
            assert run.stderr.count("error: ") == 1, str(run)
        items = "s3://films/raw/c.mov s3://films/missing"
        assert_failed(machine.run(f"swarm run cat ::: {items}"), "missing")
        assert len(cluster.jobs()) == jobs

    @pytest.mark.full
    def test_upload_keeps_identical_objects_and_replaces_others_only_by_force(
        self, machine
    ):
        again = machine.succeed(f"swarm -o json get {self.films_job} --to s3://films/")
        items = json.loads(again.stdout)["items"]
        assert [it["fetched"] for it in items] == [False] * 3, str(again)
        machine.succeed(f"swarm get {self.films_job} s3://films/copy")
        machine.write({"job.toml": FILMS_JOB.replace("two", "TWO")})
        machine.succeed("swarm submit job.toml --wait")
        upload = "swarm get @last --to s3://films/copy"

        assert_failed(machine.run(upload), "copy/raw/c.mov", "--force")
        denied = machine.run(f"AWS_SECRET_ACCESS_KEY=x {upload} --force")
        assert_failed(denied, "rejected the credentials")
        machine.succeed(f"{upload} --force")

        read = machine.succeed("swarm run cat ::: s3://films/copy/raw/c.mov")
        assert read.stdout == "TWO\n", str(read)
        assert list(machine.files()) == ["job.toml"]

    @pytest.mark.full
    def test_s3_items_are_files_whose_outputs_arrive_in_the_working_directory(
        self, machine
    ):
        line = "tr a-z A-Z < {} | tee {/.}.mp4 > {.}.log; mv {} {}.done"

        run = machine.start(
            f"swarm run '{line}' ::: 's3://films/raw/*.mov'", on_terminal=True
        )

        assert "fetched 2 items" in assert_succeeded(run).stdout, str(run)
        expected = {
            "a b.mp4": "ONE\n",
            "c.mp4": "TWO\n",
            "s3/films/raw/a b.log": "ONE\n",
            "s3/films/raw/c.log": "TWO\n",
            "s3/films/raw/a b.mov.done": "one\n",
            "s3/films/raw/c.mov.done": "two\n",
        }
        assert machine.files() == expected, str(run)
        # Now that the directories exist.
        again = machine.succeed("swarm run 'cat {} {.}.log' ::: s3://films/raw/c.mov")
        assert again.stdout == "two\nTWO\n", str(again)

    @pytest.mark.full
    def test_only_s3_items_of_commands_without_network_are_fetched_by_default(
        self, machine
    ):
        s3, web = "s3://films/raw/c.mov", f"{self.web}/ref.fa"
        for options, expected in [
            ("", ["s3/films/raw/c.mov", web]),
            ("--network", [s3, web]),
            ("--no-fetch", [s3, web]),
            ("--fetch", ["s3/films/raw/c.mov", "https/127.0.0.1/ref.fa"]),
        ]:
            run = machine.succeed(f"swarm run --dry-run {options} echo ::: {s3} {web}")
            assert shlex.split(run.stdout)[1::2] == expected, str(run)

        run = machine.succeed(f"echo {s3},{web} | swarm run --fetch --colsep , cat")
        assert run.stdout == f"two\n{GENOME}", str(run)
        assert "has changed" not in run.stderr
        assert list(machine.path(".").iterdir()) == []

    def test_list_of_urls_cannot_reach_private_files(self, machine):
        for arguments, cause in [
            ("cat ::: s3://films/../../x", "not supported"),
            ("cat ::: s3://films/raw/c.mov ~/ca.crt", "would upload files"),
        ]:
            assert_failed(machine.run(f"swarm run {arguments}"), cause)

    def write_job(self, machine, inputs, line):
        """Write `job.toml` with one task."""
        task = f'command = ["sh", "-c", "{line}"]\n{inputs}\n'
        machine.write({"job.toml": f'name = "read"\n[task.read]\n{task}'})
