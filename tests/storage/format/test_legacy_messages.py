"""Message formats v0 and v1 through every parser that walks a log."""

import os

import pytest

from kit.builders import legacy
from kit.builders.legacy import GZIP, LZ4, NONE, SNAPPY, T0_MS, message, message_set, numbered
from tierd.base.errors import CorruptFile
from tierd.storage.errors import UnknownFormat
from tierd.storage.format.batch import encode_batch, iter_batches
from tierd.storage.format.batch_header import check_crc, parse_header
from tierd.storage.format.records import Record, iter_records
from tierd.storage.format.segment_scan import WINDOW_BYTES, read_header, scan_segment
from tierd.storage.segment.log_reader import iter_batch_positions
from tierd.tiering.fetch.extents import ExtentBatchTableBuilder
from tierd.tiering.upload.batch_validator import BatchValidator

every_format = pytest.mark.parametrize(("magic", "codec"), [(m, c) for m in (0, 1) for c in (NONE, GZIP, SNAPPY, LZ4)])


def scan_of(raw, base=0):
    return scan_segment(lambda position, length: raw[position : position + length], len(raw), base, "test.log")


def records_of(raw):
    return [
        (record.offset, record.timestamp_ms, record.key, record.value)
        for position, header in iter_batches(raw)
        for record in iter_records(raw[position:], header)
    ]


def v2(offsets):
    return encode_batch([Record(*record) for record in numbered(offsets)], leader_epoch=3)


@every_format
def test_records_have_absolute_offsets_with_compaction_holes(magic, codec):
    records = [*numbered([100, 103, 104], magic), (109, T0_MS if magic else -1, None, None)]
    raw = message_set(magic, codec, records)
    assert records_of(raw) == records
    assert all(check_crc(raw, position, header.size_bytes) for position, header in iter_batches(raw))
    ranges = [(header.base_offset, header.last_offset, header.count) for _, header in scan_of(raw, 100)]
    assert ranges == ([(100, 109, 4)] if codec else [(n, n, 1) for n in (100, 103, 104, 109)])


@pytest.mark.parametrize("codec", [NONE, GZIP])
def test_log_append_time_overrides_inner_timestamps(codec):
    raw = message_set(1, codec, numbered([5, 6]), append_time_ms=T0_MS - 7)
    assert [record[:2] for record in records_of(raw)] == [(5, T0_MS - 7), (6, T0_MS - 7)]


def test_v1_inner_offsets_need_not_start_at_zero():
    inner = message(1, 2, T0_MS, b"a") + message(1, 5, T0_MS, b"b")
    raw = message(1, 45, T0_MS, None, legacy.compress(1, GZIP, inner), GZIP)
    assert [record[0] for record in records_of(raw)] == [42, 45]


@pytest.mark.parametrize("piece_bytes", [1, 7, 26, 60, 61, 10_000])
def test_all_walkers_agree_on_a_mixed_segment(tmp_path, piece_bytes):
    raw = b"".join(
        [
            message(0, 0),
            message_set(0, LZ4, numbered([1, 2, 3], 0)),
            message_set(1, NONE, numbered([4])),
            v2([5, 6]),
            message_set(1, SNAPPY, numbered([9, 12])),
            message(0, 13),
        ]
    )
    ranges = [(0, 1), (1, 4), (4, 5), (5, 7), (9, 13), (13, 14)]
    scanned = list(scan_of(raw))
    assert [(header.base_offset, header.next_offset) for _, header in scanned] == ranges
    assert list(iter_batches(raw)) == scanned

    seen = []
    copier, reader = (
        BatchValidator(0, 14, "test.log", lambda *batch: seen.append(batch)),
        ExtentBatchTableBuilder("test.log", 0, floor=0, ceiling=14),
    )
    for at in range(0, len(raw), piece_bytes):
        copier.feed(memoryview(raw)[at : at + piece_bytes])
        reader.feed(memoryview(raw)[at : at + piece_bytes])
    copier.finish()
    assert seen == scanned
    assert (copier.records, copier.largest_ms) == (10, T0_MS + 12_000)
    assert [(entry.epoch, entry.start) for entry in copier.epochs] == [(3, 5)]
    table = reader.table()
    assert (list(zip(table.bases, table.nexts, strict=True)), table.length) == (ranges, len(raw))

    (tmp_path / "log").write_bytes(raw)
    with (tmp_path / "log").open("rb") as file:
        found = list(iter_batch_positions(file.fileno(), 0, len(raw), "test.log"))
        assert [(head[0], read_header(file.fileno(), head[0])) for head in found] == scanned
    assert [head[2] + 1 for head in found] == [stop for _, stop in ranges]


@pytest.mark.parametrize("codec", [NONE, LZ4])
def test_message_larger_than_the_scan_window(codec):
    records = [(3, T0_MS, b"k", os.urandom(WINDOW_BYTES + 5)), (4, T0_MS, b"k", b"")]
    raw = message_set(1, codec, records)
    assert sum(header.count for _, header in scan_of(raw)) == 2
    assert records_of(raw) == records


@every_format
def test_scan_stops_at_a_torn_or_zero_filled_tail(magic, codec):
    good = message_set(magic, codec, numbered([0, 1], magic))
    last = message_set(magic, codec, numbered([2], magic))
    for kept in range(len(last) - 12):
        for padding in (0, 200):
            scan = scan_of(good + last[:kept] + bytes(padding))
            list(scan)
            assert (scan.good_bytes, scan.next_offset) == (len(good), 2)
            assert not isinstance(scan.problem, UnknownFormat)


def test_torn_v2_header_followed_by_zeros_is_not_a_v0_message():
    batch = v2([7, 8])
    with pytest.raises(CorruptFile, match="invalid batch header"):
        parse_header(batch[:16] + bytes(len(batch)))


def test_wrapper_with_a_valid_crc_stays_in_the_log_if_it_does_not_decode():
    raw = message(1, 9, T0_MS, None, b"not gzip", GZIP)
    scan = scan_of(raw)
    ((_, header),) = scan
    assert (scan.problem, scan.next_offset) == (None, 10)
    with pytest.raises(CorruptFile, match="gzip"):
        list(iter_records(raw, header))


def test_unknown_format_is_distinguished_from_corruption():
    good, newer = v2([0]), bytearray(v2([1]))
    newer[16] = 3
    for tail, unknown in ((newer, True), (newer[:-1], False), (b"\x03" * 200, False)):
        scan = scan_of(good + tail)
        list(scan)
        assert (scan.good_bytes, isinstance(scan.problem, UnknownFormat)) == (len(good), unknown)
    with pytest.raises(UnknownFormat, match="message format v3"):
        BatchValidator(0, 2, "test.log").feed(memoryview(good + newer))
