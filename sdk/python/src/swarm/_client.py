"""HTTP client for the local node's API, which is served on a Unix socket."""

from __future__ import annotations

import contextlib
import http.client
import json
import math
import os
import socket
import stat
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, TypeVar

from ._errors import Error, NodeUnavailableError, with_hint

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
        diagnostics: For an invalid job, the message and key path of each mistake.
    """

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
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.socket_path = str(directory / "api.sock")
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
    ) -> Iterator[http.client.HTTPResponse]:
        """Send a request, and yield the response before its body has been read."""
        length = str(sum(map(len, body)))
        headers = {"Content-Type": content_type, "Content-Length": length}
        connection = UnixConnection(self.socket_path, timeout)
        try:
            connection.request(method, path, body or None, headers)
            with connection.getresponse() as response:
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
        deadline = time.monotonic() + RETRY_TIMEOUT_SECONDS
        while True:
            try:
                return request()
            except NodeUnavailableError:
                if time.monotonic() > deadline or not self.directory.exists():
                    raise
                time.sleep(RETRY_INTERVAL_SECONDS)

    def list_nodes(self) -> list[NodeRecord]:
        """Return the trusted nodes, whatever their state."""
        if time.monotonic() - self._nodes_listed_at > NODE_LIST_TTL_SECONDS:
            self._nodes = self.get("/v1/nodes")["items"]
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
            missing.update(self.post("/v1/blobs/missing", batch)["blobs"])
        return missing

    def upload_blob(self, content: bytes) -> str:
        """Store a blob on the node, and return its hash."""
        with self.open(
            "POST", "/v1/blobs", [content], content_type="application/octet-stream"
        ) as response:
            return str(json.load(response)["hash"])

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


def parse_error(problem: dict[str, Any]) -> RequestRejectedError:
    """Convert an error response to an exception."""
    error = RequestRejectedError(with_hint(problem["detail"], problem))
    error.diagnostics = problem.get("errors", ())
    return error
