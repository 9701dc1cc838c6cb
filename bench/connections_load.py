"""Load generator for small requests on many connections.

`python -m bench.connections_load ADDRESS KIND TOPIC CONNECTIONS SECONDS [CA]` keeps one request in flight per
connection and prints JSON: the number of responses, the duration, and latency percentiles. KIND is produce or fetch, of
one 1 KiB batch, which is read from stdin.
"""

import json
import resource
import select
import socket
import ssl
import struct
import sys
import time
from array import array
from dataclasses import dataclass
from typing import Final

from bench import raw_client

RECORD_BYTES: Final = 1024
PERCENTILES: Final = (50.0, 99.0, 99.9)
_EVENTS: Final = 512
_READ_BYTES: Final = 1 << 16


@dataclass(frozen=True, slots=True)
class LoadResult:
    """The result of one client run. `ms` maps percentiles to latencies."""

    answers: int
    wall_s: float
    ms: dict[str, float]

    @property
    def per_s(self) -> float:
        return self.answers / self.wall_s


def request(kind: str, topic: str, batch: bytes) -> bytes:
    if kind == "produce":
        return raw_client.produce_frame(topic, batch)
    return raw_client.fetch_frame(topic, 0, RECORD_BYTES, 0)


def generate_load(
    address: str, kind: str, topic: str, batch: bytes, count: int, seconds: float, ca: str | None
) -> LoadResult:
    """Keep one request in flight on each of *count* connections for *seconds*, and measure the latencies.

    Raise RuntimeError if a response has an error code.
    """
    raw = request(kind, topic, batch)
    error_at = _error_at(kind, topic)
    context = ssl.create_default_context(cafile=ca) if ca else None
    socks = [_connect(address, context) for _ in range(count)]
    poll = select.epoll()
    by_fd = {sock.fileno(): sock for sock in socks}
    sent_s = dict.fromkeys(by_fd, 0.0)
    parts: dict[int, bytearray] = {}
    latencies = array("d")
    for fd, sock in by_fd.items():
        poll.register(fd, select.EPOLLIN)
        sent_s[fd] = time.perf_counter()
        sock.sendall(raw)
    start = time.perf_counter()
    end = start + seconds
    now = start
    while now < end:
        for fd, _ in poll.poll(1.0, _EVENTS):
            response = _receive_response(by_fd[fd], parts, fd)
            if response is None:
                continue
            if response[error_at : error_at + 2] != b"\0\0":
                raise RuntimeError(f"{kind} failed with error {struct.unpack_from('>h', response, error_at)[0]}")
            now = time.perf_counter()
            latencies.append(now - sent_s[fd])
            sent_s[fd] = now
            by_fd[fd].sendall(raw)
        now = time.perf_counter()
    wall_s = now - start
    poll.close()
    for sock in socks:
        sock.close()
    ordered = sorted(latencies)
    percentiles = {f"{p:g}": 1000 * ordered[min(len(ordered) - 1, int(len(ordered) * p / 100))] for p in PERCENTILES}
    return LoadResult(len(latencies), wall_s, percentiles)


def _error_at(kind: str, topic: str) -> int:
    head = 4 + 4 + 1  # length, correlation id, tagged fields
    named = 1 + len(raw_client.compact(topic)) + 1
    return head + named + 4 if kind == "produce" else head + 4 + 2 + 4 + named + 4


def _connect(address: str, context: ssl.SSLContext | None) -> socket.socket:
    sock = raw_client.connect(address)
    return sock if context is None else context.wrap_socket(sock, server_hostname=address.rpartition(":")[0])


def _receive_response(sock: socket.socket, parts: dict[int, bytearray], fd: int) -> bytes | bytearray | None:
    """Return the complete response, or None if more bytes are needed. Only one request is in flight."""
    data: bytes | bytearray = sock.recv(_READ_BYTES)
    if not data:
        raise ConnectionError("closed by the broker")
    if fd in parts:
        parts[fd] += data
        data = parts[fd]
    if len(data) < 4 or len(data) < 4 + int.from_bytes(data[:4], "big"):
        parts[fd] = bytearray(data)
        return None
    parts.pop(fd, None)
    return data


def main(words: list[str]) -> None:
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    address, kind, topic, count, seconds, *ca = words
    batch = sys.stdin.buffer.read()
    result = generate_load(address, kind, topic, batch, int(count), float(seconds), ca[0] if ca else None)
    print(json.dumps({"answers": result.answers, "wall_s": result.wall_s, "ms": result.ms}))


if __name__ == "__main__":
    main(sys.argv[1:])
