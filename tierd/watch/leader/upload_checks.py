"""Records the unverified ranges that a leader's uploads would otherwise hide. Event loop only."""

import asyncio
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span
from tierd.base.retry import GRACE_MS
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.catalog.schema import CopyState
from tierd.remote.errors import NotFound
from tierd.remote.format.heads import ALL_OFFSETS, Head
from tierd.remote.format.node_reports import read_nodes, read_recovery_points
from tierd.remote.format.notices import UnverifiedReason
from tierd.remote.format.rewrites import is_rewritten, is_thinned
from tierd.remote.format.views import EpochStart
from tierd.remote.stores.factory import Bucket
from tierd.storage.format import file_names
from tierd.storage.format.batch_header import BatchHeader
from tierd.storage.view import SegmentView
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.interface.source_rules import DeleteHorizon, find_lowest_retention_ms, may_have_lost_tombstone
from tierd.tiering.snapshots.recovery_points import HighWatermarkHistory
from tierd.tiering.upload.batch_validator import open_log, read_log_end
from tierd.tiering.upload.segment_slice import KafkaLog
from tierd.watch.kafka_checkpoints import read_cleaned_end, read_last_produced_ms, stat_snapshot_ms
from tierd.watch.leader.displaced_records import DisplacedRecords
from tierd.watch.leader.leader_takeover import DivergedSegment
from tierd.watch.model.head_coverage import (
    LastRecord,
    begins_after,
    describe_expired_end,
    find_doubtful,
    find_last_record,
    find_reused_start,
    is_continued,
)
from tierd.watch.model.replicas import PinnedSegments, Replica
from tierd.watch.pins.pinned_epochs import read_batch_epochs, select_contiguous


@dataclass(slots=True)
class UploadChecks:
    """The checks of one partition during one leader epoch. Methods raise TierdError, OSError."""

    context: TiererContext
    history: HighWatermarkHistory
    replica: Replica
    epochs: Sequence[EpochStart]
    """The leader's, as of the takeover."""
    earlier_epochs: Sequence[EpochStart]
    """Those in the head before the takeover. Their writer has compared them with the archive."""
    pinned_since_ms: int | None
    """If pins are left from an earlier run, a time before which none was made."""
    _checked: set[SegmentView] | None = None
    """The closed segments that `check_compaction` has seen, or None before its first call."""
    _checked_spans: set[Span] = field(default_factory=set)
    """The parts of segments that `check_discarded_values` has seen."""

    # --- elections that Kafka's retention has hidden -----------------------------------------------------------------
    async def check_continuity(self, pinned: PinnedSegments, end: int, next_offset: int) -> None:
        """Call this when the archive, which ends at *end*, is first continued from *next_offset*."""
        last = await self._find_last_record()
        if last is None:
            return
        epochs = self.epochs
        if next_offset < epochs[0].start and (run := select_contiguous(pinned.closed, next_offset)):
            epochs = await asyncio.to_thread(read_batch_epochs, pinned.directory, run) or epochs
            if self._has_new_epoch_after(last, epochs) and await self._may_be_reached_again(pinned.directory, end):
                await self.record_doubtful(epochs, last.offset + 1)
                return
        is_epoch_trimmed = last.epoch < epochs[0].epoch
        was_compared = is_epoch_trimmed and any(entry.epoch == epochs[0].epoch for entry in self.earlier_epochs)
        if is_continued(epochs, last) or (was_compared and is_continued(self.earlier_epochs, last)):
            return
        if begins_after(epochs, last) and (epochs[0].start <= end or await self._is_connected_elsewhere(last, epochs)):
            return  # the gap between them was checked when it was made, or another node's pins span it
        await self.record_doubtful(epochs, last.offset + 1)

    async def check_hidden_election(self) -> None:
        """Call this before a takeover writes the head. The log may begin with a new epoch where the archive ends.

        That is routine while the partition is idle. With newer records, it may hide a truncation.
        """
        last = await self._find_last_record()
        if last is None or not self._has_new_epoch_after(last, self.epochs):
            return
        if await self._may_have_regrown_past(last.offset + 1):
            await self.record_doubtful(self.epochs, last.offset + 1)

    def _has_new_epoch_after(self, last: LastRecord, epochs: Sequence[EpochStart]) -> bool:
        """Return whether *epochs* begin just after *last*, with one that no writer has compared with the archive."""
        is_adjacent = begins_after(epochs, last) and epochs[0].start == last.offset + 1
        return is_adjacent and all(entry.epoch != epochs[0].epoch for entry in self.earlier_epochs)

    async def _may_have_regrown_past(self, end: int, compared_ms: int = 0) -> bool:
        """Return whether the log has records after the archive's *end*, and may have been truncated below it first."""
        has_later = await asyncio.to_thread(self._read_log_end) > end
        return has_later and await self._may_be_reached_again(self.replica.directory, end, compared_ms)

    async def _may_be_reached_again(self, directory: Path, end: int, compared_ms: int = 0) -> bool:
        """Return whether the log or the pins in *directory* may have reached *end* again after a truncation.

        A truncation deletes the producer snapshots after it. So there was none if the snapshot at *end* dates from a
        time at which the log matched the archive: up to *compared_ms*, or the recovery point.
        """
        reached_ms = await asyncio.to_thread(stat_snapshot_ms, directory, end)
        if reached_ms is None:
            return True
        if reached_ms <= compared_ms:
            return False
        bucket = self.context.bucket
        points_ms = await self.context.blocking(partial(read_recovery_points, bucket.store, bucket.keys))
        return reached_ms > points_ms.get(self.replica.id, 0)

    async def check_regrowth(self, head: Head | None, pinned: PinnedSegments | None) -> None:
        """Call this before a takeover writes the head. Kafka's files may begin with a new epoch.

        The log may then have been truncated and have grown to the same offset, which a newer batch before it shows.
        """
        start = self.replica.bases[0]
        compared_epoch = self.earlier_epochs[-1].epoch if self.earlier_epochs else -1
        if not start or not any(entry.start == start and entry.epoch > compared_epoch for entry in self.epochs):
            return
        await self.context.pages.load(self.replica.id, 0, start)
        known_ms = self._find_latest_ms(head, pinned, start)
        if known_ms is not None and await asyncio.to_thread(read_last_produced_ms, self.replica, start) > known_ms:
            await self._record_continuity(0, start)

    def _find_latest_ms(self, head: Head | None, pinned: PinnedSegments | None, stop: int) -> int | None:
        """Return a limit for the timestamps of the archived and pinned batches, or None unless they end at *stop*."""
        known = [*self.context.catalog.views(self.replica.id, below=stop), *(pinned.closed if pinned else ())]
        earlier = [segment for segment in known if segment.next_base <= stop]
        if any(segment.next_base == stop for segment in earlier):
            return max(max(segment.append_ms, segment.largest_timestamp_ms or 0) for segment in earlier)
        return head.updated_ms if head is not None and head.log_start == stop else None

    def _read_log_end(self) -> int:
        return read_log_end(self.replica.directory, self.replica.bases[-1])

    async def check_truncation(
        self, displaced: DisplacedRecords, diverged: DivergedSegment | None, pinned: PinnedSegments | None
    ) -> None:
        """A truncation that reaches the first known leader epoch may have begun before it.

        So may one that is found at the end of a pin whose file Kafka no longer has. That pin may be of the old log.
        And if the archive is compacted, the truncated records may have superseded earlier ones.
        """
        stop = displaced.start if diverged is None else diverged.stop
        pin_ends = () if pinned is None else [segment.next_base for segment in pinned.closed]
        follows_deleted_pin = stop <= self.replica.bases[0] and stop in pin_ends
        archived = [row.remote for row in (*displaced.preceding, *displaced.rows)]
        if thinned := [item for item in archived if item.base < stop and is_thinned(item.segment_id)]:
            await self._record_continuity(thinned[0].base, stop)
        if stop <= self.epochs[0].start or follows_deleted_pin:
            proven = [entry for entry in self.epochs if entry.start >= stop]
            await self._record(archived, proven, stop)
        else:  # The offsets from that epoch's start to the truncation may be a gap, and then confirm nothing.
            await self._record(archived, self.epochs, self.epochs[0].start)

    async def check_expired_offsets(self, head: Head | None, *, has_displaced: bool) -> None:
        """A truncation that reaches the archive's start may have reused earlier offsets, which Kafka has deleted."""
        first = self.epochs[0]
        if head is None or not first.start or not head.lineage or first.epoch <= head.lineage[-1].epoch:
            return
        if find_reused_start(head, self.epochs) == first.start or (has_displaced and first.start <= head.log_start):
            await self._record_continuity(0, first.start)
        elif not has_displaced and await self._may_replace_expired(head):
            await self._record_continuity(0, head.log_start)

    async def _may_replace_expired(self, head: Head) -> bool:
        """Return whether the whole archive has expired, and the log is not known to continue it."""
        last = describe_expired_end(head)
        newest = await self._find_last_record()  # the head may not list it yet
        if last is None or (newest is not None and newest.offset >= head.log_start):
            return False
        if not is_continued(self.epochs, last):
            return True
        return await self._may_have_regrown_past(head.end_offset, head.updated_ms)

    async def record_doubtful(self, epochs: Sequence[EpochStart], stop: int) -> None:
        """Record the archived offsets below *stop* that are not known to belong to the history *epochs*."""
        await self._record(await self._list_archived(), epochs, stop)

    async def _record(self, segments: Sequence[RemoteSegment], epochs: Sequence[EpochStart], stop: int) -> None:
        row = self.context.catalog.partition(self.replica.id)
        if row is None or not segments:
            return
        has_archived = max(row.log_start or 0, segments[0].base) < stop  # see also `check_expired_offsets`
        if has_archived and (span := find_doubtful(segments, epochs, stop)) is not None:
            await self._record_continuity(*span)

    async def _record_continuity(self, start: int, stop: int) -> None:
        topic, part = self.replica.name.topic, self.replica.id
        await self.context.unverified.record(topic, part, start, stop, UnverifiedReason.CONTINUITY)

    async def _find_last_record(self) -> LastRecord | None:
        row = self.context.catalog.last(self.replica.id)
        return None if row is None else find_last_record([row.remote]) or find_last_record(await self._list_archived())

    async def _list_archived(self) -> list[RemoteSegment]:
        await self.context.pages.load(self.replica.id)
        rows = self.context.catalog.segments(self.replica.id, CopyState.COPY_FINISHED)
        return [row.remote for row in rows if row.released_ms is None and row.remote.size_bytes]

    async def _is_connected_elsewhere(self, last: LastRecord, epochs: Sequence[EpochStart]) -> bool:
        """Return whether a node has reported pins that lead from the record *last* to the history *epochs*."""
        bucket = self.context.bucket
        reports = await self.context.blocking(lambda: list(read_nodes(bucket.store, bucket.keys)))
        for held in (held for report in reports for held in report.held_ranges):
            if held.epochs is None or PartitionId(held.topic_id, held.partition) != self.replica.id:
                continue
            first_epoch, last_epoch = held.epochs
            continues_archive = held.start <= last.offset + 1 < held.stop and first_epoch == last.epoch
            if continues_archive and is_continued(epochs, LastRecord(held.stop - 1, last_epoch)):
                return True
        return False

    # --- tombstones and markers that Kafka's cleaner has removed -----------------------------------------------------
    async def check_compaction(
        self, pinned: PinnedSegments, prefixes: Sequence[SegmentView], end: int, kafka_log: KafkaLog
    ) -> None:
        """Check the segments from *end* on that are new since the last call, before any of them is uploaded."""
        if not kafka_log.may_be_compacted:
            if self._checked is not None or not await self._was_cleaned_after(pinned, end):
                self._checked = set()
                return
            # The settings were changed during an outage, so the current retention of tombstones proves nothing.
            kafka_log = replace(kafka_log, may_be_compacted=True, delete_retention_ms=-1)
        # A follower copies a compacted log into its active segment, so the first call includes that.
        segments = [*pinned.closed, *prefixes] if self._checked is None else set(pinned.closed) - self._checked
        new = sorted((segment for segment in segments if segment.next_base > end), key=lambda segment: segment.base)
        if new and (earlier := await self._find_earlier_records(pinned, kafka_log, max(end, new[0].base))):
            start, written_ms = earlier
            context, part = self.context, self.replica.id
            check = CompactionCheck(context.bucket, part, kafka_log, written_ms, context.clock.now_ms())
            may_follow_outage = self._checked is None  # the retention may have been shorter during it
            if may_follow_outage or check.has_expired():
                oldest = await context.pages.query(partial(context.catalog.next_after, part, -1))
                find = partial(check.find_removed, pinned.directory, new, (start, ALL_OFFSETS), oldest, is_end=True)
                if (span := await context.blocking(find)) is not None:
                    await context.unverified.record(self.replica.name.topic, part, *span, UnverifiedReason.TOMBSTONES)
        self._checked = set(pinned.closed)

    async def check_discarded_values(
        self, pinned: PinnedSegments, prefixes: Sequence[SegmentView], end: int, kafka_log: KafkaLog
    ) -> None:
        """Record the offsets from *end* on that compaction has removed before they were pinned, if a truncation may
        have discarded the records that replaced theirs. Call this before any of the segments is uploaded.

        Until the partition has a recovery point, its log is taken as it is: an old one has many such offsets.
        """
        if not kafka_log.may_be_compacted or (stop := find_truncation_limit(self.epochs)) <= end:
            return
        spans = {(item.base, min(item.next_base, stop)): item for item in (*pinned.closed, *prefixes)}
        new = [segment for span, segment in spans.items() if span not in self._checked_spans and segment.base < stop]
        if new and (skipped := await asyncio.to_thread(find_skipped, pinned.directory, new, (end, stop))):
            bucket, part = self.context.bucket, self.replica.id
            seen_ms = self.history.last_time_at(part, skipped[0])
            has_kept_up = seen_ms is not None and self.context.clock.monotonic_ms() - seen_ms < GRACE_MS
            read_points = partial(read_recovery_points, bucket.store, bucket.keys)
            if not has_kept_up and part in await self.context.blocking(read_points):
                await self._record_continuity(*skipped)
        self._checked_spans.update(spans)

    async def _was_cleaned_after(self, pinned: PinnedSegments, end: int) -> bool:
        has_backlog = bool(pinned.closed) and pinned.closed[-1].next_base > end
        if not has_backlog or self.context.catalog.last(self.replica.id) is None:
            return False
        return await asyncio.to_thread(read_cleaned_end, self.replica) > end

    async def _find_earlier_records(
        self, pinned: PinnedSegments, kafka_log: KafkaLog, start: int
    ) -> tuple[int, int] | None:
        """Return the offset below which records were read from an earlier state of the log, and a time of that state.

        The result is None if everything is from the current state, in which no key has outlived its tombstone.
        """
        clock, last = self.context.clock, self.context.catalog.last(self.replica.id)
        seen_ms = self.history.last_time_at(self.replica.id, start)
        if seen_ms is not None and (last is not None or self._checked):
            return start, clock.now_ms() - (clock.monotonic_ms() - seen_ms)
        if last is not None:
            return start, last.remote.append_ms
        if self.pinned_since_ms is None or not pinned.closed:
            return None
        first = pinned.closed[0]
        if await asyncio.to_thread(kafka_log.has_file, pinned.directory / file_names.log_file(first.base)):
            return None
        return first.next_base, max(first.append_ms, self.pinned_since_ms)


# --- Finds the offsets at which Kafka's cleaner may have removed a tombstone or a marker before it was pinned.
# Blocking.
#
# The archive may then keep a value that the tombstone deleted. Kafka keeps a tombstone for `delete.retention.ms` after
# the cleaning that removes the key's earlier values.
#
# If that setting was lowered and raised again during an outage, the only evidence is the delete horizon of a tombstone
# or marker that was cleaned in between and remains. Kafka writes those since 3.1.
#
# It also finds those at which the cleaner may have removed a record in favor of one that a truncation has discarded.
# tierd/mirror/partition.py explains that loss, of which the log shows only that elections have followed.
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
        """Kafka still had every archived value when the archive began. A rewritten segment cannot date that."""
        if oldest is not None and not is_rewritten(oldest.segment_id):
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
