"""The fast path for extracting the keys of a batch.

A run of records with the same layout (field lengths and varint widths) is read by column, with one strided slice per
byte, so that the loops run in C. Unusual or corrupt batches are left to `parse_raw_records`.
"""

from dataclasses import dataclass, field
from functools import lru_cache
from itertools import chain
from struct import Struct, iter_unpack
from typing import Final

from tierd.storage.format import varint

_MIN_RUN: Final = 16
"""A shorter run is faster to read one record at a time."""
_RECORDS_PER_UNPACK: Final = 64
"""The number of records per struct call, which is five times as fast as one call per record."""
_WIDE: Final = 0x4000
"""The smallest zigzag value that needs three varint bytes."""
_NULL: Final = 1
"""The zigzag encoding of the length -1."""
_SHORT_DELTAS: Final = bytes(range(0, 0x80, 2))
"""The encodings of all one-byte offset deltas. `_LONG_DELTAS` has both byte columns of the two-byte ones."""
_LONG_DELTAS: Final = tuple(
    bytes(column) for column in zip(*((n & 0x7F | 0x80, n >> 7) for n in range(0x80, _WIDE, 2)), strict=True)
)
_IDENTITY: Final = bytes(range(0x100))
_CONTINUATION: Final = bytes(0x80) + b"\1" * 0x80
"""Translation table from a varint byte to its continuation bit."""


@dataclass(slots=True)
class BatchKeys:
    """The keys of a batch in record order."""

    found: list[bytes] = field(default_factory=list)
    longest: int = 0
    """An upper bound for the key length."""
    dense: bool = True
    """Whether record i has offset delta i."""
    tombstones: bool = False
    """Whether any record has a null value."""


def extract_keys(payload: bytes, count: int) -> BatchKeys | None:
    """Return the keys of the *count* records that make up *payload*. Return None if the slow path is needed, because of
    a null key, an unusually long varint or corruption."""
    keys, begin, stretch = BatchKeys(), 0, _MIN_RUN
    try:
        while (number := len(keys.found)) < count:
            after = _by_columns(payload, begin, count, keys)
            if after is None:
                after = _one_by_one(payload, begin, range(2 * number, 2 * min(number + stretch, count), 2), keys)
                stretch *= 2
            if after is None:
                return None
            begin = after
    except (IndexError, varint.BadVarint):
        return None
    return keys if begin == len(payload) else None


def _one_by_one(payload: bytes, begin: int, wanted: range, keys: BatchKeys) -> int | None:
    """Read one record per expected zigzag offset delta in *wanted*. Return the end, or None for the slow path."""
    add, odd, longest = keys.found.append, 0, keys.longest
    for want in wanted:
        length, at = payload[begin], begin + 2  # skip the unused attributes byte
        if length >= 0x80:
            length, at = length & 0x7F | payload[begin + 1] << 7, at + 1
        begin = at - 1 + (length >> 1)
        while payload[at] >= 0x80:
            at += 1
        delta, at = payload[at + 1], at + 2
        if delta >= 0x80:
            delta, at = delta & 0x7F | payload[at] << 7, at + 1
        if delta != want:
            keys.dense = False
        key_bytes, at = payload[at], at + 1
        if key_bytes >= 0x80:
            key_bytes, at = key_bytes & 0x7F | payload[at] << 7, at + 1
        odd |= length | delta | key_bytes
        longest |= key_bytes >> 1
        stop = at + (key_bytes >> 1)
        add(payload[at:stop])
        if stop >= begin:
            return None
        if payload[stop] == 1:  # the length -1
            keys.tombstones = True
    keys.longest = longest
    return None if odd & 1 or odd >= _WIDE else begin


def _by_columns(payload: bytes, begin: int, count: int, keys: BatchKeys) -> int | None:
    """Read the run of records with the layout of the one at *begin*. Return its end, or None if it is too short."""
    number = len(keys.found)
    length, at = varint.decode(payload, begin)
    stride = at - begin + length
    run = min(_count_same_width(number, count), (len(payload) - begin) // stride if length > 0 else 0)
    if run < _MIN_RUN or payload[begin + stride] != payload[begin]:
        return None
    _, deltas_at = varint.decode(payload, at + 1)
    _, length_at = varint.decode(payload, deltas_at)
    key_bytes, key_at = varint.decode(payload, length_at)
    rest = begin + stride - key_at - key_bytes
    for first, stop, classes in (
        (begin, at, _IDENTITY),
        (at + 1, deltas_at, _CONTINUATION),
        (length_at, key_at, _IDENTITY),
    ):
        for column_at in range(first, stop):
            column = payload[column_at : begin + run * stride : stride].translate(classes)
            run = len(column) - len(column.lstrip(column[:1]))
    end = begin + run * stride
    if (
        run < _MIN_RUN
        or key_bytes < 0
        or rest <= 0
        or not _has_consecutive_deltas(payload, deltas_at, end, stride, number)
    ):
        return None
    keys.longest = max(keys.longest, key_bytes)
    layout, records = f"{key_at - begin}x{key_bytes}s{rest}x", memoryview(payload)[begin:end]
    bulk_bytes = run // _RECORDS_PER_UNPACK * _RECORDS_PER_UNPACK * stride
    for found in _bulk_struct(layout).iter_unpack(records[:bulk_bytes]):
        keys.found += found
    keys.found += chain.from_iterable(iter_unpack(layout, records[bulk_bytes:]))
    keys.tombstones = keys.tombstones or _NULL in payload[end - rest - (run - 1) * stride : end : stride]
    return end


@lru_cache(256)
def _bulk_struct(layout: str) -> Struct:
    return Struct(layout * _RECORDS_PER_UNPACK)


def _count_same_width(number: int, count: int) -> int:
    """Return how many records from index *number* on have offset deltas of the same encoded width."""
    return min(count, len(_SHORT_DELTAS) if number < len(_SHORT_DELTAS) else _WIDE // 2) - number


def _has_consecutive_deltas(payload: bytes, deltas_at: int, end: int, stride: int, number: int) -> bool:
    """Return whether the offset deltas, starting at position *deltas_at*, are consecutive from *number*."""
    first = payload[deltas_at:end:stride]
    if number < len(_SHORT_DELTAS):
        return first == _SHORT_DELTAS[number : number + len(first)]
    number -= len(_SHORT_DELTAS)
    second = payload[deltas_at + 1 : end : stride]
    return (first, second) == tuple(column[number : number + len(first)] for column in _LONG_DELTAS)
