"""Slices: ranges of a segment file that are uploaded as segments of their own, without being copied first."""

import os
from bisect import bisect_right
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field, fields
from pathlib import Path

from tierd.base.errors import CorruptFile
from tierd.reader.segments.log_stream import iter_batches
from tierd.reader.segments.transactions import OpenTransaction, TransactionOutcome, read_marker
from tierd.storage.format.batch_header import HEADER_BYTES, BatchHeader, parse_header
from tierd.storage.format.file_names import Mark, Suffix, log_file, parse_segment_file
from tierd.storage.format.indexes import AbortedEntry
from tierd.storage.format.segment_scan import scan_segment
from tierd.storage.view import PartitionView, SegmentView


@dataclass(frozen=True, slots=True)
class LogBoundary:
    """The end of a batch in a log file, and the values that identify that batch.

    A Kafka follower truncates its log in place and refills it in a later leader epoch. So if the batch is still there,
    all earlier bytes of the file are unchanged too.
    """

    offset: int
    position: int
    batch_bytes: int
    leader_epoch: int
    crc: int

    @classmethod
    def after(cls, position: int, header: BatchHeader) -> LogBoundary:
        """Return the end of the batch that starts at *position*."""
        return cls(header.next_offset, position + header.size_bytes, header.size_bytes, header.leader_epoch, header.crc)

    def is_in(self, fd: int) -> bool:
        """Return whether the file still has the batch. Raises OSError."""
        start = self.position - self.batch_bytes
        if not 0 <= start < self.position <= os.fstat(fd).st_size:
            return False
        try:
            return self == self.after(start, parse_header(os.pread(fd, HEADER_BYTES, start)))
        except CorruptFile:
            return False

    def require_in(self, fd: int, where: str) -> None:
        """Raise CorruptFile unless the file still has the batch."""
        if not self.is_in(fd):
            reason = f"the batch that ended at offset {self.offset} was truncated or rewritten"
            raise CorruptFile(where, self.position, reason)


@dataclass(frozen=True, slots=True, kw_only=True)
class ConfirmedPrefix(SegmentView):
    """The part of an active or unconfirmed segment that was seen below the last stable offset."""

    end: LogBoundary


@dataclass(frozen=True, slots=True, kw_only=True)
class SegmentSlice(SegmentView):
    """Offsets [base, next_base) of the segment file `file_base`, which start at byte `position`."""

    file_base: int
    position: int
    end: LogBoundary | None
    """Its last batch. None if compaction has removed all of them."""
    snapshot: bytes
    """The producer snapshot at `next_base`."""
    aborted: tuple[AbortedEntry, ...]
    """The aborted transactions whose markers are in the slice."""
    is_early: bool
    """Whether it is uploaded before its segment is closed and stable."""


def locate_data(segment: SegmentView) -> tuple[int, int]:
    """Return the base offset of the file that has the segment's batches, and the position of the first."""
    return (segment.file_base, segment.position) if isinstance(segment, SegmentSlice) else (segment.base, 0)


def is_early(segment: SegmentView) -> bool:
    return isinstance(segment, SegmentSlice) and segment.is_early


# --- What an upload needs to know about a log that Kafka's cleaner may have compacted. Blocking.
@dataclass(frozen=True, slots=True, kw_only=True)
class KafkaLog:
    directory: Path | None = None
    """Kafka's own partition directory. tierd's hard links may be from different passes of the cleaner."""
    may_be_compacted: bool = False
    is_compacted: bool = False
    """Whether the cluster has stated that."""
    delete_retention_ms: int | None = None
    """The current value, or None if it is unknown."""
    find_earlier_retention_ms: Callable[[int], int | None] = field(default=lambda since_ms: None, compare=False)
    """See `DeleteRetentionHistory.find_lowest_ms`."""

    def find_retention_ms(self, since_ms: int) -> int | None:
        """Return the lowest `delete.retention.ms` since *since_ms*, or None if unknown. Raises the bucket's errors."""
        if self.delete_retention_ms is None:
            return None
        earlier_ms = self.find_earlier_retention_ms(since_ms)
        return self.delete_retention_ms if earlier_ms is None else min(earlier_ms, self.delete_retention_ms)

    def has_file(self, path: Path) -> bool:
        """Return whether *path* is a link to one of the log's current files."""
        try:
            return self.directory is not None and path.samefile(self.directory / path.name)
        except FileNotFoundError:
            return False

    def find_outcome(self, transaction: OpenTransaction) -> TransactionOutcome:
        """Return the outcome if the log still has a batch of *transaction*, because it then has its marker too."""
        producer_id, first_offset, last_offset = transaction
        has_batch = False
        with suppress(FileNotFoundError, CorruptFile):  # the cleaner or retention is replacing the files
            for header, batch in self._batches_from(first_offset):
                if header.base_offset > last_offset and not has_batch:
                    break
                if header.producer_id != producer_id or header.next_offset <= first_offset:
                    continue
                if header.control and header.base_offset > last_offset:
                    return read_marker(header, batch).outcome
                has_batch = header.transactional and not header.control
        return TransactionOutcome.UNKNOWN

    def _batches_from(self, offset: int) -> Iterator[tuple[BatchHeader, bytes | memoryview]]:
        if self.directory is None:
            return
        files = filter(None, map(parse_segment_file, os.listdir(self.directory)))
        bases = sorted(file.offset for file in files if file.suffix is Suffix.LOG and file.mark is Mark.NONE)
        for base in bases[max(0, bisect_right(bases, offset) - 1) :]:
            with (self.directory / log_file(base)).open("rb", buffering=0) as file:
                scan = scan_segment(file.fileno(), os.fstat(file.fileno()).st_size, base)
                yield from ((header, batch) for _, header, batch in iter_batches(scan))


@dataclass(frozen=True, slots=True, kw_only=True)
class KafkaLogView(PartitionView):
    """The view of a partition in watch mode or an import."""

    kafka_log: KafkaLog

    @classmethod
    def of(cls, view: PartitionView, kafka_log: KafkaLog) -> KafkaLogView:
        return cls(**{item.name: getattr(view, item.name) for item in fields(PartitionView)}, kafka_log=kafka_log)
