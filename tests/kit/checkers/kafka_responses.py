"""Compares a broker's ListOffsets and Fetch responses with those of a real Kafka (tests/golden/PROVENANCE.md).

    report = check("127.0.0.1:9092", golden("kafka") / "final.answers.jsonl")
    assert report.matched == report.total, report

It also runs from tests/ with `python -m` and the arguments `HOST:PORT [--evicted]`. These differences are allowed:

- A Fetch may end at a batch boundary where Kafka truncates the last batch, and may continue into later segments
  within the byte limits.
- The list of aborted transactions must include all that start at or before the last batch returned, and none that
  was never aborted. How far it extends beyond the data depends on the index density, in Kafka too.
- A timestamp lookup may find a record that Kafka misses because compaction emptied the first segment.
- The leader epoch of the log end (-1) and the latest tiered offset (-5) depend on the broker. So does the earliest
  local offset (-4) once segments have been evicted.
"""

import argparse
import hashlib
import json
import socket
import time
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from datetime import timedelta
from io import BytesIO
from pathlib import Path
from typing import Any

from kio.index import load_response_schema
from kio.schema.fetch.v12 import request as fetch_v12
from kio.schema.list_offsets.v8 import request as list_offsets_v8
from kio.schema.list_offsets.v9 import request as list_offsets_v9
from kio.schema.types import BrokerId, TopicName
from kio.serial import entity_reader, entity_writer
from kio.static.primitive import i8, i32, i32Timedelta, i64

from kit.golden import golden

LATEST, EARLIEST_LOCAL, LATEST_TIERED = -1, -4, -5
_RETRY_TIMEOUT_S = 30.0


@dataclass(frozen=True, slots=True)
class Offsets:
    """A raw ListOffsets response; -1 means none."""

    error: int
    offset: int
    timestamp_ms: int
    leader_epoch: int


@dataclass(frozen=True, slots=True)
class Fetched:
    """A raw Fetch response; -1 means none."""

    error: int
    high_watermark: int
    last_stable: int
    log_start: int
    aborted: tuple[tuple[int, int], ...] | None
    """(producer id, first offset) of each aborted transaction."""
    records: bytes

    @property
    def last_base(self) -> int:
        """The base offset of the last complete batch, or -1."""
        at, base = 0, -1
        while at + 12 <= len(self.records):
            size = 12 + int.from_bytes(self.records[at + 8 : at + 12], "big")
            if at + size > len(self.records):
                break
            base = int.from_bytes(self.records[at : at + 8], "big")
            at += size
        return base


class KafkaConnection:
    """A blocking Kafka protocol connection. Requests are for partition 0 by default."""

    def __init__(self, address: str, timeout_s: float = 30) -> None:
        host, port = address.rsplit(":", 1)
        self._socket = socket.create_connection((host, int(port)), timeout_s)
        self._stream = self._socket.makefile("rb")
        self._correlation_id = 0

    def __enter__(self) -> KafkaConnection:
        return self

    def __exit__(self, *_: object) -> None:
        self._stream.close()
        self._socket.close()

    def list_offsets(self, topic: str, timestamp: int, isolation: int = 0, partition: int = 0) -> Offsets:
        """*timestamp* may be one of the special values -1 to -5."""
        api = list_offsets_v9 if timestamp == LATEST_TIERED else list_offsets_v8
        part = api.ListOffsetsPartition(partition_index=i32(partition), timestamp=i64(timestamp))
        request = api.ListOffsetsRequest(
            replica_id=BrokerId(-1),
            isolation_level=i8(isolation),
            topics=(api.ListOffsetsTopic(name=TopicName(topic), partitions=(part,)),),
        )
        got = self.call(request).topics[0].partitions[0]
        return Offsets(int(got.error_code), got.offset, got.timestamp, got.leader_epoch)

    def fetch(
        self, topic: str, offset: int, partition_max_bytes: int, isolation: int = 0, max_bytes: int = 52428800
    ) -> Fetched:
        part = fetch_v12.FetchPartition(
            partition=i32(0), fetch_offset=i64(offset), partition_max_bytes=i32(partition_max_bytes)
        )
        request = fetch_v12.FetchRequest(
            max_wait=i32Timedelta.parse(timedelta(0)),
            min_bytes=i32(1),
            max_bytes=i32(max_bytes),
            isolation_level=i8(isolation),
            session_epoch=i32(-1),
            topics=(fetch_v12.FetchTopic(topic=TopicName(topic), partitions=(part,)),),
            forgotten_topics_data=(),
        )
        got = self.call(request).responses[0].partitions[0]
        aborted = got.aborted_transactions
        return Fetched(
            error=int(got.error_code),
            high_watermark=got.high_watermark,
            last_stable=got.last_stable_offset,
            log_start=got.log_start_offset,
            aborted=None if aborted is None else tuple((txn.producer_id, txn.first_offset) for txn in aborted),
            records=bytes(got.records or b""),
        )

    def call(self, request: Any) -> Any:
        """Send any kio request and return the response. Raises OSError."""
        kind = type(request)
        self._correlation_id += 1
        header = kind.__header_schema__(
            request_api_key=kind.__api_key__,
            request_api_version=kind.__version__,
            correlation_id=i32(self._correlation_id),
            client_id="answers",
        )
        body = BytesIO()
        entity_writer(type(header))(body, header)
        entity_writer(kind)(body, request)
        frame = body.getvalue()
        self._socket.sendall(len(frame).to_bytes(4, "big") + frame)
        reply = self._read(int.from_bytes(self._read(4), "big"))
        response = load_response_schema(kind.__api_key__, kind.__version__)
        got_header, size = entity_reader(response.__header_schema__)(reply, 0)
        assert got_header.correlation_id == self._correlation_id
        answer, _ = entity_reader(response)(reply, size)
        return answer

    def _read(self, size: int) -> bytes:
        found = self._stream.read(size)
        if len(found) < size:
            raise ConnectionError("the broker closed the connection")
        return found


@dataclass(frozen=True, slots=True)
class Difference:
    request: Mapping[str, Any]
    why: str

    def __str__(self) -> str:
        asked = ("api", "topic", "timestamp", "fetch_offset", "partition_max_bytes", "max_bytes", "isolation")
        return f"{ {key: self.request[key] for key in asked if key in self.request} }: {self.why}"


@dataclass(slots=True)
class Report:
    by_topic: dict[str, tuple[int, int]] = field(default_factory=dict)
    """For each topic, the number of matching responses and the number of requests."""
    differences: list[Difference] = field(default_factory=list)
    retries: int = 0
    """With *evicted*: the fetches that were repeated because the remote read was not ready yet."""

    @property
    def total(self) -> int:
        return sum(total for _, total in self.by_topic.values())

    @property
    def matched(self) -> int:
        return sum(matched for matched, _ in self.by_topic.values())

    def __str__(self) -> str:
        topics = [f"{topic:20} {matched} of {total}" for topic, (matched, total) in sorted(self.by_topic.items())]
        shown = [str(difference) for difference in self.differences[:20]]
        return "\n".join([*topics, *shown, f"matched {self.matched} of {self.total}, {self.retries} repeated"])


def check(address: str, recording: Path, *, evicted: bool = False, topics: Collection[str] | None = None) -> Report:
    """Replay the requests of *recording*, optionally only for *topics*, and compare the responses. Raises OSError.

    *evicted* means that closed segments are only in the bucket. An empty fetch is then repeated for up to 30 s, as a
    client would do.
    """
    rows = [json.loads(line) for line in recording.read_text().splitlines()]
    ever_aborted: dict[str, set[tuple[int, int]]] = defaultdict(set)
    for row in rows:
        ever_aborted[row["topic"]].update(map(tuple, row.get("aborted") or []))
    report, tally = Report(), Counter[tuple[str, bool]]()
    with KafkaConnection(address) as connection:
        for row in rows:
            if row["api"] == "AbortedTransactions" or (topics is not None and row["topic"] not in topics):
                continue
            if row["api"] == "ListOffsets":
                why = _compare_offsets(connection, row, evicted)
            else:
                got, retries = _fetch(connection, row, retry=evicted)
                report.retries += retries
                why = _compare_fetch(row, got) or _compare_aborted(row, got, ever_aborted[row["topic"]])
            if why is not None:
                report.differences.append(Difference(row, why))
            tally[row["topic"], why is None] += 1
    for topic in {topic for topic, _ in tally}:
        report.by_topic[topic] = (tally[topic, True], tally[topic, True] + tally[topic, False])
    return report


def _compare_offsets(connection: KafkaConnection, row: Mapping[str, Any], evicted: bool) -> str | None:
    timestamp, isolation = row["timestamp"], row["isolation"]
    if timestamp == LATEST_TIERED or (timestamp == EARLIEST_LOCAL and evicted):
        return None
    got = connection.list_offsets(row["topic"], timestamp, isolation)
    found_more = timestamp >= 0 and row["offset"] == -1 and got.error == 0 and got.timestamp_ms >= timestamp
    if found_more and got.offset < connection.list_offsets(row["topic"], LATEST, isolation).offset:
        return None
    pairs = [("error", got.error), ("offset", got.offset), ("ts", got.timestamp_ms)]
    if timestamp != LATEST:
        pairs.append(("leader_epoch", got.leader_epoch))
    return _unequal(row, pairs)


def _fetch(connection: KafkaConnection, row: Mapping[str, Any], retry: bool) -> tuple[Fetched, int]:
    deadline, retries = time.monotonic() + _RETRY_TIMEOUT_S, 0
    while True:
        got = connection.fetch(
            row["topic"], row["fetch_offset"], row["partition_max_bytes"], row["isolation"], row["max_bytes"]
        )
        waiting = row["bytes"] and not got.records and not got.error
        if not (retry and waiting) or time.monotonic() > deadline:
            return got, retries
        retries += 1


def _compare_fetch(row: Mapping[str, Any], got: Fetched) -> str | None:
    wrong = _unequal(
        row,
        [
            ("error", got.error),
            ("high_watermark", got.high_watermark),
            ("last_stable_offset", got.last_stable),
            ("log_start_offset", got.log_start),
        ],
    )
    if wrong or row["bytes"] == 0:
        return wrong or _unequal(row, [("bytes", len(got.records))])
    first_batch_bytes = row["batches"][0][1] if row["batches"] else row["bytes"]
    max_bytes = max(min(row["partition_max_bytes"], row["max_bytes"]), first_batch_bytes)
    complete_bytes = row["whole_bytes"]
    if len(got.records) > max_bytes:
        return f"{len(got.records)} bytes, the limits allow {max_bytes}"
    if len(got.records) < complete_bytes:
        return f"{len(got.records)} bytes, Kafka gives {complete_bytes} in whole batches"
    if hashlib.sha256(got.records[:complete_bytes]).hexdigest() != row["whole_sha256"]:
        return f"other bytes than the {complete_bytes} of Kafka's whole batches"
    return None


def _compare_aborted(row: Mapping[str, Any], got: Fetched, ever_aborted: set[tuple[int, int]]) -> str | None:
    want = row["aborted"]
    if want is None or got.aborted is None:
        return None if want is got.aborted else f"aborted: {want} wanted, got {got.aborted}"
    have = set(got.aborted)
    missing = [txn for txn in want if txn[1] <= got.last_base and tuple(txn) not in have]
    unexpected = sorted(have - ever_aborted)
    return f"aborted: {missing} missing, {unexpected} never aborted" if missing or unexpected else None


def _unequal(row: Mapping[str, Any], pairs: list[tuple[str, int]]) -> str | None:
    wrong = [f"{key}: {row[key]} wanted, got {value}" for key, value in pairs if row[key] != value]
    return "; ".join(wrong) or None


def main() -> int:
    parser = argparse.ArgumentParser(description="Compare a broker's responses with the recorded responses of Kafka.")
    parser.add_argument("address", metavar="HOST:PORT")
    parser.add_argument("--evicted", action="store_true", help="closed segments are only in the bucket")
    options = parser.parse_args()
    report = check(options.address, golden("kafka") / "final.answers.jsonl", evicted=options.evicted)
    print(report)
    return int(report.matched != report.total)


if __name__ == "__main__":
    raise SystemExit(main())
