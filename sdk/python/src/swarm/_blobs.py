"""Copies of large buffers and pickles, from their capture until the node has stored them.

Invariants:
- A blob's content never changes, whatever happens to the object that it was copied from.
- Content that is captured again while its copy is in memory yields the same blob. Copies
  are found by comparison, which is faster than hashing.
- Beyond `RESIDENT_BYTES_MAX`, capturing waits until older copies have moved to the node.
"""

from __future__ import annotations

import collections
import contextlib
import os
import threading
import time
import weakref
from collections.abc import Collection
from typing import NamedTuple

from ._client import NodeClient
from ._errors import Error

# The memory for the copies of calls that have not finished.
RESIDENT_BYTES_MAX = 1 << 30
# This many recently used copies stay in memory whatever their size. Otherwise the large
# arguments that all calls share would evict each other.
RESIDENT_BLOBS_MIN = 8
# The memory for copies that no call needs, but the next one may.
RETAINED_BYTES_MAX = 256 << 20
# The number of bytes that are compared to find candidates for equal content.
SAMPLE_BYTES = 1024
# Sparse arrays often have equal samples. Only this many are compared in full.
CANDIDATES_MAX = 8
# The node deletes a blob that no job names after an hour, unless it is asked about it.
RENEWAL_INTERVAL_SECONDS = 600

# The size and a sample of some content.
Fingerprint = tuple[int, bytes]


class StoredBlob(NamedTuple):
    """A blob that the swarm holds, such as a part of a result."""

    hash: str
    size: int


class CapturedBlob:
    """An immutable copy of a buffer.

    Attributes:
        content: ``None`` once only the node has it.
        hash: ``None`` until it has been uploaded.
    """

    def __init__(self, content: bytes) -> None:
        self.content: bytes | None = content
        self.size = len(content)
        self.hash: str | None = None

    def has_content(self, view: memoryview) -> bool:
        """Compare with a buffer of the same size."""
        content = self.content
        # Unlike `==` on a memoryview, this uses `memcmp`.
        return content is not None and content.startswith(view)


class BlobPool:
    """The captured blobs that are meant for one node. Threads may share it."""

    def __init__(self, client: NodeClient) -> None:
        self._client = client
        self._lock = threading.RLock()
        # Both are in order of last use.
        self._resident: dict[Fingerprint, list[weakref.ref[CapturedBlob]]] = {}
        self._retained: collections.OrderedDict[CapturedBlob, None] = (
            collections.OrderedDict()
        )
        self._retained_bytes = 0
        self._bytes_since_eviction = 0
        self._evicted: weakref.WeakSet[CapturedBlob] = weakref.WeakSet()
        self._renewer: threading.Thread | None = None
        os.register_at_fork(after_in_child=self._renew_lock)

    def capture(self, buffer: bytes | memoryview) -> CapturedBlob:
        """Return a blob with the current content of a contiguous buffer of bytes."""
        view = memoryview(buffer)
        key = fingerprint(view)
        with self._lock:
            references = self._resident[key] = self._resident.pop(key, [])
            candidates = (weak() for weak in reversed(references[-CANDIDATES_MAX:]))
            blob = next((it for it in candidates if it and it.has_content(view)), None)
            if blob:
                references.remove(weakref.ref(blob))
            else:
                blob = CapturedBlob(bytes(buffer))
                self._bytes_since_eviction += blob.size
            references.append(weakref.ref(blob))
            self._retain(blob)
            if self._bytes_since_eviction > RESIDENT_BYTES_MAX // 4:
                self._evict()
            return blob

    def upload(self, blobs: Collection[CapturedBlob]) -> None:
        """Make sure that the node has these blobs, and that their hashes are known.

        Raises:
            Error: If the node has deleted a blob whose copy was evicted.
        """
        known = [blob.hash for blob in blobs if blob.hash]
        missing = self._client.missing_blobs(known)
        for blob in blobs:
            # Read first: a blob is evicted only after it has a hash.
            content = blob.content
            if blob.hash and blob.hash not in missing:
                continue
            if content is None:
                raise Error(
                    "the node deleted an argument while its call was waiting\n"
                    "hint: free disk space, or pass `buffersize` to `Executor.map`"
                )
            blob.hash = self._client.upload_blob(content)

    def _retain(self, blob: CapturedBlob) -> None:
        if blob in self._retained:
            self._retained.move_to_end(blob)
        elif blob.size <= RETAINED_BYTES_MAX:
            self._retained[blob] = None
            self._retained_bytes += blob.size
        while self._retained_bytes > RETAINED_BYTES_MAX:
            oldest, _ = self._retained.popitem(last=False)
            self._retained_bytes -= oldest.size

    def _evict(self) -> None:
        """Move the least recently used copies to the node, and forget the freed ones."""
        self._bytes_since_eviction = 0
        self._resident = {
            key: alive
            for key, references in self._resident.items()
            if (alive := [weak for weak in references if is_resident(weak())])
        }
        all_references = (weak for group in self._resident.values() for weak in group)
        blobs = [blob for weak in all_references if (blob := weak())]
        excess = sum(blob.size for blob in blobs) - RESIDENT_BYTES_MAX
        for blob in blobs[:-RESIDENT_BLOBS_MIN]:
            if excess <= 0:
                break
            self.upload([blob])
            blob.content = None
            excess -= blob.size
            self._evicted.add(blob)
        if self._evicted and not (self._renewer and self._renewer.is_alive()):
            self._renewer = threading.Thread(target=self._renew_evicted, daemon=True)
            self._renewer.start()

    def _renew_evicted(self) -> None:
        while self._evicted:
            time.sleep(RENEWAL_INTERVAL_SECONDS)
            with self._lock:
                hashes = [blob.hash for blob in self._evicted if blob.hash]
            # If a blob is lost as a result, `upload` reports that.
            with contextlib.suppress(Error):
                self._client.missing_blobs(hashes)

    def _renew_lock(self) -> None:
        # A fork has no thread that could release the lock.
        self._lock = threading.RLock()


def is_resident(blob: CapturedBlob | None) -> bool:
    return blob is not None and blob.content is not None


def fingerprint(view: memoryview) -> Fingerprint:
    """Return the size of a buffer and evenly spaced bytes of it."""
    # An odd step visits every byte position of multi-byte elements.
    step = len(view) // SAMPLE_BYTES | 1
    return len(view), view[::step].tobytes()
