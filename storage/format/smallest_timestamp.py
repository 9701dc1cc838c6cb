"""Finds the smallest record timestamp of a segment. Batch headers have only the first and the largest one. No I/O."""

from collections.abc import Buffer, Iterable, Iterator

from tierd.base.errors import CorruptFile
from tierd.storage.format.batch_header import HEADER_BYTES, NO_TIMESTAMP, BatchHeader
from tierd.storage.format.batch_walk import COMPRESSED_BATCH_WORK, RECORD_WORK, BatchSummary, summarize_batches
from tierd.storage.format.compression import decompress_chunks, decompress_whole
from tierd.storage.format.record_walk import RecordCursor
from tierd.storage.format.records import iter_records

MAX_BATCH_BYTES = 8 * 1024 * 1024
"""The records of a larger batch are not read, so a caller need not buffer it."""

# Work is counted in units of one decompressed byte, which takes roughly a nanosecond.
_WORK_PER_STORED_BYTE = 32
_INITIAL_WORK = 64 * 1024 * 1024
_LEGACY_RECORD_WORK = 1024

_ABOVE_ANY_MS = 2**63


class _WorkLimitError(Exception):
    """The batches need more work than their stored size allows."""


class SmallestTimestampScan:
    """Accumulates the smallest timestamp of a segment's data records. Bad records never raise.

    The work is limited in proportion to the stored bytes, so the result depends only on the segment's content.
    """

    def __init__(self) -> None:
        self.smallest_ms = _ABOVE_ANY_MS
        """The minimum so far. A caller may omit a batch with one record that is not older than this."""
        self._is_complete = True
        self._work = 0
        self._work_limit = 0

    def result(self, largest_ms: int | None) -> int | None:
        """Return the smallest timestamp, or *largest_ms* if there are no data records.

        It is -1 if a record has no timestamp or a header lacks its max timestamp. Otherwise it is None if a batch does
        not decode or the work limit was reached.
        """
        if self.smallest_ms < 0:
            return NO_TIMESTAMP
        if not self._is_complete:
            return None
        return largest_ms if self.smallest_ms == _ABOVE_ANY_MS else self.smallest_ms

    def add_batch(self, header: BatchHeader, batch: memoryview, position: int) -> None:
        """Include the batch at byte *position* of the segment. *batch* may be cut off after MAX_BATCH_BYTES."""
        if header.control or not header.count or self.smallest_ms < 0:
            return
        max_ms = header.max_timestamp_ms
        if max_ms < 0 or header.lacks_max_timestamp:
            self.smallest_ms = NO_TIMESTAMP
        elif header.log_append_time or (
            header.count == 1 and header.base_timestamp_ms == max_ms and not header.is_wrapper
        ):
            self.smallest_ms = min(self.smallest_ms, max_ms)
        elif header.size_bytes > MAX_BATCH_BYTES or header.count < 0:
            self._is_complete = False
        elif self._is_complete:
            self._work_limit = _work_limit_at(position + header.size_bytes)
            try:
                found_ms = self._read_wrapper(header, batch) if header.is_legacy else self._read_batch(header, batch)
                self.smallest_ms = min(self.smallest_ms, found_ms)
            except CorruptFile, ValueError, _WorkLimitError:
                self._is_complete = False

    def _add_run(self, buffer: memoryview, position: int, floor: int, ceiling: int, epoch: int) -> BatchSummary | None:
        """Include the run that `summarize_batches` finds in *buffer*, which starts at *position*, and return it."""
        max_work = _work_limit_at(position) - self._work if self._is_complete else 0
        run = summarize_batches(
            buffer[:MAX_BATCH_BYTES], floor, ceiling, epoch, None if self.smallest_ms < 0 else max_work
        )
        if run is not None and run.smallest_ms >= 0:
            self.smallest_ms = min(self.smallest_ms, run.smallest_ms)
            self._work += run.work
        return run

    def _read_batch(self, header: BatchHeader, batch: memoryview) -> int:
        self._add_work(RECORD_WORK * header.count)
        payload = batch[HEADER_BYTES:]
        chunks = self._decompress(header.codec, payload) if header.codec else (payload,)
        return header.base_timestamp_ms + _find_smallest_delta(chunks, header.count)

    def _decompress(self, codec: int, payload: memoryview) -> Iterator[Buffer]:
        self._add_work(COMPRESSED_BATCH_WORK)
        plain = decompress_whole(codec, payload, MAX_BATCH_BYTES)
        for chunk in decompress_chunks(codec, payload) if plain is None else (plain,):
            self._add_work(memoryview(chunk).nbytes)
            yield chunk

    def _read_wrapper(self, header: BatchHeader, batch: memoryview) -> int:
        smallest_ms = _ABOVE_ANY_MS
        for record in iter_records(batch, header, limit_bytes=MAX_BATCH_BYTES):
            self._add_work(_LEGACY_RECORD_WORK + len(record.key or b"") + len(record.value or b""))
            if record.timestamp_ms > header.max_timestamp_ms:
                return NO_TIMESTAMP
            smallest_ms = min(smallest_ms, record.timestamp_ms)
        return smallest_ms

    def _add_work(self, work: int) -> None:
        self._work += work
        if self._work > self._work_limit:
            raise _WorkLimitError


def _work_limit_at(position: int) -> int:
    return _INITIAL_WORK + _WORK_PER_STORED_BYTE * position


def _find_smallest_delta(chunks: Iterable[Buffer], count: int) -> int:
    """Return the smallest timestamp delta of *count* records. Raise ValueError unless they fill *chunks* exactly."""
    data, at, smallest = b"", 0, _ABOVE_ANY_MS
    for chunk in chunks:
        data, at = data[at:] + chunk, max(at - len(data), 0)
        at, count, delta = RecordCursor(data).scan_timestamps(at, len(data), count)
        smallest = min(smallest, delta)
        if not count and at < len(data):
            break
    if count or at != len(data):
        raise ValueError("the records do not match the size of their batch")
    return smallest
