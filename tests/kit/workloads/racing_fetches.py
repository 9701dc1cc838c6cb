"""A producer and erratic consumers on raw sockets, which compare every fetched batch with a ledger.

The batches at one offset have the same size in every partition, and different content. A read from the wrong file
therefore returns valid batches, which only the ledger exposes.
"""

import hashlib
import random
import socket
import struct
import time
from collections import Counter
from io import BytesIO

from crc32c import crc32c

from tierd.protocol.codes import ErrorCode

_PRODUCE, _FETCH = 0, 1
_PREFIX = struct.Struct(">qiibI")  # base offset, length, leader epoch, magic, CRC
_LENGTH_END = 12
_TIMEOUT_S = 120
_PRODUCE_INTERVAL_S = 0.02
_RECENT_BATCHES = 40
_HOT_KEYS = 4
_EXPECTED_ERRORS = (ErrorCode.OFFSET_OUT_OF_RANGE, ErrorCode.KAFKA_STORAGE_ERROR)
"""After total retention, and while the tierer restarts."""


class WrongBatch(AssertionError): ...


class Ledger:
    """A digest of each batch, by partition and offset. Each batch has one record, so compaction does not change it."""

    def __init__(self, partitions, compacted_topic):
        self.digests = {partition: [] for partition in partitions}
        self._compacted_topic = compacted_topic

    def next_batch(self, partition):
        digests = self.digests[partition]
        offset = len(digests)
        key = b"%012d" % (offset if offset % 2 else offset % (2 * _HOT_KEYS))
        value = hashlib.shake_128(f"{partition} {offset}".encode()).digest(3000 + offset * 2741 % 6000)
        record = b"\0\0\0" + _sized(key) + _sized(value) + b"\0"
        now_ms = time.time_ns() // 10**6
        body = struct.pack(">hiqqqhii", 0, 0, now_ms, now_ms, -1, -1, -1, 1) + _sized(record)
        digests.append(hashlib.sha256(body).digest())
        return _PREFIX.pack(0, len(body) + 9, -1, 2, crc32c(body)) + body

    def check(self, partition, offset, records):
        """Return the next offset and the number of batches in the *records* of a fetch at *offset*."""
        position = count = 0
        digests, may_skip = self.digests[partition], partition[0] == self._compacted_topic
        while position < len(records):
            where = f"batch {count} of {partition}, expected at offset {offset}"
            if position + _PREFIX.size > len(records):
                raise WrongBatch(f"{where}: its header is incomplete")
            base, length, _, _, crc = _PREFIX.unpack_from(records, position)
            body = records[position + _PREFIX.size : position + _LENGTH_END + length]
            if not body or crc32c(body) != crc:
                raise WrongBatch(f"{where}: wrong CRC")
            # Compaction removes only the even offsets, which have the hot keys.
            if base != offset and not (may_skip and offset % 2 == 0 and base == offset + 1):
                raise WrongBatch(f"{where}: it has offset {base}")
            if base >= len(digests) or hashlib.sha256(body).digest() != digests[base]:
                raise WrongBatch(f"{where}: it is valid, but not the one that was produced")
            position, offset, count = position + _LENGTH_END + length, base + 1, count + 1
        return offset, count


def _sized(data):
    """Prefix a length as a zigzag varint."""
    prefix, number = bytearray(), 2 * len(data)
    while number > 0x7F:
        prefix.append(number & 0x7F | 0x80)
        number >>= 7
    return bytes([*prefix, number]) + data


def _encode_partitions(rows):
    """Encode a topic array from the data of each partition. A topic is repeated for each of its partitions."""
    return struct.pack(">i", len(rows)) + b"".join(
        struct.pack(">h", len(topic)) + topic.encode() + struct.pack(">ii", 1, number) + data
        for (topic, number), data in rows.items()
    )


class _Response(BytesIO):
    def take(self, layout):
        return struct.unpack(f">{layout}", self.read(struct.calcsize(f">{layout}")))

    def partitions(self):
        """Yield each partition, after which the caller reads its fields."""
        for _ in range(self.take("i")[0]):
            topic = self.read(self.take("h")[0]).decode()
            for _ in range(self.take("i")[0]):
                yield topic, self.take("i")[0]


def _connect(address, tls=None, *, is_narrow=False):
    """With *is_narrow*, both socket buffers are small, so that responses stay in the broker's queue."""
    host, _, port = address.rpartition(":")
    sock = socket.socket()
    try:
        sock.settimeout(_TIMEOUT_S)
        if is_narrow:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 8192)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 536)
        sock.connect((host, int(port)))
        return sock if tls is None else tls.wrap_socket(sock, server_hostname=host)
    except BaseException:
        sock.close()
        raise


def _send(sock, api, version, body):
    sock.sendall(struct.pack(">ihhih", 10 + len(body), api, version, 0, -1) + body)


def _receive(sock, size_bytes):
    data = bytearray()
    while len(data) < size_bytes:
        if not (piece := sock.recv(min(size_bytes - len(data), 1 << 18))):
            raise ConnectionResetError("the broker closed the connection")
        data += piece
    return bytes(data)


def _receive_size(sock):
    return int.from_bytes(_receive(sock, 4))


def produce(address, ledger, stop, has_space):
    """Append batches to each partition for which *has_space* returns True, until *stop* is set."""
    counts = Counter()
    with _connect(address) as sock:
        while not stop.wait(_PRODUCE_INTERVAL_S):
            batches = {partition: ledger.next_batch(partition) for partition in filter(has_space, ledger.digests)}
            rows = {partition: struct.pack(">i", len(batch)) + batch for partition, batch in batches.items()}
            _send(sock, _PRODUCE, 3, struct.pack(">hhi", -1, 1, 1000 * _TIMEOUT_S) + _encode_partitions(rows))
            response = _Response(_receive(sock, _receive_size(sock))[4:])
            for partition in response.partitions():
                error, offset, _ = response.take("hqq")
                assert (error, offset) == (0, len(ledger.digests[partition]) - 1), (partition, error, offset)
            counts["batches produced"] += len(batches)
    return counts


class ErraticConsumer:
    """Reads a few partitions from random offsets, then reconnects. It stalls or disconnects within some responses."""

    def __init__(self, address, tls, ledger, stop, seed, *, is_slow):
        self._address, self._tls, self._ledger, self._stop, self._is_slow = address, tls, ledger, stop, is_slow
        self._rng = random.Random(seed)
        self._counts = Counter()

    def run(self):
        """Return the counts once *stop* is set. Raises WrongBatch."""
        while not self._stop.is_set():
            with _connect(self._address, self._tls, is_narrow=self._is_slow) as sock:
                try:
                    self._consume(sock)
                except ConnectionError as error:
                    detail = f"{error!r}, TLS: {self._tls is not None}, slow: {self._is_slow}"
                    self._counts[f"closed by the broker: {detail}"] += 1
        return self._counts

    def _consume(self, sock):
        rng = self._rng
        partitions = rng.sample(list(self._ledger.digests), rng.choice([1, 1, 2, 4]))
        offsets = {partition: self._choose_offset(partition) for partition in partitions}
        max_bytes = rng.choice([200_000, 1_000_000] if self._is_slow else [1, 12_000, 70_000, 300_000])
        head = struct.pack(">iiiib", -1, rng.choice([0, 20, 200]), 1, 4 * max_bytes, rng.randrange(2))
        for _ in range(rng.randint(1, 2 if self._is_slow else 12)):
            rows = {partition: struct.pack(">qi", offset, max_bytes) for partition, offset in offsets.items()}
            _send(sock, _FETCH, 4, head + _encode_partitions(rows))
            if rng.random() < 0.03:
                return  # during the read
            size_bytes = _receive_size(sock)
            first = _receive(sock, rng.randrange(min(size_bytes, 30_000)))
            if self._is_slow and size_bytes > 50_000:
                self._stop.wait(rng.uniform(0, 1.5))
            if rng.random() < (0.25 if self._is_slow else 0.03):
                return  # within the response
            self._check(_Response((first + _receive(sock, size_bytes - len(first)))[8:]), offsets)

    def _choose_offset(self, partition):
        """Recent offsets are local, and are about to be compacted or evicted."""
        end = len(self._ledger.digests[partition])
        window = _RECENT_BATCHES * self._rng.choice([1, 2, 3, 3])
        return self._rng.randint(max(0, end - window), max(0, end - 2))

    def _check(self, response, offsets):
        for partition in response.partitions():
            error, _, _, aborted = response.take("hqqi")
            assert aborted <= 0
            assert not error or error in _EXPECTED_ERRORS, (partition, ErrorCode(error))
            records = response.read(max(0, response.take("i")[0]))
            offsets[partition], batches = self._ledger.check(partition, offsets[partition], records)
            self._counts["batches checked" if self._tls is None else "batches checked over TLS"] += batches
            self._counts[ErrorCode(error).name if error else "partition responses"] += 1
