"""The key index (remote/LAYOUT.md, "Key index"): the format of its objects, and how a lookup reads them."""

import hashlib
import struct
from array import array
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import NamedTuple

import zstandard

from tierd.base.errors import CorruptFile
from tierd.base.ids import Uuid
from tierd.base.offset_ranges import Span, covers, merge_spans
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.key_hashes import HASH_BYTES, Slicing, hash_key
from tierd.remote.crc import crc32c
from tierd.remote.errors import KeyMissing
from tierd.remote.format.documents import retry_if_corrupt
from tierd.remote.format.head_pages import TAG_MODULUS, segment_tag
from tierd.remote.format.segment.keyring import KeyRing
from tierd.remote.object_keys import IndexKey, Keys
from tierd.remote.store import ByteRange, ObjectInfo
from tierd.remote.stores.factory import Bucket

# --- Lists and reads the objects of the key index. Blocking.
_SECRET_BYTES = 16
_MAX_SLICE_BYTES = 4 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class HashSecret:
    """The SipHash key for the segments of one topic that are encrypted with the key *key_id*, or not at all."""

    key_id: str | None
    value: bytes
    check: bytes
    """Stored in each object, because another key of the same id would miss every record."""

    @staticmethod
    def derive(ring: KeyRing, key_id: str | None, topic_id: Uuid) -> HashSecret:
        """Raises KeyMissing."""
        purpose = b"tierd key index" + topic_id.raw
        derived = hashlib.sha256(purpose).digest() if key_id is None else ring.derive(key_id, purpose)
        return HashSecret(key_id, derived[:_SECRET_BYTES], derived[-8:])

    def __repr__(self) -> str:
        return f"HashSecret({self.key_id})"


@dataclass(frozen=True, slots=True)
class IndexObject:
    """One listed object. Its methods raise CorruptFile and the store's errors."""

    name: IndexKey
    key: str
    size_bytes: int

    def read_header(self, bucket: Bucket) -> IndexHeader | None:
        """Return None for a newer format. Raises KeyMissing if the hashes need a key that the bucket's ring lacks."""

        def read() -> IndexHeader | None:
            with self._reporting_corruption():
                if not 0 < self.name.header_bytes <= min(self.size_bytes, MAX_HEADER_BYTES):
                    raise ValueError("the object is truncated")
                header = parse_index_header(bucket.store.get(self.key, 0, self.name.header_bytes))
                if header is not None and self.name.header_bytes + header.slice_bounds[-1] != self.size_bytes:
                    raise ValueError("the object has the wrong size")
                return header

        header = retry_if_corrupt(read)
        if header is not None and self._secret(bucket, header).check != header.check:
            if header.key_id is None:
                raise CorruptFile(self.key, 0, "the object was built for another topic")
            raise KeyMissing(f"{self.key} was built with another encryption key named {header.key_id!r}")
        return header

    def find(self, bucket: Bucket, header: IndexHeader, record_key: bytes) -> set[int]:
        """Return the numbers of the ranges that may have *record_key*."""
        return self.find_any(bucket, header, [record_key])

    def find_any(self, bucket: Bucket, header: IndexHeader, record_keys: Iterable[bytes]) -> set[int]:
        """Like `find` for several keys. Each slice is read at most once."""
        secret = self._secret(bucket, header).value
        by_slice = defaultdict[int, list[int]](list)
        for key_hash in (hash_key(record_key, secret) for record_key in record_keys):
            by_slice[header.slicing.slice_of(key_hash)].append(key_hash)
        return {found for item in by_slice.items() for found in self._find_in_slice(bucket, header, *item)}

    def _find_in_slice(self, bucket: Bucket, header: IndexHeader, number: int, hashes: Sequence[int]) -> set[int]:
        start, stop = (self.name.header_bytes + at for at in header.slice_bounds[number : number + 2])

        def read() -> set[int]:
            with self._reporting_corruption():
                if stop - start > _MAX_SLICE_BYTES:
                    raise ValueError(f"slice {number} has {stop - start} bytes")
                data = header.check_slice(number, bucket.store.get(self.key, start, stop) if start < stop else b"")
                return {found for key_hash in hashes for found in header.slicing.find(data, key_hash)}

        return retry_if_corrupt(read)

    def read_hashes(self, bucket: Bucket, header: IndexHeader) -> list[bytes]:
        """Return the hashes of each range."""

        def read() -> list[bytes]:
            raw = bucket.store.get(self.key, 0, self.size_bytes)
            bounds = pairwise(self.name.header_bytes + at for at in header.slice_bounds)
            with self._reporting_corruption():
                slices = [header.check_slice(number, raw[start:stop]) for number, (start, stop) in enumerate(bounds)]
                del raw
                return header.slicing.unpack(slices)

        return retry_if_corrupt(read)

    def _secret(self, bucket: Bucket, header: IndexHeader) -> HashSecret:
        return HashSecret.derive(bucket.ring, header.key_id, self.name.topic_id)

    @contextmanager
    def _reporting_corruption(self) -> Iterator[None]:
        try:
            yield
        except ValueError as error:
            raise CorruptFile(self.key, 0, str(error)) from error


def group_index_objects(keys: Keys, listed: Iterable[ObjectInfo]) -> defaultdict[int, list[IndexObject]]:
    """Return the index objects in the listing of one topic, by partition."""
    found: defaultdict[int, list[IndexObject]] = defaultdict(list)
    for info in listed:
        if isinstance(name := keys.parse(info.key), IndexKey):
            found[name.partition].append(IndexObject(name, info.key, info.size))
    return found


def select_current(objects: Iterable[IndexObject], log_start: int) -> list[IndexObject]:
    """Return those of one partition's *objects* that are neither expired nor superseded, oldest first.

    An object is superseded if newer ones span all of its offsets from *log_start* on. Age is a total order, so that two
    concurrent writers never delete each other's objects.
    """
    current: list[IndexObject] = []
    spanned: list[Span] = [(0, log_start)]
    for item in sorted(objects, key=lambda item: (item.name.generation, item.key), reverse=True):
        if not covers(spanned, item.name.first, item.name.last + 1):
            current.append(item)
            spanned = merge_spans([*spanned, (item.name.first, item.name.last + 1)])
    return current[::-1]


# --- Encodes and parses the objects of the key index (remote/LAYOUT.md, "Key index"). No I/O.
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


# --- The parts of a partition's segments that do not have a key, according to the index. No I/O.
_SEEK_BYTES = 8 * 1024 * 1024
"""If a selection starts inside a longer run of batches, the segment's own indexes are used to find its start."""


def join_ranges(ranges: Iterable[IndexedRange]) -> list[IndexedRange]:
    """Join the adjacent ranges of each segment. Those of one segment stay ascending and do not overlap."""
    joined: list[IndexedRange] = []
    for item in sorted(ranges):
        if joined and joined[-1].is_followed_by(item):
            joined[-1] = joined[-1].join(item)
        elif not joined or joined[-1].tag != item.tag or joined[-1].stop <= item.start:
            joined.append(item)
    return joined


class ExcludedRanges:
    """Ranges that a read can skip. They apply only to the segments from which they were built, whatever the offsets."""

    def __init__(self, ranges: Iterable[IndexedRange] = (), horizon_ms: int | None = None) -> None:
        """A batch whose timestamp reaches *horizon_ms* ends the partition, so its segment is never skipped."""
        self._horizon_ms = horizon_ms
        self._parts: defaultdict[int, list[IndexedRange]] = defaultdict(list)
        whole = []
        for item in join_ranges(ranges):
            if item.position or item.end:
                self._parts[item.tag].append(item)
            else:
                whole.append((item.start, item.tag))
        whole.sort()
        self._bases = array("q", (base for base, _ in whole))
        self._tag_sums = array("Q", accumulate((tag for _, tag in whole), _add_tags, initial=0))

    def __bool__(self) -> bool:
        return bool(self._bases or self._parts)

    def covers(self, start: int, stop: int, tag_sum: int) -> bool:
        """Return whether all segments that start in [start, stop), and whose tags have this sum, can be skipped."""
        first, last = bisect_left(self._bases, start), bisect_left(self._bases, stop)
        return self._horizon_ms is None and first < last and self._sum(first, last) == tag_sum

    def remaining(
        self, segment: RemoteSegment, start: int, stop: int, seek_ms: int | None
    ) -> Iterator[tuple[int, int, ByteRange | None]]:
        """Yield the parts of the segment's offsets [start, stop) that must be read, with their bytes if known."""
        if not self or (
            self._horizon_ms is not None and not 0 < (segment.largest_timestamp_ms or 0) < self._horizon_ms
        ):
            yield start, stop, None
            return
        tag, base = segment_tag(segment), segment.base
        namesakes = range(bisect_left(self._bases, base), bisect_left(self._bases, base + 1))
        if any(self._sum(at, at + 1) == tag for at in namesakes):
            return
        seeks_time = seek_ms is not None and (segment.smallest_timestamp_ms or 0) < seek_ms
        offset, position, size_bytes = base, 0, segment.size_bytes
        for item in (*self._parts.get(tag, ()), IndexedRange(tag, segment.next_base, stop, size_bytes, 0, False)):
            if max(offset, start) < min(item.start, stop):
                part = ByteRange(position, item.position)
                is_long = part.length > _SEEK_BYTES and (offset < start or seeks_time)
                yield max(offset, start), min(item.start, stop), None if is_long or part.length == size_bytes else part
            offset, position = item.stop, item.end

    def _sum(self, first: int, last: int) -> int:
        return _add_tags(self._tag_sums[last], -self._tag_sums[first])


def _add_tags(first: int, second: int) -> int:
    return (first + second) % TAG_MODULUS
