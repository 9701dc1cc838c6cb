"""All readable segments of a partition, for work over the whole archive. The rows are on disk, in blocks. Blocking."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import batched
from pathlib import Path
from typing import Self

from tierd.archive.catalog.schema import CatalogSegment, from_row, to_row
from tierd.archive.inventory.spill_file import SpillFile
from tierd.archive.listing.packed_sequence import BlockStore, PackedSequence
from tierd.base.offset_ranges import Span, merge_spans

_BLOCK_ROWS = 500


@dataclass(frozen=True, slots=True, kw_only=True)
class BlockSummary:
    """What is in memory of some consecutive rows, so that most questions need not read them."""

    indexes: range
    spans: Sequence[Span]
    """The merged offset ranges."""
    offsets: int
    """It exceeds the offsets in `spans` if segments overlap."""
    file_bytes: int
    """The size of the logs and their indexes."""
    latest_ms: int
    """The latest append time or timestamp."""
    has_all_records: bool
    has_transaction_index: bool
    by_key: Mapping[str, int]
    """The index of the last row with each encryption key."""

    @classmethod
    def of(cls, first: int, rows: Sequence[CatalogSegment]) -> Self:
        segments = [row.remote for row in rows]
        return cls(
            indexes=range(first, first + len(rows)),
            spans=merge_spans((item.base, item.next_base) for item in segments),
            offsets=sum(item.next_base - item.base for item in segments),
            file_bytes=sum(item.size_bytes + item.indexes_bytes for item in segments),
            latest_ms=max(max(item.append_ms, item.largest_timestamp_ms or 0) for item in segments),
            has_all_records=all(row.has_all_records for row in rows),
            has_transaction_index=any(item.layout.transaction is not None for item in segments),
            by_key={item.key_id: at for at, item in enumerate(segments, first) if item.key_id is not None},
        )


def create_block_store(directory: Path | None) -> BlockStore:
    """Return a store with an unnamed file in *directory*. Without one, or on a full disk, its blocks stay in memory."""
    spill = SpillFile(directory)
    return BlockStore(lambda raw: spill.put(raw).read)


class SegmentTable:
    """Ascending rows, which any thread may read. A read raises OSError if the temporary file is damaged."""

    def __init__(self, store: BlockStore, rows: Iterable[CatalogSegment], unlisted: Sequence[Span] = ()) -> None:
        self.unlisted = unlisted
        """The offsets before the rows for which the head has segments that were not listed."""
        self.rows = PackedSequence(store, to_row, from_row)
        self.blocks: list[BlockSummary] = []
        for block in batched(rows, _BLOCK_ROWS, strict=False):
            self.blocks.append(BlockSummary.of(len(self.rows), block))
            self.rows.add_block(block)

    @property
    def spans(self) -> list[Span]:
        return merge_spans(span for block in self.blocks for span in block.spans)

    @property
    def has_overlaps(self) -> bool:
        return sum(block.offsets for block in self.blocks) > sum(stop - start for start, stop in self.spans)

    def select(self, wanted: Callable[[BlockSummary], bool]) -> Iterator[tuple[int, CatalogSegment]]:
        """Yield the rows of the *wanted* blocks, with their indexes."""
        for block in filter(wanted, self.blocks):
            yield from enumerate(self.rows.read(block.indexes.start, block.indexes.stop), block.indexes.start)
