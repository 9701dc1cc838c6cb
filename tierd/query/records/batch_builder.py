"""Builds the batches in which a block of records is produced to another topic. No I/O; runs in any thread.

A stored batch is kept whole if all its records are selected and a broker accepts it from a producer. The records of
the others are encoded again, together with those of adjacent small batches.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from math import ceil, inf
from typing import NamedTuple

from tierd.query.records.packed_records import Summary, encode_payload, summarize, view_offsets
from tierd.storage.format.batch_header import (
    ATTRIBUTES_AT,
    CODEC_MASK,
    DELETE_HORIZON,
    HEADER_BYTES,
    LOG_APPEND_TIME,
    MAGIC,
    BatchHeader,
    encode_header,
)
from tierd.storage.format.compression import Codec, compress
from tierd.storage.format.record_columns import RecordColumns

_SMALL_BYTES: dict[int, int] = {
    Codec.NONE: 64 << 10,
    Codec.GZIP: 2 << 10,
    Codec.SNAPPY: 8 << 10,
    Codec.LZ4: 8 << 10,
    Codec.ZSTD: 4 << 10,
}
"""Smaller stored batches are merged. A request carries only one batch of each partition, and costs a broker more CPU
time than compressing this many bytes again."""
_MAX_GROWTH = 1.03
"""Merging lengthens the offset and timestamp deltas, which matters for tiny records."""
_FAST_LEVEL = 1
"""The compression level that is tried first. It suffices after most merges and filters."""
_MAX_ENCODED_RATIO = 3
"""Of the encoded size of uncompressed records to `Summary.size_bytes`."""
_BY_RATIO = (Codec.NONE, Codec.SNAPPY, Codec.LZ4, Codec.GZIP, Codec.ZSTD)
_ENTRY_FIELDS = 15
"""Of `ENTRY` in storage/format/batch_walk.py."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BatchRules:
    """A batch exceeds a limit only if it has a single record."""

    max_bytes: int
    encodes: bool = True
    """False for a client that builds its own batches. The records are then only sliced."""
    target_codec: int | None = None
    """Set if the broker converts batches to this codec, after which they must still fit."""
    records_per_slice: float = inf
    bytes_per_slice: float = inf
    """In the unit of `Summary.size_bytes`."""
    cuts: Mapping[int, Sequence[int]] = field(default_factory=dict)
    """By partition, the ascending offsets that only a whole batch may span."""
    now_ms: Callable[[], int] | None = None
    """If set, its result replaces timestamp 0 in `PreparedBatch.data`, but not in the records or their summary."""

    @property
    def is_paced(self) -> bool:
        return min(self.records_per_slice, self.bytes_per_slice) < inf


class PreparedBatch(NamedTuple):
    """At least one record, from the offsets [source_start, source_stop)."""

    partition: int
    source_start: int
    source_stop: int
    count: int  # type: ignore[assignment]
    size_bytes: int
    """A lower bound of the uncompressed size."""
    data: bytes
    """A v2 batch, or empty unless `BatchRules.encodes`. The sender must set its base offset, leader epoch, producer
    fields, transactional flag and CRC."""
    records: RecordColumns
    """They keep the memory of their whole block alive."""
    summary: Summary

    @property
    def codec(self) -> int:
        return self.data[ATTRIBUTES_AT + 1] & CODEC_MASK if self.data else Codec.NONE


class BatchBuilder:
    def __init__(self, partition: int, rules: BatchRules) -> None:
        self._partition, self._rules, self._cuts = partition, rules, rules.cuts.get(partition, ())

    def build(self, records: RecordColumns, data: bytes, entries: bytes) -> Iterable[PreparedBatch]:
        """Return the batches to send for *records*.

        *records* were decoded from the batches in *data* that the *entries* of a `BatchRun` describe.

        Under a rate limit, which may allow only one record per batch, the result is a lazy iterator.
        """
        if not records:
            return ()
        if not self._rules.encodes:
            return self._encode(records, Codec.NONE)
        stored = _StoredBatches(records, data, entries)
        merges_all = stored.are_all_small or stored.are_thinned
        batches = self._merge(stored, stored.start, stored.stop) if merges_all else self._keep_or_merge(stored)
        return batches if self._rules.is_paced else list(batches)

    def rebuild(self, records: RecordColumns, codec: int) -> Iterable[PreparedBatch]:
        """Return the batches for *records* that differ from the stored ones."""
        return self._encode(records, codec) if records else ()

    def truncate(self, batches: Iterable[PreparedBatch], count: int) -> Iterator[PreparedBatch]:
        """Yield the batches for the first *count* records."""
        for batch in batches:
            if batch.count > count:
                yield from self._encode(batch.records[:count], batch.codec)
                return
            yield batch
            if not (count := count - batch.count):
                return

    def _keep_or_merge(self, stored: _StoredBatches) -> Iterator[PreparedBatch]:
        start = stored.start
        for at, size_bytes in enumerate(stored.sizes[start : stored.stop], start):
            if size_bytes >= _SMALL_BYTES.get(stored.attributes[at] & CODEC_MASK, 0) and (
                whole := self._keep(stored, at)
            ):
                yield from self._merge(stored, start, at)
                yield whole
                start = at + 1
        yield from self._merge(stored, start, stored.stop)

    def _keep(self, stored: _StoredBatches, at: int) -> PreparedBatch | None:
        """Return the stored batch number *at* if it can be sent whole."""
        header = stored.header(at)
        if (
            header.is_legacy
            or header.attributes & (LOG_APPEND_TIME | DELETE_HORIZON)
            or header.count != header.last_offset_delta + 1
            or header.size_bytes > self._rules.max_bytes
            or len(records := stored.select(at, at + 1)) != header.count
        ):
            return None
        summary = summarize(records)
        if not summary.is_dense or summary.largest_ms != header.max_timestamp_ms:
            return None
        if self._count_slices(header.count, summary, header.codec) > 1 or self._replace_zero(records, summary):
            return None
        return self._describe(records, summary, stored.copy(at))

    def _merge(self, stored: _StoredBatches, start: int, stop: int) -> Iterable[PreparedBatch]:
        """Return batches for the stored ones [start, stop). Of several codecs, the one that compresses best is used."""
        if start == stop or not (records := stored.select(start, stop)):
            return ()
        if stop - start == 1 and (whole := self._keep(stored, start)):
            return (whole,)
        codecs = {attributes & CODEC_MASK for attributes in set(stored.attributes[start:stop])}
        codec = next((codec for codec in _BY_RATIO[::-1] if codec in codecs), Codec.NONE)
        if self._rules.is_paced:
            return self._encode(records, codec)
        max_bytes = _MAX_GROWTH * sum(stored.sizes[start:stop])
        for level in (_FAST_LEVEL, None) if codec in (Codec.GZIP, Codec.ZSTD) else (None,):
            merged = list(self._encode(records, codec, level))
            if sum(len(batch.data) for batch in merged) <= max_bytes:
                return merged
        if len(merged) >= stop - start:
            return merged
        return [*self._merge(stored, start, middle := (start + stop) // 2), *self._merge(stored, middle, stop)]

    def _encode(self, records: RecordColumns, codec: int, level: int | None = None) -> Iterator[PreparedBatch]:
        """Yield the non-empty *records* in as few batches as the rules allow."""
        offsets, count, cuts = view_offsets(records), len(records), self._cuts
        inner = cuts[bisect_right(cuts, offsets[0]) : bisect_right(cuts, offsets[-1])]
        if not (starts := {bisect_left(offsets, cut) for cut in inner} - {0, count}):
            summary, data = summarize(records), b""
            slices = self._count_slices(count, summary, codec)
            if slices == 1 and self._rules.encodes:
                replaced = self._replace_zero(records, summary)
                data = _encode_batch(replaced or records, summarize(replaced) if replaced else summary, codec, level)
                slices = min(count, ceil(len(data) / max(1, self._rules.max_bytes)))
            if slices == 1:
                yield self._describe(records, summary, data)
                return
            starts = {count * number // slices for number in range(1, slices)}
        for start, stop in pairwise([0, *sorted(starts), count]):
            yield from self._encode(records[start:stop], codec, level)

    def _replace_zero(self, records: RecordColumns, summary: Summary) -> RecordColumns | None:
        """Return a copy of *records* if `BatchRules.now_ms` changes any."""
        if self._rules.now_ms is None or summary.smallest_ms > 0 or 0 not in records.timestamps:
            return None
        offsets, times, *others = records.columns
        return RecordColumns(offsets, [time_ms or self._rules.now_ms() for time_ms in times], *others)

    def _count_slices(self, count: int, summary: Summary, codec: int) -> int:
        """Return into how many batches *count* records must be split, as far as that is known without encoding them."""
        rules = self._rules
        shares = [1, count / rules.records_per_slice, summary.size_bytes / rules.bytes_per_slice]
        if rules.target_codec not in (None, codec):
            shares.append(_MAX_ENCODED_RATIO * summary.size_bytes / max(1, rules.max_bytes - HEADER_BYTES))
        if summary.largest_ms - summary.smallest_ms >= 2**63:  # a timestamp delta could overflow
            shares.append(2)
        return ceil(min(count, max(shares)))

    def _describe(self, records: RecordColumns, summary: Summary, data: bytes) -> PreparedBatch:
        offsets = view_offsets(records)
        return PreparedBatch(
            self._partition, offsets[0], offsets[-1] + 1, len(offsets), summary.size_bytes, data, records, summary
        )


class _StoredBatches:
    """The batches of a run, of which the numbers [start, stop) may have records in the block."""

    def __init__(self, records: RecordColumns, data: bytes, entries: bytes) -> None:
        self._records, self._offsets, self._data = records, view_offsets(records), data
        self._fields = fields = memoryview(entries).cast("q")
        self._bases, self.sizes, self.attributes, self._positions = (fields[at::_ENTRY_FIELDS] for at in (0, 1, 5, 14))
        self.counts = fields[12::_ENTRY_FIELDS]
        self.start = max(0, bisect_right(self._bases, self._offsets[0]) - 1)
        self.stop = max(self.start + 1, bisect_right(self._bases, self._offsets[-1]))

    @property
    def are_all_small(self) -> bool:
        return max(self.sizes[self.start : self.stop], default=0) < min(_SMALL_BYTES.values(), default=0)

    @property
    def are_thinned(self) -> bool:
        """Whether a filter has left so few records that few batches are complete."""
        return 2 * len(self._records) < sum(self.counts[self.start + 1 : self.stop - 1])

    def header(self, at: int) -> BatchHeader:
        return BatchHeader(*self._fields[at * _ENTRY_FIELDS : (at + 1) * _ENTRY_FIELDS - 2])

    def copy(self, at: int) -> bytes:
        return self._data[self._positions[at] : self._positions[at] + self.sizes[at]]

    def select(self, start: int, stop: int) -> RecordColumns:
        """Return the records of the batches [start, stop). Adjacent ranges leave none out, whatever their offsets."""
        first = 0 if start == self.start else bisect_left(self._offsets, self._bases[start])
        return self._records[first : None if stop == self.stop else bisect_left(self._offsets, self._bases[stop])]


def _encode_batch(records: RecordColumns, summary: Summary, codec: int, level: int | None) -> bytes:
    payload, count = compress(codec, encode_payload(records, summary.first_ms), level=level), len(records)
    first_ms, max_ms = summary.first_ms, summary.largest_ms
    header = BatchHeader(
        0, HEADER_BYTES + len(payload), -1, MAGIC, 0, codec, count - 1, first_ms, max_ms, -1, -1, -1, count
    )
    return encode_header(header) + payload
