"""Splits a partition's head entries and its listing into windows, in each of which the overlap rule can be applied.

The rule compares only segments that overlap, unless the partition has no owner. So if no segment spans the bound of a
window, the windows together give the same result as the whole partition, and only one is in memory at a time.
"""

import marshal
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import lru_cache, partial
from heapq import merge
from itertools import groupby
from operator import itemgetter
from typing import Any, overload

import zstandard

from tierd.base.offset_ranges import Span
from tierd.reader.catalog.segment_loader import ListedSegment, group_segments
from tierd.remote.format.head_pages import HeadEntry
from tierd.remote.format.heads import ALL_OFFSETS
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


# --- A long sequence that takes little memory, because its items are encoded and compressed in blocks.
_CACHED_BLOCKS = 16

BlockReader = Callable[[], bytes]


def _keep_in_memory(raw: bytes) -> BlockReader:
    return partial(zstandard.decompress, zstandard.compress(raw, 1))


class BlockStore:
    """Stores the blocks of any number of sequences with *put*, and caches those that were read last. Thread-safe."""

    def __init__(self, put: Callable[[bytes], BlockReader] = _keep_in_memory) -> None:
        self._put = put
        self.load = lru_cache(_CACHED_BLOCKS)(_load_block)

    def save(self, values: list[Any]) -> BlockReader:
        return self._put(marshal.dumps(values))


def _load_block(read: BlockReader) -> list[Any]:
    values: list[Any] = marshal.loads(read())  # noqa: S302 - this process has written them
    return values


class PackedSequence[T](Sequence[T]):
    """Each access decodes a new copy of the item. Once it is complete, any thread may read it.

    *encode* must return built-in types. The first blocks, up to *plain_items* in all, are kept as they are.
    """

    def __init__(
        self, store: BlockStore, encode: Callable[[T], Any], decode: Callable[[Any], T], *, plain_items: int = 0
    ) -> None:
        self._store, self._encode, self._decode, self._plain_items = store, encode, decode, plain_items
        self._blocks: list[Sequence[T] | BlockReader] = []
        self._starts = [0]
        """The index of each block's first item, and then the length."""

    def add_block(self, items: Sequence[T]) -> None:
        if items:
            length = len(self) + len(items)
            is_plain = length <= self._plain_items
            self._blocks.append(items if is_plain else self._store.save([*map(self._encode, items)]))
            self._starts.append(length)

    def __len__(self) -> int:
        return self._starts[-1]

    @overload
    def __getitem__(self, index: int) -> T: ...
    @overload
    def __getitem__(self, index: slice) -> Sequence[T]: ...
    def __getitem__(self, index: int | slice) -> T | Sequence[T]:
        found = range(len(self))[index]
        return next(self.read(found, found + 1)) if isinstance(found, int) else [self[at] for at in found]

    def __iter__(self) -> Iterator[T]:
        return self.read(0, len(self))

    def read(self, start: int, stop: int) -> Iterator[T]:
        """Yield the items at the indexes [start, stop), without a list of them."""
        for number in range(bisect_right(self._starts, start) - 1, len(self._blocks)):
            block, first = self._blocks[number], self._starts[number]
            if first >= stop:
                return
            part = slice(max(0, start - first), stop - first)
            yield from map(self._decode, self._store.load(block)[part]) if callable(block) else block[part]
