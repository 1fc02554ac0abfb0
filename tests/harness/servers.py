"""A registry, a web server and an S3 server on the loopback interface."""

import contextlib
import functools
import http.server
import json
import os
import pathlib
import shutil
import socket
import ssl
import subprocess
import tempfile
import threading
from collections.abc import Iterator, Mapping

USER = "anna"
PASSWORD = "secret-key"
# The line of `htpasswd` for them.
PASSWORD_FILE = "anna:$2y$04$9sI/gMlsqt8J2rvQaSdaYOJxEWWu2qNRpYp1QX1IDuqSleHJXZWJ6"
MINIO = os.environ.get("MINIO") or shutil.which("minio") or "minio"


class LoopbackServers(contextlib.ExitStack):
    """Starts servers, and stops them when it is closed.

    Attributes:
        directory: A temporary directory for the servers' files.
        certificate: The self-signed certificate of the servers that use TLS.
    """

    def __init__(self) -> None:
        """Create the directory and the certificate. Needs `openssl`."""
        super().__init__()
        self.directory = pathlib.Path(self.enter_context(tempfile.TemporaryDirectory()))
        self.certificate = self.directory / "tls.crt"
        self._key = self.directory / "tls.key"
        options = (
            "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test"
            " -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
        )
        files = ["-out", self.certificate, "-keyout", self._key]
        command = ["openssl", *options.split(), *files]
        subprocess.run(command, check=True, capture_output=True)

    def start_registry(self) -> str:
        """Start `docker-registry` with TLS and a login, and return its address."""
        address = _free_address()
        passwords = self.directory / "htpasswd"
        passwords.write_text(PASSWORD_FILE)
        tls = {"certificate": str(self.certificate), "key": str(self._key)}
        config = {
            "version": "0.1",
            "storage": {"filesystem": {"rootdirectory": str(self.directory)}},
            "http": {"addr": address, "tls": tls},
            "auth": {"htpasswd": {"realm": "test", "path": str(passwords)}},
        }
        (self.directory / "registry.yml").write_text(json.dumps(config))
        command = ["docker-registry", "serve", "registry.yml"]
        self.enter_context(self._running(command, {}, ready="listening on"))
        return address

    def start_minio(self, bucket: str) -> str:
        """Start MinIO with one empty bucket, and return its URL."""
        address = _free_address()
        (self.directory / "minio" / bucket).mkdir(parents=True)
        variables = {
            "HOME": str(self.directory),
            "MINIO_ROOT_USER": USER,
            "MINIO_ROOT_PASSWORD": PASSWORD,
            "MINIO_BROWSER": "off",
            "MINIO_UPDATE": "off",
        }
        command = [MINIO, "server", "--address", address, "minio"]
        self.enter_context(self._running(command, variables, ready="API: "))
        return f"http://{address}"

    def start_web_server(self, files: Mapping[str, str]) -> str:
        """Serve files over HTTPS, and return the server's URL."""
        root = self.directory / "www"
        root.mkdir()
        for name, text in files.items():
            (root / name).write_text(text)
        handler = functools.partial(_QuietHandler, directory=root)
        server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler)
        self.enter_context(server)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.certificate, self._key)
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self.callback(server.shutdown)
        return f"https://127.0.0.1:{server.server_port}"

    @contextlib.contextmanager
    def _running(
        self, command: list[str], variables: Mapping[str, str], *, ready: str
    ) -> Iterator[None]:
        with subprocess.Popen(
            command,
            cwd=self.directory,
            env=os.environ | variables,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        ) as process:
            # The server would block on a full pipe.
            reader = threading.Thread(target=process.stdout.read)
            try:
                if not any(ready in line for line in process.stdout):
                    raise RuntimeError(f"{command[0]} exited before it was ready")
                reader.start()
                yield
            finally:
                process.kill()
                if reader.is_alive():
                    reader.join()


class _QuietHandler(http.server.SimpleHTTPRequestHandler):
    def log_message(self, *arguments: object) -> None:
        pass


def _free_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return f"127.0.0.1:{listener.getsockname()[1]}"
