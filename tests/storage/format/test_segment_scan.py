"""A segment scan yields every valid batch once in bounded memory, and reports where the valid data ends."""

import os
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from kit.golden import golden, golden_files
from tierd.base.errors import CorruptFile
from tierd.storage.format import segment_scan as scanning
from tierd.storage.format.batch import assign_offset_and_epoch, encode_batch, iter_batches
from tierd.storage.format.records import Record
from tierd.storage.format.segment_scan import SegmentScan, scan_segment


def _scan(raw: bytes, base: int = 0, start: int = 0) -> SegmentScan:
    return scan_segment(lambda position, length: raw[position : position + length], len(raw), base, "s", start=start)


@pytest.mark.parametrize("window", [61, 62, 100, 1000, 1024 * 1024])
def test_scan_yields_every_batch_with_any_buffer_size(window: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scanning, "WINDOW_BYTES", window)
    for path in golden_files(".log", "clean"):
        raw = path.read_bytes()
        scan = _scan(raw, int(path.stem))
        assert list(scan) == list(iter_batches(raw))
        scan.require_whole()
        assert scan.good_bytes == len(raw)
        scan = _scan(raw, int(path.stem))
        for position, header in scan:
            assert scan.batch(header) == raw[position : position + header.size_bytes]


def test_scan_never_reads_more_than_its_buffer() -> None:
    raw = encode_batch([Record(0, 0, None, os.urandom(3 * scanning.WINDOW_BYTES))]) + encode_batch([Record(1, 0)])
    asked = []

    def read(position: int, length: int) -> bytes:
        asked.append(length)
        return raw[position : position + length]

    assert len(list(scan_segment(read, len(raw), 0))) == 2
    assert max(asked) <= scanning.WINDOW_BYTES
    assert sum(asked) < 1.5 * len(raw)


def test_scan_does_not_move_the_file_position(tmp_path: Path) -> None:
    raw = encode_batch([Record(4, 0)]) + encode_batch([Record(9, 0)])
    path = tmp_path / "a.log"
    path.write_bytes(raw)
    with path.open("rb") as file:
        scan = scan_segment(file.fileno(), len(raw), 4, path.name)
        assert [header.base_offset for _, header in scan] == [4, 9]
        assert scan.next_offset == 10
        assert file.tell() == 0


def test_scan_can_start_at_any_batch() -> None:
    raw = encode_batch([Record(4, 0)]) + encode_batch([Record(9, 0)])
    scan = _scan(raw, 4, start=len(raw) // 2)
    assert [header.base_offset for _, header in scan] == [9]


@pytest.mark.parametrize(
    ("name", "good", "reason"),
    [
        ("rd-torn-tail-0", 0, "truncated batch: 388 of 399 bytes"),
        ("rd-batch-longer-than-file-0", 0, "truncated batch: 399 of 19962 bytes"),
        ("rd-flip-last-0", 0, "the CRC does not match"),
        ("rd-zero-tail-0", 1, "invalid batch header (magic 0, 12 bytes)"),
        ("rd-garbage-tail-0", 1, "unknown batch magic 55: expected 0 to 2"),
    ],
)
def test_scan_ends_where_kafka_truncates_a_corrupt_tail(name: str, good: int, reason: str) -> None:
    path = max((golden("kafka") / "damaged" / name).glob("*.log"))
    scan = _scan(path.read_bytes(), int(path.stem))
    assert len(list(scan)) == good
    assert scan.problem is not None
    assert scan.problem.reason == reason
    assert scan.problem.position == scan.good_bytes
    kept = golden("kafka") / "repaired" / name / path.name
    assert kept.stat().st_size == scan.good_bytes
    with pytest.raises(CorruptFile, match=re.escape(reason)):
        scan.require_whole()


def _renumbered(*bases: int) -> Iterator[bytes]:
    for base in bases:
        raw = bytearray(encode_batch([Record(0, 0), Record(1, 0)]))
        assign_offset_and_epoch(raw, 0, base, 0)
        yield bytes(raw)


@pytest.mark.parametrize(
    ("bases", "good", "reason"),
    [
        ((9,), 0, "offsets 9 to 10, expected 10 or later"),
        ((10, 11), 1, "offsets 11 to 12, expected 12 or later"),
        ((10, 12, 8), 2, "offsets 8 to 9"),
        ((10, 10 + 2**31 - 1), 1, "too far from the segment's base 10"),
        ((-5,), 0, "offsets -5 to -4"),
    ],
)
def test_scan_stops_at_offsets_that_do_not_ascend(bases: tuple[int, ...], good: int, reason: str) -> None:
    scan = _scan(b"".join(_renumbered(*bases)), 10)
    assert len(list(scan)) == good
    assert scan.problem is not None
    assert reason in scan.problem.reason


def test_offset_holes_are_not_corruption() -> None:
    scan = _scan(b"".join(_renumbered(10, 500, 10 + 2**31 - 2)), 10)
    assert len(list(scan)) == 3
    assert scan.problem is None


def test_scan_stops_if_the_file_shrinks() -> None:
    raw = encode_batch([Record(0, 0)])
    scan = scan_segment(lambda position, length: raw[position : position + length], 10_000, 0)
    assert len(list(scan)) == 1
    assert scan.problem is not None
    assert scan.good_bytes == len(raw)
