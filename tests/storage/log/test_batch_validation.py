"""Replays 62 recorded Produce requests, except those decided outside storage."""

import json
import struct
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from crc32c import crc32c

from kit.builders.logs import DataDirectory
from kit.golden import golden
from tierd.base.ids import TopicPartition, Uuid
from tierd.config.topic_settings import DAY_MS, TopicSettings
from tierd.storage.errors import (
    AppendRefused,
    BatchTooLarge,
    CorruptBatch,
    InvalidRecord,
    InvalidTimestamp,
    OutOfOrderSequence,
    ProducerFenced,
    TransactionRefused,
)
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.batch_header import check_crc, parse_header
from tierd.storage.format.compression import Codec
from tierd.storage.format.records import Record
from tierd.storage.log.roll import AppendResult

UNTIERED = TopicSettings(remote_storage_enable=False)
TOPICS = {
    "pc": replace(UNTIERED, max_message_bytes=20000),
    "pcl": replace(UNTIERED, message_timestamp_type="LogAppendTime"),
    "pcc": replace(UNTIERED, cleanup_policy=frozenset({"compact"})),
    "pcz": replace(UNTIERED, compression_type="zstd"),
}
CODES: dict[type[AppendRefused], int] = {
    CorruptBatch: 2,
    BatchTooLarge: 10,
    InvalidTimestamp: 32,
    OutOfOrderSequence: 45,
    ProducerFenced: 47,
    TransactionRefused: 53,
}
NOT_THE_ENGINES = {"acks 2", "unknown topic", "unknown partition", "bad topic name", "zstd on v6", "null records"}
SAFER = {"unknown codec 7", "gzip claimed, plain payload", "records garbage"}
"""Kafka responds with UNKNOWN_SERVER_ERROR; tierd reports the cause."""
CUT_SHORT = "<"
"""The recording gives the size of two long requests instead of their bytes."""
NOW_MS = 1796032328414 - 3_600_000
"""The recorder's clock, taken from the text of a response."""


def cases() -> list[dict[str, Any]]:
    lines = (golden("kafka") / "produce-cases.jsonl").read_text().splitlines()
    return [row for row in map(json.loads, lines) if "case" in row]


def code(refused: AppendRefused) -> int:
    return CODES.get(type(refused), 87)


def test_produce_results_match_those_of_kafka(tmp_path: Path) -> None:
    directory = DataDirectory(tmp_path).open()
    logs = {}
    for i, (name, settings) in enumerate(TOPICS.items()):
        logs[name] = directory.create(TopicPartition(name, 0), Uuid(bytes([i] * 16)), settings)
        logs[name].begin(0, 0)
    logs["pc"].roll()
    asked = 0
    for row in cases():
        if row["case"] in NOT_THE_ENGINES or row["records"].startswith(CUT_SHORT):
            continue
        asked += 1
        raw = memoryview(bytearray.fromhex(row["records"]))
        want = 87 if row["case"] in SAFER else row["error"]
        if want == 0:
            check_done(row, logs[row["topic"]].append(raw, now_ms=NOW_MS))
            continue
        with pytest.raises(AppendRefused) as refused:
            logs[row["topic"]].append(raw, now_ms=NOW_MS)
        assert code(refused.value) == want, (row["case"], str(refused.value))
        check_texts(row, refused.value)
    assert asked == 54


@pytest.mark.parametrize(("count", "fits"), [(60, True), (61, False), (2**31 - 1, False)])
def test_record_count_must_fit_an_uncompressed_payload(count: int, fits: bool, tmp_path: Path) -> None:
    """Kafka finds the mismatch by decoding the records. The count and payload size alone reveal it too."""
    log = DataDirectory(tmp_path).open().create(TopicPartition("t", 0), Uuid(bytes(16)), UNTIERED)
    log.begin(0, 0)
    raw = bytearray(encode_batch([Record(i, NOW_MS, None, None) for i in range(60)]))
    struct.pack_into(">i", raw, 23, count - 1)
    struct.pack_into(">i", raw, 57, count)
    struct.pack_into(">I", raw, 17, crc32c(raw[21:]))
    if fits:
        assert log.append(memoryview(raw), now_ms=NOW_MS).next_offset == count
    else:
        with pytest.raises(InvalidRecord):
            log.append(memoryview(raw), now_ms=NOW_MS)


def check_done(row: dict[str, Any], done: AppendResult) -> None:
    assert done.first_offset == row["base_offset"], row["case"]
    assert (done.log_append_time_ms is None) == (row["log_append_time"] == -1), row["case"]


def check_texts(row: dict[str, Any], refused: AppendRefused) -> None:
    if row["record_errors"] and isinstance(refused, InvalidRecord | InvalidTimestamp):
        assert [[e.batch_index, e.message] for e in refused.record_errors] == row["record_errors"]
        assert refused.message == row["message"]


def create_log(root, **settings):
    log = DataDirectory(root).open().create(TopicPartition("t", 0), Uuid(bytes(16)), replace(UNTIERED, **settings))
    log.begin(0, 0)
    return log


def with_crc(raw):
    struct.pack_into(">I", raw, 17, crc32c(raw[21:]))
    return memoryview(raw)


@pytest.mark.parametrize("codec", Codec)
@pytest.mark.parametrize("claimed_ms", [NOW_MS - 3 * DAY_MS, NOW_MS - 60_000, NOW_MS + 1_000])
def test_max_timestamp_is_taken_from_the_records(codec, claimed_ms, tmp_path):
    """KafkaJS omits the records without an explicit timestamp, and kafka-go sends the last one."""
    times = (NOW_MS - 3 * DAY_MS, NOW_MS, NOW_MS - 60_000)
    raw = bytearray(encode_batch([Record(i, at_ms, None, b"v") for i, at_ms in enumerate(times)], codec=codec))
    struct.pack_into(">q", raw, 35, claimed_ms)
    log = create_log(tmp_path)
    log.append(with_crc(raw), now_ms=NOW_MS)
    assert log.active_view().largest_timestamp_ms == parse_header(raw).max_timestamp_ms == NOW_MS
    assert check_crc(raw, 0, len(raw))


@pytest.mark.parametrize("codec", Codec)
def test_timestamp_limits_apply_to_every_record(codec, tmp_path):
    raw = encode_batch([Record(0, NOW_MS, None, b"v"), Record(1, NOW_MS - 3 * DAY_MS, None, b"v")], codec=codec)
    with pytest.raises(InvalidTimestamp) as caught:
        create_log(tmp_path, message_timestamp_before_max_ms=DAY_MS).append(with_crc(bytearray(raw)), now_ms=NOW_MS)
    assert [error.batch_index for error in caught.value.record_errors] == [1]


@pytest.mark.parametrize("codec", Codec)
@pytest.mark.parametrize("timestamp_type", ["CreateTime", "LogAppendTime"])
def test_undecodable_records_with_a_valid_crc_are_rejected(codec, timestamp_type, tmp_path):
    raw = bytearray(encode_batch([Record(0, NOW_MS, None, b"value")], codec=codec))
    raw[61:] = b"\xff" * (len(raw) - 61)
    log = create_log(tmp_path, message_timestamp_type=timestamp_type)
    with pytest.raises(InvalidRecord):
        log.append(with_crc(raw), now_ms=NOW_MS)
    assert log.log_end == 0
