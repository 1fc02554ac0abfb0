"""A disk with a volatile write cache, served to QEMU over NBD.

It is small enough to check by reading, so that a lost write cannot be blamed on it.

The protocol is described in `doc/proto.md` of the NetworkBlockDevice project.
"""

import contextlib
import os
import pathlib
import socket
import struct
import threading
from typing import BinaryIO

FIXED_NEWSTYLE_WITHOUT_ZEROES = 3
OPTION_EXPORT_NAME = 1
OPTION_REPLY_MAGIC = 0x3E889045565A9
REPLY_UNSUPPORTED = 2**31 + 1
# QEMU turns a write with forced unit access into a write and a flush.
SUPPORTS_ONLY_FLUSH = 1 | 4
REQUEST = struct.Struct(">IHHQQI")
REPLY_MAGIC = 0x67446698
READ, WRITE, FLUSH = 0, 1, 3


class VolatileDisk:
    """Serves a file to one client, and undoes the writes that follow its last flush."""

    def __init__(self, path: pathlib.Path, socket_path: pathlib.Path):
        """Start listening."""
        self._file = os.open(path, os.O_RDWR)
        self._overwritten: list[tuple[bytes, int]] = []
        socket_path.unlink(missing_ok=True)
        self._listener = socket.create_server(str(socket_path), family=socket.AF_UNIX)
        self._thread = threading.Thread(target=self._serve, daemon=True)
        self._thread.start()

    def lose_power(self) -> None:
        """Discard the cache. The client must have exited."""
        self._listener.shutdown(socket.SHUT_RDWR)
        self._thread.join()
        self._listener.close()
        for data, offset in reversed(self._overwritten):
            os.pwrite(self._file, data, offset)
        os.close(self._file)

    def _serve(self) -> None:
        # The client is killed, possibly in the middle of a request.
        with contextlib.suppress(OSError, struct.error):
            connection, _ = self._listener.accept()
            with connection, connection.makefile("rb") as requests:
                self._negotiate(connection, requests)
                while self._answer(connection, requests):
                    pass

    def _negotiate(self, connection: socket.socket, requests: BinaryIO) -> None:
        connection.sendall(
            b"NBDMAGICIHAVEOPT" + struct.pack(">H", FIXED_NEWSTYLE_WITHOUT_ZEROES)
        )
        _client_flags = requests.read(4)
        while True:
            _magic, option, length = struct.unpack(">QII", requests.read(16))
            requests.read(length)
            if option == OPTION_EXPORT_NAME:
                break
            connection.sendall(
                struct.pack(">QIII", OPTION_REPLY_MAGIC, option, REPLY_UNSUPPORTED, 0)
            )
        size = os.fstat(self._file).st_size
        connection.sendall(struct.pack(">QH", size, SUPPORTS_ONLY_FLUSH))

    def _answer(self, connection: socket.socket, requests: BinaryIO) -> bool:
        """Handle one request, and return whether there may be more."""
        _magic, _flags, kind, cookie, offset, length = REQUEST.unpack(
            requests.read(REQUEST.size)
        )
        data = b""
        if kind == READ:
            data = os.pread(self._file, length, offset)
        elif kind == WRITE:
            self._overwritten.append((os.pread(self._file, length, offset), offset))
            os.pwrite(self._file, requests.read(length), offset)
        elif kind == FLUSH:
            self._overwritten.clear()
        else:
            return False
        connection.sendall(struct.pack(">IIQ", REPLY_MAGIC, 0, cookie) + data)
        return True
