"""An LRU cache of the chunk indexes and transforms of compressed or encrypted segments, read from their manifests."""

import threading
from collections import OrderedDict
from collections.abc import Callable

from tierd.base.errors import CorruptFile
from tierd.base.ids import Uuid
from tierd.remote.body import ChunkDecoder, create_chunk_decoder
from tierd.remote.keyring import KeyRing
from tierd.remote.manifest import parse_manifest
from tierd.tiering.segments import RemoteSegment

_MAX_ENTRIES = 256
"""An entry takes about 40 KB for a 1 GiB segment with 1 MiB chunks."""


class ChunkIndexCache:
    """Thread-safe. Concurrent misses fetch the same manifest twice, which is cheap."""

    def __init__(self, get: Callable[[RemoteSegment], bytes], ring: KeyRing) -> None:
        """*get* downloads a segment's manifest."""
        self._get = get
        self._ring = ring
        self._entries: OrderedDict[Uuid, ChunkDecoder] = OrderedDict()
        self._lock = threading.Lock()

    def get(self, segment: RemoteSegment) -> ChunkDecoder:
        """Raises CorruptFile, KeyMissing and download errors."""
        with self._lock:
            body = self._entries.get(segment.segment_id)
            if body is not None:
                self._entries.move_to_end(segment.segment_id)
                return body
        body = self._load(segment)
        with self._lock:
            self._entries[segment.segment_id] = body
            if len(self._entries) > _MAX_ENTRIES:
                self._entries.popitem(last=False)
        return body

    def _load(self, segment: RemoteSegment) -> ChunkDecoder:
        key = segment.manifest_key
        manifest = parse_manifest(self._get(segment), key)
        found = (manifest.segment_id, manifest.size_bytes, manifest.chunks.stored_bytes)
        if found != (segment.segment_id, segment.size_bytes, segment.stored_bytes):
            raise CorruptFile(
                key, 0, f"the manifest does not match the committed segment (segment id, size, stored size): {found}"
            )
        return create_chunk_decoder(manifest, self._ring, key)
