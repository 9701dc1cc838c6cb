"""The segments that are restored of a partition. Memory depends on its gaps and overlaps, but hardly on its length."""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from operator import eq
from typing import overload

from tierd.archive.catalog.remote_segment import RemoteSegment
from tierd.archive.catalog.schema import CatalogSegment
from tierd.archive.inventory.segment_table import BlockSummary, SegmentTable
from tierd.base.offset_ranges import Span, merge_spans
from tierd.tiering.download.segment_prefix import SegmentPrefix, whole_segment


@dataclass(frozen=True, eq=False)
class PrefixList(Sequence[SegmentPrefix]):
    """An immutable view of consecutive rows of *table*. A pass over all items reads them from disk. Thread-safe."""

    table: SegmentTable
    indexes: range
    shortened: Mapping[int, tuple[int, int]]
    """The stop offset and size of each prefix that is not its whole segment, by its index in the table."""

    def __eq__(self, other: object) -> bool:
        return isinstance(other, PrefixList) and len(self) == len(other) and all(map(eq, self, other))

    __hash__ = None  # type: ignore[assignment]

    def __len__(self) -> int:
        return len(self.indexes)

    @overload
    def __getitem__(self, index: int) -> SegmentPrefix: ...
    @overload
    def __getitem__(self, index: slice) -> PrefixList: ...
    def __getitem__(self, index: int | slice) -> SegmentPrefix | PrefixList:
        found = self.indexes[index]
        if isinstance(found, int):
            return self._to_prefix(found, self.table.rows[found])
        assert found.step == 1
        return replace(self, indexes=found)

    def __iter__(self) -> Iterator[SegmentPrefix]:
        return (prefix for _, prefix in self._read(self.indexes))

    def after(self, offset: int) -> PrefixList:
        """Return the prefixes that end after *offset*."""
        return self[bisect_right(self, offset, key=lambda prefix: prefix.stop) :]

    def before(self, offset: int) -> PrefixList:
        """Return the prefixes that begin before *offset*."""
        return self[: bisect_left(self, offset, key=lambda prefix: prefix.base)]

    def shorten_last(self, stop: int, size_bytes: int) -> PrefixList:
        return replace(self, shortened={**self.shortened, self.indexes[-1]: (stop, size_bytes)})

    def select(self, wanted: Callable[[BlockSummary], bool]) -> Iterator[tuple[int, SegmentPrefix]]:
        """Yield the prefixes in the *wanted* blocks, with their indexes in this list."""
        for block, indexes in self._list_blocks():
            if wanted(block):
                yield from ((at - self.indexes.start, prefix) for at, prefix in self._read(indexes))

    def select_since(self, time_ms: int) -> Iterator[tuple[int, SegmentPrefix]]:
        """Like `select`, for at least the segments with an append time or a timestamp at or after *time_ms*."""
        return self.select(lambda block: block.latest_ms >= time_ms)

    def select_rows(self, wanted: Callable[[BlockSummary], bool]) -> Iterator[tuple[SegmentPrefix, CatalogSegment]]:
        """Yield the prefixes in the *wanted* blocks, with their rows."""
        for block, indexes in self._list_blocks():
            if wanted(block):
                rows = zip(indexes, self.table.rows.read(indexes.start, indexes.stop), strict=True)
                yield from ((self._to_prefix(at, row), row) for at, row in rows)

    def sample_keys(self) -> dict[str, RemoteSegment]:
        """Return the last segment with each encryption key."""
        found: dict[str, int] = {}
        for block, indexes in self._list_blocks():
            if indexes == block.indexes or not block.by_key:
                found |= block.by_key
            else:
                found |= {key: at for at, prefix in self._read(indexes) if (key := prefix.segment.key_id) is not None}
        return {key: self.table.rows[at].remote for key, at in found.items()}

    @property
    def spans(self) -> Sequence[Span]:
        """The merged offset ranges, ascending, including the table's unlisted ones."""
        return self._totals[0]

    @property
    def file_bytes(self) -> int:
        """The size of the logs and their indexes."""
        return self._totals[1]

    @cached_property
    def _totals(self) -> tuple[Sequence[Span], int]:
        spans, file_bytes = list(self.table.unlisted), 0
        for block, indexes in self._list_blocks():
            if indexes == block.indexes and self.shortened.keys().isdisjoint(indexes):
                spans += block.spans
                file_bytes += block.file_bytes
                continue
            prefixes = [prefix for _, prefix in self._read(indexes)]
            spans += merge_spans((prefix.base, prefix.stop) for prefix in prefixes)
            file_bytes += sum(prefix.size_bytes + prefix.segment.indexes_bytes for prefix in prefixes)
        return merge_spans(spans), file_bytes

    def _list_blocks(self) -> Iterator[tuple[BlockSummary, range]]:
        """Yield the blocks that have rows of this view, each with the indexes of those."""
        for block in self.table.blocks:
            if common := range(
                max(block.indexes.start, self.indexes.start), min(block.indexes.stop, self.indexes.stop)
            ):
                yield block, common

    def _read(self, indexes: range) -> Iterator[tuple[int, SegmentPrefix]]:
        rows = enumerate(self.table.rows.read(indexes.start, indexes.stop) if indexes else (), indexes.start)
        return ((at, self._to_prefix(at, row)) for at, row in rows)

    def _to_prefix(self, at: int, row: CatalogSegment) -> SegmentPrefix:
        return SegmentPrefix(row.remote, *self.shortened[at]) if at in self.shortened else whole_segment(row.remote)
