"""Finds the timestamps of records where batch headers do not have them."""

from collections.abc import Buffer, Callable, Iterable, Iterator
from enum import Enum, auto
from typing import NamedTuple

from tierd.base.errors import CorruptFile
from tierd.config.topic_settings import HOUR_MS, MIB
from tierd.storage.format.batch_header import HEADER_BYTES, NO_TIMESTAMP, BatchHeader
from tierd.storage.format.batch_walk import COMPRESSED_BATCH_WORK, RECORD_WORK, BatchSummary, summarize_batches
from tierd.storage.format.compression import decompress_chunks, decompress_whole
from tierd.storage.format.record_walk import RecordCursor
from tierd.storage.format.records import iter_records

# --- Finds the smallest record timestamp of a segment. Batch headers have only the first and the largest one. No I/O.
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


# --- Time searches over stored batches whose header lacks the max timestamp (ENGINE.md, "Time lookups").
# Time indexes, manifests and retention use header timestamps, so the record timestamps of such a batch are *hidden*
# from them. Produce corrects the header, but segments written earlier may contain such batches, and nothing marks those
# segments. Reading a whole archive for each search is too expensive, so `plan_checks` selects the segments to read.
# Pure.
NEARBY_BYTES = MIB
NEARBY_SEGMENTS = 8
"""Within both limits, the segments that end at the indexed result are read completely."""
MAX_AHEAD_MS = HOUR_MS
"""How much later than its append time a record is expected to be: the default of `message.timestamp.after.max.ms`."""


class TimestampCheck(Enum):
    """The condition on which a time lookup must read every batch of a segment. Headers may lack the max timestamp."""

    ALL = auto()
    """Read every batch."""
    IF_LAST = auto()
    """Read every batch if the last one lacks its max timestamp."""
    IF_FIRST = auto()
    """Read every batch unless the first one has format v0 or v1."""


class SegmentTimes(NamedTuple):
    """What is known about a local or remote segment without reading it."""

    base: int
    size_bytes: int
    largest_timestamp_ms: int | None
    """The largest timestamp according to the batch headers."""
    append_ms: int


def plan_checks(segments: Iterable[SegmentTimes], timestamp_ms: int) -> dict[int, TimestampCheck]:
    """Select, by base offset, the *segments* to check in a search for the first record at or after *timestamp_ms*. The
    search is exact if timestamps ascend with offsets, or if all affected segments are small and near the result."""
    candidates: list[SegmentTimes] = []
    for segment in segments:
        if segment.size_bytes:
            candidates.append(segment)
            if segment.largest_timestamp_ms is not None and segment.largest_timestamp_ms >= timestamp_ms:
                break
    checks: dict[int, TimestampCheck] = {}
    nearby_bytes, seen_predecessor = 0, False
    for distance, segment in enumerate(reversed(candidates)):
        nearby_bytes += segment.size_bytes if distance or segment.size_bytes <= NEARBY_BYTES else 0
        is_nearby = distance < NEARBY_SEGMENTS and max(nearby_bytes, segment.size_bytes) <= NEARBY_BYTES
        is_recent = segment.append_ms + MAX_AHEAD_MS >= timestamp_ms
        if not segment.largest_timestamp_ms:  # a producer that does not set the field sends -1 or 0
            if is_nearby or is_recent:
                checks[segment.base] = TimestampCheck.ALL if is_nearby else TimestampCheck.IF_FIRST
            continue
        is_predecessor = not seen_predecessor and segment.largest_timestamp_ms < timestamp_ms
        seen_predecessor |= is_predecessor
        if is_recent and (is_nearby or is_predecessor):
            checks[segment.base] = TimestampCheck.ALL if is_nearby else TimestampCheck.IF_LAST
    return checks


def max_timestamp_of(header: BatchHeader, read_batch: Callable[[], Buffer]) -> int:
    """Return the largest record timestamp of a batch. *read_batch* is called only if the header lacks it."""
    return decode_max_timestamp(header, read_batch()) if header.lacks_max_timestamp else header.max_timestamp_ms


def decode_max_timestamp(header: BatchHeader, batch: Buffer) -> int:
    """Return the largest record timestamp of *batch*, or the header's value if the records do not decode."""
    try:
        return max((record.timestamp_ms for record in iter_records(batch, header)), default=NO_TIMESTAMP)
    except CorruptFile:
        return header.max_timestamp_ms
