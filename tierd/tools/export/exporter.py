"""Writes the events of a record reader to the target of an export, and decides when to commit. Blocking."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from functools import partial

from tierd.archive.records.archive_reader import ArchiveReader
from tierd.archive.records.decoded_fields import FieldDecoder
from tierd.archive.records.events import Event, MissingRecords, RecordBlock
from tierd.archive.records.reader import RecordReader
from tierd.archive.records.resume_epochs import EpochFinder
from tierd.archive.records.selection import Selection
from tierd.base.clock import Clock
from tierd.base.errors import RemoteUnavailable
from tierd.tools.export.data_file import DataFile
from tierd.tools.export.dated_files import DatedFiles
from tierd.tools.export.export_target import ExportTarget
from tierd.tools.export.file_encoders import EncoderFactory, FileFormat
from tierd.tools.export.file_names import parse_data_file_name
from tierd.tools.export.progress import Commit, Position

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
