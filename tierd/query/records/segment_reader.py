"""Finds the batches of one segment that have to be decoded, and the offsets of it that cannot be read. Blocking."""

from array import array
from collections.abc import Generator, Iterator
from dataclasses import replace
from functools import cache, cached_property, partial
from itertools import chain

from tierd.base.errors import CorruptFile, TierdError
from tierd.base.offset_ranges import merge_spans, uncovered
from tierd.config.topic_settings import MIB
from tierd.query.records.batch_builder import BatchRules
from tierd.query.records.batch_decoder import BatchDecoder, BatchRun, BatchSplitter, RecordFilter, to_int64
from tierd.query.records.downloads import ReadAhead, Seek, load_sparse_indexes
from tierd.query.records.events import UNREADABLE, Event, Formatter, MissingCause, MissingRecords, explain
from tierd.query.records.plan import PartitionLog, SegmentRead
from tierd.query.records.selection import Selection
from tierd.query.records.transactions import SegmentOutcomes, TransactionOutcomes
from tierd.reader.inventory.segment_list import Replacement
from tierd.reader.segments.append_time import latest_plausible_ms
from tierd.reader.segments.transactions import TransactionOutcome, outcome_of
from tierd.remote.format.rewrites import is_thinned
from tierd.remote.stores.factory import Bucket
from tierd.remote.transfer.priority import Priority
from tierd.storage.format import records
from tierd.storage.format.batch_header import BatchHeader
from tierd.storage.format.batch_walk import ReadRules, find_batches

_Step = BatchRun | MissingRecords

_BLOCK_BYTES = MIB
_PROGRESS_BYTES = 4 * MIB
"""An empty block follows this many bytes of skipped batches."""
_MAX_RETRIES = 2
"""How often a segment is downloaded again from a corrupt batch on, in case only the response was corrupt."""
_MAX_FOLLOWS = 3
"""How often a read continues with a newer head. A busy partition always has one, even if the damage is real."""
LOST_BEFORE_UPLOAD = "the data was lost before it was archived; `tierd verify --deep` lists all losses"
_UNKNOWN = (
    "the end marker of the transaction is missing or unreadable, so it may have been aborted; "
    "--isolation read_uncommitted returns its records"
)


class SegmentReader:
    """Performs one SegmentRead. Every offset of its range is covered by a block or reported as missing, in order."""

    def __init__(
        self,
        bucket: Bucket,
        log: PartitionLog,
        read: SegmentRead,
        selection: Selection,
        transactions: TransactionOutcomes,
        formatter: Formatter | None = None,
        rules: BatchRules | None = None,
        *,
        where: RecordFilter | None = None,
    ) -> None:
        """Threads decode a few blocks ahead. Without *where*, they also apply the *formatter* and the *rules*."""
        self._bucket, self._log, self._read, self._selection = bucket, log, read, selection
        self.partition = log.partition
        self._lost = log.losses.recorded
        self._segment = read.row.remote
        self._transactions = transactions
        self._create_reader = partial(SegmentReader, formatter=formatter, rules=rules, where=where)
        self._decoder = BatchDecoder(
            log.partition, selection, _BLOCK_BYTES, formatter, self._describe_corruption, rules, log.latest, where
        )
        self._offset = read.start
        """The first offset that is neither in a run nor reported."""
        self._run = BatchRun(read.start, read.start)
        self._decided: tuple[int, array[int]] | None = None if selection.read_committed else (records.MAX, array("q"))
        """What `_tabulate` returns, once the outcomes of transactions are loaded."""
        self._seek: Seek | None = None
        """Set until a batch has confirmed it."""
        self._corruption: CorruptFile | None = None
        """Why the batches from `_offset` up to the next valid one are skipped."""
        self.follower, self.follows_left = log.segments.follower, _MAX_FOLLOWS
        self.is_past_horizon = False
        self.is_compacted = False
        """Whether it has passed an offset whose record compaction has removed."""

    def events(self, downloads: ReadAhead) -> Iterator[Event]:
        """If a rewrite has replaced the segment, the read continues in the new one. Raises RemoteUnavailable."""
        for event in self._decoder.decode(self._steps(downloads)):
            if isinstance(event, MissingRecords) and (found := self._find_replacement(event)):
                start = event.start
                break
            yield event
        else:
            return
        yield from self._read_again(found, start)

    def _find_replacement(self, missing: MissingRecords) -> Replacement | None:
        if self.follower is None or not missing.may_be_damage or not self.follows_left:
            return None
        return self.follower.find_replacement(self._log.segments, self._segment, missing.start)

    def _read_again(self, found: Replacement, start: int) -> Iterator[Event]:
        bucket, log, stop = self._bucket, replace(self._log, segments=found.segments), self._read.stop
        reads = []
        for row in found.rows:  # one from the write-ahead log may overlap an uploaded one
            if start < (end := min(stop, row.remote.next_base)):
                reads.append(SegmentRead(row, start, end))
                start = end
        with bucket.transfers.group(Priority.BULK) as group:
            transactions = TransactionOutcomes(bucket, group, log)
            downloads = ReadAhead(bucket, group, (read for read in reads if read.size_bytes), lambda _: None)
            for read in reads:
                reader = self._create_reader(bucket, log, read, self._selection, transactions)
                reader.follower, reader.follows_left = self.follower, self.follows_left - 1
                yield from reader.events(downloads)
                self.is_compacted |= reader.is_compacted
                self.is_past_horizon = reader.is_past_horizon
                if reader.is_past_horizon:
                    return

    def _steps(self, downloads: ReadAhead) -> Iterator[_Step]:
        try:
            if self._segment.size_bytes:
                yield from self._read_valid_batches(downloads)
        except UNREADABLE as error:
            yield from self._report_error(self._read.stop, error)
        if self._offset < self._read.stop and not self.is_past_horizon:
            yield from self._skip_to(self._read.stop)
        yield self._take_run()

    def _read_valid_batches(self, downloads: ReadAhead) -> Iterator[_Step]:
        """Read the batches. After a corrupt one, continue at the next entry of the offset index."""
        download, segment = downloads.advance_to(self._read), self._segment
        opened = download.wait_until_open()
        load_index = cache(lambda: load_sparse_indexes(self._bucket, segment, opened.decoder)[0])

        def download_again(position: int, floor: int) -> BatchSplitter:
            download.restart_at(position)
            return BatchSplitter(segment, downloads.ranges(), position, floor)

        self._seek = opened.seek
        batches = BatchSplitter(segment, downloads.ranges(), self._seek.position if self._seek else 0, segment.base)
        retried: set[int] = set()
        while (error := (yield from self._read_until_corrupt(batches))) is not None:
            if self._corruption is None and self._seek is not None:  # the indexes may be wrong
                self._seek, batches = None, download_again(0, segment.base)
            elif self._corruption is None and batches.position not in retried and len(retried) < _MAX_RETRIES:
                retried.add(batches.position)
                batches = download_again(batches.position, batches.floor)
            else:
                self._corruption = self._corruption or error
                if (entry := load_index().first_from(batches.first_intact_position)) is None:
                    return
                self._seek = Seek(position=entry[1], offset=entry[0])
                batches.skip_to(self._seek.position)

    def _read_until_corrupt(self, batches: BatchSplitter) -> Generator[_Step, None, CorruptFile | None]:
        """Return the error at the first corrupt batch, or None if the read is complete."""
        try:
            yield from self._read_batches(batches)
        except CorruptFile as error:
            return error
        return None

    def _read_batches(self, batches: BatchSplitter) -> Iterator[_Step]:
        stop, horizon_ms = self._read.stop, self._selection.horizon_ms
        latest_ms = latest_plausible_ms(self._segment.append_ms)
        for data, at, header in batches:
            if self._seek is not None and not self._confirm_seek(self._seek, header, batches):
                continue
            if header.base_offset > self._offset:
                if self._corruption is None and self._read.row.has_all_records:
                    raise batches.corruption(f"the batch starts at offset {header.base_offset}, not {self._offset}")
                yield from self._skip_to(min(header.base_offset, stop))
            self._corruption = None
            if self._offset < min(header.next_offset, stop):
                yield from self._read_batch(data, at, header, batches)
                self.is_past_horizon = horizon_ms is not None and horizon_ms <= header.max_timestamp_ms <= latest_ms
                self.is_past_horizon &= not header.control  # a marker has the time of its commit
                if self._offset < stop and not self.is_past_horizon:
                    self._add_plain_batches(at + header.size_bytes, latest_ms, batches)
                if self._run.size_bytes >= (self._decoder.run_bytes if self._run.entries else _PROGRESS_BYTES):
                    yield self._take_run()
            if self._offset >= stop or self.is_past_horizon:
                return
        if self._seek is not None:
            raise batches.corruption("the segment ends before an indexed offset")

    def _confirm_seek(self, seek: Seek, header: BatchHeader, batches: BatchSplitter) -> bool:
        """Return False for a batch before the offset of *seek*. Raise CorruptFile if the indexes were wrong."""
        if header.next_offset <= seek.offset:
            if header.next_offset == seek.offset and seek.timestamp_ms is None and self._corruption is None:
                self._seek = None  # compaction may have removed the offset itself
            return False
        if not seek.is_confirmed_by(header):
            raise batches.corruption("the batch contradicts the indexes")
        self._seek = None
        if self._corruption is None:  # the skipped batches are not selected
            self._offset = min(max(self._offset, header.base_offset), self._read.stop)
        return True

    def _read_batch(self, data: bytes, at: int, header: BatchHeader, batches: BatchSplitter) -> Iterator[_Step]:
        if batches.position == 0 and not header.codec:
            self._decoder.expect_uncompressed(self._segment.size_bytes)
        self.is_compacted |= header.count <= header.last_offset_delta
        end = min(header.next_offset, self._read.stop)
        outcome = self._outcome(header) if self._may_match(header) else TransactionOutcome.ABORTED
        if self._run.entries and self._run.data is not data:
            yield self._take_run()
        replaces_lost_record = header.control and self._lost and not uncovered(self._lost, self._offset, end)
        if replaces_lost_record:
            yield from self._report(end, MissingCause.GAP, LOST_BEFORE_UPLOAD)
        elif outcome is TransactionOutcome.UNKNOWN and self._outcomes.error is not None:
            yield from self._report_error(end, self._outcomes.error)
        elif outcome is TransactionOutcome.UNKNOWN:
            gap_start = self._outcomes.find_gap(header.base_offset, header.producer_id)
            yield from self._report(end, MissingCause.TRANSACTION_UNKNOWN, _UNKNOWN, gap_start)
        elif outcome is TransactionOutcome.COMMITTED:
            self._run.add(header, at)
        self._offset = end
        self._run.data, self._run.data_position = data, batches.position - at
        self._run.size_bytes += header.size_bytes

    def _add_plain_batches(self, at: int, latest_ms: int, batches: BatchSplitter) -> None:
        """Add the next batches to the run, and stop before one that is anything but routine."""
        run, selection = self._run, self._selection
        max_bytes = self._decoder.run_bytes - (run.size_bytes if run.entries else 0)
        lost = [start for start, stop in self._lost if stop > self._offset]
        stop = min(self._read.stop, self._segment.next_base, *lost)
        if max_bytes <= 0 or stop <= self._offset:
            return
        rules = ReadRules(
            stop,
            self._log.compacted_below if self.is_compacted else 0,  # the first sign of compaction is not routine
            to_int64(selection.since_ms, records.MIN),
            to_int64(selection.horizon_ms, records.MAX),
            to_int64(latest_ms, records.MAX),
            *(self._decided or (0, array("q"))),
        )
        entries, size_bytes, self._offset = find_batches(run.data, at, max_bytes, self._offset, rules)
        batches.pass_over(size_bytes, self._offset)
        run.size_bytes += size_bytes
        if entries:
            run.entries.append(entries)

    def _may_match(self, header: BatchHeader) -> bool:
        since_ms = self._selection.since_ms
        is_recent = since_ms is None or header.max_timestamp_ms >= since_ms or header.lacks_max_timestamp
        return is_recent and header.count != 0 and not header.control

    def _outcome(self, header: BatchHeader) -> TransactionOutcome:
        if not (header.transactional and self._selection.read_committed):
            return TransactionOutcome.COMMITTED
        self._decided = self._decided or _tabulate(self._outcomes)
        return self._outcomes.of(header.producer_id, header.base_offset)

    @cached_property
    def _outcomes(self) -> SegmentOutcomes:
        try:
            return self._transactions.in_segment(self._segment)
        except UNREADABLE as error:
            return SegmentOutcomes(error=error)

    def _skip_to(self, offset: int) -> Iterator[_Step]:
        """Advance over offsets without a valid batch, and report those that compaction does not explain."""
        if self._corruption is not None:
            yield from self._report_error(offset, self._corruption)
            return
        compacted_below = offset if is_thinned(self._segment.segment_id) else min(self._log.compacted_below, offset)
        complete_from = 0 if self._read.row.has_all_records else compacted_below
        unexplained = merge_spans([*self._lost, (complete_from, offset)])
        self.is_compacted |= bool(uncovered(unexplained, self._offset, offset))
        for start, stop in unexplained:
            if max(start, self._offset) < min(stop, offset):
                self._offset = max(start, self._offset)
                yield from self._report(min(stop, offset), MissingCause.GAP, LOST_BEFORE_UPLOAD)
        self._offset = offset

    def _report_error(self, stop: int, error: TierdError) -> Iterator[_Step]:
        return self._report(stop, *explain(error))

    def _report(self, stop: int, cause: MissingCause, detail: str, gap_start: int | None = None) -> Iterator[_Step]:
        """Yield the current run, and then the offsets up to *stop* as missing."""
        if self._offset < stop:
            yield self._take_run()
            for missing in self._log.report_missing(self._offset, stop, cause, detail, gap_start):
                if missing.start > self._offset:  # a run that stops at this range resumes after the previous one
                    yield BatchRun(missing.start, missing.start)
                yield missing
            self._offset = self._run.start = stop

    def _describe_corruption(self, start: int, stop: int, position: int, reason: str) -> MissingRecords:
        error = CorruptFile(self._segment.log_key, position, reason)
        return MissingRecords(self._log.topic, self._log.partition, start, stop, *explain(error))

    def _take_run(self) -> BatchRun:
        run, self._run = self._run, BatchRun(self._offset, self._offset)
        run.stop = self._offset
        return run


def _tabulate(outcomes: SegmentOutcomes) -> tuple[int, array[int]]:
    """Return the offset below which every outcome is known, and the aborted transactions for `ReadRules`."""
    entries = list(chain(*outcomes.aborted.values()))
    unknown = [entry.first_offset for entry in entries if outcome_of(entry) is TransactionOutcome.UNKNOWN]
    decided_below = 0 if outcomes.error else min([records.MAX, *unknown, *outcomes.unknown_from.values()])
    aborts = sorted((entry.producer_id, entry.marker_offset, entry.first_offset) for entry in entries)
    return decided_below, array("q", chain(*aborts))
