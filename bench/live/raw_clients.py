"""Clients that send prebuilt frames, so that their own cost and batching do not hide the broker's."""

import random
import socket
import struct
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import count, cycle, islice, takewhile
from statistics import fmean
from typing import NamedTuple

from bench import raw_client
from bench.archive.topics import check_equal
from bench.live.background import IsStopped
from bench.measure import cpu_seconds, sleep_until
from bench.raw_client import compact, uvarint
from bench.reading.topic import make_value
from bench.replay.baseline import encode_frame
from bench.traffic.orders import Orders
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.records import Record

PROBE_INTERVAL_S = 0.015
_SMALL_VALUE_BYTES = 200
_DISTINCT_RECORDS = 20_000
"""They have more bytes than the compression of the WAL sees at once."""
_PARK_S = 0.002
"""The time in which the broker begins to wait with a Fetch request."""
_FETCH_WAIT_MS = 500
_FETCH_BYTES = 1 << 20
_SESSION_ID = struct.Struct(">4xx4xhi")  # after the correlation id, tagged fields and throttle time: error, session id
_FETCHED_ROW = struct.Struct(">ih24x1x4x")  # partition and error, up to the length of the records


class Delay(NamedTuple):
    start_s: float
    """Of the monotonic clock."""
    duration_ms: float


def probe(is_stopped: IsStopped, address: str, topic: str) -> list[Delay]:
    """Produce a record at every interval, and measure the time until a waiting fetch has returned it."""
    delays = []
    frame = raw_client.produce_frame(topic, _encode_plain_batch(1))
    with raw_client.connect(address) as producer, closing(raw_client.Fetcher(address, topic, 4096)) as fetcher:
        for offset in takewhile(lambda _: not is_stopped(), count()):
            start_s = time.monotonic()
            producer.sendall(frame)
            fetcher.read(offset, 1)
            delays.append(Delay(start_s, 1000 * (time.monotonic() - start_s)))
            raw_client.check_produced(topic, raw_client.receive_frame(producer))
            sleep_until(start_s + PROBE_INTERVAL_S)
    return delays


def produce_in_turns(
    address: str, topic: str, partitions: int, request_batches: int, batches_per_s: int, duration_s: float
) -> list[float]:
    """Send one idempotent record to each partition in turn, and return the milliseconds of each request.

    They count from when the request was due, so a pause of the broker delays all requests that it overlaps.
    """
    requests = round(duration_s * batches_per_s / request_batches)
    batches = _encode_idempotent_batches(1 + requests * request_batches // partitions)
    positions = (range(number * request_batches, (number + 1) * request_batches) for number in range(requests))
    frames = [encode_frame(topic, {at % partitions: batches[at // partitions] for at in row}) for row in positions]
    with raw_client.connect(address) as sock, ThreadPoolExecutor(1) as thread:
        start_s = time.monotonic()
        due_s = [start_s + number * request_batches / batches_per_s for number in range(requests)]
        sending = thread.submit(_send_when_due, sock, frames, due_s)
        latencies_ms = []
        for time_s in due_s:
            raw_client.check_produced(topic, raw_client.receive_frame(sock))
            latencies_ms.append(1000 * (time.monotonic() - time_s))
        sending.result()
    return latencies_ms


def _send_when_due(sock: socket.socket, frames: Sequence[bytes], due_s: Sequence[float]) -> None:
    for frame, time_s in zip(frames, due_s, strict=True):
        sleep_until(time_s)
        sock.sendall(frame)


def fill_each_partition(address: str, topic: str, partitions: int) -> None:
    """Append a record to every partition, so that a measurement does not include opening the files."""
    batch = _encode_plain_batch(1)
    rows = (range(first, min(first + 100, partitions)) for first in range(0, partitions, 100))
    raw_client.send_produce_frames(address, topic, (encode_frame(topic, dict.fromkeys(row, batch)) for row in rows))


def saturate(is_stopped: IsStopped, address: str, topic: str, batch_records: int) -> float:
    """Produce as fast as the broker responds, and return the rate in MB/s."""
    batches = [_encode_plain_batch(batch_records, seed) for seed in range(_DISTINCT_RECORDS // batch_records)]
    frames = [raw_client.produce_frame(topic, batch) for batch in batches]
    start_s, rounds = time.monotonic(), 0

    def iter_frames() -> Iterator[bytes]:
        nonlocal rounds
        while not is_stopped():
            yield from frames
            rounds += 1

    raw_client.send_produce_frames(address, topic, iter_frames(), max_in_flight=64)
    return rounds * sum(map(len, batches)) / 1e6 / (time.monotonic() - start_s)


def produce_batches(address: str, topic: str, batch_bytes: int, batches: int) -> float:
    """Produce batches of about *batch_bytes* with five requests in flight, and return the rate in MB/s."""
    records = 1_000 * batch_bytes // len(_encode_plain_batch(1_000))
    distinct = [_encode_plain_batch(records, seed) for seed in range(_DISTINCT_RECORDS // records)]
    frames = [raw_client.produce_frame(topic, batch) for batch in distinct]
    start_s = time.monotonic()
    raw_client.send_produce_frames(address, topic, islice(cycle(frames), batches))
    return batches * fmean(map(len, distinct)) / 1e6 / (time.monotonic() - start_s)


def cycle_session(address: str, pid: int, topic: str, partitions: int, changed: int, cycles: int) -> float:
    """Return the CPU microseconds of process *pid* per cycle.

    In a cycle, one Produce request adds a record to *changed* random partitions, and a waiting fetch session gets them.
    """
    rng, ends = random.Random(1), [0] * partitions
    choices = [rng.sample(range(partitions), changed) for _ in range(cycles)]
    batches = _encode_idempotent_batches(cycles)
    with raw_client.connect(address) as producer, raw_client.connect(address) as consumer:
        session = _FetchSession(consumer, topic, partitions)
        before_s = cpu_seconds(pid)
        for chosen in choices:
            session.send_request()
            time.sleep(_PARK_S)
            producer.sendall(encode_frame(topic, {partition: batches[ends[partition]] for partition in chosen}))
            raw_client.check_produced(topic, raw_client.receive_frame(producer))
            received = session.receive_records()
            while len(received) < changed:
                session.send_request()
                received += session.receive_records()
            check_equal("fetched partitions that were not changed", len(set(received) - set(chosen)), 0)
            for partition in chosen:
                ends[partition] += 1
        return 1e6 * (cpu_seconds(pid) - before_s) / cycles


class _FetchSession:
    """A Fetch v12 session on all partitions of an empty topic, each of which gets one record at a time."""

    def __init__(self, sock: socket.socket, topic: str, partitions: int) -> None:
        self._sock = sock
        self._topic = topic
        self._offsets = dict.fromkeys(range(partitions), 0)
        self._advanced = self._offsets.copy()
        self._id = self._epoch = 0
        self.send_request()
        self.receive_records()
        if not self._id:
            raise RuntimeError("the broker has created no fetch session")

    def send_request(self) -> None:
        self._sock.sendall(_encode_fetch(self._topic, self._advanced, self._id, self._epoch))
        self._advanced = {}
        self._epoch += 1

    def receive_records(self) -> list[int]:
        """Return the partitions that have a record in the response."""
        response = raw_client.receive_frame(self._sock)
        error, self._id = _SESSION_ID.unpack_from(response)
        check_equal("error code of the fetch", error, 0)
        topics, at = raw_client.read_uvarint(response, _SESSION_ID.size)
        for _ in range(topics - 1):
            rows, at = raw_client.read_uvarint(response, at + len(compact(self._topic)))
            for _ in range(rows - 1):
                partition, error = _FETCHED_ROW.unpack_from(response, at)
                check_equal(f"error code of partition {partition}", error, 0)
                length, at = raw_client.read_uvarint(response, at + _FETCHED_ROW.size)
                if length > 1:
                    self._offsets[partition] += 1
                    self._advanced[partition] = self._offsets[partition]
                at += max(length - 1, 0) + 1
            at += 1
        return list(self._advanced)


def _encode_fetch(topic: str, offsets: Mapping[int, int], session_id: int, epoch: int) -> bytes:
    rows = [struct.pack(">iiqiqix", partition, -1, at, -1, -1, _FETCH_BYTES) for partition, at in offsets.items()]
    topics = uvarint(2) + compact(topic) + uvarint(len(rows) + 1) + b"".join(rows) + b"\0" if rows else uvarint(1)
    limits = struct.pack(">iiiibii", -1, _FETCH_WAIT_MS, 1, 50 * _FETCH_BYTES, 0, session_id, epoch)
    return raw_client.frame(raw_client.FETCH, 12, limits + topics + uvarint(1) + compact("") + b"\0")


def _encode_idempotent_batches(batches: int) -> list[bytes]:
    """Return the batches of one partition, by sequence number."""
    return list(Orders(1, batches, (1,), value_bytes=_SMALL_VALUE_BYTES).batches.values())


def _encode_plain_batch(records: int, seed: int = 0) -> bytes:
    rng, now_ms = random.Random(seed), time.time_ns() // 10**6
    return bytes(encode_batch([Record(at, now_ms, None, make_value(rng, _SMALL_VALUE_BYTES)) for at in range(records)]))
