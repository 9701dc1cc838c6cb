"""Decides which records of a partition that the watched Kafka broker leads are offered to the uploader.

The uploader's `PartitionView` has the closed segments that a hard link or descriptor preserves (pins), and at most one
slice: either the rest of the stable segment in which the archive ends, or the confirmed records of the next segment
once the oldest has reached `tierd.archive.max.age.ms`.
"""

import asyncio
import logging
import shutil
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId, TopicPartition
from tierd.base.offset_ranges import Span, uncovered
from tierd.config.topic_names import is_repartition_topic
from tierd.config.topic_precedence import TopicDefaults
from tierd.config.topic_settings import TopicSettings
from tierd.remote.errors import NotFound
from tierd.remote.format.heads import ALL_OFFSETS
from tierd.remote.format.rewrites import is_thinned
from tierd.remote.transfer.priority import Priority
from tierd.storage.format.batch_header import BatchHeader
from tierd.storage.view import PartitionView, SegmentView
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.snapshots.recovery_points import HighWatermarkHistory
from tierd.tiering.upload.batch_validator import open_log
from tierd.tiering.upload.segment_slice import ConfirmedPrefix, KafkaLog, KafkaLogView, SegmentSlice
from tierd.tiering.upload.segment_slicer import SegmentSlicer
from tierd.watch.leader.leader_takeover import DivergedSegment
from tierd.watch.leader.upload_checks import UploadChecks
from tierd.watch.model.head_coverage import ErasedRecords
from tierd.watch.model.replicas import EndOffsets, PinnedSegments, PinnedTail, Replica
from tierd.watch.pins.pin_store import PinStore
from tierd.watch.pins.pinned_epochs import download_valid_prefix

log = logging.getLogger(__name__)


# --- Slices pins so that they can replace damaged remote segments that have only a part of their offsets.
@dataclass(slots=True)
class RepairSlices:
    """The slices of one partition. Event loop only; calls must not overlap."""

    _slices: dict[tuple[SegmentView, Span], SegmentView | None] = field(default_factory=dict)

    async def insert(self, pinned: PinnedSegments, lost: Sequence[Span], archived_to: int) -> PinnedSegments:
        """Return *pinned* with slices in place of the archived segments that contain *lost* ones. Raises OSError."""
        if not lost:
            self._slices.clear()
            return pinned
        segments: list[SegmentView] = []
        for segment in pinned.closed:
            is_archived = segment.next_base <= archived_to and segment.base not in pinned.unconfirmed
            spans = [span for span in lost if is_archived and _is_proper_part(span, segment)]
            slices = [await self._slice(pinned, segment, span) for span in spans]
            segments += [*filter(None, slices)] or [segment]
        return replace(pinned, closed=tuple(segments))

    async def _slice(self, pinned: PinnedSegments, segment: SegmentView, span: Span) -> SegmentView | None:
        if (segment, span) not in self._slices:
            slicer = SegmentSlicer(pinned.directory, segment)
            try:
                self._slices[segment, span] = await asyncio.to_thread(slicer.slice, *span)
            except CorruptFile as error:
                log.error("cannot replace a damaged remote segment from its pin: %s", error)
                self._slices[segment, span] = None
        return self._slices[segment, span]


def _is_proper_part(span: Span, segment: SegmentView) -> bool:
    is_inside = segment.base <= span[0] and span[1] <= segment.next_base
    return is_inside and span != (segment.base, segment.next_base)


# --- The uploader's view of a partition.
def segment_spanning(segments: Sequence[SegmentView], offset: int) -> SegmentView | None:
    """Return the segment that has records on both sides of *offset*."""
    return next((segment for segment in segments if segment.base < offset < segment.next_base), None)


def uploadable_prefix(pinned: PinnedSegments, copied_to: int) -> PinnedSegments:
    """Return the segments that can be uploaded in order. Only the one that spans *copied_to* needs slicing."""
    segments: list[SegmentView] = []
    end = copied_to
    for segment in pinned.closed:
        if segment.base in pinned.unconfirmed and segment.base < pinned.contiguous_from:
            continue
        if end > copied_to and segment.base < end:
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
    kafka_log: KafkaLog,
) -> PartitionView:
    """Build the uploader's view of a partition from its pinned segments and the leader's end offsets.

    Records below the high watermark are replicated, so no flush is awaited. Local retention is left to Kafka.
    """
    end = pinned.closed[-1].next_base if pinned.closed else log_start
    sliced_to = max((segment.next_base for segment in pinned.closed if isinstance(segment, SegmentSlice)), default=0)
    unconfirmed = (s.base for s in pinned.closed if s.base in pinned.unconfirmed and not isinstance(s, SegmentSlice))
    return KafkaLogView(
        name=name,
        id=part,
        directory=pinned.directory,
        settings=_without_local_retention(settings),
        log_start=log_start,
        local_start=pinned.closed[0].base if pinned.closed else end,
        log_end=max(end, ends.high_watermark),
        last_stable=max(sliced_to, min([ends.last_stable, *unconfirmed])),
        recovery_point=max(sliced_to, ends.high_watermark),
        leader_epoch=ends.leader_epoch,
        closed=pinned.closed,
        active_base=end,
        active_bytes=0,
        active_append_ms=None,
        pinned_by=f"the cluster reports last stable offset {ends.last_stable}",
        is_external=True,
        kafka_log=kafka_log,
    )


def _without_local_retention(settings: TopicSettings) -> TopicSettings:
    has_limit = settings.local_retention_ms is not None or settings.local_retention_bytes is not None
    return replace(settings, local_retention_ms=None, local_retention_bytes=None) if has_limit else settings


class SliceRequest(NamedTuple):
    directory: Path
    segment: SegmentView
    start: int
    due_to: int | None = None
    """For a confirmed prefix, the offset below which records may not wait any longer."""


class _FirstUnarchived(NamedTuple):
    """The batch at the end of the archive, as found in the pinned segment with this base offset."""

    base: int
    offset: int
    position: int
    since_ms: int
    """Its timestamp as a monotonic time."""


@dataclass(slots=True)
class UploadViewBuilder:
    """Builds the uploader's view of a partition during one leader epoch. Event loop only.

    Slicing reads a whole segment, so `view` does not wait for it. It sets `request` instead, for `prepare_slice`.
    """

    context: TiererContext
    pins: PinStore
    history: HighWatermarkHistory
    folder: Path
    """Scratch directory for the valid prefix of a diverged segment."""
    replica: Replica
    diverged: DivergedSegment | None
    """A remote segment whose valid prefix must still be uploaded again."""
    created_ms: int
    """A time before which no record was appended."""
    checks: UploadChecks
    erased: ErasedRecords = field(default_factory=ErasedRecords)
    """As of the takeover, which an erasure repeats."""
    inherited_point_ms: int | None = None
    """The recovery point that the nodes had reported at the takeover, as a monotonic time."""
    flush_to: int = 0
    """Stable records below this offset are uploaded regardless of their age."""
    request: SliceRequest | None = None
    """The slice that the last view lacks."""
    due_ms: int | None = None
    """The monotonic time at which further records reach the age limit."""
    on_gap: Callable[[], None] = lambda: None
    """Called when offsets are skipped."""
    _settings: tuple[TopicDefaults, TopicSettings] | None = None
    _prepared: tuple[SliceRequest, SegmentSlice | None] | None = None
    _last_slice: SegmentSlice | None = None
    _downloaded: SegmentView | None = None
    _first: _FirstUnarchived | None = None
    _checked_boundary: int = 0
    """The last end offset of the archive that was checked for a batch that spans it."""
    _is_continuity_checked: bool = False
    _holes: list[Span] | None = None
    _losses: set[Span] = field(default_factory=set)
    _repairs: RepairSlices = field(default_factory=RepairSlices)
    _lock: asyncio.Lock = field(default_factory=asyncio.Lock)

    async def view(self, ends: EndOffsets, kafka_start: int, kafka_log: KafkaLog) -> PartitionView | None:
        """Return the partition's current view for the uploader, or None if the partition has been released.

        *kafka_start* is the replica's first offset. Raises TierdError, OSError.
        """
        async with self._lock:
            context, replica = self.context, self.replica
            if (row := context.catalog.partition(replica.id)) is None:
                return None
            erased_to = context.catalog.erased.of(replica.id)  # a head that was rolled back lacks the erasure
            log_start = max(row.log_start or 0, erased_to)
            end = max(row.copied_to or 0, log_start)
            tail = self.pins.tail(replica.id) or PinnedTail(replica.directory, (), None)
            pinned = self.pins.segments(replica.id) or PinnedSegments(tail.directory, ())
            if self._checked_boundary < end < ends.high_watermark:
                end = await self._align_to_batch(pinned, tail, end, is_first=row.copied_to is None)
                log_start = max(min(log_start, end), erased_to)
            downloaded = await self._download_diverged(pinned, end, kafka_log)
            uploadable = downloaded or uploadable_prefix(pinned, end)
            local_start = pinned.contiguous_from if pinned.closed else kafka_start
            held = [*uploadable.spans, *pinned.stable.spans, (local_start, ends.high_watermark + 1)]
            held += [] if tail.active is None else [(tail.active.base, tail.active.next_base)]
            held_from = min((start for start, stop in held if stop > end), default=end)
            if downloaded is None:
                if held_from > end or not self._is_continuity_checked:
                    await self.checks.check_continuity(uploadable, end, held_from)
                    self._is_continuity_checked = True
                await self.checks.check_compaction(uploadable, tail.prefixes, end, kafka_log)
                await self.checks.check_discarded_values(uploadable, tail.prefixes, end, kafka_log)
            if is_repartition_topic(replica.name.topic):
                context.purges.source_starts[replica.id] = ends.log_start
            if held_from > end and not context.purges.delays_skip(replica.name.topic, replica.id, (end, held_from)):
                self._skip_gap(end, held_from)
                end = held_from
            hole_start = min((start for start, _ in uncovered(uploadable.spans, end, ALL_OFFSETS)), default=end)
            is_in_active = tail.active is not None and tail.active.base <= hole_start < tail.active.next_base
            # A pin of a lost replica must not overtake the active segment, and a purge is checked before its skip.
            if is_in_active or is_repartition_topic(replica.name.topic):
                uploadable = _end_before(uploadable, hole_start)
            settings = self._resolve_settings()
            since_ms = await self._find_unarchived_since(pinned, tail, end) if ends.high_watermark > end else None
            self.request = self.due_ms = None
            if downloaded is None and settings.remote_storage_enable:
                due_to = self._find_due_offset(since_ms, settings.tierd_archive_max_age_ms, ends)
                if since_ms is not None and self._is_inherited_point_due(end, settings.tierd_archive_max_age_ms):
                    due_to = max(due_to, ends.high_watermark)
                uploadable = self._with_slice(uploadable, tail, end, due_to)
                uploadable = await self._repairs.insert(uploadable, context.losses.ranges(replica.id), end)
            view = build_view(replica.name, replica.id, uploadable, ends, settings, log_start, kafka_log)
            view = self._with_active_segment(view, tail.active, end, since_ms)
            # The cleaner replaces a log and its indexes one by one, so a mismatch proves nothing in a compacted topic.
            return view if kafka_log.may_be_compacted else self._add_losses(view, pinned, end)

    def prepare_slice(self, request: SliceRequest) -> None:
        """Make the slice available to the next `view`. Blocking; raises CorruptFile, OSError."""
        slicer = SegmentSlicer(request.directory, request.segment, self._last_slice)
        if request.due_to is None:
            prepared: SegmentSlice | None = slicer.slice(request.start, request.segment.next_base)
        else:
            prepared = slicer.slice_between_transactions(request.start, request.due_to)
        self._prepared = request, prepared

    def list_holes(self) -> Sequence[Span]:
        """Return the offsets below the archive's end that have no segment. Filling one repeats the takeover."""
        catalog, part = self.context.catalog, self.replica.id
        if self._holes is None and (row := catalog.partition(part)) is not None:
            self._holes = uncovered(catalog.list_spans(part), row.log_start or 0, row.copied_to or 0)
        return self._holes or ()

    def _resolve_settings(self) -> TopicSettings:
        defaults = self.context.options.topics
        if self._settings is None or self._settings[0] is not defaults:
            self._settings = defaults, _without_local_retention(defaults.resolve_watched(self.replica.name.topic))
        return self._settings[1]

    # --- slices ------------------------------------------------------------------------------------------------------
    def _find_due_offset(self, since_ms: int | None, max_age_ms: int | None, ends: EndOffsets) -> int:
        """Return the offset below which stable records must be uploaded now, and set `due_ms`."""
        if since_ms is None or max_age_ms is None:
            return self.flush_to
        now_ms = self.context.clock.monotonic_ms()
        if now_ms < since_ms + max_age_ms:
            self.due_ms = since_ms + max_age_ms
            return self.flush_to
        younger = self.history.first_sample_after(self.replica.id, now_ms - max_age_ms)
        if younger is None or younger[0] >= ends.high_watermark:
            return max(self.flush_to, ends.high_watermark)
        self.due_ms = younger[1] + max_age_ms  # the due records may be held back until later ones are due too
        return max(self.flush_to, younger[0])

    def _is_inherited_point_due(self, end: int, max_age_ms: int | None) -> bool:
        """Return whether the recovery point has reached the age limit. If not, lower `due_ms` to that time.

        After an election or a restart, it advances only when the archive has passed a new sample. The records before
        that sample can be much younger than the point.
        """
        if self.inherited_point_ms is None or max_age_ms is None:
            return False
        if self.history.find_recovery_point_ms(self.replica.id, end) is not None:
            return False
        due_ms = self.inherited_point_ms + max_age_ms
        if self.context.clock.monotonic_ms() >= due_ms:
            return True
        self.due_ms = min(due_ms, self.due_ms or due_ms)
        return False

    def _with_slice(self, pinned: PinnedSegments, tail: PinnedTail, start: int, due_to: int) -> PinnedSegments:
        """Return *pinned* with the slice that starts at *start*, if one is needed and prepared."""
        request = _choose_slice(pinned, tail, start, due_to)
        made_for, prepared = self._prepared or (None, None)
        if prepared is not None and prepared.next_base <= start:
            self._last_slice, self._prepared = prepared, None
        if request is None:
            return pinned
        if made_for is None or (made_for != request and not (prepared is not None and _continues(made_for, request))):
            self.request = request
            return pinned
        if prepared is None:
            return pinned
        kept = (segment for segment in pinned.closed if segment != request.segment)
        return replace(pinned, closed=tuple(sorted((*kept, prepared), key=lambda segment: segment.next_base)))

    # --- the age of unarchived records -------------------------------------------------------------------------------
    async def _find_unarchived_since(self, pinned: PinnedSegments, tail: PinnedTail, end: int) -> int | None:
        """Return the monotonic time at which the record at offset *end* was appended, or a little earlier.

        For a record from before this process started, its timestamp is the only evidence.
        """
        since_ms = self.history.last_time_at(self.replica.id, end)
        segment = next((s for s in filter(None, (*pinned.closed, tail.active)) if s.base <= end < s.next_base), None)
        if segment is None or (since_ms is not None and (segment is not tail.active or segment.base == end)):
            return since_ms
        if self._first is None or self._first[:2] != (segment.base, end):
            self._first = await asyncio.to_thread(self._read_first_unarchived, tail.directory, segment, end)
        return self._first.since_ms if since_ms is None else since_ms

    def _read_first_unarchived(self, directory: Path, segment: SegmentView, offset: int) -> _FirstUnarchived:
        with open_log(directory, segment.base, self.replica.directory) as file:
            position = file.find_position(offset)
            timestamp_ms = file.read_timestamp_ms(position, segment.append_ms)
        clock = self.context.clock
        age_ms = max(0, clock.now_ms() - max(timestamp_ms, self.created_ms))
        return _FirstUnarchived(segment.base, offset, position, clock.monotonic_ms() - age_ms)

    def _with_active_segment(
        self, view: PartitionView, active: SegmentView | None, end: int, since_ms: int | None
    ) -> PartitionView:
        """Add the age of the unarchived records, and the part of the active segment that is in no slice."""
        clock, start = self.context.clock, max(end, view.active_base)
        wall_ms = None if since_ms is None else clock.now_ms() - (clock.monotonic_ms() - since_ms)
        if active is None or min(active.next_base, view.log_end) <= start:
            return replace(view, unarchived_since_ms=wall_ms, active_base=start)
        last, first = view.closed[-1] if view.closed else None, self._first
        if isinstance(last, SegmentSlice) and last.file_base == active.base:
            position = last.position + last.size_bytes
        else:
            position = first.position if first is not None and first[:2] == (active.base, start) else 0
        active_bytes = max(0, active.size_bytes - position)
        return replace(view, unarchived_since_ms=wall_ms, active_base=start, active_bytes=active_bytes)

    # --- missing and diverged records --------------------------------------------------------------------------------
    def _add_losses(self, view: PartitionView, pinned: PinnedSegments, copied_to: int) -> PartitionView:
        """Add the proven losses to the view. The head records them, so that `verify` reports a failure."""
        missing = tuple(span for span in pinned.lost if span[1] > copied_to)
        for start, stop in set(missing) - self._losses:
            fields = {"partition": str(view.name), "start": start, "stop": stop}
            log.error("records are missing from Kafka's log although its indexes mention them", extra=fields)
        self._losses.update(missing)
        return replace(view, lost=tuple(sorted(self._losses))) if self._losses else view

    def _skip_gap(self, start: int, stop: int) -> None:
        """Skip offsets that are not available here. The head shows the gap at once to operators and other instances."""
        fields = {"partition": str(self.replica.name), "start": start, "stop": stop}
        if not self.context.catalog.purged.covers(self.replica.id, start, stop):
            log.warning("uploads skip offsets that neither the bucket nor this broker has", extra=fields)
        self.context.catalog.set_copied_to(self.replica.id, stop)
        self.context.catalog.mark_head_dirty(self.replica.id)
        self._holes = None
        self.on_gap()

    async def _align_to_batch(self, pinned: PinnedSegments, tail: PinnedTail, end: int, *, is_first: bool) -> int:
        """Return the offset at which uploads continue, given that the archive ends at *end*.

        No upload can start within a batch. If Kafka's log starts inside one, the first upload includes all of it. After
        an unclean election, a new batch can span the end too. Its rest is then a gap, unless the batch is archived
        with the other new records at erased offsets.
        """
        containing = (s for s in (*pinned.closed, tail.active) if s and s.base <= end < s.next_base)
        segment = max(containing, key=lambda item: item.base, default=None)  # a pin of a lost log may overlap it
        if segment is None or segment.base == end:
            return end

        def read_header() -> BatchHeader | None:
            with open_log(tail.directory, segment.base, self.replica.directory) as file:
                return file.read_header(file.find_position(end))

        part, catalog, header = self.replica.id, self.context.catalog, await asyncio.to_thread(read_header)
        if header is None or not header.base_offset < end < header.next_offset or catalog.partition(part) is None:
            self._checked_boundary = end
            return end
        if is_first and header.base_offset >= catalog.erased.of(part):
            self.flush_to = max(self.flush_to, header.next_offset)  # so that other instances see an aligned end soon
            return header.base_offset
        self._checked_boundary = end
        if end == self.erased.hidden_to and self.erased.end_in(header.leader_epoch) <= header.base_offset:
            catalog.erased.advance({part: header.next_offset})
            catalog.set_log_start(part, header.next_offset)
            catalog.set_copied_to(part, header.next_offset)
            catalog.mark_head_dirty(part)
        else:
            await self.checks.record_doubtful((), end)
            self._skip_gap(end, header.next_offset)
        return header.next_offset

    async def _download_diverged(
        self, pinned: PinnedSegments, copied_to: int, kafka_log: KafkaLog
    ) -> PinnedSegments | None:
        """Return the valid prefix of the diverged segment until it is uploaded, unless this broker has all of it."""
        if self._downloaded is not None and self._downloaded.next_base <= copied_to:
            await asyncio.to_thread(shutil.rmtree, self.folder, ignore_errors=True)
            self._downloaded = None
        if (diverged := self.diverged) is not None:
            is_deleted = self.replica.bases[0] > diverged.segment.base
            is_pinned = segment_spanning(pinned.stable.closed, copied_to) is not None
            may_differ = kafka_log.may_be_compacted or is_thinned(diverged.segment.segment_id)
            if may_differ or (is_deleted and not is_pinned):
                self._downloaded = await self.context.blocking(lambda: self._download_prefix(diverged), Priority.BULK)
            self.diverged, self.flush_to = None, max(self.flush_to, diverged.stop)  # these had been archived
        return None if self._downloaded is None else PinnedSegments(self.folder, (self._downloaded,))

    def _download_prefix(self, diverged: DivergedSegment) -> SegmentView | None:
        context, source = self.context, self.replica.directory
        earlier = context.pages.read(partial(context.catalog.find_last, self.replica.id, 0, diverged.segment.base))
        before = next((segment for segment in earlier if segment.next_base == diverged.segment.base), None)
        try:
            return download_valid_prefix(
                context.bucket, self.pins.disk, source, self.folder, diverged.segment, diverged.stop, before
            )
        except (NotFound, CorruptFile) as error:
            log.error("cannot recover the valid prefix of a diverged remote segment: %s", error)
            return None


def _end_before(pinned: PinnedSegments, offset: int) -> PinnedSegments:
    return replace(pinned, closed=tuple(segment for segment in pinned.closed if segment.base < offset))


def _choose_slice(pinned: PinnedSegments, tail: PinnedTail, start: int, due_to: int) -> SliceRequest | None:
    """Return the slice that the next upload needs, if any. The archive ends at *start*."""
    pending = [segment for segment in pinned.stable.closed if segment.next_base > start]
    if pending and pending[0].base <= start:
        return SliceRequest(pinned.directory, pending[0], start) if pending[0].base < start else None
    prefix = next((prefix for prefix in reversed(tail.prefixes) if prefix.base <= start < prefix.next_base), None)
    if prefix is None or due_to <= start:
        return None
    return SliceRequest(tail.directory, prefix, start, min(due_to, prefix.next_base))


def _continues(earlier: SliceRequest, later: SliceRequest) -> bool:
    """Return whether both requests are for the same growing prefix, so that the earlier slice is still of use."""
    is_growing = isinstance(earlier.segment, ConfirmedPrefix) and isinstance(later.segment, ConfirmedPrefix)
    is_same_file = (earlier.directory, earlier.segment.base) == (later.directory, later.segment.base)
    return is_growing and is_same_file and earlier.start == later.start
