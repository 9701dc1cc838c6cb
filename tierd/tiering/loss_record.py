"""Computes the two head fields that let `verify` tell lost records from compacted ones."""

from collections.abc import Iterable, Iterator

from tierd.base.spans import Span, merge_spans
from tierd.remote.heads import ALL_OFFSETS, Head
from tierd.storage.inspection import SegmentFiles, measure_segment
from tierd.storage.view import PartitionView
from tierd.tiering.options import TopicState
from tierd.tiering.rows import CatalogSegment


def compute_lost(
    old: Head | None, view: PartitionView | None, log_start: int, rows: Iterable[CatalogSegment] = ()
) -> tuple[Span, ...]:
    """The next value of `Head.lost`, for a head that lists *rows*. Blocking.

    A loss stays on record until the log start offset passes it.
    """
    listed = {entry.segment_id for entry in old.entries} if old else set()
    added = (row for row in rows if row.remote.segment_id not in listed)
    local = () if view is None else (*view.lost, *_find_truncated(view, added))
    return tuple(span for span in merge_spans([*(old.lost if old else ()), *local]) if span[1] > log_start)


def _find_truncated(view: PartitionView, rows: Iterable[CatalogSegment]) -> Iterator[Span]:
    """The ends of committed segments whose local indexes refer to records after the last batch.

    The bucket lacks this evidence: an invalid index is rebuilt for upload, and an empty segment has no objects.
    """
    for segment in (row.remote for row in rows if row.lacks_records and row.remote.base >= view.local_start):
        try:
            extent = measure_segment(SegmentFiles(view.directory, segment.base))
        except OSError:
            continue  # evicted or compacted in the meantime
        if extent.valid_bytes == segment.size_bytes and extent.next_offset < extent.indexed_to <= segment.next_base:
            yield extent.next_offset, segment.next_base


def compute_compacted_below(old: Head | None, view: PartitionView | None, topic: TopicState | None) -> int | None:
    """The next value of `Head.compacted_below`. It is lowered only when compaction is switched off."""
    before = None if old is None else old.compacted_below
    if view is None:
        return before
    if view.settings.compacted:
        return ALL_OFFSETS
    if topic is None or topic.adopted is not False:
        return before  # Kafka wrote the log, under policies that are unknown here
    if old is not None and before in (None, ALL_OFFSETS):
        return view.log_end  # the policy was unknown or `compact` until now
    return max(before or 0, view.cleaned_to or 0)
