"""Records the unverified ranges that a leader's uploads would otherwise hide. Event loop only."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial

from tierd.archive.catalog.remote_segment import RemoteSegment
from tierd.archive.catalog.segment_lifecycle import CopyState
from tierd.base.grace_period import GRACE_MS
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span
from tierd.remote.metadata.heads import ALL_OFFSETS, Head
from tierd.remote.metadata.node_reports import read_nodes, read_recovery_points
from tierd.remote.segment.epoch_start import EpochStart
from tierd.remote.status.unverified import UnverifiedReason
from tierd.storage.format import file_names
from tierd.storage.view import SegmentView
from tierd.tiering.core.context import TiererContext
from tierd.tiering.core.high_watermark_history import HighWatermarkHistory
from tierd.tiering.upload.kafka_log import KafkaLog
from tierd.tiering.upload.log_boundaries import read_log_end
from tierd.watch.leader.compaction_check import CompactionCheck, find_skipped, find_truncation_limit
from tierd.watch.leader.displaced_records import DisplacedRecords
from tierd.watch.leader.leader_takeover import DivergedSegment
from tierd.watch.log_dirs.kafka_checkpoints import read_cleaned_end, read_last_produced_ms, stat_snapshot_ms
from tierd.watch.model.epoch_comparison import (
    LastRecord,
    begins_after,
    find_doubtful,
    find_last_record,
    is_continued,
)
from tierd.watch.model.head_coverage import describe_expired_end, find_reused_start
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
        if last is None or not begins_after(self.epochs, last) or self.epochs[0].start != last.offset + 1:
            return
        was_compared = any(entry.epoch == self.epochs[0].epoch for entry in self.earlier_epochs)
        if not was_compared and await self._may_have_regrown_past(last.offset + 1):
            await self.record_doubtful(self.epochs, last.offset + 1)

    async def _may_have_regrown_past(self, end: int, compared_ms: int = 0) -> bool:
        """Return whether the log has records after the archive's *end*, and may have been truncated below it first.

        A truncation deletes the producer snapshots after it. So there was none if the snapshot at *end* dates from a
        time at which the log matched the archive: up to *compared_ms*, or the recovery point.
        """
        if await asyncio.to_thread(self._read_log_end) <= end:
            return False
        reached_ms = await asyncio.to_thread(stat_snapshot_ms, self.replica, end)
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
        """
        stop = displaced.start if diverged is None else diverged.stop
        pin_ends = () if pinned is None else [segment.next_base for segment in pinned.closed]
        follows_deleted_pin = stop <= self.replica.bases[0] and stop in pin_ends
        archived = [row.remote for row in (*displaced.preceding, *displaced.rows)]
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
