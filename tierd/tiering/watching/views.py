"""Builds the PartitionView that the copier sees for a partition that the watched broker leads."""

from dataclasses import replace

from tierd.base.ids import PartitionId, TopicPartition
from tierd.config.topic import TopicSettings
from tierd.storage.view import PartitionView, SegmentView
from tierd.tiering.watching.values import EndOffsets, PinnedSegments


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
    """Records below the high watermark are replicated, so no flush is awaited. Local retention is left to Kafka."""
    end = pinned.closed[-1].next_base if pinned.closed else log_start
    return PartitionView(
        name=name,
        id=part,
        directory=pinned.directory,
        settings=replace(settings, local_retention_ms=None, local_retention_bytes=None),
        log_start=log_start,
        local_start=pinned.closed[0].base if pinned.closed else end,
        log_end=max(end, ends.high_watermark),
        last_stable=min(
            [ends.last_stable, *(segment.base for segment in pinned.closed if segment.base in pinned.unconfirmed)]
        ),
        recovery_point=ends.high_watermark,
        leader_epoch=ends.leader_epoch,
        closed=pinned.closed,
        active_base=end,
        active_bytes=0,
        active_append_ms=None,
        pinned_by=f"the cluster reports last stable offset {ends.last_stable}",
    )
