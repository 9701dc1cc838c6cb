"""The batch positions within a downloaded byte range (an extent), found once and used by every read. No I/O."""

import sys
from array import array
from bisect import bisect_left, bisect_right
from dataclasses import dataclass
from typing import NamedTuple

from tierd.storage.format.batch_header import BatchHeader
from tierd.storage.format.batch_stream import BatchStream
from tierd.storage.format.batch_walk import walk_bounds


class BatchRange(NamedTuple):
    """A run of complete batches within an extent."""

    position: int
    """Relative to the start of the extent."""
    length: int
    next_offset: int
    """The offset after the last batch."""


@dataclass(frozen=True, slots=True)
class ExtentBatchTable:
    """The offsets and positions of the batches in an extent, which is a downloaded byte range of a segment.

    There is at least one batch, and all have passed their CRC check.
    """

    bases: array[int]
    nexts: array[int]
    """The offset after each batch."""
    stops: array[int]
    """The end position of each batch, relative to the start of the extent."""

    @property
    def first_offset(self) -> int:
        return self.bases[0]

    @property
    def next_offset(self) -> int:
        return self.nexts[-1]

    @property
    def length(self) -> int:
        return self.stops[-1]

    @property
    def memory_bytes(self) -> int:
        return sys.getsizeof(self.bases) + sys.getsizeof(self.nexts) + sys.getsizeof(self.stops) + 128

    def __len__(self) -> int:
        return len(self.bases)

    def position(self, number: int) -> int:
        """Return the start of batch *number*, relative to the start of the extent."""
        return self.stops[number - 1] if number else 0

    def batch(self, number: int) -> BatchRange:
        position = self.position(number)
        return BatchRange(position, self.stops[number] - position, self.nexts[number])

    def base_offset(self, number: int) -> int:
        return self.bases[number]

    def find(self, offset: int) -> int | None:
        """Return the number of the first batch with last offset >= *offset*, or None."""
        number = bisect_right(self.nexts, offset)
        return number if number < len(self.nexts) else None

    def select(self, number: int, max_bytes: int, stop: int, *, min_one_batch: bool) -> BatchRange | None:
        """Return the batches from *number* on that fit into *max_bytes* and start before offset *stop*, or None. With
        *min_one_batch*, the first batch is included regardless of its size."""
        position = self.position(number)
        end = bisect_right(self.stops, position + max_bytes)
        if min_one_batch:
            end = max(end, number + 1)
        end = min(end, bisect_left(self.bases, stop))
        if end <= number:
            return None
        return BatchRange(position, self.stops[end - 1] - position, self.nexts[end - 1])


class ExtentBatchTableBuilder:
    """Validates a stream of batches, which starts at byte *at* of object *where*, and builds their table."""

    def __init__(self, where: str, at: int, *, floor: int, ceiling: int) -> None:
        """Offsets must ascend within [floor, ceiling). They are checked because the CRC does not cover them."""
        self._at = at
        self._floor = floor
        self._ceiling = ceiling
        self._bases, self._nexts, self._stops = array("q"), array("q"), array("q")
        self._stop = 0
        """The end position of the last complete batch."""
        self._stream = BatchStream(where, ceiling)

    def feed(self, piece: memoryview) -> None:
        """Validate the next *piece* of the stream, and add the batches that it completes to the table.

        Raises CorruptFile for a CRC mismatch, a malformed batch, or offsets that are out of order.
        """
        at = 0
        while at < len(piece):
            if not self._stream.in_batch:
                at = self._add_complete_batches(piece, at)
            taken, header = self._stream.feed(piece[at:], self._at + self._stop, self._floor)
            at += taken
            if header is not None:
                self._add(header)

    def table(self) -> ExtentBatchTable | None:
        """Return the table of the complete batches so far. A partial last batch is for the caller to detect."""
        return ExtentBatchTable(self._bases, self._nexts, self._stops) if self._bases else None

    def _add_complete_batches(self, piece: memoryview, at: int) -> int:
        """Fast path: add the complete v2 batches in *piece* from *at* on, and return where they end. Anything else,
        including errors, is left to the stream."""
        bases, nexts, stops = walk_bounds(piece[at:], self._stop, self._floor, self._ceiling)
        if bases:
            self._bases += bases
            self._nexts += nexts
            self._stops += stops
            at, self._floor, self._stop = at + stops[-1] - self._stop, nexts[-1], stops[-1]
        return at

    def _add(self, header: BatchHeader) -> None:
        self._floor = header.next_offset
        self._stop += header.size_bytes
        self._bases.append(header.base_offset)
        self._nexts.append(self._floor)
        self._stops.append(self._stop)
