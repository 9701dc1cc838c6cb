"""Parses just enough of each record to compact and copy it. Tuples are used because there are millions of them."""

from collections.abc import Iterable, Sequence

from tierd import native
from tierd.base.errors import CorruptFile
from tierd.base.text import counted
from tierd.storage.format.batch_header import HEADER_BYTES, BatchHeader
from tierd.storage.format.compression import decompress

RawRecord = tuple[int, int, bytes | None, bool, int, int, int]
"""Offset delta, timestamp delta, key, whether it has a value, and the payload positions of the record's start, its
offset delta and its end."""

_NULL = 1
"""The zigzag encoding of the length -1."""
_MAX_SHIFT = 63


def decompress_payload(batch: memoryview, header: BatchHeader, where: str) -> bytes:
    """Return the decompressed records of a batch. Raises CorruptFile."""
    payload, codec = batch[HEADER_BYTES : header.size_bytes], header.codec
    if native.compiled is not None and codec:
        native.load_codecs()
        plain: bytes | None = native.compiled.decompress_payload(payload, codec)
        if plain is not None:
            return plain
    return decompress(codec, payload, where=where)


def parse_raw_records(payload: bytes, count: int, where: str) -> list[RawRecord]:
    """Parse the *count* records that make up *payload*. Raises CorruptFile."""
    records, end = _parse_checked(payload, range(count), where)
    if end != len(payload):
        raise CorruptFile(where, 0, f"{counted(len(payload) - end, 'extra byte')} after {counted(count, 'record')}")
    return records


def records_at(payload: bytes, numbers: Iterable[int], where: str) -> list[RawRecord]:
    """Parse the records with the ascending indexes *numbers*, and skip the others. Raises CorruptFile."""
    return _parse_checked(payload, list(numbers), where)[0]


def _parse_checked(payload: bytes, numbers: Sequence[int], where: str) -> tuple[list[RawRecord], int]:
    """Return the selected records, and the position after the last one."""
    if native.compiled is not None:
        parsed: tuple[list[RawRecord], int] | None = native.compiled.parse_raw_records(payload, numbers)
        if parsed is not None:
            return parsed
    found: list[RawRecord] = []
    try:
        return found, _parse(payload, numbers, found)
    except (IndexError, ValueError) as error:
        raise CorruptFile(where, 0, f"invalid record after {counted(len(found), 'valid one')}: {error}") from error


def skip_records(payload: bytes, begin: int, count: int) -> int:
    """Return the position after the *count* records at *begin*. Raises IndexError, ValueError."""
    for _ in range(count):
        length = payload[begin]
        if length < 0x80:
            begin += 1 + (length >> 1)
        elif (more := payload[begin + 1]) < 0x80:
            begin += 2 + ((length & 0x7F | more << 7) >> 1)
        else:
            length, at = read_long_varint(payload, begin + 1, length)
            begin = at + (length >> 1)
    return begin


def _parse(payload: bytes, numbers: Iterable[int], found: list[RawRecord]) -> int:
    """Add the records with the indexes *numbers* to *found*, and return the position after the last one. One- and
    two-byte varints, which are nearly all, are decoded inline. Raises IndexError, ValueError."""
    begin, size, add, ahead = 0, len(payload), found.append, 0
    for number in numbers:
        begin = begin if number == ahead else skip_records(payload, begin, number - ahead)
        ahead = number + 1
        length, at = payload[begin], begin + 1
        if length >= 0x80:
            if (more := payload[at]) < 0x80:
                length, at = length & 0x7F | more << 7, at + 1
            else:
                length, at = read_long_varint(payload, at, length)
        stop = at + (length >> 1)
        time, at = payload[at + 1], at + 2  # after its attributes, one unused byte
        if time >= 0x80:
            time, at = read_long_varint(payload, at, time)
        deltas_at = at
        delta, at = payload[at], at + 1
        if delta >= 0x80:
            if (more := payload[at]) < 0x80:
                delta, at = delta & 0x7F | more << 7, at + 1
            else:
                delta, at = read_long_varint(payload, at, delta)
        key_bytes, at = payload[at], at + 1
        if key_bytes >= 0x80:
            key_bytes, at = read_long_varint(payload, at, key_bytes)
        key = None
        if key_bytes != _NULL:
            key = payload[at : at + (key_bytes >> 1)]
            at += key_bytes >> 1
        value_bytes = payload[at]
        if stop > size or at >= stop or (length | delta) & 1 or time >> 64:
            raise ValueError("the fields do not fit in the record")
        add((delta >> 1, (time >> 1) ^ -(time & 1), key, value_bytes != _NULL, begin, deltas_at, stop))
        begin = stop
    return begin


def read_long_varint(payload: bytes, at: int, first: int) -> tuple[int, int]:
    """Decode a multi-byte varint whose byte *first* precedes position *at*. Return the value, still zigzag-encoded, and
    the position after it. Raises IndexError, ValueError."""
    byte = payload[at]
    if byte < 0x80:
        return first & 0x7F | byte << 7, at + 1
    value, shift = first & 0x7F, 7
    while byte >= 0x80:
        value |= (byte & 0x7F) << shift
        shift += 7
        if shift > _MAX_SHIFT:
            raise ValueError("a varint of more than ten bytes")
        at += 1
        byte = payload[at]
    return value | byte << shift, at + 1
