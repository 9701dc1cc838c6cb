"""Finds the files of a partition that are left over, missing or changed, at startup and while the log is open."""

import logging
import os
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from tierd.base.files import Disk, path_exists
from tierd.storage.format.file_names import TMP, Suffix, parse_segment_file, segment_file
from tierd.storage.recovery.directory_inspection import ResolvedFiles, SegmentFiles, measure_segment, resolve_files
from tierd.storage.recovery.segment_recovery import abort_undecided
from tierd.storage.segment.segment import Segment
from tierd.storage.segment.segment_list import SegmentList
from tierd.storage.state.offset_gaps import GapTracker
from tierd.storage.state.quarantine import LogContext
from tierd.storage.state.segment_inventory import INVENTORY_FILE, ListedSegment

log = logging.getLogger(__name__)


# --- Cleans up the temporary, `.cleaned`, `.swap` and `.deleted` files of an interrupted run (ENGINE.md, "Recovery").
def apply_repairs(resolved: ResolvedFiles, disk: Disk) -> dict[Suffix, set[int]]:
    """Give the authoritative files their plain names, remove the others, and return the offsets of what remains."""
    for file, keep in resolved.repairs:
        path = resolved.directory / segment_file(file.offset, file.suffix, file.mark)
        if keep:
            disk.replace(path, resolved.directory / segment_file(file.offset, file.suffix))
        else:
            disk.unlink(path)
    return {suffix: set(offsets) for suffix, offsets in resolved.present.items()}


_INDEXES = (Suffix.INDEX, Suffix.TIME_INDEX, Suffix.TXN_INDEX)
_NO_FILE = ".no-file"
"""Appended to the name of a directory that occupies a segment file's name, so that it is ignored."""


@dataclass(slots=True)
class PartitionFiles:
    """The offsets in a partition's file names, by suffix."""

    of: dict[Suffix, set[int]] = field(default_factory=lambda: {suffix: set() for suffix in Suffix})
    """For each suffix, the offsets that have such a file."""
    vanished: set[int] = field(default_factory=set)
    """The base offsets that have used indexes but no `.log`, which means that it was lost."""
    has_inventory: bool = False

    @property
    def logs(self) -> set[int]:
        return self.of[Suffix.LOG]


def clean_up_leftovers(directory: Path, disk: Disk) -> PartitionFiles:
    """Finish or undo interrupted swaps and deletions, and return the remaining files. Raises OSError."""
    with os.scandir(directory) as listing:
        entries = list(listing)
    resolved = resolve_files(directory, [entry.name for entry in entries if not entry.is_dir()])
    for entry in entries:
        if entry.is_dir() and parse_segment_file(entry.name) is not None:
            log.warning("renaming a directory that has the name of a segment file", extra={"folder": entry.path})
            disk.replace(Path(entry.path), directory / f"{entry.name}{_NO_FILE}")
        elif entry.name.endswith(TMP) and not entry.is_dir():
            disk.unlink(directory / entry.name)
    has_inventory = any(entry.name == INVENTORY_FILE for entry in entries)
    return PartitionFiles(apply_repairs(resolved, disk), set(resolved.vanished), has_inventory)


def remove_orphaned_indexes(directory: Path, disk: Disk, files: PartitionFiles) -> None:
    for base in set().union(*(files.of[suffix] for suffix in _INDEXES)) - files.logs:
        for suffix in _INDEXES:
            if base in files.of[suffix]:
                disk.unlink(directory / segment_file(base, suffix))
                files.of[suffix].discard(base)


# --- Compares a partition's files with its segment inventory at startup (ENGINE.md, "Lost files"). Performs no I/O.
# Kafka and earlier releases delete and compact segments without updating the inventory, so a difference counts only if
# neither explains it.
class FoundFile(NamedTuple):
    """The size and the modification time of a `.log`."""

    size_bytes: int
    append_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class RecordedChanges:
    """How far any program may have deleted or compacted the log, according to the files that Kafka maintains too."""

    deleted_below: int
    compacted_below: int


def find_damaged_segments(
    listed: Sequence[ListedSegment], found: Mapping[int, FoundFile], changes: RecordedChanges
) -> Iterator[ListedSegment]:
    """Yield the listed segments whose `.log` is missing or has another size, unless *changes* explain that.

    *found* has the files by base offset.
    """
    bases = sorted(found)
    by_base = {segment.base: segment for segment in listed}
    for base, segment in sorted(by_base.items()):
        file = found.get(base)
        is_intact = file is not None and file.size_bytes == segment.size_bytes
        if is_intact or not segment.size_bytes or segment.next_base <= changes.deleted_below:
            continue
        at = bisect_right(bases, base)
        if at and base < changes.compacted_below:
            # Compaction rewrites the first segment of each group, and removes the others.
            survivor = by_base.get(bases[at - 1])
            if survivor is None or found[survivor.base] != (survivor.size_bytes, survivor.append_ms):
                continue
        yield segment


# --- Finds `.log` files that were removed, truncated or replaced while the log is open (ENGINE.md, "Lost files").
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
        # Otherwise the remaining batches rebuild it, or the bucket's snapshot does (`restore_lost_aborts`).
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
