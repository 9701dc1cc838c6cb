"""Checks every batch of a segment, and checks its indexes against the batches.

The log arrives as a stream of pieces, so this module does not access the bucket. Each inconsistency becomes a Finding
for the affected offsets.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from dataclasses import dataclass

from tierd.archive.segments.forward_reader import ForwardReader
from tierd.archive.segments.transaction_history import is_markerless
from tierd.archive.verify.batch_scan import FastScan, ScannedBatches
from tierd.archive.verify.findings import Finding, Verdict
from tierd.archive.verify.missing_offsets import Coverage, indexed_offsets
from tierd.base.errors import CorruptFile
from tierd.base.ids import Uuid
from tierd.remote.segment.epoch_start import EpochStart
from tierd.remote.segment.index_bundle import IndexFiles
from tierd.storage.format.batch import ControlType, parse_marker
from tierd.storage.format.batch_header import BatchHeader
from tierd.storage.format.batch_walk import find_wrong_entry
from tierd.storage.format.checkpoint_files import parse_epochs
from tierd.storage.format.segment_scan import SegmentScan
from tierd.storage.format.snapshot_file import parse_snapshot
from tierd.storage.format.txn_index import AbortedEntry, parse_txn_index
from tierd.storage.segment.sparse_index import OffsetEntries, TimeEntries

_MAX_TABLE_ROWS = 4096
"""Beyond this, the scanned batches are compared with the indexes and forgotten, which bounds the memory."""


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
    result = _LogCheck(expected, ForwardReader(log), indexes, findings, coverage)
    result.run()
    indexes.compare(result)
    if coverage is not None and coverage.holes:
        coverage.indexed += indexed_offsets(indexes.offsets, indexes.times)
    if result.wrong_epoch is not None:
        offset, epoch, manifest_epoch = result.wrong_epoch
        reason = f"the batch at offset {offset} has leader epoch {epoch}, but the manifest records {manifest_epoch}"
        findings.append(expected.finding(Verdict.FAILURE, f"{expected.log_key}: {reason}", offset))
    largest_ms = result.table.largest_ms
    manifest_ms = -1 if expected.largest_timestamp_ms is None else expected.largest_timestamp_ms
    if result.is_complete and largest_ms != manifest_ms:
        reason = f"{expected.log_key}: the largest timestamp is {largest_ms}, but the manifest records {manifest_ms}"
        findings.append(expected.finding(Verdict.WARNING, reason))
    return findings


class _LogCheck:
    """Scans the batches of a log, and collects what is needed to check its indexes and its manifest."""

    def __init__(
        self,
        expected: ExpectedSegment,
        reader: ForwardReader,
        indexes: _Indexes,
        findings: list[Finding],
        coverage: Coverage | None,
    ) -> None:
        self._expected = expected
        self._reader = reader
        self._indexes = indexes
        self._findings = findings
        self._coverage = coverage
        self.table = ScannedBatches()
        self._fast = FastScan(reader, expected.size_bytes, expected.base, expected.epochs, self.table)
        self.aborts: dict[int, int] = {}
        """The producer id by abort marker offset, for transactions that have records in this segment."""
        self.controls: dict[int, int] = {}
        """The producer id by control batch offset."""
        self.wrong_epoch: tuple[int, int, int] | None = None
        """The offset and leader epoch of the first mismatching batch, and the epoch that the manifest expects."""
        self.is_complete = True

    def run(self) -> None:
        for at, previous_end, header in self._fast:
            self._extend_coverage(previous_end)
            self._add_batch(at, header)
            if header.control:
                self._check_marker(header, self._reader.read(at, header.size_bytes))
        self._extend_coverage(self._fast.next_offset)
        self._scan_rest(self._fast.good_bytes, self._fast.next_offset)
        self._reader.drain()

    def _scan_rest(self, position: int, next_offset: int) -> None:
        """Scan what the fast path left. After a corrupt batch, resume at the next position in the offset index."""
        expected, reader = self._expected, self._reader
        while position < expected.size_bytes:
            scan = SegmentScan(reader.read, expected.size_bytes, expected.base, expected.log_key, start=position)
            scan.next_offset = next_offset
            for at, header in scan:
                self._add_batch(at, header)
                if header.control:
                    self._check_marker(header, scan.batch(header))
            next_offset = scan.next_offset
            if scan.problem is None:
                break
            self.is_complete = False
            offsets = None if reader.broken else self._indexes.offsets
            position = _next_indexed(offsets, scan.good_bytes, expected.size_bytes)
            reason = f"byte {scan.good_bytes}: {scan.problem.reason}"
            self._fail(reason, next_offset, _offset_at(reader, position, expected))
        if next_offset > expected.next_base:
            self._fail(f"offset {next_offset - 1} is past the end of the segment")

    def _extend_coverage(self, next_offset: int) -> None:
        if self._coverage is not None:
            self._coverage.extend_to(next_offset)

    def _add_batch(self, position: int, header: BatchHeader) -> None:
        """Record the batch and check its leader epoch."""
        self.table.add(position, header)
        if len(self.table.positions) > _MAX_TABLE_ROWS:
            self._indexes.compare_scanned(self.table)
        if self._coverage is not None:
            self._coverage.add(header)
        epoch = self._fast.epoch_at(header.base_offset)
        if self.wrong_epoch is None and epoch is not None and -1 != header.leader_epoch != epoch:
            self.wrong_epoch = (header.base_offset, header.leader_epoch, epoch)

    def _check_marker(self, header: BatchHeader, batch: memoryview) -> None:
        """Parse and record a transaction marker, unless compaction has emptied it."""
        if not header.count or not header.transactional:
            return
        self.controls[header.base_offset] = header.producer_id
        try:
            marker = parse_marker(header, batch, self._expected.log_key)
        except CorruptFile as error:
            reason = f"the marker at offset {header.base_offset} cannot be read: {error}"
            self._fail(reason, header.base_offset, header.next_offset)
            return
        if marker is None:
            return
        if marker.kind is ControlType.ABORT and header.producer_id in self.table.open:
            self.aborts[header.base_offset] = header.producer_id
        self.table.open.discard(header.producer_id)

    def _fail(self, reason: str, start: int | None = None, stop: int | None = None) -> None:
        expected = self._expected
        self._findings.append(expected.finding(Verdict.FAILURE, f"{expected.log_key}: {reason}", start, stop))


def _next_indexed(offsets: OffsetEntries | None, position: int, size_bytes: int) -> int:
    """Return the first indexed batch position after *position*, or *size_bytes* if there is none."""
    found = None if offsets is None else offsets.first_from(position + 1)
    return size_bytes if found is None else found[1]


def _offset_at(pieces: ForwardReader, position: int, expected: ExpectedSegment) -> int:
    raw = pieces.read(position, 8) if position < expected.size_bytes else b""
    offset = int.from_bytes(raw, "big", signed=True) if len(raw) == 8 else expected.next_base
    return offset if expected.base < offset < expected.next_base else expected.next_base


class _Indexes:
    """The parsed index files. An index that fails to parse is reported and is not compared with the batches."""

    def __init__(self, expected: ExpectedSegment, files: IndexFiles | None, findings: list[Finding]) -> None:
        self._expected = expected
        self._findings = findings
        self.offsets: OffsetEntries | None = None
        self.times: TimeEntries | None = None
        self._aborted: list[AbortedEntry] | None = None
        self._offsets_compared = self._times_compared = 0
        self._offset_mismatch: str | None = None
        self._time_mismatch: str | None = None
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

    def compare_scanned(self, table: ScannedBatches) -> None:
        """Compare the entries that refer to batches before the last one of *table*, and remove those batches."""
        if self.offsets is not None:
            self._compare_offsets(self.offsets, bisect_left(self.offsets.positions, table.positions[-1]), table)
        if self.times is not None:
            self._compare_times(self.times, bisect_left(self.times.offsets, table.bases[-1]), table)
        table.keep_last()

    def compare(self, result: _LogCheck) -> None:
        """Compare the remaining entries and report mismatches, unless a corrupt batch left the scan incomplete."""
        if not result.is_complete:
            return
        if self.offsets is not None:
            self._compare_offsets(self.offsets, len(self.offsets), result.table)
        if self.times is not None:
            self._compare_times(self.times, len(self.times), result.table)
        for reason in filter(None, (self._offset_mismatch, self._time_mismatch)):
            self._report(reason)
        self._compare_aborted(result)

    def _compare_offsets(self, offsets: OffsetEntries, stop: int, table: ScannedBatches) -> None:
        """Each entry must point to a batch that starts at or before its offset, so that lookups skip nothing."""
        start, self._offsets_compared = self._offsets_compared, stop
        relatives, positions = offsets.relatives[start:stop], offsets.positions[start:stop]
        base, index = self._expected.base, (array("q", positions), array("q", relatives))
        if (at := find_wrong_entry((table.positions, table.bases), index, base, True)) is not None:
            reason = f"offset index: the entry for offset {base + relatives[at]} has the wrong position {positions[at]}"
            self._offset_mismatch = self._offset_mismatch or reason

    def _compare_times(self, times: TimeEntries, stop: int, table: ScannedBatches) -> None:
        """Compare the time index entries up to *stop* with the batches.

        No batch before an entry's batch may have a later timestamp than the entry.
        """
        start, self._times_compared = self._times_compared, stop
        timestamps, offsets = times.timestamps[start:stop], times.offsets[start:stop]
        first = bisect_right(table.positions, 0)  # nothing precedes the segment's first batch
        batches = table.bases[first:], table.earlier_ms[first:]
        if (at := find_wrong_entry(batches, (offsets, timestamps), 0, False)) is not None:
            reason = f"time index: records before offset {offsets[at]} are newer than its timestamp {timestamps[at]}"
            self._time_mismatch = self._time_mismatch or reason

    def _compare_aborted(self, result: _LogCheck) -> None:
        if self._aborted is None:
            return
        indexed = {entry.marker_offset: entry.producer_id for entry in self._aborted if not is_markerless(entry)}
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
