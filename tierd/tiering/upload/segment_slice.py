"""Slices: ranges of a segment file that are uploaded as segments of their own, without being copied first."""

import os
from dataclasses import dataclass

from tierd.base.errors import CorruptFile
from tierd.storage.format.batch_header import HEADER_BYTES, BatchHeader, parse_header
from tierd.storage.format.txn_index import AbortedEntry
from tierd.storage.view import SegmentView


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
