"""Minimal socket servers that give the upper bound for produce and fetch throughput on this machine.

`python -m bench.baseline_server MODE FILE` prints its port and serves one connection at a time. The modes:

- append: receives frames of <u32 length><bytes>, appends them to FILE, and acknowledges each with 8 bytes.
- send: receives <u64 position><u64 length> and responds with <u64 length><bytes>, using sendfile.
"""

import os
import socket
import struct
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from bench.raw_client import next_offset

_LENGTH = struct.Struct(">I")
_RANGE = struct.Struct(">QQ")
_SIZE = struct.Struct(">Q")


def _receive(sock: socket.socket, into: memoryview) -> bool:
    while into:
        n = sock.recv_into(into)
        if n == 0:
            return False
        into = into[n:]
    return True


def _frames(sock: socket.socket) -> Iterator[memoryview]:
    """Yield each frame, and acknowledge it when the next one is requested."""
    buffer = memoryview(bytearray(8 << 20))
    while _receive(sock, buffer[:4]):
        size = _LENGTH.unpack_from(buffer)[0]
        _receive(sock, buffer[:size])
        yield buffer[:size]
        sock.sendall(_SIZE.pack(size))


def append(sock: socket.socket, fd: int) -> None:
    for frame in _frames(sock):
        os.write(fd, frame)


def send(sock: socket.socket, fd: int) -> None:
    request = memoryview(bytearray(16))
    while _receive(sock, request):
        position, length = _RANGE.unpack(request)
        sock.sendall(_SIZE.pack(length))
        while length:
            n = os.sendfile(sock.fileno(), fd, position, length)
            position, length = position + n, length - n


_SERVE = {"append": append, "send": send}


def serve(kind: str, path: str) -> None:
    fd = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        print(listener.getsockname()[1], flush=True)
        while True:
            sock, _ = listener.accept()
            with sock:
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                _SERVE[kind](sock, fd)


class BaselineServer:
    """A baseline server in a child process, and its client."""

    def __init__(self, kind: str, path: Path) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-m", "bench.baseline_server", kind, str(path)], stdout=subprocess.PIPE
        )
        assert self._process.stdout is not None
        self.port = int(self._process.stdout.readline())
        self.pid = self._process.pid

    def append(self, piece: bytes, total_bytes: int, in_flight: int = 5) -> int:
        count, sent, done = max(1, total_bytes // len(piece)), 0, 0
        framed, response = _LENGTH.pack(len(piece)) + piece, memoryview(bytearray(8))
        with socket.create_connection(("127.0.0.1", self.port)) as sock:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while done < count:
                while sent < count and sent - done < in_flight:
                    sock.sendall(framed)
                    sent += 1
                _receive(sock, response)
                done += 1
        return count * len(piece)

    def read(self, file_bytes: int, piece_bytes: int, total_bytes: int) -> int:
        """Fetch *total_bytes* from the server, *piece_bytes* at a time, and return the bytes received.

        The batch headers are parsed, so that the client does the same work as `raw_client.Fetcher`.
        """
        buffer, received, position = memoryview(bytearray(piece_bytes)), 0, 0
        with socket.create_connection(("127.0.0.1", self.port)) as sock:
            while received < total_bytes:
                if position + piece_bytes > file_bytes:
                    position = 0
                sock.sendall(_RANGE.pack(position, piece_bytes))
                _receive(sock, buffer[:8])
                _receive(sock, buffer[:piece_bytes])
                next_offset(buffer, 0, piece_bytes, 0)
                received, position = received + piece_bytes, position + piece_bytes
        return received

    def close(self) -> None:
        self._process.kill()
        self._process.wait()
        assert self._process.stdout is not None
        self._process.stdout.close()


if __name__ == "__main__":
    serve(*sys.argv[1:])
