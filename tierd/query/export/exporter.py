"""Writes the events of a record reader to the target of an export, and decides when to commit. Blocking."""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass, field, replace
from datetime import date, timedelta
from functools import partial
from itertools import chain, groupby

from tierd.base.clock import Clock
from tierd.base.errors import RemoteUnavailable
from tierd.config.topic_settings import DAY_MS, MIB
from tierd.query.archive_reader import ArchiveReader
from tierd.query.export.file_encoders import VALID_TIMES_MS, EncoderFactory, FileFormat
from tierd.query.export.target import (
    DATE_FOLDER,
    Commit,
    ExportedFile,
    ExportTarget,
    Position,
    data_file_name,
    parse_data_file_name,
)
from tierd.query.records.events import UNREADABLE, Event, FieldDecoder, MissingCause, MissingRecords, RecordBlock
from tierd.query.records.packed_records import PackedRecords, take
from tierd.query.records.plan import ReadPlan
from tierd.query.records.reader import RecordReader
from tierd.query.records.resume_epochs import EpochFinder
from tierd.query.records.selection import Selection
from tierd.reader.segments.transactions import read_producers
from tierd.storage.format.record_columns import RecordColumns
from tierd.storage.format.snapshot_file import open_transactions

CHECKPOINT_INTERVAL_MS = 60_000
"""Bounds the work that a kill loses when a filter or a slow link leaves the files small."""


def plan_remaining(
    archive: ArchiveReader, topic: str, target: ExportTarget, selection: Selection, decoder: FieldDecoder | None = None
) -> RecordReader:
    """Plan the read of the records that the target does not have yet. *topic* is the topic's current name."""
    job, committed = target.job, target.committed
    limit = None if selection.limit is None else max(0, selection.limit - committed.records)
    remaining = replace(selection, since_ms=job.since_ms, until_ms=job.until_ms, limit=limit)
    positions = committed.next_offsets
    first_offsets = dict(sorted((parse_data_file_name(file.name) for file in committed.files), reverse=True))
    archive.check_resumable(topic, remaining, positions | first_offsets, decoder=decoder, bounds=job.bounds)
    return archive.read(
        topic,
        remaining,
        positions,
        decoder=decoder,
        epochs=committed.epochs,
        bounds=job.bounds,
        skipped=committed.skipped,
    )


def may_skip(missing: MissingRecords, *, skip_missing: bool) -> bool:
    """Return whether an export passes *missing* for good. Otherwise its partition ends there."""
    return (skip_missing or missing.is_accepted) and missing.stop is not None


class Exporter:
    """One run of an export. Each file has records of one partition, in offset order."""

    def __init__(
        self,
        target: ExportTarget,
        file_format: FileFormat,
        new_encoder: EncoderFactory,
        clock: Clock,
        *,
        file_bytes: int,
        skip_missing: bool,
        by_date: bool = False,
        count_omissions: Callable[[], Counter[str]] = Counter,
        has_doubts: Callable[[], bool] = bool,
        find_epochs: EpochFinder = lambda _: {},
    ) -> None:
        """A file ends with the block that takes it to *file_bytes* before compression.

        With *by_date*, that is the size of a partition's files of all dates together. *count_omissions* returns
        the totals of this run so far, and *has_doubts* its value of `Commit.has_doubts`.
        """
        self._target, self._clock, self._by_date = target, clock, by_date
        self._new_file = partial(DataFile, target, file_format, new_encoder)
        self._file_bytes, self._skip_missing = file_bytes, skip_missing
        self._file: DataFile | DatedFiles | None = None
        self._pending, self._pending_bytes = Commit(), 0
        """What is not committed yet, and the uncompressed size of its finished files."""
        self._committed_ms = clock.monotonic_ms()
        self._count_omissions = count_omissions
        self._committed_counts = Counter[str]()
        self._has_doubts, self._had_doubts = has_doubts, target.committed.has_doubts
        self._find_epochs = find_epochs
        self.blocking: list[MissingRecords] = []
        """The missing ranges that this run has not passed. A position stores only one of each partition."""

    def run(self, events: Iterable[Event]) -> None:
        """Raises RemoteUnavailable, and the errors of the target."""
        self._target.start()
        try:
            for event in self._commit_on_outage(events):
                self._add(event)
            self._commit()
        finally:
            if self._file is not None:
                self._file.discard()

    def _commit_on_outage(self, events: Iterable[Event]) -> Iterator[Event]:
        """Keep the records read so far if the archive fails. An error while they are written does not get here."""
        try:
            yield from events
        except RemoteUnavailable:
            self._commit()
            raise

    def _add(self, event: Event) -> None:
        if self._file is not None and self._file.partition != event.partition:
            self._finish_file()
            if self._pending_bytes >= self._file_bytes:
                self._commit()
        if isinstance(event, RecordBlock):
            self._add_block(event)
        elif may_skip(event, skip_missing=self._skip_missing):
            assert event.stop is not None
            self._pending.skipped.append(event)
            if self._target.job.bounds is None:  # a read of the latest records reports it ahead of earlier ones
                self._move(event.partition, Position(event.stop))
        else:
            self.blocking.append(event)
            self._move(event.partition, Position(self._resume_offset(event), blocked_by=event))
        is_full = self._file is not None and self._file.uncompressed_bytes >= self._file_bytes
        if is_full or self._clock.monotonic_ms() - self._committed_ms >= CHECKPOINT_INTERVAL_MS:
            self._commit()

    def _add_block(self, block: RecordBlock) -> None:
        if block.records:
            if self._file is None:
                if self._by_date:
                    self._file = DatedFiles(self._new_file, block.partition)
                else:
                    self._file = self._new_file(block.partition, block.records[:1].offsets[0])
            self._file.add(block)
        self._move(block.partition, Position(block.next_offset))

    def _resume_offset(self, missing: MissingRecords) -> int:
        """A range without an end starts at the log end, which is past any open transaction that is still to be read."""
        partition = missing.partition
        position = self._pending.positions.get(partition) or self._target.committed.positions.get(partition)
        return missing.start if position is None else position.next_offset

    def _move(self, partition: int, position: Position) -> None:
        if position == self._target.committed.positions.get(partition):
            self._pending.positions.pop(partition, None)
        else:
            self._pending.positions[partition] = position

    def _finish_file(self) -> None:
        if self._file is not None:
            self._pending.files += self._file.finish()
            self._pending_bytes += self._file.uncompressed_bytes
            self._file = None

    def _commit(self) -> None:
        self._finish_file()
        if self._pending:
            self._pending.counts = self._count_omissions() - self._committed_counts
            self._pending.has_doubts = self._had_doubts or self._has_doubts()
            self._pending.epochs = self._find_epochs(self._pending.next_offsets)
            self._target.commit(self._pending)
            self._committed_counts += self._pending.counts
        self._pending, self._pending_bytes, self._committed_ms = Commit(), 0, self._clock.monotonic_ms()


# --- One data file of an export while it is being written. Blocking.
class DataFile:
    """A file under its temporary name. Call `finish` or `discard`. The other methods raise the target's errors."""

    def __init__(
        self,
        target: ExportTarget,
        file_format: FileFormat,
        new_encoder: EncoderFactory,
        partition: int,
        first_offset: int,
        folder: str = "",
    ) -> None:
        self.partition, self.folder = partition, folder
        self.uncompressed_bytes = self._records = self._size_bytes = 0
        self._name = folder + data_file_name(partition, first_offset, file_format)
        self._file = target.create(self._name)
        try:
            self._encoder = new_encoder(self._write)
        except BaseException:
            self._file.discard()
            raise

    def add(self, block: RecordBlock) -> None:
        self.uncompressed_bytes += self._encoder.add(block)
        self._records += len(block.records)

    def finish(self) -> list[ExportedFile]:
        self._encoder.finish()
        self._file.finish()
        return [ExportedFile(self._name, self._records, self._size_bytes)]

    def discard(self) -> None:
        self._encoder.abort()
        self._file.discard()

    def _write(self, data: bytes) -> None:
        self._file.write(data, self._size_bytes)
        self._size_bytes += len(data)


# --- Distributes the records of a partition to Hive-style folders, one for each UTC date. Blocking.
# One file is open at a time. Records of other dates are held in memory, so that dates which interleave do not start a
# file at each change. When that memory is full, the dates that use the most of it are written.
_NO_DATE = "__HIVE_DEFAULT_PARTITION__"
"""Hive's spelling of null."""
_MAX_HELD_BYTES = 32 * MIB
_DATE_OVERHEAD_BYTES = 4096
"""Also bounds the number of files in a commit."""
_OBJECT_OVERHEAD_BYTES = 192
"""The memory of a record or a header in lists, apart from its data."""
_BLOCK_RECORDS = 1000
"""Fewer records than this are held as a copy, because a packed block keeps all of its data alive."""


@dataclass(slots=True)
class _HeldRecords:
    blocks: list[RecordColumns] = field(default_factory=list)
    size_bytes: int = 0
    _free_bytes: int = 0
    """What may still be copied to the last block."""

    def add(self, records: RecordColumns) -> int:
        """Return the memory that the records take."""
        overhead_bytes = 0 if self.blocks else _DATE_OVERHEAD_BYTES
        if isinstance(records, PackedRecords) and len(records) >= _BLOCK_RECORDS:
            self.blocks.append(records[:])  # without its lists
            size_bytes, self._free_bytes = records.size_bytes, 0
        else:
            if self._free_bytes <= 0:
                self.blocks.append(RecordColumns())
                self._free_bytes = MIB
            for column, more in zip(self.blocks[-1].columns, records.columns, strict=True):
                column += more
            headers = list(chain.from_iterable(records.headers))
            size_bytes = sum(map(len, filter(None, chain(records.keys, records.values, *headers))))
            size_bytes += (len(records) + len(headers)) * _OBJECT_OVERHEAD_BYTES
            self._free_bytes -= size_bytes
        self.size_bytes += overhead_bytes + size_bytes
        return overhead_bytes + size_bytes


class DatedFiles:
    """The files of one partition in one commit. It has the interface of a DataFile."""

    def __init__(self, new_file: Callable[[int, int, str], DataFile], partition: int) -> None:
        self._new_file, self.partition = new_file, partition
        self._open: DataFile | None = None
        self._held: defaultdict[str, _HeldRecords] = defaultdict(_HeldRecords)
        self._finished: list[ExportedFile] = []
        self._held_bytes = self._finished_bytes = 0

    @property
    def uncompressed_bytes(self) -> int:
        return self._finished_bytes + self._held_bytes + (self._open.uncompressed_bytes if self._open else 0)

    def add(self, block: RecordBlock) -> None:
        for folder, part in _split_by_date(block.records):
            if self._open is not None and self._open.folder == folder:
                self._open.add(self._to_block(part))
            else:
                self._held_bytes += self._held[folder].add(part)
        if self._held_bytes > _MAX_HELD_BYTES:
            self._write_held(keep_bytes=_MAX_HELD_BYTES // 2)

    def finish(self) -> list[ExportedFile]:
        self._write_held(keep_bytes=0)
        self._finish_open()
        return self._finished

    def discard(self) -> None:
        if self._open is not None:
            self._open.discard()

    def _write_held(self, keep_bytes: int) -> None:
        for folder in sorted(self._held, key=lambda folder: -self._held[folder].size_bytes):
            if self._held_bytes <= keep_bytes:
                return
            self._finish_open()
            held = self._held.pop(folder)
            self._held_bytes -= held.size_bytes
            self._open = self._new_file(self.partition, held.blocks[0][:1].offsets[0], folder)
            while held.blocks:
                self._open.add(self._to_block(held.blocks.pop(0)))

    def _to_block(self, records: RecordColumns) -> RecordBlock:
        return RecordBlock(self.partition, records, records[-1:].offsets[0] + 1)

    def _finish_open(self) -> None:
        if self._open is not None:
            self._finished += self._open.finish()
            self._finished_bytes += self._open.uncompressed_bytes
            self._open = None


def _split_by_date(records: RecordColumns) -> Iterator[tuple[str, RecordColumns]]:
    """Yield each folder with its records, which stay in order."""
    times = records.timestamps
    if (first := _day(min(times))) is not None and first == _day(max(times)):
        yield _folder(first), records
        return
    indexes_by_day = defaultdict(list)
    for index, time_ms in enumerate(times):
        indexes_by_day[_day(time_ms)].append(index)
    for day, indexes in indexes_by_day.items():
        yield _folder(day), take(records, indexes)


def _day(time_ms: int) -> int | None:
    return time_ms // DAY_MS if time_ms in VALID_TIMES_MS else None


def _folder(day: int | None) -> str:
    return f"{DATE_FOLDER}{_NO_DATE if day is None else date(1970, 1, 1) + timedelta(day)}/"


# --- Predicts the missing ranges of an export. Blocking.
# Records are downloaded only where a transaction is open at a gap, because only they show which offsets it has.
def predict_missing(
    archive: ArchiveReader, reader: RecordReader, *, skip_missing: bool
) -> Iterator[tuple[MissingRecords, bool]]:
    """Yield the ranges that the export of *reader* would report, and whether it would skip each."""
    plans = {plan.log.partition: plan for plan in reader.plans}
    for partition, group in groupby(reader.gaps(), lambda gap: gap.partition):
        gaps = list(group)
        cut = [item for gap in gaps for item in _read_cut_transactions(archive, reader, plans[partition], gap.start)]
        for item in sorted({*cut, *gaps}, key=lambda item: item.start):
            is_skipped = may_skip(item, skip_missing=skip_missing)
            yield item, is_skipped
            if not is_skipped:
                break


def _read_cut_transactions(
    archive: ArchiveReader, reader: RecordReader, plan: ReadPlan, gap_start: int
) -> Iterator[MissingRecords]:
    log, selection = plan.log, plan.selection
    before = next((row.remote for row in log.segments.rows(gap_start - 1, gap_start)), None)
    if before is None or gap_start <= plan.start or not selection.read_committed:
        return
    try:
        first_offsets = [first for first, _ in open_transactions(read_producers(reader.bucket, before))]
    except UNREADABLE:
        return
    if not first_offsets:
        return
    start = max(min(first_offsets), plan.start)
    narrowed = replace(selection, partitions=(log.partition,), from_offset=start, to_offset=gap_start)
    narrowed = replace(narrowed, limit=None, where=None, latest_per_key=False, decoding=())
    with closing(archive.read(log.topic, narrowed).events(skip_missing=True)) as events:
        missing = (event for event in events if isinstance(event, MissingRecords))
        yield from (item for item in missing if item.cause is MissingCause.TRANSACTION_UNKNOWN)
