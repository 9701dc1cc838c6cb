"""Checks every batch of a segment, and checks its indexes against the batches.

The log arrives as a stream of pieces, so this module does not access the bucket. Each inconsistency becomes a Finding
for the affected offsets.
"""

from array import array
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from tierd.base.errors import CorruptFile
from tierd.base.ids import Uuid
from tierd.remote.segment.index_bundle import IndexFiles
from tierd.remote.segment.manifest import EpochStart
from tierd.storage.format.batch import ControlType, parse_control
from tierd.storage.format.batch_header import BatchHeader
from tierd.storage.format.checkpoint_files import parse_epochs
from tierd.storage.format.records import iter_records
from tierd.storage.format.segment_scan import SegmentScan
from tierd.storage.format.snapshot_file import parse_snapshot
from tierd.storage.format.txn_index import AbortedEntry, parse_txn_index
from tierd.storage.segment.sparse_index import OffsetEntries, TimeEntries
from tierd.tiering.verify.findings import Finding, Verdict
from tierd.tiering.verify.missing_offsets import Coverage, indexed_offsets


@dataclass(frozen=True, slots=True, kw_only=True)
class ExpectedSegment:
    """What the manifest and object keys record about the segment with offsets [base, next_base)."""

    log_key: str
    indexes_key: str
    segment_id: Uuid
    base: int
    next_base: int
    size_bytes: int
    """The size of the log before compression and encryption."""
    largest_timestamp_ms: int | None
    epochs: tuple[EpochStart, ...]

    def finding(self, verdict: Verdict, reason: str, start: int | None = None, stop: int | None = None) -> Finding:
        """Return a finding for [start, stop), or for the whole segment by default."""
        first, last = self.base if start is None else start, self.next_base if stop is None else stop
        return Finding(verdict, min(first, self.next_base - 1), max(last, first + 1), reason, self.segment_id)


class ForwardReader:
    """Adapts a stream of pieces to the positional reads of a SegmentScan, discarding the data that was passed."""

    def __init__(self, pieces: Iterator[bytes | bytearray]) -> None:
        self._pieces = pieces
        self._buffer = b""
        self._at = 0
        self.broken = False
        """Whether the stream itself raised an error, so that no more data follows."""

    def read(self, position: int, length: int) -> memoryview:
        """Return up to *length* bytes at *position*, which must not decrease. Raises CorruptFile if the stream does."""
        while self._at + len(self._buffer) < position + length:
            try:
                piece = next(self._pieces, None)
            except CorruptFile:
                self.broken = True
                raise
            if piece is None:
                break
            passed = min(max(0, position - self._at), len(self._buffer))
            self._buffer, self._at = self._buffer[passed:] + piece, self._at + passed
        start = max(0, position - self._at)
        return memoryview(self._buffer)[start : start + length]

    def drain(self) -> None:
        """Consume the rest of the stream, so that its producer can finish byte counts and checksums."""
        for _ in self._pieces:
            pass


@dataclass(slots=True)
class _ScanResult:
    positions: "array[int]" = field(default_factory=lambda: array("q"))
    bases: "array[int]" = field(default_factory=lambda: array("q"))
    largest_ms: "array[int]" = field(default_factory=lambda: array("q"))
    """The running maximum timestamp at each batch."""
    aborts: dict[int, int] = field(default_factory=dict)
    """The producer id by abort marker offset, for transactions that have records in this segment."""
    controls: dict[int, int] = field(default_factory=dict)
    """The producer id by control batch offset."""
    open: set[int] = field(default_factory=set)
    """Producers with transactional data since their last marker."""
    wrong_epoch: tuple[int, int, int] | None = None
    """The offset and leader epoch of the first mismatching batch, and the epoch that the manifest expects."""
    is_complete: bool = True

    def add_batch(self, position: int, header: BatchHeader) -> None:
        self.positions.append(position)
        self.bases.append(header.base_offset)
        before = self.largest_ms[-1] if self.largest_ms else -1
        self.largest_ms.append(max(before, header.max_timestamp_ms))
        if header.transactional and not header.control:
            self.open.add(header.producer_id)


def check_content(
    expected: ExpectedSegment,
    log: Iterator[bytes | bytearray],
    files: IndexFiles | None,
    coverage: Coverage | None = None,
) -> list[Finding]:
    """Return the problems in a segment's log and index *files*. *files* is None if the caller could not read them.

    Missing offsets are not among the findings, because the stored segment is intact. They are collected in *coverage*.
    """
    findings: list[Finding] = []
    indexes = _Indexes(expected, files, findings)
    result = _scan_batches(expected, ForwardReader(log), indexes.offsets, findings, coverage)
    indexes.compare(result)
    if coverage is not None:
        coverage.indexed += indexed_offsets(indexes.offsets, indexes.times)
    if result.wrong_epoch is not None:
        offset, epoch, manifest_epoch = result.wrong_epoch
        reason = f"the batch at offset {offset} has leader epoch {epoch}, but the manifest records {manifest_epoch}"
        findings.append(expected.finding(Verdict.FAILURE, f"{expected.log_key}: {reason}", offset))
    largest_ms = result.largest_ms[-1] if result.largest_ms else -1
    manifest_ms = -1 if expected.largest_timestamp_ms is None else expected.largest_timestamp_ms
    if result.is_complete and largest_ms != manifest_ms:
        reason = f"{expected.log_key}: the largest timestamp is {largest_ms}, but the manifest records {manifest_ms}"
        findings.append(expected.finding(Verdict.WARNING, reason))
    return findings


def _scan_batches(
    expected: ExpectedSegment,
    pieces: ForwardReader,
    offsets: OffsetEntries | None,
    findings: list[Finding],
    coverage: Coverage | None,
) -> _ScanResult:
    """Scan all batches. After a corrupt one, resume at the next position in the offset index."""
    result = _ScanResult()
    position, next_offset = 0, expected.base
    while position < expected.size_bytes:
        scan = SegmentScan(pieces.read, expected.size_bytes, expected.base, expected.log_key, start=position)
        scan.next_offset = next_offset
        for at, header in scan:
            result.add_batch(at, header)
            if coverage is not None:
                coverage.add(header)
            _check_batch(expected, result, header, scan, findings)
        next_offset = scan.next_offset
        if scan.problem is None:
            break
        result.is_complete = False
        position = _next_indexed(None if pieces.broken else offsets, scan.good_bytes, expected.size_bytes)
        reason = f"{expected.log_key}: byte {scan.good_bytes}: {scan.problem.reason}"
        findings.append(expected.finding(Verdict.FAILURE, reason, next_offset, _offset_at(pieces, position, expected)))
    if next_offset > expected.next_base:
        reason = f"{expected.log_key}: offset {next_offset - 1} is past the end of the segment"
        findings.append(expected.finding(Verdict.FAILURE, reason))
    pieces.drain()
    return result


def _next_indexed(offsets: OffsetEntries | None, position: int, size_bytes: int) -> int:
    """Return the first indexed batch position after *position*, or *size_bytes* if there is none."""
    found = None if offsets is None else offsets.first_from(position + 1)
    return size_bytes if found is None else found[1]


def _offset_at(pieces: ForwardReader, position: int, expected: ExpectedSegment) -> int:
    raw = pieces.read(position, 8) if position < expected.size_bytes else b""
    offset = int.from_bytes(raw, "big", signed=True) if len(raw) == 8 else expected.next_base
    return offset if expected.base < offset < expected.next_base else expected.next_base


def _check_batch(
    expected: ExpectedSegment, result: _ScanResult, header: BatchHeader, scan: SegmentScan, findings: list[Finding]
) -> None:
    """Check the batch's leader epoch, and record it if it is a transaction marker."""
    epoch = _epoch_at(expected.epochs, header.base_offset)  # None if the log start offset has moved past this batch
    if result.wrong_epoch is None and epoch is not None and -1 != header.leader_epoch != epoch:
        result.wrong_epoch = (header.base_offset, header.leader_epoch, epoch)
    if not header.control or not header.count:
        return
    result.controls[header.base_offset] = header.producer_id
    try:
        kind, _ = parse_control(next(iter_records(scan.batch(header), header, expected.log_key)))
    except (CorruptFile, StopIteration) as error:
        reason = f"{expected.log_key}: the marker at offset {header.base_offset} cannot be read: {error}"
        findings.append(expected.finding(Verdict.FAILURE, reason, header.base_offset, header.next_offset))
        return
    if kind == ControlType.ABORT and header.producer_id in result.open:
        result.aborts[header.base_offset] = header.producer_id
    result.open.discard(header.producer_id)


def _epoch_at(epochs: Sequence[EpochStart], offset: int) -> int | None:
    at = bisect_right([entry.start for entry in epochs], offset)
    return epochs[at - 1].epoch if at else None


class _Indexes:
    """The parsed index files. An index that fails to parse is reported and is not compared with the batches."""

    def __init__(self, expected: ExpectedSegment, files: IndexFiles | None, findings: list[Finding]) -> None:
        self._expected = expected
        self._findings = findings
        self.offsets: OffsetEntries | None = None
        self.times: TimeEntries | None = None
        self._aborted: list[AbortedEntry] | None = None
        if files is not None:
            self._parse(expected, files)

    def _parse(self, expected: ExpectedSegment, files: IndexFiles) -> None:
        where = expected.indexes_key
        try:
            self.offsets = OffsetEntries.from_bytes(files.offset, expected.base, where, expected.size_bytes)
        except CorruptFile as error:
            self._report(f"offset index: {error}")
        try:
            self.times = TimeEntries.from_bytes(files.timestamp, expected.base, where, expected.next_base)
        except CorruptFile as error:
            self._report(f"time index: {error}")
        try:
            self._aborted = parse_txn_index(files.transaction or b"", where)
        except CorruptFile as error:
            self._report(f"transaction index: {error}")
        for name, raw, parse in (
            ("producer snapshot", files.producer_snapshot, parse_snapshot),
            ("leader epochs", files.leader_epoch, parse_epochs),
        ):
            try:
                parse(raw, where)
            except CorruptFile as error:
                verdict = Verdict.FAILURE if raw else Verdict.WARNING  # old segments have none, and it can be rebuilt
                self._report(f"{name}: {error}", verdict=verdict)

    def compare(self, result: _ScanResult) -> None:
        """Compare the indexes with the batches, unless a corrupt batch left the scan incomplete."""
        if result.is_complete:
            self._compare_offsets(result)
            self._compare_times(result)
            self._compare_aborted(result)

    def _compare_offsets(self, result: _ScanResult) -> None:
        """Each entry must point to a batch that starts at or before its offset, so that lookups skip nothing."""
        base_by_position = dict(zip(result.positions, result.bases, strict=True))
        offsets = self.offsets
        for relative, position in zip(offsets.relatives, offsets.positions, strict=True) if offsets else ():
            base, offset = base_by_position.get(position), self._expected.base + relative
            if base is None or base > offset:
                self._report(f"offset index: the entry for offset {offset} has the wrong position {position}")
                return

    def _compare_times(self, result: _ScanResult) -> None:
        """No batch before an entry's batch may have a later timestamp than the entry."""
        times = self.times
        for timestamp_ms, offset in zip(times.timestamps, times.offsets, strict=True) if times else ():
            at = bisect_right(result.bases, offset) - 1  # the batch with that offset
            if at > 0 and result.largest_ms[at - 1] > timestamp_ms:
                self._report(f"time index: records before offset {offset} are newer than its timestamp {timestamp_ms}")
                return

    def _compare_aborted(self, result: _ScanResult) -> None:
        if self._aborted is None:
            return
        indexed = {entry.marker_offset: entry.producer_id for entry in self._aborted}
        for marker, producer_id in result.aborts.items():
            if indexed.get(marker) != producer_id:
                self._report(f"transaction index: no entry for the transaction aborted at offset {marker}")
        for marker, producer_id in indexed.items():
            inside = self._expected.base <= marker < self._expected.next_base
            if not inside or result.controls.get(marker, producer_id) != producer_id:
                self._report(f"transaction index: offset {marker} is not a marker of producer {producer_id}")

    def _report(self, reason: str, *, verdict: Verdict = Verdict.FAILURE) -> None:
        where = "" if reason.find(self._expected.indexes_key) >= 0 else f"{self._expected.indexes_key}: "
        self._findings.append(self._expected.finding(verdict, f"{where}{reason}"))
