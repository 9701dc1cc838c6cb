"""The smallest timestamp of a segment, as the upload's validator computes it from pieces of any size."""

import struct
from random import Random

import pytest
from crc32c import crc32c

from kit.builders import legacy
from kit.builders.plugin_bucket import PartitionBuilder
from kit.golden import partitions
from kit.harnesses.records import T0_MS, fill_randomly
from tierd.storage.format import compression, timestamps
from tierd.storage.format.batch import encode_batch, iter_batches
from tierd.storage.format.compression import Codec
from tierd.storage.format.records import Record, iter_records
from tierd.tiering.upload import batch_validator
from tierd.tiering.upload.batch_validator import BatchValidator


def scan(raw, piece_bytes=1 << 30):
    validator = BatchValidator(0, 2**31 - 1, "log", scan_timestamps=True)
    for at in range(0, len(raw), piece_bytes):
        validator.feed(memoryview(raw)[at : at + piece_bytes])
    validator.finish()
    return validator.smallest_ms


def batch(*deltas_ms, base=0, value=b"v", **options):
    records = [Record(base + n, T0_MS + delta, None, value, ()) for n, delta in enumerate(deltas_ms)]
    return encode_batch(records, **options)


def patched(raw, position, data):
    """Return the batch with other bytes at *position*, and a matching length and CRC."""
    covered = raw[21:position] + data + raw[position + len(data) :]
    return raw[:8] + struct.pack(">i", len(covered) + 9) + raw[12:17] + struct.pack(">I", crc32c(covered)) + covered


@pytest.mark.parametrize("seed", range(20))
def test_random_segments_match_their_records(seed, monkeypatch):
    random, log = Random(seed), PartitionBuilder("t")
    written, _, _ = fill_randomly(log, random, 12, disorder_ms=200_000, value_bytes=random.choice([300, 40_000]))
    monkeypatch.setattr(compression, "CHUNK_BYTES", random.choice([3, 100, 1 << 18]) if seed % 2 else 1000)
    expected = min(record.timestamp_ms for record in written)
    assert [scan(log.log(), size) for size in (50, 1000, 1 << 30)] == [expected] * 3


def test_recorded_segments_match_their_records():
    for path in (path for directory in partitions("kafka", "clean") for path in directory.glob("*.log")):
        raw = path.read_bytes()
        data = [(raw[at : at + header.size_bytes], header) for at, header in iter_batches(raw) if not header.control]
        if times := [record.timestamp_ms for item in data for record in iter_records(*item)]:
            assert scan(raw) == min(times), path


@pytest.mark.parametrize("value_bytes", [1, 200, 10_000])
@pytest.mark.parametrize("codec", Codec)
def test_late_record_inside_a_batch(codec, value_bytes):
    assert scan(batch(0, 1) + batch(500, 501, -70_000, -3, 502, base=2, value=bytes(value_bytes), codec=codec)) == (
        T0_MS - 70_000
    )


@pytest.mark.parametrize("deltas_ms", [(0,), (0, -5, 3)])
@pytest.mark.parametrize("shift_ms", [-100, 100])
def test_base_timestamp_need_not_be_that_of_a_record(deltas_ms, shift_ms):
    records = b"".join(
        bytes([14, 0]) + encode_delta(delta - shift_ms) + bytes([2 * n, 1, 1, 0]) for n, delta in enumerate(deltas_ms)
    )
    raw = patched(patched(batch(*deltas_ms)[:61], 61, records), 27, struct.pack(">q", T0_MS + shift_ms))
    with_delete_horizon = patched(raw, 21, b"\x00\x40")
    assert scan(with_delete_horizon) == T0_MS + min(deltas_ms)


def encode_delta(delta):
    zigzag = (delta << 1) ^ (delta >> 63)
    return bytes([zigzag & 0x7F | 0x80, zigzag >> 7])


def test_log_append_time_overrides_the_records():
    assert scan(batch(-9, -10, log_append_time_ms=T0_MS)) == T0_MS


def test_control_records_count_only_without_data_records():
    log = PartitionBuilder("t")
    log.marker(T0_MS - 5, (1, 0))
    assert scan(log.log()) == T0_MS - 5
    assert scan(log.log() + batch(7, base=1)) == T0_MS + 7


@pytest.mark.parametrize("codec", [legacy.NONE, legacy.GZIP])
def test_old_formats(codec):
    records = [(0, T0_MS, None, b"a"), (1, T0_MS - 9, None, b"b"), (2, T0_MS + 1, None, b"c")]
    assert scan(legacy.message_set(1, codec, records)) == T0_MS - 9
    assert scan(legacy.message_set(1, codec, records, append_time_ms=T0_MS + 50)) == T0_MS + 50
    assert scan(legacy.message_set(0, codec, records)) == -1


def test_record_without_a_timestamp_gives_minus_one():
    assert scan(batch(0, -T0_MS - 1, 1)) == -1


@pytest.mark.parametrize("max_ms", [-1, 0])
@pytest.mark.parametrize("deltas_ms", [(5,), (5, 6)])
def test_missing_max_timestamp_gives_minus_one_even_after_an_undecodable_batch(deltas_ms, max_ms):
    raw = legacy.with_max_timestamp(batch(*deltas_ms, base=9), max_ms)
    assert scan(batch(0) + raw) == -1
    assert scan(patched(batch(0, 1), 61, b"\xff") + raw) == -1


@pytest.mark.parametrize(
    "raw",
    [
        patched(batch(0, 1), 57, struct.pack(">i", 3)),
        patched(batch(0, 1, 2), 57, struct.pack(">i", 2)),
        patched(batch(0, 1), 57, struct.pack(">i", -2)),
        patched(batch(0, 1), 61, b"\xff" * 12),
        patched(batch(0, 1), 69, b"\x0f"),
        patched(batch(0, 1, codec=Codec.ZSTD), 61, b"junk"),
        patched(batch(0, 1), 21, b"\x00\x07"),
    ],
    ids=["too few", "too many", "negative count", "long varint", "negative length", "bad frame", "unknown codec"],
)
def test_undecodable_batch_gives_none(raw):
    assert scan(raw + batch(3, base=9)) is None


def test_work_is_limited_by_the_stored_size(monkeypatch):
    monkeypatch.setattr(timestamps, "_INITIAL_WORK", 100_000)
    assert scan(batch(0, -1, value=Random(1).randbytes(200_000), codec=Codec.ZSTD)) == T0_MS - 1
    assert scan(batch(0, -1, value=bytes(200_000), codec=Codec.ZSTD)) is None


@pytest.mark.parametrize("piece_bytes", [1 << 19, 1 << 30])
def test_huge_batch_is_not_read_unless_its_header_suffices(piece_bytes):
    value = bytes(timestamps.MAX_BATCH_BYTES)
    assert scan(batch(0, 1, value=value), piece_bytes) is None
    assert scan(batch(0, value=value), piece_bytes) == T0_MS


@pytest.mark.parametrize("scan_timestamps", [True, False])
@pytest.mark.parametrize("is_compiled", [True, False])
def test_only_uncompiled_scans_exclude_each_other(monkeypatch, is_compiled, scan_timestamps):
    monkeypatch.setattr(batch_validator, "IS_COMPILED", is_compiled)
    locked = []
    validator = BatchValidator(
        0, 2, "log", lambda *_: locked.append(batch_validator._SCAN_LOCK.locked()), scan_timestamps=scan_timestamps
    )
    validator.feed(memoryview(batch(0, 1)))
    assert locked == [scan_timestamps and not is_compiled]
