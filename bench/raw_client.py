"""A minimal Kafka client: it sends prebuilt Produce v9 frames and receives Fetch v12 responses into one buffer.

Its CPU cost is negligible, so the server is the bottleneck. It uses one connection and one topic. The
frames follow the public protocol specification and work with any broker.
"""

import socket
import struct
import threading
from collections.abc import Iterable, Iterator
from contextlib import closing
from itertools import repeat

from tierd.storage.format.batch_header import HEADER_BYTES, LENGTH_END

PRODUCE, FETCH = 0, 1
_BATCH = struct.Struct(">qi11xi")  # base offset, length, last offset delta
_POSITION = struct.Struct(">iiq")  # partition, leader epoch, offset
_IN_FLIGHT = 5
_MAX_EMPTY_RESPONSES = 60
"""More consecutive empty responses (500 ms each) than a slow bucket would explain."""


def connect(address: str) -> socket.socket:
    host, port = address.rsplit(":", 1)
    sock = socket.create_connection((host, int(port)))
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return sock


def uvarint(value: int) -> bytes:
    out = bytearray()
    while value > 0x7F:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    out.append(value)
    return bytes(out)


def read_uvarint(buffer: memoryview, at: int) -> tuple[int, int]:
    """Return the value at position *at*, and the position after it."""
    value = shift = 0
    while True:
        byte = buffer[at]
        at += 1
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value, at
        shift += 7


def compact(text: str) -> bytes:
    return uvarint(len(text) + 1) + text.encode()


def frame(api_key: int, version: int, body: bytes) -> bytes:
    """Return the length prefix, a v2 request header (correlation id 7, client id "bench") and the body."""
    header = struct.pack(">hhih", api_key, version, 7, 5) + b"bench" + b"\0"
    return struct.pack(">i", len(header) + len(body)) + header + body


def produce_frame(topic: str, batch: bytes, partition: int = 0) -> bytes:
    entry = struct.pack(">i", partition) + uvarint(len(batch) + 1) + batch + b"\0"
    topics = uvarint(2) + compact(topic) + uvarint(2) + entry + b"\0"
    return frame(PRODUCE, 9, b"\0" + struct.pack(">hi", -1, 30_000) + topics + b"\0")


def fetch_frame(topic: str, offset: int, max_bytes: int, wait_ms: int) -> bytes:
    partition = struct.pack(">iiqiqi", 0, -1, offset, -1, -1, max_bytes) + b"\0"
    topics = uvarint(2) + compact(topic) + uvarint(2) + partition + b"\0"
    body = struct.pack(">iiiibii", -1, wait_ms, 1, max_bytes, 0, 0, -1) + topics + uvarint(1) + compact("") + b"\0"
    return frame(FETCH, 12, body)


def _receive(sock: socket.socket, into: memoryview) -> None:
    while into:
        n = sock.recv_into(into)
        if n == 0:
            raise ConnectionError("closed by the broker")
        into = into[n:]


def receive_frame(sock: socket.socket) -> memoryview:
    """Return the next response, without its length prefix."""
    prefix = memoryview(bytearray(4))
    _receive(sock, prefix)
    response = memoryview(bytearray(int.from_bytes(prefix, "big")))
    _receive(sock, response)
    return response


def produce(address: str, topic: str, batch: bytes, total_bytes: int) -> int:
    """Send the same batch until *total_bytes* are acknowledged. Raise RuntimeError on any error code."""
    count = max(1, total_bytes // len(batch))
    send_produce_frames(address, topic, repeat(produce_frame(topic, batch), count))
    return count * len(batch)


def produce_all(address: str, topic: str, batches: Iterable[bytes]) -> None:
    """Send *batches* in order. Raise RuntimeError on any error code."""
    send_produce_frames(address, topic, (produce_frame(topic, batch) for batch in batches))


def find_produce_error(topic: str) -> int:
    """Return the position of the error code in the response to a `produce_frame`, after its length prefix."""
    return 4 + 1 + 1 + len(compact(topic)) + 1 + 4


def check_produced(topic: str, response: memoryview) -> None:
    """Raise RuntimeError if the first partition of a Produce response has an error code."""
    error_at = find_produce_error(topic)
    has_long_count = response[error_at - 5] >= 0x80  # the number of partitions takes two bytes
    if error := struct.unpack_from(">h", response, error_at + has_long_count)[0]:
        raise RuntimeError(f"produce failed with error {error}")


def send_produce_frames(address: str, topic: str, frames: Iterator[bytes], max_in_flight: int = _IN_FLIGHT) -> None:
    """Send results of `produce_frame`, several at a time. Raise RuntimeError on any error code."""
    in_flight = 0
    with connect(address) as sock:
        while True:
            while in_flight < max_in_flight and (frame := next(frames, None)) is not None:
                sock.sendall(frame)
                in_flight += 1
            if not in_flight:
                return
            check_produced(topic, receive_frame(sock))
            in_flight -= 1


def wait_served(address: str, topic: str) -> None:
    """Wait until a new topic can be fetched. It may briefly return NOT_LEADER_OR_FOLLOWER."""
    pause = threading.Event()
    with closing(Fetcher(address, topic, 4096, wait_ms=0)) as fetcher:
        for _ in range(100):
            try:
                fetcher.fetch(0)
            except RuntimeError:
                pause.wait(0.1)
            else:
                return
    raise RuntimeError(f"{topic} is not served")


def next_offset(buffer: memoryview, at: int, stop: int, offset: int) -> int:
    """Return the offset after the last complete batch in [at, stop), or *offset*. The server idles meanwhile."""
    while at + HEADER_BYTES <= stop:
        base, length, delta = _BATCH.unpack_from(buffer, at)
        at += length + LENGTH_END
        if at <= stop:
            offset = base + delta + 1
    return offset


class Fetcher:
    """Sends one fetch at a time, for one partition, and receives the responses into one buffer."""

    def __init__(self, address: str, topic: str, max_bytes: int, wait_ms: int = 500) -> None:
        mark = 0x7E7E7E7E7E7E7E7E
        self._frame = bytearray(fetch_frame(topic, mark, max_bytes, wait_ms))
        self._position_at = self._frame.index(_POSITION.pack(0, -1, mark))
        self._sock = connect(address)
        self._buffer = memoryview(bytearray(max_bytes + (4 << 20)))
        self._records_at = 4 + 1 + 4 + 2 + 4 + 1 + len(compact(topic)) + 1

    def fetch(self, offset: int, partition: int = 0) -> tuple[int, int]:
        """Send one Fetch and return (record bytes, next offset), or (0, offset) for an empty response."""
        _POSITION.pack_into(self._frame, self._position_at, partition, -1, offset)
        self._sock.sendall(self._frame)
        _receive(self._sock, self._buffer[:4])
        size = int.from_bytes(self._buffer[:4], "big")
        _receive(self._sock, self._buffer[:size])
        at = self._records_at
        if error := struct.unpack_from(">h", self._buffer, at + 4)[0]:
            raise RuntimeError(f"fetch at offset {offset} failed with error {error}")
        at += 4 + 2 + 8 + 8 + 8
        aborted = max(0, self._buffer[at] - 1)
        at += 1 + aborted * 17 + 4
        length, at = read_uvarint(self._buffer, at)
        return length - 1 if length else 0, next_offset(self._buffer, at, at + max(0, length - 1), offset)

    def read(self, start: int, total_bytes: int) -> int:
        """Read at least *total_bytes* from offset *start* and return the count. Empty responses are retried."""
        received, offset, empty = 0, start, 0
        while received < total_bytes:
            length, offset = self.fetch(offset)
            empty = 0 if length else empty + 1
            if empty > _MAX_EMPTY_RESPONSES:
                raise RuntimeError(f"no data at offset {offset}")
            received += length
        return received

    def close(self) -> None:
        self._sock.close()
