"""Keeps what a bucket scan has read of each partition's last segment, so that a restore does not request it again."""

import threading
from dataclasses import dataclass

from tierd.remote.object_keys import ObjectKind
from tierd.remote.segment.chunk_decoder import ChunkDecoder, create_chunk_decoder
from tierd.remote.segment.manifest import Manifest, parse_manifest
from tierd.remote.segment.user_metadata import SegmentExtras, from_metadata
from tierd.remote.store_factory import Bucket
from tierd.tiering.catalog.remote_segment import RemoteSegment

_MAX_INDEXES_BYTES = 256 * 1024
"""Up to this size, reading a whole `.indexes` object takes about as long as reading a part."""
_ENTRY_BYTES = 2048
"""The estimated memory for an entry without its indexes."""


@dataclass(frozen=True, slots=True)
class OpenedSegment:
    """A segment's manifest, and the decoder with its unwrapped data key."""

    manifest: Manifest
    extras: SegmentExtras
    decoder: ChunkDecoder


def read_manifest(bucket: Bucket, stem: str) -> tuple[Manifest, SegmentExtras]:
    """Raises NotFound, CorruptFile, RemoteUnavailable."""
    key = stem + ObjectKind.MANIFEST
    info, raw = bucket.store.get_with_info(key)
    return parse_manifest(raw, key), from_metadata(info.metadata)


def open_segment(bucket: Bucket, segment: RemoteSegment) -> OpenedSegment:
    """Read the manifest. Raises NotFound, CorruptFile, KeyMissing, RemoteUnavailable."""
    manifest, extras = read_manifest(bucket, segment.stem)
    return OpenedSegment(manifest, extras, create_chunk_decoder(manifest, bucket.ring, segment.manifest_key))


@dataclass(frozen=True, slots=True)
class CachedSegment:
    """The parts of a segment that have been read already."""

    opened: OpenedSegment | None = None
    indexes: bytes | None = None
    """The stored `.indexes` object. Its checksum has not been compared yet."""


class SegmentCache:
    """Accepts entries until *limit_bytes* are used. Thread-safe.

    An entry is returned only once, so a retry after a failed check reads from the bucket.
    """

    def __init__(self, limit_bytes: int) -> None:
        self._free_bytes = limit_bytes
        self._lock = threading.Lock()
        self._entries: dict[str, CachedSegment] = {}

    def wants_indexes(self, segment: RemoteSegment) -> bool:
        return segment.indexes_bytes <= min(_MAX_INDEXES_BYTES, self._free_bytes - _ENTRY_BYTES)

    def put(self, segment: RemoteSegment, entry: CachedSegment) -> None:
        size_bytes = _ENTRY_BYTES + len(entry.indexes or b"")
        with self._lock:
            if size_bytes <= self._free_bytes:
                self._free_bytes -= size_bytes
                self._entries[segment.stem] = entry

    def take(self, segment: RemoteSegment) -> CachedSegment:
        return self._entries.pop(segment.stem, CachedSegment())


NO_CACHE = SegmentCache(0)
