"""Segment content checks: Kafka's segments pass, and corruption is reported at the right offsets."""

from array import array
from collections.abc import Iterator
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

import pytest

from kit.golden import golden, partitions
from tierd.base.errors import CorruptFile
from tierd.base.ids import Uuid
from tierd.reader.segments.log_stream import ForwardReader
from tierd.reader.verify import content_check
from tierd.reader.verify.content_check import ExpectedSegment, FastScan, ScannedBatches, check_content
from tierd.reader.verify.findings import Finding, Verdict
from tierd.remote.format.segment.manifest import IndexFiles
from tierd.remote.format.views import EpochStart
from tierd.storage.format.batch import encode_batch, iter_batches
from tierd.storage.format.batch_header import BatchHeader
from tierd.storage.format.indexes import OFFSET_ENTRY_BYTES
from tierd.storage.format.indexes import TIME_ENTRY_BYTES as TIME_BYTES
from tierd.storage.format.metadata_files import parse_epochs
from tierd.storage.format.records import Record
from tierd.storage.format.snapshot_file import HEAD_BYTES
from tierd.storage.segment.sparse_index import IndexBuilder

RECORDED = partitions("kafka", "clean")
CHUNK = 5_000


class Segment:
    """The files of a closed segment, with the values that its manifest would have."""

    def __init__(self, folder: Path, base: int, next_base: int) -> None:
        def file(suffix: str, at: int = base) -> bytes:
            path = folder / f"{at:020d}{suffix}"
            return path.read_bytes() if path.exists() else b""

        self.log = file(".log")
        self.batches: list[tuple[int, BatchHeader]] = list(iter_batches(self.log))
        epochs = parse_epochs((folder / "leader-epoch-checkpoint").read_bytes())
        before = [item for item in epochs if item.start_offset <= base]
        inside = [item for item in epochs if base < item.start_offset < next_base]
        starts = [EpochStart(before[-1].epoch, base)] if before else []
        largest = max((header.max_timestamp_ms for _, header in self.batches), default=-1)
        self.expected = ExpectedSegment(
            log_key="x.log",
            indexes_key="x.indexes",
            segment_id=Uuid(bytes(16)),
            base=base,
            next_base=next_base,
            size_bytes=len(self.log),
            largest_timestamp_ms=None if largest < 0 else largest,
            epochs=(*starts, *(EpochStart(item.epoch, item.start_offset) for item in inside)),
        )
        self.files = IndexFiles(
            offset=file(".index"),
            timestamp=file(".timeindex"),
            producer_snapshot=file(".snapshot", next_base),
            leader_epoch=(folder / "leader-epoch-checkpoint").read_bytes(),
            transaction=file(".txnindex") or None,
        )

    def check(self, log: bytes | None = None, files: IndexFiles | None = None) -> list[Finding]:
        data = self.log if log is None else log
        return check_content(self.expected, pieces(data), files or self.files)


def pieces(data: bytes, size: int = CHUNK) -> Iterator[bytes | bytearray]:
    return (data[at : at + size] for at in range(0, len(data), size))


def closed(folder: Path) -> Iterator[Segment]:
    bases = sorted(int(path.stem) for path in folder.glob("*.log"))
    for base, next_base in pairwise(bases):
        if (folder / f"{base:020d}.log").stat().st_size:
            yield Segment(folder, base, next_base)


@pytest.fixture
def segment() -> Segment:
    """A segment with several batches and index entries."""
    return next(
        item
        for item in closed(golden("kafka") / "clean" / "codec-none-0")
        if len(item.files.offset) >= 2 * OFFSET_ENTRY_BYTES
    )


@pytest.mark.parametrize("folder", RECORDED, ids=lambda path: path.name)
def test_segments_written_by_kafka_have_no_failures(folder: Path) -> None:
    for segment in closed(folder):
        assert [item for item in segment.check() if item.verdict is Verdict.FAILURE] == []


def test_forward_reader_returns_ranges_for_any_piece_size() -> None:
    data = bytes(range(256)) * 40
    for size in (1, 7, 300, 20_000):
        stream = ForwardReader(pieces(data, size))
        for start, length in ((0, 10), (5, 300), (5, 10), (4000, 50), (10_230, 100), (20_000, 5)):
            assert bytes(stream.read(start, length)) == data[start : start + length]


@pytest.mark.parametrize("piece_bytes", [1, 60, 61, 1000, 1 << 20])
def test_findings_do_not_depend_on_the_piece_size(segment: Segment, piece_bytes: int) -> None:
    position = segment.batches[1][0]
    assert check_content(segment.expected, pieces(segment.log, piece_bytes), segment.files) == []
    for damaged_at in (0, 10, 15, 16, 18, 70):  # offset, length, leader epoch, magic, CRC and records
        log = bytearray(segment.log)
        log[position + damaged_at] ^= 0x80 if damaged_at == 0 else 1
        found = check_content(segment.expected, pieces(bytes(log), piece_bytes), segment.files)
        assert found[0].verdict is Verdict.FAILURE
        assert found == segment.check(bytes(log))


def test_fast_scan_yields_only_the_batches_that_need_more_checks() -> None:
    offsets_and_epochs = [(0, 0), (1, 0), (5, 0), (6, 0), (7, 0), (8, 1), (9, 1), (10, 0), (11, 1)]
    log = b"".join(encode_batch([Record(at, 1, None, b"v")], leader_epoch=epoch) for at, epoch in offsets_and_epochs)
    scan = FastScan(ForwardReader(iter([log])), len(log), 0, [EpochStart(0, 0), EpochStart(1, 8)], ScannedBatches())
    assert [(previous_end, header.base_offset) for _, previous_end, header in scan] == [(2, 5), (8, 8), (10, 10)]
    assert (scan.good_bytes, scan.next_offset) == (len(log), 12)


@pytest.mark.parametrize("wrong", [None, 0, 17, 39])
def test_indexes_are_compared_while_the_scan_forgets_batches(
    segment: Segment, monkeypatch: pytest.MonkeyPatch, wrong: int | None
) -> None:
    monkeypatch.setattr(content_check, "_MAX_TABLE_ROWS", 3)
    log, builder = b"", IndexBuilder(0)
    for offset in range(41):
        batch = encode_batch([Record(offset, 10 * offset + 100, None, b"v")])
        builder.note(len(log), len(batch), offset, 10 * offset + 100, 0)
        log += batch
    if wrong is not None:
        builder.offsets.positions[wrong] += 1
        builder.times.offsets[wrong:] = array("q", [40] * len(builder.times.offsets[wrong:]))
    files = replace(segment.files, offset=builder.offsets.to_bytes(), timestamp=builder.times.to_bytes())
    expected = replace(segment.expected, base=0, next_base=41, size_bytes=len(log), largest_timestamp_ms=500, epochs=())
    found = [item.reason.split(": ")[1] for item in check_content(expected, pieces(log, 300), files)]
    assert found == {None: [], 39: ["offset index"]}.get(wrong, ["offset index", "time index"])


def test_corrupt_batch_is_reported_up_to_the_next_index_entry(segment: Segment) -> None:
    position, header = segment.batches[1]
    log = bytearray(segment.log)
    log[position + 70] ^= 1
    (found,) = segment.check(bytes(log))
    assert (found.verdict, found.start) == (Verdict.FAILURE, header.base_offset)
    assert f"byte {position}" in found.reason
    assert header.next_offset <= found.stop < segment.expected.next_base


def test_without_an_index_a_corrupt_batch_fails_the_rest_of_the_segment(segment: Segment) -> None:
    position, header = segment.batches[1]
    log = bytearray(segment.log)
    log[position + 70] ^= 1
    found = segment.check(bytes(log), replace(segment.files, offset=b""))
    assert [(item.start, item.stop) for item in found] == [(header.base_offset, segment.expected.next_base)]


def test_stream_error_gives_a_single_finding(segment: Segment) -> None:
    """No data follows a chunk that fails to decrypt, so later index entries are not tried."""

    def breaking() -> Iterator[bytes | bytearray]:
        yield segment.log[: segment.batches[1][0] + 20]
        raise CorruptFile("x.log", 0, "that does not decrypt")

    (found,) = check_content(segment.expected, breaking(), segment.files)
    assert (found.verdict, found.start, found.stop) == (
        Verdict.FAILURE,
        segment.batches[1][1].base_offset,
        segment.expected.next_base,
    )
    assert found.reason == f"x.log: byte {segment.batches[1][0]}: that does not decrypt"


def test_every_truncation_is_detected(segment: Segment) -> None:
    for size in range(0, len(segment.log), 97):
        assert any(item.verdict is Verdict.FAILURE for item in segment.check(segment.log[:size])), size


def test_every_flipped_byte_except_the_base_offset_is_detected(segment: Segment) -> None:
    """The CRC does not cover the leader epoch, but the manifest records it."""
    position, header = segment.batches[1]
    for at in range(position, position + header.size_bytes, 3):
        log = bytearray(segment.log)
        log[at] ^= 0x40
        found = segment.check(bytes(log))
        if at - position not in range(8):
            assert any(item.verdict is Verdict.FAILURE for item in found), at - position


def test_wrong_offset_index_entry_is_detected(segment: Segment) -> None:
    raw = bytearray(segment.files.offset)
    raw[7] ^= 1
    (found,) = segment.check(files=replace(segment.files, offset=bytes(raw)))
    assert "offset index" in found.reason
    other = bytearray(segment.files.offset)
    other[0:4] = (int.from_bytes(other[0:4], "big") - 60).to_bytes(4, "big", signed=True)
    assert segment.check(files=replace(segment.files, offset=bytes(other)))


def test_time_index_that_would_skip_records_is_detected(segment: Segment) -> None:
    raw = segment.files.timestamp
    assert len(raw) >= 2 * TIME_BYTES
    # Keep only the last entry's offset, with a timestamp before the first entry's.
    raw = (int.from_bytes(raw[:8], "big") - 1).to_bytes(8, "big") + raw[-4:]
    (found,) = segment.check(files=replace(segment.files, timestamp=raw))
    assert "time index" in found.reason


def test_unparsable_index_files_are_reported(segment: Segment) -> None:
    for name in ("offset", "timestamp", "producer_snapshot", "leader_epoch"):
        (found,) = segment.check(files=replace(segment.files, **{name: b"nonsense!"}))
        assert found.verdict is Verdict.FAILURE
        assert "x.indexes" in found.reason
    (found,) = segment.check(files=replace(segment.files, transaction=b"x"))
    assert "transaction index" in found.reason
    (found,) = segment.check(files=replace(segment.files, producer_snapshot=b""))
    assert found.verdict is Verdict.WARNING
    raw = bytearray(segment.files.producer_snapshot)
    raw[HEAD_BYTES - 1] ^= 1
    assert segment.check(files=replace(segment.files, producer_snapshot=bytes(raw)))


def test_leader_epoch_that_differs_from_the_manifest_is_reported(segment: Segment) -> None:
    expected = segment.expected
    segment.expected = replace(expected, epochs=(EpochStart(expected.epochs[0].epoch + 1, expected.base),))
    (found,) = segment.check()
    assert "has leader epoch" in found.reason


def test_largest_timestamp_mismatch_is_a_warning(segment: Segment) -> None:
    segment.expected = replace(segment.expected, largest_timestamp_ms=1)
    assert [item.verdict for item in segment.check()] == [Verdict.WARNING]


def test_batch_past_the_segment_end_is_reported(segment: Segment) -> None:
    segment.expected = replace(segment.expected, next_base=segment.expected.next_base - 5)
    assert any("past the end of the segment" in item.reason for item in segment.check())


def test_missing_and_wrong_transaction_index_entries_are_reported() -> None:
    with_aborts = [
        segment for folder in RECORDED for segment in closed(folder) if segment.files.transaction is not None
    ]
    assert with_aborts
    lost = 0
    for segment in with_aborts:
        found = segment.check(files=replace(segment.files, transaction=None))
        lost += any("no entry for the transaction" in item.reason for item in found)
        assert segment.files.transaction is not None
        raw = bytearray(segment.files.transaction)
        raw[2:10] = (12345).to_bytes(8, "big")  # the producer
        assert any(
            "transaction index" in item.reason
            for item in segment.check(files=replace(segment.files, transaction=bytes(raw)))
        )
    assert lost
