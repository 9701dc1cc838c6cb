"""Replaces segments with their compacted version, in steps that startup can finish or undo after a crash.

1. Rename `.cleaned` to `.swap`, the log last. Startup undoes the swap before this point, and finishes it after.
2. Rename the old files to `.deleted`. Readers keep their descriptors.
3. Rename `.swap` to the final names, the log last.

Renames within a directory are assumed to persist in order, so no step needs an fsync. The caller must fsync the
directory before it records the range as compacted.
"""

from collections.abc import Sequence
from pathlib import Path

from tierd.base.disk import Disk
from tierd.base.errors import DiskFull
from tierd.storage.compaction.job import CleanedGroup
from tierd.storage.compaction.segment_writer import remove_marked_files
from tierd.storage.errors import StorageFailed
from tierd.storage.format.file_names import Mark, Suffix, segment_file
from tierd.storage.segment.segment import Segment
from tierd.storage.segment.segment_list import SegmentList
from tierd.storage.state.log_context import LogContext
from tierd.storage.state.producer_snapshots import ProducerSnapshots
from tierd.storage.state.segment_inventory import add_to_inventory, write_inventory

_LOG_LAST = (Suffix.TXN_INDEX, Suffix.TIME_INDEX, Suffix.INDEX, Suffix.LOG)


def find_source_segments(segments: SegmentList, group: CleanedGroup) -> int | None:
    """Return the index of the first segment that *group* replaces, or None unless all are present and adjacent."""
    first = segments.find(group.base)
    bases = [segment.base for segment in segments.closed[first : first + len(group.bases)]]
    return first if tuple(bases) == group.bases else None


def swap_in(
    context: LogContext, segments: SegmentList, snapshots: ProducerSnapshots, group: CleanedGroup, delay_ms: int
) -> bool:
    """Swap in *group*. If one of its old segments is gone, delete the `.cleaned` files and return False.

    Event loop thread only. After DiskFull or OSError nothing has changed. After StorageFailed the swap is incomplete,
    and the log must not be written to.
    """
    disk, directory = context.disk, segments.first.directory
    first = find_source_segments(segments, group)
    if first is None:
        remove_marked_files(disk, directory, group.base, Mark.CLEANED)
        return False
    try:
        write_inventory(disk, directory, (kept for kept in segments.ranges() if kept[0].base not in group.bases))
        _rename(disk, directory, group, Mark.CLEANED, Mark.SWAP)
    except DiskFull, OSError:
        for mark in (Mark.SWAP, Mark.CLEANED):  # in this order, because startup finishes a swap that has no `.cleaned`
            remove_marked_files(disk, directory, group.base, mark)
        raise
    try:
        _replace(context, segments, snapshots, group, first, delay_ms)
    except (DiskFull, OSError) as error:
        raise StorageFailed(f"cannot finish swapping in a compacted segment in {directory}: {error}") from error
    add_to_inventory(disk, directory, segments[first], segments[first + 1].base)
    return True


def _replace(
    context: LogContext,
    segments: SegmentList,
    snapshots: ProducerSnapshots,
    group: CleanedGroup,
    first: int,
    delay_ms: int,
) -> None:
    directory = segments.first.directory
    fresh = Segment(directory, group.base, context.fds, group.size_bytes, group.append_ms)
    fresh.has_txn_index = group.has_txn_index
    old = segments.replace(first, len(group.bases), fresh)
    for segment in old:
        context.indexes.forget(segment)
    _delete_old_segments(context, snapshots, old, delay_ms)
    _rename(context.disk, directory, group, Mark.SWAP, Mark.NONE)


def _delete_old_segments(
    context: LogContext, snapshots: ProducerSnapshots, old: Sequence[Segment], delay_ms: int
) -> None:
    """Delete the old segments, but keep the first one's snapshot, because the new segment has the same base offset."""
    for segment in old[1:]:
        snapshots.forget(segment.base)
    context.trash.throw(old[1:], delay_ms)
    kept = old[0]
    context.trash.throw_files([kept.path(suffix) for suffix in _LOG_LAST], delay_ms)
    kept.handle.drop()


def _rename(disk: Disk, directory: Path, group: CleanedGroup, old: Mark, new: Mark) -> None:
    for suffix in _LOG_LAST:
        if suffix is not Suffix.TXN_INDEX or group.has_txn_index:
            source, target = (directory / segment_file(group.base, suffix, mark) for mark in (old, new))
            disk.replace(source, target)
