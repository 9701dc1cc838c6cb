"""The preamble of a WAL object: the header and the named sections, which precede the batches."""

import struct
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial

from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId
from tierd.remote.crc import crc32c
from tierd.remote.metadata.corrupt_read_retry import retry_if_corrupt
from tierd.remote.metadata.json_document import DocumentCodec
from tierd.remote.object_keys import WalPosition
from tierd.remote.object_limits import MAX_DOCUMENT_BYTES
from tierd.remote.segment.manifest import ManifestEncryption
from tierd.remote.store import ObjectInfo, ObjectStore
from tierd.remote.wal.tables import RANGES, STATE, PartitionState, WalRange, parse_ranges, parse_state
from tierd.remote.wal.time_bounds import TIMES, TimeBounds, parse_time_bounds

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
