"""Describes a pinned segment: where it ends, its size and its times. Blocking."""

from pathlib import Path

from tierd.storage.inspection import SegmentExtent, SegmentFiles, measure_segment
from tierd.storage.view import SegmentView


def describe_segment(extent: SegmentExtent, next_base: int | None) -> SegmentView:
    """Build the view of a pinned segment. *next_base* is the apparent start of the next segment, or None if unknown.

    A listing may miss a file that retention is renaming, so the batches decide where a segment ends. A damaged segment
    keeps its whole size and range: the copier then reports the damage instead of archiving a part of it.
    """
    is_damaged = extent.damage is not None
    has_known_end = extent.last_batch is not None and not is_damaged
    return SegmentView(
        base=extent.base,
        next_base=extent.next_offset if has_known_end else next_base or extent.base,
        size_bytes=extent.file_bytes if is_damaged else extent.valid_bytes,
        largest_timestamp_ms=extent.largest_timestamp_ms,
        append_ms=extent.append_ms,
    )


def get_last_record(extent: SegmentExtent) -> tuple[int, int] | None:
    """Return the last record's offset and leader epoch; None if the segment is empty, damaged or has no epochs."""
    last = extent.last_batch
    return None if last is None or last.is_legacy or extent.damage else (last.last_offset, last.leader_epoch)


def read_last_record(directory: Path, segment: SegmentView) -> tuple[int, int] | None:
    """See `get_last_record`. Raises OSError."""
    return get_last_record(measure_segment(SegmentFiles(directory, segment.base)))
