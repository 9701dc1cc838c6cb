"""Splits a partition's head entries and its listing into windows, in each of which the overlap rule can be applied.

The rule compares only segments that overlap, unless the partition has no owner. So if no segment spans the bound of a
window, the windows together give the same result as the whole partition, and only one is in memory at a time.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from heapq import merge
from itertools import groupby
from operator import itemgetter

from tierd.archive.catalog.segment_loader import ListedSegment, group_segments
from tierd.base.offset_ranges import Span
from tierd.remote.metadata.head_pages import HeadEntry
from tierd.remote.metadata.heads import ALL_OFFSETS
from tierd.remote.object_keys import OFFSET_DIGITS, Keys
from tierd.remote.store import ObjectInfo

WINDOW_SEGMENTS = 500


def split_into_windows[T](
    keys: Keys,
    folder: str,
    entries: Iterable[HeadEntry],
    objects: Iterable[ObjectInfo],
    describe: Callable[[Sequence[HeadEntry], Sequence[ListedSegment]], Iterable[T]],
    span_of: Callable[[T], Span],
) -> Iterator[list[T]]:
    """Yield ascending windows of what *describe* returns. There is at least one, and only the last may be empty.

    *entries* and the *objects* of the partition's *folder* ascend. *describe* receives them in consecutive batches.
    """
    pending: list[T] = []
    for batch_entries, batch_objects, stop in _split_by_base(entries, _with_bases(folder, objects)):
        pending += describe(batch_entries, group_segments(keys, batch_objects))
        if stop == ALL_OFFSETS:
            yield pending
            return
        bound = _find_bound(map(span_of, pending), stop)
        if window := [item for item in pending if span_of(item)[0] < bound]:
            pending = [item for item in pending if span_of(item)[0] >= bound]
            yield window


def _find_bound(spans: Iterable[Span], stop: int) -> int:
    """Return the highest offset up to *stop* that is inside none of the *spans*."""
    for start, end in sorted(spans, reverse=True):
        if start < stop < end:
            stop = start
    return stop


def _split_by_base(
    entries: Iterable[HeadEntry], objects: Iterable[tuple[int, HeadEntry | ObjectInfo]]
) -> Iterator[tuple[list[HeadEntry], list[ObjectInfo], int]]:
    """Yield batches, each with the base offset at which the next one starts."""
    batch_entries, batch_objects, bases = list[HeadEntry](), list[ObjectInfo](), 0
    items = merge(((entry.base, entry) for entry in entries), objects, key=itemgetter(0))
    for base, group in groupby(items, itemgetter(0)):
        if bases == WINDOW_SEGMENTS:
            yield batch_entries, batch_objects, base
            batch_entries, batch_objects, bases = [], [], 0
        bases += 1
        for _, item in group:
            if isinstance(item, HeadEntry):
                batch_entries.append(item)
            else:
                batch_objects.append(item)
    yield batch_entries, batch_objects, ALL_OFFSETS


def _with_bases(folder: str, objects: Iterable[ObjectInfo]) -> Iterator[tuple[int, ObjectInfo]]:
    """Omit the objects whose names would disturb the order. They belong to no segment."""
    for info in objects:
        name = info.key[len(folder) :]
        digits = name[:OFFSET_DIGITS]
        is_numbered = len(digits) == OFFSET_DIGITS and digits.isascii() and digits.isdecimal()
        if is_numbered and "/" not in name and int(digits) < ALL_OFFSETS:
            yield int(digits), info
