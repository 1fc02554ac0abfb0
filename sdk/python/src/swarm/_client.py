"""HTTP client for the local node's API, which is served on a Unix socket."""

from __future__ import annotations

import contextlib
import functools
import http.client
import json
import math
import os
import socket
import stat
import time
import uuid
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, TypeVar

from ._errors import CallCancelledError, Error, NodeUnavailableError, with_hint

T = TypeVar("T")
# The API's description of a node.
NodeRecord = dict[str, Any]
# A request body, as consecutive pieces.
Body = Sequence[bytes | memoryview]

REQUEST_TIMEOUT_SECONDS = 120
# The API's limit on the number of blobs in one request.
BATCH_BLOBS_MAX = 1024
# A node that is restarting or has a busy disk responds again within this time.
RETRY_TIMEOUT_SECONDS = 30
RETRY_INTERVAL_SECONDS = 0.2
# The list of nodes is reused for this long, because an executor submits many small jobs.
NODE_LIST_TTL_SECONDS = 1
# Where a node that runs as a system service exposes its socket to its Unix group.
SYSTEM_SOCKET_DIR = Path("/run/swarm")
# The directory of a proxy has this file, with the URL of its node.
REMOTE_NODE_FILE = "remote-node"


class RequestRejectedError(Error):
    """The node responded with an error.

    Attributes:
        code: The kind of error, such as ``not_found``.
        diagnostics: For an invalid job, the message and key path of each mistake.
    """

    code = ""
    diagnostics: Sequence[dict[str, Any]] = ()


class UnixConnection(http.client.HTTPConnection):
    """An HTTP connection over a Unix socket."""

    def __init__(self, path: str, timeout: float | None) -> None:
        super().__init__("swarm", timeout=timeout)
        self.path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(self.timeout)
        self.sock.connect(self.path)
        path = Path(self.path).absolute()
        if is_taken_by_another_user(path) or is_taken_by_another_user(path.resolve()):
            raise Error(
                f"the node at {path.parent} belongs to another user\n"
                "hint: set `SWARM_NODE` to a directory of your own"
            )


def is_taken_by_another_user(path: Path) -> bool:
    """Whether a part of a path is another user's, in a directory such as ``/var/tmp``."""
    for entry in (path, *path.parents):
        owner = entry.lstat().st_uid
        if owner not in (0, os.geteuid()):
            directory = entry.parent.stat()
            if directory.st_mode & stat.S_IWOTH and directory.st_uid != owner:
                return True
    return False


class NodeClient:
    """Sends requests to the node in one data directory. Threads may share it.

    Requests raise `NodeUnavailableError` if the node does not respond, and
    `RequestRejectedError` if it responds with an error.

    Attributes:
        has_responded: Whether the node has been running, and so may only be restarting.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.socket_path = str(directory / "api.sock")
        self.has_responded = False
        self._nodes: list[NodeRecord] = []
        self._nodes_listed_at = -math.inf

    @contextlib.contextmanager
    def open(
        self,
        method: str,
        path: str,
        body: Body = (),
        *,
        content_type: str = "application/json",
        timeout: float | None = REQUEST_TIMEOUT_SECONDS,
        idempotency_key: str | None = None,
    ) -> Iterator[http.client.HTTPResponse]:
        """Send a request, and yield the response before its body has been read."""
        length = str(sum(map(len, body)))
        headers = {"Content-Type": content_type, "Content-Length": length}
        if idempotency_key:
            headers["Idempotency-Key"] = idempotency_key
        connection = UnixConnection(self.socket_path, timeout)
        try:
            connection.request(method, path, body or None, headers)
            with connection.getresponse() as response:
                self.has_responded = True
                if response.status >= http.client.BAD_REQUEST:
                    raise parse_error(json.load(response))
                yield response
        except (OSError, http.client.HTTPException) as error:
            if (remote := self.directory / REMOTE_NODE_FILE).exists():
                raise NodeUnavailableError(
                    f"the connection to the node at {remote.read_text()} was lost: {error}"
                ) from error
            raise NodeUnavailableError(
                f"cannot connect to a node in {self.directory}: {error}\n"
                "hint: run `swarm start` to start a node"
            ) from error
        finally:
            connection.close()

    def get(self, path: str) -> Any:
        """Fetch a JSON document."""
        with self.open("GET", path) as response:
            return json.load(response)

    def post(self, path: str, document: Any = None) -> Any:
        """Send a JSON document, and return the one in the response, if any."""
        body = [] if document is None else [json.dumps(document).encode()]
        with self.open("POST", path, body) as response:
            return json.loads(response.read() or "null")

    def retry(self, request: Callable[[], T]) -> T:
        """Repeat an idempotent request for up to 30 seconds, while the node restarts."""
        deadline = math.inf
        while True:
            try:
                return request()
            except NodeUnavailableError:
                # The request itself may have taken longer, as an upload can.
                deadline = min(deadline, time.monotonic() + RETRY_TIMEOUT_SECONDS)
                may_return = self.has_responded and self.directory.exists()
                if time.monotonic() > deadline or not may_return:
                    raise
                time.sleep(RETRY_INTERVAL_SECONDS)

    def is_draining(self) -> bool:
        """Return whether the node is about to stop."""
        own_id = self.get("/v1/status")["node"]
        nodes = self.get("/v1/nodes")["items"]
        return any(it["id"] == own_id and it["state"] != "alive" for it in nodes)

    def list_nodes(self) -> list[NodeRecord]:
        """Return the trusted nodes, whatever their state."""
        if time.monotonic() - self._nodes_listed_at > NODE_LIST_TTL_SECONDS:
            self._nodes = self.retry(lambda: self.get("/v1/nodes"))["items"]
            self._nodes_listed_at = time.monotonic()
        return [node for node in self._nodes if node.get("role") != "volunteer"]

    def count_slots(self) -> int:
        """Count the slots of the live nodes that may run calls. Returns at least 1."""
        nodes = self.list_nodes()
        return max(1, sum(node["slots"] for node in nodes if node["state"] == "alive"))

    def missing_blobs(self, hashes: Sequence[str]) -> set[str]:
        """Return those of the blobs that the node lacks. It retains the others a while."""
        missing: set[str] = set()
        for start in range(0, len(hashes), BATCH_BLOBS_MAX):
            batch = {"blobs": hashes[start : start + BATCH_BLOBS_MAX]}
            query = functools.partial(self.post, "/v1/blobs/missing", batch)
            missing.update(self.retry(query)["blobs"])
        return missing

    def upload_blob(self, content: bytes) -> str:
        """Store a blob on the node, and return its hash."""

        def upload() -> str:
            with self.open(
                "POST", "/v1/blobs", [content], content_type="application/octet-stream"
            ) as response:
                return str(json.load(response)["hash"])

        return self.retry(upload)

    def download_blob(self, hash: str, size: int, holders: Iterable[str]) -> bytearray:
        """Read a blob, which the node fetches from `holders` if necessary."""
        path = f"/v1/blobs/{hash}?from={','.join(holders)}"
        content = bytearray(size)

        def download() -> None:
            # The response starts only when the node has the whole blob.
            with self.open("GET", path, timeout=None) as response:
                if response.readinto(content) != size:
                    raise ConnectionError("the response is truncated")

        self.retry(download)
        return content


class DuplexRequest:
    """A request whose lines are written while those of its response are read.

    Raises:
        NodeUnavailableError: If the node does not accept it.
    """

    def __init__(self, client: NodeClient, path: str) -> None:
        self._connection = UnixConnection(client.socket_path, REQUEST_TIMEOUT_SECONDS)
        try:
            self._connection.request(
                "POST", path, None, {"Transfer-Encoding": "chunked"}
            )
            self._socket = self._connection.sock
            self._response = self._connection.getresponse()
            if self._response.status != http.client.OK:
                self._response.close()
                raise ConnectionError(self._response.reason)
            self._socket.settimeout(None)
        except (OSError, http.client.HTTPException) as error:
            self._connection.close()
            raise NodeUnavailableError(f"cannot open `{path}`: {error}") from error

    def write_line(self, line: bytes) -> None:
        """Send a line. If that fails, so does `read_line`."""
        with contextlib.suppress(OSError):
            self._socket.sendall(b"%x\r\n%b\n\r\n" % (len(line) + 1, line))

    def read_line(self) -> bytes:
        """Wait for a line, or raise `NodeUnavailableError` at the end of the response."""
        with contextlib.suppress(OSError, http.client.HTTPException):
            if (line := self._response.readline()).endswith(b"\n"):
                return line
        raise NodeUnavailableError("the connection to the node was closed")

    def interrupt(self) -> None:
        """End the request and its response. Any thread may call this."""
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Free the connection, once no thread uses it."""
        self.interrupt()
        self._response.close()
        self._connection.close()


class Submission:
    """The request for one job, which can be cancelled before the job's id is known.

    Its idempotency key ensures that repeating the request creates no second job.
    """

    def __init__(self, client: NodeClient) -> None:
        self._client = client
        self._key = uuid.uuid4().hex
        self._is_cancelled = False

    def send(self, path: str, body: Body, content_type: str) -> Any:
        """Submit the job, also across a restart of the node, and return the response.

        Raises:
            CallCancelledError: If `cancel` has come first.
        """
        client = self._client
        request = functools.partial(self._send_once, path, body, content_type)
        try:
            return client.retry(request)
        except RequestRejectedError as error:
            if error.code != "not_allowed":
                raise
        # A node refuses jobs from the moment that it is asked to stop.
        while not self._is_cancelled and client.retry(client.is_draining):
            time.sleep(RETRY_INTERVAL_SECONDS)
        return client.retry(request)

    def cancel(self) -> None:
        """Cancel the job, or keep it from being created. Any thread may call this."""
        self._is_cancelled = True
        with contextlib.suppress(Error):
            self._client.post(f"/v1/submissions/{self._key}/cancel")

    def _send_once(self, path: str, body: Body, content_type: str) -> Any:
        try:
            if not self._is_cancelled:
                with self._client.open(
                    "POST",
                    path,
                    body,
                    content_type=content_type,
                    # The node may replicate the job's blobs before it responds.
                    timeout=None,
                    idempotency_key=self._key,
                ) as response:
                    return json.load(response)
        except RequestRejectedError:
            if not self._is_cancelled:
                raise
        raise CallCancelledError("the call was cancelled")


def data_dir() -> Path:
    """Locate the local node's directory in the same way as the `swarm` command."""
    if configured := os.environ.get("SWARM_NODE"):
        return Path(configured).expanduser().absolute()
    data_home = os.environ.get("XDG_DATA_HOME") or "~/.local/share"
    user_dir = Path(data_home, "swarm").expanduser()
    for directory in (user_dir, SYSTEM_SOCKET_DIR):
        if (directory / "api.sock").exists():
            return directory
    return user_dir


def parse_error(problem: dict[str, Any]) -> Error:
    """Convert an error response to an exception."""
    message = with_hint(problem["detail"], problem)
    if problem.get("code") == "unreachable":  # the node is stopping
        return NodeUnavailableError(message)
    error = RequestRejectedError(message)
    error.code = problem.get("code", "")
    error.diagnostics = problem.get("errors", ())
    return error
