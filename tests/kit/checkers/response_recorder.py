"""Records a broker's ListOffsets and Fetch responses, so that another broker can be compared with them.

The requests are derived from the data: batch boundaries, each kind of timestamp, and limits around a batch's size.
"""

import hashlib
import json
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from kit.checkers.kafka_responses import Fetched, KafkaConnection
from tierd.storage.format.batch_header import BatchHeader, parse_header
from tierd.storage.format.indexes import parse_txn_index

ALL = 50 * 1024 * 1024
SPECIAL_TIMES = (-1, -2, -3, -4, -5, 0, 2**62)
_PIECES = 14
"""The approximate number of positions sampled in each log."""


def record(address: str, topics: Iterable[str], data: Path, into: Path) -> Path:
    """Query partition 0 of each topic, and write the responses to *into* in the format of `final.answers.jsonl`.

    The aborted transactions are also recorded, from the broker's data directory *data*.
    """
    with KafkaConnection(address) as connection, into.open("w") as out:
        for topic in topics:
            headers = _headers(connection, topic)
            ever = {"api": "AbortedTransactions", "aborted": _aborted(data, topic)}
            for row in (ever, *_times(connection, topic, headers), *_fetches(connection, topic, headers)):
                out.write(json.dumps({"topic": topic, **row}) + "\n")
    return into


def _headers(connection: KafkaConnection, topic: str) -> list[BatchHeader]:
    """Return the headers of all batches that the broker serves."""
    offset, found = connection.list_offsets(topic, -2).offset, []
    while batches := _batches(connection.fetch(topic, offset, ALL).records):
        found += batches
        offset = batches[-1].next_offset
    return found


def _aborted(data: Path, topic: str) -> list[tuple[int, int]]:
    files = sorted((data / f"{topic}-0").glob("*.txnindex"))
    entries = [entry for file in files for entry in parse_txn_index(file.read_bytes(), str(file))]
    return [(entry.producer_id, entry.first_offset) for entry in entries]


def _batches(records: bytes) -> list[BatchHeader]:
    """Return the headers of the complete batches."""
    at, found = 0, []
    while at + 61 <= len(records):
        header = parse_header(records, at)
        if at + header.size_bytes > len(records):
            break
        found.append(header)
        at += header.size_bytes
    return found


def _some(headers: list[BatchHeader]) -> list[BatchHeader]:
    """Return a sample that includes the first and the last batch."""
    step = max(1, len(headers) // _PIECES)
    return [*headers[::step], *headers[-2:]]


def _times(connection: KafkaConnection, topic: str, headers: list[BatchHeader]) -> Iterator[dict[str, Any]]:
    times = {time for header in _some(headers) for time in (header.max_timestamp_ms, header.max_timestamp_ms + 1)}
    for timestamp in (*SPECIAL_TIMES, *sorted(times)):
        for isolation in (0, 1):
            got = connection.list_offsets(topic, timestamp, isolation)
            yield {
                "api": "ListOffsets",
                "timestamp": timestamp,
                "isolation": isolation,
                "error": got.error,
                "offset": got.offset,
                "ts": got.timestamp_ms,
                "leader_epoch": got.leader_epoch,
            }


def _fetches(connection: KafkaConnection, topic: str, headers: list[BatchHeader]) -> Iterator[dict[str, Any]]:
    end = connection.list_offsets(topic, -1).offset
    edges = {offset for header in _some(headers) for offset in (header.base_offset, header.last_offset)}
    for offset in sorted({-1, 0, *edges, end, end + 1}):
        for limit, max_bytes in ((1, ALL), (2500, ALL), (ALL, 6000), (ALL, ALL)):
            for isolation in (0, 1):
                asked = {"fetch_offset": offset, "partition_max_bytes": limit, "max_bytes": max_bytes}
                got = connection.fetch(topic, offset, limit, isolation, max_bytes)
                yield {"api": "Fetch", **asked, "isolation": isolation, **_fetch_fields(got)}


def _fetch_fields(got: Fetched) -> dict[str, Any]:
    batches = _batches(got.records)
    complete_bytes = sum(header.size_bytes for header in batches)
    return {
        "error": got.error,
        "high_watermark": got.high_watermark,
        "last_stable_offset": got.last_stable,
        "log_start_offset": got.log_start,
        "aborted": got.aborted,
        "bytes": len(got.records),
        "whole_bytes": complete_bytes,
        "whole_sha256": hashlib.sha256(got.records[:complete_bytes]).hexdigest(),
        "batches": [(header.base_offset, header.size_bytes) for header in batches],
    }
