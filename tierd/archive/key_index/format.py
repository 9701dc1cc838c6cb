"""Encodes and parses the objects of the key index (remote/LAYOUT.md, "Key index"). No I/O."""

import struct
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import NamedTuple

import zstandard

from tierd.archive.key_index.hashes import HASH_BYTES, Slicing
from tierd.remote.crc import crc32c

MAX_RANGES = 65_536
MAX_HEADER_BYTES = 4 * 1024 * 1024
_MAGIC, _VERSION = b"TKIX", 1
_MAX_SLICE_BITS = 12
_SLICE_KEYS_BITS = 11
"""A slice has up to 2 ** 11 hashes, unless that would take too many slices."""
_FIXED = struct.Struct("<4sBBHI8s")
"""The magic, version, slice bits, length of the encryption key's id, number of ranges, and check value."""
_CRC = struct.Struct("<I")
_COLUMNS = "QqQIIBI"
_ROW_BYTES = struct.calcsize(f"<{_COLUMNS}")


class IndexedRange(NamedTuple):
    """Whole batches of one segment, with offsets [start, stop) and bytes [position, end)."""

    tag: int
    """The `segment_tag` of the segment."""
    start: int
    stop: int
    position: int
    end: int
    """0 at the end of the segment."""
    has_holes: bool
    """Whether some of its offsets are in no batch."""

    def is_followed_by(self, other: IndexedRange) -> bool:
        return (self.tag, self.stop, self.end) == (other.tag, other.start, other.position) and self.end != 0

    def join(self, other: IndexedRange) -> IndexedRange:
        return self._replace(stop=other.stop, end=other.end, has_holes=self.has_holes or other.has_holes)


@dataclass(frozen=True, slots=True)
class IndexHeader:
    key_id: str | None
    """The id of the encryption key from which the secret of the hashes is derived."""
    check: bytes
    """Identifies that secret."""
    ranges: list[IndexedRange]
    key_count: int
    slicing: Slicing
    slice_bounds: list[int]
    """Where each slice starts after the header, and where the last one ends."""
    slice_crcs: Sequence[int]

    def check_slice(self, number: int, data: bytes) -> bytes:
        """Return *data*. Raises ValueError."""
        size_bytes = self.slice_bounds[number + 1] - self.slice_bounds[number]
        if (len(data), crc32c(data)) != (size_bytes, self.slice_crcs[number]):
            raise ValueError(f"slice {number} does not match its CRC")
        return data


def encode_key_index(
    ranges: Sequence[IndexedRange], hashes: Sequence[bytes], key_id: str | None, check: bytes
) -> list[bytes]:
    """Return the header and the slices of an object, given the ascending distinct *hashes* of each range."""
    counts = [len(of_range) // HASH_BYTES for of_range in hashes]
    bits = min(max(sum(counts).bit_length() - _SLICE_KEYS_BITS, 0), _MAX_SLICE_BITS)
    slices = Slicing(counts, bits).pack(hashes)
    rows, stop, end = [], 0, 0
    for item, count in zip(ranges, counts, strict=True):
        position = item.position ^ end  # like the next value, 0 if the range continues the previous one
        rows.append((item.tag, item.start - stop, item.stop - item.start, position, item.end, item.has_holes, count))
        stop, end = item.stop, item.end
    columns = zip(_COLUMNS, zip(*rows, strict=True), strict=True)
    table = b"".join(struct.pack(f"<{len(rows)}{kind}", *column) for kind, column in columns)
    directory = struct.pack(f"<{2 << bits}I", *map(len, slices), *map(crc32c, slices))
    name = (key_id or "").encode(errors="surrogateescape")
    header = _FIXED.pack(_MAGIC, _VERSION, bits, len(name), len(rows), check) + name + directory
    header += zstandard.compress(table)
    return [header + _CRC.pack(crc32c(header)), *slices]


def parse_index_header(raw: bytes) -> IndexHeader | None:
    """Return None for a newer format. Raises ValueError."""
    try:
        magic, version, bits, name_bytes, count, check = _FIXED.unpack_from(raw)
        if magic != _MAGIC or _CRC.pack(crc32c(raw[: -_CRC.size])) != raw[-_CRC.size :]:
            raise ValueError("the header does not match its CRC")
        if version != _VERSION:
            return None
        if bits > _MAX_SLICE_BITS or not 0 < count <= MAX_RANGES:
            raise ValueError(f"the header has {count} ranges and {bits} slice bits")
        at = _FIXED.size + name_bytes
        directory, frame = struct.unpack_from(f"<{2 << bits}I", raw, at), raw[at + (8 << bits) : -_CRC.size]
        if zstandard.frame_content_size(frame) != count * _ROW_BYTES:
            raise ValueError("the table of ranges has the wrong size")
        values = struct.unpack("<" + "".join(f"{count}{kind}" for kind in _COLUMNS), zstandard.decompress(frame))
    except (struct.error, zstandard.ZstdError) as error:
        raise ValueError(f"invalid header: {error}") from error
    *columns, counts = (values[first : first + count] for first in range(0, len(values), count))
    ranges, stop, last_end = [], 0, 0
    for tag, gap, length, position, end, has_holes in zip(*columns, strict=True):
        ranges.append(IndexedRange(tag, stop + gap, stop + gap + length, position ^ last_end, end, bool(has_holes)))
        stop, last_end = stop + gap + length, end
        if not 0 <= stop - length < stop < 1 << 63:
            raise ValueError("a range has invalid offsets")
    key_id = raw[_FIXED.size : at].decode(errors="surrogateescape") or None
    bounds = [0, *accumulate(directory[: 1 << bits])]
    return IndexHeader(key_id, check, ranges, sum(counts), Slicing(counts, bits), bounds, directory[1 << bits :])
