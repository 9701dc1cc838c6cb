"""Slices pins so that they can replace damaged remote segments that have only a part of their offsets."""

import asyncio
import logging
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from tierd.base.errors import CorruptFile
from tierd.base.offset_ranges import Span
from tierd.storage.view import SegmentView
from tierd.tiering.upload.segment_slicer import SegmentSlicer
from tierd.watch.model.replicas import PinnedSegments

log = logging.getLogger(__name__)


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
