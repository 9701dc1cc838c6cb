"""Builds the PartitionView that the uploader sees for a partition that the watched broker leads."""

import asyncio
import logging
import shutil
from dataclasses import dataclass, field, replace
from pathlib import Path

from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId, TopicPartition
from tierd.base.offset_ranges import Span
from tierd.config.topic_settings import TopicSettings
from tierd.remote.errors import NotFound
from tierd.remote.transfer.priority import Priority
from tierd.storage.view import PartitionView, SegmentView
from tierd.tiering.catalog.segment_lifecycle import CopyState
from tierd.tiering.core.context import TiererContext
from tierd.tiering.watch.leader_takeover import DivergedSegment
from tierd.tiering.watch.partial_segments import download_valid_prefix, extract_range
from tierd.tiering.watch.pin_store import PinStore
from tierd.tiering.watch.replicas import EndOffsets, PinnedSegments, Replica

log = logging.getLogger(__name__)


def segment_spanning(pinned: PinnedSegments, copied_to: int | None) -> SegmentView | None:
    """Return the segment that has records on both sides of *copied_to*, of which only the end must be uploaded."""
    if copied_to is None:
        return None
    return next((segment for segment in pinned.closed if segment.base < copied_to < segment.next_base), None)


def uploadable_prefix(pinned: PinnedSegments, copied_to: int) -> PinnedSegments:
    """Return the segments that can be uploaded unchanged, up to the first one that must be split."""
    segments: list[SegmentView] = []
    end = copied_to
    for segment in pinned.closed:
        if segment.base in pinned.unconfirmed and segment.base < pinned.contiguous_from:
            continue
        if segment.next_base > copied_to and segment.base < end:
            break
        segments.append(segment)
        end = max(end, segment.next_base)
    return replace(pinned, closed=tuple(segments))


def build_view(
    name: TopicPartition,
    part: PartitionId,
    pinned: PinnedSegments,
    ends: EndOffsets,
    settings: TopicSettings,
    log_start: int,
) -> PartitionView:
    """Build the uploader's view of a partition from its pinned segments and the leader's end offsets.

    Records below the high watermark are replicated, so no flush is awaited. Local retention is left to Kafka.
    """
    end = pinned.closed[-1].next_base if pinned.closed else log_start
    return PartitionView(
        name=name,
        id=part,
        directory=pinned.directory,
        settings=replace(settings, local_retention_ms=None, local_retention_bytes=None),
        log_start=log_start,
        local_start=pinned.closed[0].base if pinned.closed else end,
        log_end=max(end, ends.high_watermark),
        last_stable=min([ends.last_stable, *(base for base, _ in pinned.spans if base in pinned.unconfirmed)]),
        recovery_point=ends.high_watermark,
        leader_epoch=ends.leader_epoch,
        closed=pinned.closed,
        active_base=end,
        active_bytes=0,
        active_append_ms=None,
        pinned_by=f"the cluster reports last stable offset {ends.last_stable}",
    )


@dataclass(slots=True)
class UploadViewBuilder:
    """Builds the uploader's view of a partition during one leader epoch. Event loop only. The view has the pinned
    segments or, if one must be split first, the partial segment."""

    context: TiererContext
    pins: PinStore
    folder: Path
    """Scratch directory for the partial segment."""
    replica: Replica
    diverged: DivergedSegment | None
    """A remote segment whose valid prefix must still be uploaded again."""
    _partial: SegmentView | None = None
    _last_inputs: object = None
    _losses: set[Span] = field(default_factory=set)
    _lock: asyncio.Lock = field(default_factory=asyncio.Lock)

    async def view(self, ends: EndOffsets, kafka_start: int, *, compacted: bool) -> PartitionView | None:
        """Return the partition's current view for the uploader, or None if nothing changed.

        *kafka_start* is the replica's first offset. Raises TierdError, OSError.
        """
        async with self._lock:
            context, replica = self.context, self.replica
            row = context.catalog.partition(replica.id)
            pinned = self.pins.segments(replica.id) or PinnedSegments(replica.directory, ())
            if row is None or self._last_inputs == (
                inputs := (row.log_start, row.copied_to, pinned, ends, kafka_start)
            ):
                return None
            log_start = row.log_start or 0
            end = max(row.copied_to or 0, log_start)
            uploadable = await self._next_uploadable(pinned, end)
            local_start = pinned.contiguous_from if pinned.closed else kafka_start
            held = [*uploadable.spans, *pinned.stable.spans, (local_start, ends.high_watermark + 1)]
            held_from = min((start for start, stop in held if stop > end), default=end)
            if held_from > end:
                self._skip_gap(end, held_from)
            self._last_inputs = inputs
            settings = context.options.topics.resolve(replica.name.topic, adopted=True)
            view = build_view(replica.name, replica.id, uploadable, ends, settings, log_start)
            # The cleaner replaces a log and its indexes one by one, so a mismatch proves nothing in a compacted topic.
            return view if compacted else self._add_losses(view, pinned, end)

    def _add_losses(self, view: PartitionView, pinned: PinnedSegments, copied_to: int) -> PartitionView:
        """Add the proven losses to the view. The head records them, so that `verify` reports a failure."""
        missing = tuple(span for span in pinned.lost if span[1] > copied_to)
        for start, stop in set(missing) - self._losses:
            fields = {"partition": str(view.name), "start": start, "stop": stop}
            log.error("records are missing from Kafka's log although its indexes mention them", extra=fields)
        self._losses.update(missing)
        return replace(view, lost=tuple(sorted(self._losses)))

    def _skip_gap(self, start: int, stop: int) -> None:
        """Skip offsets that are not available here. The head shows the gap at once to operators and other instances."""
        fields = {"partition": str(self.replica.name), "start": start, "stop": stop}
        log.warning("uploads skip offsets that neither the bucket nor this broker has", extra=fields)
        self.context.catalog.set_copied_to(self.replica.id, stop)
        self.context.catalog.mark_head_dirty(self.replica.id)

    async def _next_uploadable(self, pinned: PinnedSegments, copied_to: int) -> PinnedSegments:
        if self._partial is not None and self._partial.next_base <= copied_to:
            await asyncio.to_thread(shutil.rmtree, self.folder, ignore_errors=True)
            self._partial = None
        if self._partial is None and (self.diverged or segment_spanning(pinned.stable, copied_to)):
            self._partial = await self.context.blocking(lambda: self._build_partial(pinned, copied_to), Priority.BULK)
        if self._partial is None:
            return uploadable_prefix(pinned, copied_to)
        return PinnedSegments(self.folder, (self._partial,))

    def _build_partial(self, pinned: PinnedSegments, copied_to: int) -> SegmentView | None:
        """Build the partial segment that must be uploaded first, if one is needed. Blocking."""
        first, diverged, partial = segment_spanning(pinned.stable, copied_to), self.diverged, None
        if first is not None:
            partial = extract_range(self.pins.disk, pinned.directory, self.folder, first, copied_to, first.next_base)
        elif diverged is not None and self.replica.bases[0] > diverged.segment.base:
            partial = self._download_prefix(diverged)  # needed only if the replica lacks the start of the segment
        self.diverged = None
        return partial

    def _download_prefix(self, diverged: DivergedSegment) -> SegmentView | None:
        context, source = self.context, self.replica.directory
        rows = context.catalog.segments(self.replica.id, CopyState.COPY_FINISHED)
        before = next((row.remote for row in rows if row.remote.next_base == diverged.segment.base), None)
        try:
            return download_valid_prefix(
                context.bucket, self.pins.disk, source, self.folder, diverged.segment, diverged.stop, before
            )
        except (NotFound, CorruptFile) as error:
            log.error("cannot recover the valid prefix of a diverged remote segment: %s", error)
            return None
