"""Checks every batch of a segment, and checks its indexes against the batches.

The log arrives as a stream of pieces, so this module does not access the bucket. Each inconsistency becomes a Finding
for the affected offsets.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from crc32c import crc32c

from tierd.base.errors import CorruptFile
from tierd.base.ids import Uuid
from tierd.reader.segments.log_stream import ForwardReader
from tierd.reader.segments.transactions import is_markerless
from tierd.reader.verify.findings import Coverage, Finding, Verdict, indexed_offsets
from tierd.remote.format.segment.manifest import IndexFiles
from tierd.remote.format.views import EpochStart
from tierd.storage.format.batch import ControlType, parse_marker
from tierd.storage.format.batch_header import CRC_START, HEADER_BYTES, MAGIC, BatchHeader, parse_header
from tierd.storage.format.batch_walk import find_wrong_entry, skip_regular_batches
from tierd.storage.format.indexes import MAX_RELATIVE, AbortedEntry, parse_txn_index
from tierd.storage.format.metadata_files import parse_epochs
from tierd.storage.format.segment_scan import WINDOW_BYTES, SegmentScan
from tierd.storage.format.snapshot_file import parse_snapshot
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


# --- The fast path of a content check: validates runs of v2 batches in place, without building a header for each.
_MAX_BATCH_BYTES = 2 * WINDOW_BYTES
"""A larger batch is left to `SegmentScan`, which does not keep it in memory."""


@dataclass(slots=True)
class ScannedBatches:
    """The batches that have been scanned but not yet compared with the indexes."""

    positions: array[int] = field(default_factory=lambda: array("q"))
    bases: array[int] = field(default_factory=lambda: array("q"))
    earlier_ms: array[int] = field(default_factory=lambda: array("q"))
    """The largest timestamp before each batch."""
    largest_ms: int = -1
    open: set[int] = field(default_factory=set)
    """Producers with transactional data since their last marker."""

    def add(self, position: int, header: BatchHeader) -> None:
        self.positions.append(position)
        self.bases.append(header.base_offset)
        self.earlier_ms.append(self.largest_ms)
        self.largest_ms = max(self.largest_ms, header.max_timestamp_ms)
        if header.transactional and not header.control:
            self.open.add(header.producer_id)

    def keep_last(self) -> None:
        del self.positions[:-1], self.bases[:-1], self.earlier_ms[:-1]


class FastScan:
    """Scans the leading valid v2 batches of a log, and stops silently before anything else.

    It yields only the batches that need further checks. The others are *regular*: data batches that continue the
    offsets, have a record for each offset, and have the expected leader epoch. It adds those to the table itself.
    """

    def __init__(
        self, reader: ForwardReader, size_bytes: int, base: int, epochs: Sequence[EpochStart], table: ScannedBatches
    ) -> None:
        self.good_bytes = 0
        self.next_offset = base
        self._reader = reader
        self._size_bytes = size_bytes
        self._offset_limit = base + MAX_RELATIVE + 1
        self._epochs = epochs
        self._epoch_starts = [entry.start for entry in epochs]
        self._table = table

    def __iter__(self) -> Iterator[tuple[int, int, BatchHeader]]:
        """Yield the position of a batch, the offset after its predecessor, and its header."""
        while self.good_bytes < self._size_bytes:
            try:
                self._skip_regular()
                header = self._valid_header()
            except CorruptFile:
                return
            if header is None:
                return
            position, expected = self.good_bytes, self.next_offset
            self.good_bytes, self.next_offset = position + header.size_bytes, header.next_offset
            yield position, expected, header

    def epoch_at(self, offset: int) -> int | None:
        """Return the expected leader epoch, or None if the log start offset had moved past *offset* at the upload."""
        at = bisect_right(self._epoch_starts, offset)
        return self._epochs[at - 1].epoch if at else None

    def _skip_regular(self) -> None:
        """Pass the regular batches that are completely inside the current piece."""
        start, offset, table = self.good_bytes, self.next_offset, self._table
        view = self._reader.rest_of_piece(start)[: self._size_bytes - start]
        expected_epoch, following = self.epoch_at(offset), bisect_right(self._epoch_starts, offset)
        offset_limit = min([self._offset_limit, *self._epoch_starts[following : following + 1]])
        run = skip_regular_batches(view, start, offset, offset_limit, expected_epoch, table.largest_ms)
        if run.size_bytes:
            self.good_bytes, self.next_offset, table.largest_ms = (
                start + run.size_bytes,
                run.next_offset,
                run.largest_ms,
            )
            for column, values in zip((table.positions, table.bases, table.earlier_ms), run.columns, strict=True):
                column.extend(values)
            table.open |= run.producers

    def _valid_header(self) -> BatchHeader | None:
        """Return the header of the next batch, which may span pieces, if it is a valid v2 batch. Raises CorruptFile."""
        position, left_bytes = self.good_bytes, self._size_bytes - self.good_bytes
        if left_bytes < HEADER_BYTES:
            return None
        header = parse_header(self._reader.read(position, HEADER_BYTES))
        is_in_order = self.next_offset <= header.base_offset <= header.last_offset < self._offset_limit
        if header.magic != MAGIC or not is_in_order or header.size_bytes > min(left_bytes, _MAX_BATCH_BYTES):
            return None
        crc, skip_bytes, read_bytes = 0, CRC_START, 0
        for view in self._reader.views(position, header.size_bytes):
            crc = crc32c(view[skip_bytes:], crc)
            skip_bytes, read_bytes = max(0, skip_bytes - len(view)), read_bytes + len(view)
        return header if (crc, read_bytes) == (header.crc, header.size_bytes) else None
