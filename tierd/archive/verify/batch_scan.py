"""The fast path of a content check: validates runs of v2 batches in place, without building a header for each."""

from array import array
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from crc32c import crc32c

from tierd.archive.segments.forward_reader import ForwardReader
from tierd.base.errors import CorruptFile
from tierd.remote.segment.epoch_start import EpochStart
from tierd.storage.format.batch_header import CRC_START, HEADER_BYTES, MAGIC, BatchHeader, parse_header
from tierd.storage.format.batch_walk import skip_regular_batches
from tierd.storage.format.offset_index import MAX_RELATIVE
from tierd.storage.format.segment_scan import WINDOW_BYTES

_MAX_BATCH_BYTES = 2 * WINDOW_BYTES
"""A larger batch is left to `SegmentScan`, which does not keep it in memory."""


@dataclass(slots=True)
class ScannedBatches:
    """The batches that have been scanned but not yet compared with the indexes."""

    positions: array[int] = field(default_factory=lambda: array("q"))
    bases: array[int] = field(default_factory=lambda: array("q"))
    earlier_ms: array[int] = field(default_factory=lambda: array("q"))
    """The largest timestamp before each batch."""
    largest_ms: int = -1
    open: set[int] = field(default_factory=set)
    """Producers with transactional data since their last marker."""

    def add(self, position: int, header: BatchHeader) -> None:
        self.positions.append(position)
        self.bases.append(header.base_offset)
        self.earlier_ms.append(self.largest_ms)
        self.largest_ms = max(self.largest_ms, header.max_timestamp_ms)
        if header.transactional and not header.control:
            self.open.add(header.producer_id)

    def keep_last(self) -> None:
        del self.positions[:-1], self.bases[:-1], self.earlier_ms[:-1]


class FastScan:
    """Scans the leading valid v2 batches of a log, and stops silently before anything else.

    It yields only the batches that need further checks. The others are *regular*: data batches that continue the
    offsets, have a record for each offset, and have the expected leader epoch. It adds those to the table itself.
    """

    def __init__(
        self, reader: ForwardReader, size_bytes: int, base: int, epochs: Sequence[EpochStart], table: ScannedBatches
    ) -> None:
        self.good_bytes = 0
        self.next_offset = base
        self._reader = reader
        self._size_bytes = size_bytes
        self._offset_limit = base + MAX_RELATIVE + 1
        self._epochs = epochs
        self._epoch_starts = [entry.start for entry in epochs]
        self._table = table

    def __iter__(self) -> Iterator[tuple[int, int, BatchHeader]]:
        """Yield the position of a batch, the offset after its predecessor, and its header."""
        while self.good_bytes < self._size_bytes:
            try:
                self._skip_regular()
                header = self._valid_header()
            except CorruptFile:
                return
            if header is None:
                return
            position, expected = self.good_bytes, self.next_offset
            self.good_bytes, self.next_offset = position + header.size_bytes, header.next_offset
            yield position, expected, header

    def epoch_at(self, offset: int) -> int | None:
        """Return the expected leader epoch, or None if the log start offset had moved past *offset* at the upload."""
        at = bisect_right(self._epoch_starts, offset)
        return self._epochs[at - 1].epoch if at else None

    def _skip_regular(self) -> None:
        """Pass the regular batches that are completely inside the current piece."""
        start, offset, table = self.good_bytes, self.next_offset, self._table
        view = self._reader.rest_of_piece(start)[: self._size_bytes - start]
        expected_epoch, following = self.epoch_at(offset), bisect_right(self._epoch_starts, offset)
        offset_limit = min([self._offset_limit, *self._epoch_starts[following : following + 1]])
        run = skip_regular_batches(view, start, offset, offset_limit, expected_epoch, table.largest_ms)
        if run.size_bytes:
            self.good_bytes, self.next_offset, table.largest_ms = (
                start + run.size_bytes,
                run.next_offset,
                run.largest_ms,
            )
            for column, values in zip((table.positions, table.bases, table.earlier_ms), run.columns, strict=True):
                column.extend(values)
            table.open |= run.producers

    def _valid_header(self) -> BatchHeader | None:
        """Return the header of the next batch, which may span pieces, if it is a valid v2 batch. Raises CorruptFile."""
        position, left_bytes = self.good_bytes, self._size_bytes - self.good_bytes
        if left_bytes < HEADER_BYTES:
            return None
        header = parse_header(self._reader.read(position, HEADER_BYTES))
        is_in_order = self.next_offset <= header.base_offset <= header.last_offset < self._offset_limit
        if header.magic != MAGIC or not is_in_order or header.size_bytes > min(left_bytes, _MAX_BATCH_BYTES):
            return None
        crc, skip_bytes, read_bytes = 0, CRC_START, 0
        for view in self._reader.views(position, header.size_bytes):
            crc = crc32c(view[skip_bytes:], crc)
            skip_bytes, read_bytes = max(0, skip_bytes - len(view)), read_bytes + len(view)
        return header if (crc, read_bytes) == (header.crc, header.size_bytes) else None
