"""Finds `.log` files that were removed, truncated or replaced while the log is open (ENGINE.md, "Lost files")."""

import logging
import os
from collections.abc import Callable, Iterable
from contextlib import closing
from pathlib import Path

from tierd.base.disk import Disk
from tierd.base.files import path_exists
from tierd.storage.format.file_names import Suffix, segment_file
from tierd.storage.recovery.directory_inspection import SegmentFiles, measure_segment
from tierd.storage.recovery.txn_index_rebuild import abort_undecided
from tierd.storage.segment.segment import Segment
from tierd.storage.segment.segment_list import SegmentList
from tierd.storage.state.log_context import LogContext
from tierd.storage.state.offset_gaps import GapTracker

log = logging.getLogger(__name__)


def read_size(path: Path) -> int | None:
    """Return None if the file is missing. Raises OSError."""
    try:
        return os.stat(path).st_size
    except FileNotFoundError, NotADirectoryError:
        return None


def describe_active_change(active: Segment) -> str | None:
    """Return what has happened to the active segment's file, or None if appends still reach it. Raises OSError."""
    path = active.handle.path
    try:
        found = os.stat(path)
    except FileNotFoundError, NotADirectoryError:
        return f"{path} was removed"
    opened = active.handle.stat_open_file()
    if opened is not None and not os.path.samestat(opened, found):
        return f"{path} was replaced"
    return f"{path} was truncated" if found.st_size < active.size_bytes else None


def plan_size_check(segments: Iterable[Segment]) -> Callable[[], list[Segment]]:
    """Return a function that lists the closed *segments* whose file is missing or has another size. It runs in any
    thread, so a segment may have been deleted or compacted meanwhile. It raises OSError."""
    expected = [(segment, segment.handle.path, segment.size_bytes) for segment in segments]
    return lambda: [segment for segment, path, size_bytes in expected if read_size(path) != size_bytes]


def create_empty_log(disk: Disk, directory: Path, base: int, append_ms: int) -> None:
    """Put an empty file in the place of a lost `.log`, so that the log keeps its range. Raises DiskFull, OSError."""
    path = directory / segment_file(base, Suffix.LOG)
    with closing(disk.open(path, create=True)):
        disk.set_mtime(path, append_ms)


def reload_segment(context: LogContext, segments: SegmentList, gaps: GapTracker, old: Segment, log_start: int) -> None:
    """Record what the closed segment *old* has lost, and replace it with one that is validated on first use.

    Event loop thread only. After DiskFull or OSError, the call can be repeated.
    """
    at = segments.find(old.base)
    stop = segments.next_base(at)
    assert stop is not None
    size_bytes = read_size(old.handle.path)
    end = old.base if size_bytes is None else measure_segment(SegmentFiles(old.directory, old.base)).next_offset
    log.error("a segment was removed or changed while tierd was running", extra={"log": old.where})
    if (size_bytes or 0) < old.size_bytes and end < stop and not gaps.holds((end, stop)):
        gaps.note((end, stop))
        gaps.keep()
    has_txn_index = old.has_txn_index
    if has_txn_index and not path_exists(old.path(Suffix.TXN_INDEX)):
        is_replaced = abort_undecided(context.disk, old.directory, old.base, stop, gaps.add_undecided)
        # Otherwise the remaining batches rebuild it, or the bucket's snapshot does (`lost_aborts`).
        has_evicted_records = log_start < segments.first.base
        has_txn_index = is_replaced or size_bytes is not None or has_evicted_records
    if size_bytes is None:
        create_empty_log(context.disk, old.directory, old.base, old.append_ms)
    reopen_segment(context, segments, old, size_bytes or 0, has_txn_index=has_txn_index)


def reopen_segment(
    context: LogContext, segments: SegmentList, old: Segment, size_bytes: int, *, has_txn_index: bool
) -> None:
    """Replace the closed segment *old*, whose file has changed, with one that is validated on first use."""
    fresh = Segment(old.directory, old.base, context.fds, size_bytes, old.append_ms)
    fresh.has_txn_index = has_txn_index
    segments.replace(segments.find(old.base), 1, fresh)
    context.indexes.forget(old)
    old.handle.drop()
