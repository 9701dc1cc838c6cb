"""The objects of the write-ahead log: their preambles and chunks, and the record of where the log begins. No I/O."""

import base64
import struct
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId, Uuid
from tierd.remote.crc import crc32c
from tierd.remote.format.documents import DocumentCodec, retry_if_corrupt
from tierd.remote.format.segment.manifest import ManifestEncryption
from tierd.remote.format.segment.transform import Bytes, SegmentCipher, Transform
from tierd.remote.format.wal.tables import (
    RANGES,
    STATE,
    LocalRange,
    PartitionState,
    WalRange,
    compress_section,
    decompress_section,
    parse_ranges,
    parse_state,
    unpack_rows,
)
from tierd.remote.object_keys import MAX_DOCUMENT_BYTES, WAL_START, WalPosition
from tierd.remote.store import ObjectInfo, ObjectStore

# --- The preamble of a WAL object: the header and the named sections, which precede the batches.
_MAGIC = b"TWAL"
_PREFIX = struct.Struct("<4sII")
_MAX_HEADER_BYTES = 64 * 1024
_FIRST_READ_BYTES = 128 * 1024


@dataclass(frozen=True, slots=True)
class SectionEntry:
    name: str
    size: int
    crc: int


@dataclass(frozen=True, slots=True, kw_only=True)
class WalHeader:
    position: WalPosition
    previous: WalPosition | None
    """The last object that was confirmed when this one was written."""
    cut_ms: int
    data_bytes: int
    """The original size of the batches."""
    encryption: ManifestEncryption | None = None
    sections: tuple[SectionEntry, ...] = ()
    """Set by `encode_preamble`."""


_HEADER = DocumentCodec(WalHeader, _MAX_HEADER_BYTES)


@dataclass(frozen=True, slots=True)
class Preamble:
    """The checked preamble of the object *key*. Methods raise CorruptFile."""

    key: str
    header: WalHeader
    sections: Mapping[str, bytes]
    size_bytes: int
    """Also the position of the first chunk."""

    def parse_state(self) -> dict[PartitionId, PartitionState]:
        return parse_state(self.sections.get(STATE, b""), self.key)

    def parse_time_bounds(self) -> TimeBounds:
        return parse_time_bounds(self.sections[TIMES], self.key) if TIMES in self.sections else {}

    def parse_ranges(self) -> list[WalRange]:
        ranges = parse_ranges(self.sections.get(RANGES, b""), self.key)
        if sum(item.size_bytes for item in ranges) != self.header.data_bytes:
            raise CorruptFile(self.key, 0, "the ranges do not add up to the size of the data")
        return ranges


def encode_preamble(header: WalHeader, sections: Mapping[str, bytes]) -> bytes:
    """Encode the header and the sections with which a WAL object begins.

    *sections* must include `STATE` and `RANGES`. Raise CorruptFile if a reader would refuse their size.
    """
    entries = tuple(SectionEntry(name, len(raw), crc32c(raw)) for name, raw in sections.items())
    _check_sizes(entries, f"cannot write the WAL object {header.position}")
    encoded = _HEADER.encode(replace(header, sections=entries))
    return b"".join([_PREFIX.pack(_MAGIC, len(encoded), crc32c(encoded)), encoded, *sections.values()])


def parse_preamble(read: Callable[[int], bytes], key: str, position: WalPosition) -> Preamble:
    """Parse the object at *position*. *read* returns its next bytes, fewer only at its end.

    Raise NewerFormat or CorruptFile.
    """
    magic, header_bytes, crc = _PREFIX.unpack(read(_PREFIX.size).ljust(_PREFIX.size, b"\xff"))
    if magic != _MAGIC or header_bytes > _MAX_HEADER_BYTES:
        raise CorruptFile(key, 0, "not a WAL object")
    header = _HEADER.parse(_read_checked(read, SectionEntry("header", header_bytes, crc), key, _PREFIX.size), key)
    if header.position != position:
        raise CorruptFile(key, 0, f"it has the content of the WAL object {header.position}")
    _check_sizes(header.sections, key)
    sections = {}
    at = _PREFIX.size + header_bytes
    for entry in header.sections:
        sections[entry.name] = _read_checked(read, entry, key, at)
        at += entry.size
    return Preamble(key, header, sections, at)


def read_preamble(store: ObjectStore, info: ObjectInfo, position: WalPosition) -> Preamble:
    """Download only the preamble, usually with one request. Raise NotFound, NewerFormat or CorruptFile."""
    return read_preamble_with(partial(store.get, info.key), info.key, info.size, position)


def read_preamble_with(get: Callable[[int, int], bytes], key: str, size_bytes: int, position: WalPosition) -> Preamble:
    """Like `read_preamble`, also for an old version. *get* downloads the bytes [start, stop)."""
    return retry_if_corrupt(lambda: parse_preamble(_ObjectReader(get, size_bytes).read, key, position))


@dataclass(slots=True)
class _ObjectReader:
    get: Callable[[int, int], bytes]
    object_bytes: int
    _unread: bytes = b""
    _downloaded_bytes: int = 0

    def read(self, size_bytes: int) -> bytes:
        start = self._downloaded_bytes
        if len(self._unread) < size_bytes and start < self.object_bytes:
            self._downloaded_bytes = min(start + size_bytes + _FIRST_READ_BYTES, self.object_bytes)
            self._unread += self.get(start, self._downloaded_bytes)
        raw, self._unread = self._unread[:size_bytes], self._unread[size_bytes:]
        return raw


def _read_checked(read: Callable[[int], bytes], entry: SectionEntry, key: str, at: int) -> bytes:
    raw = read(entry.size)
    if len(raw) != entry.size or crc32c(raw) != entry.crc:
        raise CorruptFile(key, at, f"its {entry.name!r} section is truncated or has a wrong checksum")
    return raw


def _check_sizes(entries: tuple[SectionEntry, ...], where: str) -> None:
    sizes = [entry.size for entry in entries]
    if min(sizes, default=0) < 0 or sum(sizes) > MAX_DOCUMENT_BYTES:
        raise CorruptFile(where, 0, f"its sections must have between 0 and {MAX_DOCUMENT_BYTES} bytes")


# --- The chunks in which a WAL object stores its batches. No I/O.
CHUNK_BYTES = 1024 * 1024
"""The original size of every chunk but the last."""

_CRC = struct.Struct("<I")
_FIELDS = struct.Struct("<II?")
CHUNK_HEADER_BYTES = _CRC.size + _FIELDS.size
_MAX_STORED_BYTES = 2 * CHUNK_BYTES
MAX_ENCODED_BYTES = CHUNK_HEADER_BYTES + _MAX_STORED_BYTES
_ORIGINAL_SIZE_AT = 8


@dataclass(frozen=True, slots=True)
class ChunkCodec:
    """Encodes and decodes the chunks of one object, which are numbered from 0. Thread-safe."""

    position: WalPosition
    cipher: SegmentCipher | None = None

    def encode(self, number: int, plain: Bytes, *, compresses: bool) -> tuple[bytes, Bytes]:
        """Return the chunk's header and its stored bytes, which may be *plain* itself."""
        transform = self._build_transform(number, compresses)
        stored = plain if transform.nothing else transform.store(plain)
        fields = _FIELDS.pack(len(stored), len(plain), compresses)
        return _CRC.pack(crc32c(stored, crc32c(fields))) + fields, stored

    def decode(self, number: int, header: Bytes, stored: Bytes, where: str, at: int) -> Bytes:
        """Return the original bytes, which may be *stored* itself. Raise CorruptFile for position *at* of *where*."""
        if not _has_valid_crc(header, stored):
            raise CorruptFile(where, at, f"chunk {number} is truncated or has a wrong checksum")
        _, original_bytes, is_compressed = _FIELDS.unpack_from(header, _CRC.size)
        transform = self._build_transform(number, is_compressed)
        return stored if transform.nothing else transform.restore(stored, min(original_bytes, CHUNK_BYTES), where, at)

    def _build_transform(self, number: int, is_compressed: bool) -> Transform:
        if self.cipher is None:
            return Transform(is_compressed)
        aad = self.cipher.aad + f"{self.position}-{number}".encode()
        return Transform(is_compressed, replace(self.cipher, aad=aad))


def parse_stored_bytes(header: Bytes, where: str, at: int) -> int:
    """Return the number of bytes that follow a chunk's *header*. Raise CorruptFile."""
    if len(header) < CHUNK_HEADER_BYTES:
        raise CorruptFile(where, at, "the object is truncated")
    stored_bytes: int = _FIELDS.unpack_from(header, _CRC.size)[0]
    if stored_bytes > _MAX_STORED_BYTES:
        raise CorruptFile(where, at, f"a chunk declares {stored_bytes} bytes")
    return stored_bytes


def find_intact_chunk(raw: bytes, data_bytes: int) -> int | None:
    """Return the position of the first intact chunk in *raw*, which is a part of an object with *data_bytes*."""
    view = memoryview(raw)
    for original_bytes in (CHUNK_BYTES, data_bytes % CHUNK_BYTES or CHUNK_BYTES):
        field, found = original_bytes.to_bytes(4, "little"), _ORIGINAL_SIZE_AT - 1
        while (found := raw.find(field, found + 1, -1)) >= 0:
            at = found - _ORIGINAL_SIZE_AT
            header, rest = view[at : at + CHUNK_HEADER_BYTES], view[at + CHUNK_HEADER_BYTES :]
            stored_bytes = _FIELDS.unpack_from(header, _CRC.size)[0]
            if stored_bytes <= len(rest) and _has_valid_crc(header, rest[:stored_bytes]):
                return at
    return None


def _has_valid_crc(header: Bytes, stored: Bytes) -> bool:
    return (crc32c(stored, crc32c(header[_CRC.size :])),) == _CRC.unpack_from(header)


# --- The section of a WAL object with which a read of older records can skip the write-ahead log. No I/O.
# Like the state, it has a row for every logged partition, so a reader needs only the newest object's. A row covers the
# logged offsets of the partition's last local segment. The earlier segments are usually uploaded, and have their own
# bounds.
TIMES = "times"

_ROW = struct.Struct("<16sIqqq")


class TimeBound(NamedTuple):
    """No data record with offsets [start, stop) is older than *smallest_ms*, which is -1 if that is unknown."""

    start: int
    stop: int
    smallest_ms: int


TimeBounds = Mapping[PartitionId, TimeBound]


def extend_bound(bound: TimeBound | None, added: LocalRange, smallest_ms: int) -> TimeBound:
    """Return the bound after the *added* range. It starts over with each segment, and unless the range continues it."""
    if bound is None or bound.stop != added.start or not added.position:
        return TimeBound(added.start, added.stop, smallest_ms)
    return TimeBound(bound.start, added.stop, min(bound.smallest_ms, smallest_ms))


def encode_time_bounds(bounds: TimeBounds) -> bytes:
    rows = (_ROW.pack(part.topic_id.raw, part.partition, *bound) for part, bound in bounds.items())
    return compress_section(b"".join(rows))


def parse_time_bounds(raw: bytes, where: str) -> TimeBounds:
    """Raise CorruptFile."""
    rows = unpack_rows(_ROW, decompress_section(raw, where), where)
    return {PartitionId(Uuid(topic_id), number): TimeBound(*bound) for topic_id, number, *bound in rows}


# --- The WAL record, which says where the write-ahead log begins, and shows if its last objects have disappeared.
@dataclass(frozen=True, slots=True, kw_only=True)
class WalRecord:
    first: WalPosition
    """Earlier objects are not needed. It is after `last` if none is."""
    last: WalPosition = WAL_START
    """A confirmed object. Later ones may exist."""
    cut_ms: int | None = None
    state: str = ""
    """The state section of `last`, in base64."""
    created_ms: int = 0
    """The record did not exist before this time."""

    def with_last(self, position: WalPosition, cut_ms: int, state_section: bytes) -> WalRecord:
        return replace(self, last=position, cut_ms=cut_ms, state=base64.b64encode(state_section).decode())

    def parse_state(self, where: str) -> dict[PartitionId, PartitionState]:
        """Raise CorruptFile."""
        try:
            raw = base64.b64decode(self.state, validate=True)
        except ValueError as error:
            raise CorruptFile(where, 0, "its state is not base64") from error
        return {} if self.last == WAL_START else parse_state(raw, where)


WAL_RECORD = DocumentCodec(WalRecord)
