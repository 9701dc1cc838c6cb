"""Finds the offsets at which Kafka's cleaner may have removed a tombstone or a marker before it was pinned. Blocking.

The archive may then keep a value that the tombstone deleted. Kafka keeps a tombstone for `delete.retention.ms` after
the cleaning that removes the key's earlier values.

If that setting was lowered and raised again during an outage, the only evidence is the delete horizon of a tombstone or
marker that was cleaned in between and remains. Kafka writes those since 3.1.

It also finds those at which the cleaner may have removed a record in favor of one that a truncation has discarded.
tierd/mirror/doubtful_backlog.py explains that loss, of which the log shows only that elections have followed.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from tierd.archive.catalog.remote_segment import RemoteSegment
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span
from tierd.remote.errors import NotFound
from tierd.remote.metadata.node_reports import read_recovery_points
from tierd.remote.segment.epoch_start import EpochStart
from tierd.remote.store_factory import Bucket
from tierd.storage.format.batch_header import BatchHeader
from tierd.storage.view import SegmentView
from tierd.tiering.model.source_rules import DeleteHorizon, find_lowest_retention_ms, may_have_lost_tombstone
from tierd.tiering.upload.kafka_log import KafkaLog
from tierd.tiering.upload.log_boundaries import open_log


@dataclass(frozen=True, slots=True)
class CompactionCheck:
    bucket: Bucket
    part: PartitionId
    kafka_log: KafkaLog
    written_after_ms: int
    """A time before which Kafka had not cleaned the records to check."""
    now_ms: int

    def has_expired(self) -> bool:
        """Return whether Kafka may have removed a tombstone under the current retention. No I/O."""
        return self._may_have_lost_tombstone(self.written_after_ms, [self.kafka_log.delete_retention_ms], ())

    def _may_have_lost_tombstone(
        self, complete_ms: int, retentions_ms: Iterable[int | None], horizons: Iterable[DeleteHorizon]
    ) -> bool:
        lowest_ms = find_lowest_retention_ms(retentions_ms, horizons, self.now_ms)
        return may_have_lost_tombstone(complete_ms=complete_ms, now_ms=self.now_ms, lowest_retention_ms=lowest_ms)

    def find_removed(
        self,
        directory: Path,
        segments: Sequence[SegmentView],
        span: Span,
        oldest: RemoteSegment | None,
        *,
        is_end: bool,
    ) -> Span | None:
        """Return the part of *span* in which the pinned *segments* lack records, unless the bucket dates them later.

        *oldest* is the partition's first segment in the bucket. *is_end* states that nothing after the start of *span*
        is archived. Raises RemoteUnavailable, OSError.
        """
        if (skipped := find_skipped(directory, segments, span)) is None:
            return None
        point_ms = self._read_recovery_point_ms() if is_end else 0
        headers = (header for segment in segments for header in _read_headers(directory, segment, span))
        uncleaned_ms = max(self.written_after_ms, point_ms, self._read_first_upload_ms(oldest))
        retentions_ms = [self.kafka_log.find_retention_ms(uncleaned_ms)]
        if not self._may_have_lost_tombstone(uncleaned_ms, retentions_ms, self._list_horizons(headers, point_ms)):
            return None
        return skipped

    def _list_horizons(self, headers: Iterable[BatchHeader], point_ms: int) -> Iterator[DeleteHorizon]:
        """The batches postdate *point_ms*."""
        for header in (header for header in headers if header.delete_horizon):
            is_timestamp_plausible = header.max_timestamp_ms <= self.now_ms
            written_ms = max(point_ms, header.max_timestamp_ms if is_timestamp_plausible else 0)
            yield DeleteHorizon(written_ms, header.base_timestamp_ms)

    def _read_recovery_point_ms(self) -> int:
        """The records after the archive's end were written after this time."""
        return read_recovery_points(self.bucket.store, self.bucket.keys).get(self.part, 0)

    def _read_first_upload_ms(self, oldest: RemoteSegment | None) -> int:
        """Kafka still had every archived value when the archive began."""
        if oldest is not None:
            with suppress(NotFound):
                return self.bucket.store.head(oldest.manifest_key).modified_ms
        return 0


def find_truncation_limit(epochs: Sequence[EpochStart]) -> int:
    """Return the offset below which records may have been followed by a truncation of the leader with these *epochs*.

    Only followers are truncated, so that needs another epoch between that of the records and the current one.
    """
    return next((entry.start for entry in epochs if entry.epoch >= epochs[-1].epoch - 1), 0)


def find_skipped(directory: Path, segments: Iterable[SegmentView], span: Span) -> Span | None:
    """Return the part of *span* in which the pinned *segments* lack records. Raises OSError."""
    holes = [hole for segment in segments for hole in _find_holes(directory, segment, span)]
    return (min(start for start, _ in holes), max(stop for _, stop in holes)) if holes else None


def _read_headers(directory: Path, segment: SegmentView, span: Span) -> Iterator[BatchHeader]:
    """Yield the headers of the batches of *segment* that overlap *span*."""
    start, stop = max(span[0], segment.base), min(span[1], segment.next_base)
    if start >= stop:
        return
    with open_log(directory, segment.base) as file:
        position = file.find_position(start)
        while position < segment.size_bytes and (header := file.read_header(position)) is not None:
            if header.base_offset >= stop:
                return
            yield header
            position += header.size_bytes


def _find_holes(directory: Path, segment: SegmentView, span: Span) -> list[Span]:
    """Return the first and the last range within *span* in which *segment* lacks a record."""
    offset, stop = max(span[0], segment.base), min(span[1], segment.next_base)
    holes: list[Span] = []
    for header in _read_headers(directory, segment, span):
        is_complete = header.count == header.next_offset - header.base_offset
        hole_stop = header.base_offset if is_complete else min(header.next_offset, stop)
        if offset < hole_stop:
            holes[1:] = [(offset, hole_stop)]
        offset = header.next_offset
    if offset < stop:
        holes[1:] = [(offset, stop)]
    return holes
