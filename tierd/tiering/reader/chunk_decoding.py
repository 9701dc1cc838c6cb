"""Reads compressed or encrypted segments: caches their decoders, and decodes a download one chunk at a time."""

import threading
from collections import OrderedDict
from collections.abc import Callable, Iterator
from concurrent.futures import Future

from tierd.base.errors import CorruptFile
from tierd.base.ids import Uuid
from tierd.remote.byte_range import ByteRange
from tierd.remote.segment.chunk_decoder import ChunkDecoder, create_chunk_decoder
from tierd.remote.segment.chunk_index import find_chunks
from tierd.remote.segment.keyring import KeyRing
from tierd.remote.segment.manifest import parse_manifest
from tierd.tiering.catalog.remote_segment import RemoteSegment

_CACHE_BYTES = 10 * 1024 * 1024
_DECODER_BYTES = 1000
_BYTES_PER_CHUNK = 40
"""A decoder's memory is estimated from these two."""


class DecoderCache:
    """A thread-safe LRU cache of the decoders of compressed or encrypted segments, built from their manifests."""

    def __init__(self, get_manifest: Callable[[RemoteSegment], bytes], ring: KeyRing) -> None:
        self._get = get_manifest
        self._ring = ring
        self._entries: OrderedDict[Uuid, ChunkDecoder] = OrderedDict()
        self._entries_bytes = 0
        self._loading: dict[Uuid, Future[ChunkDecoder]] = {}
        self._lock = threading.Lock()

    def get(self, segment: RemoteSegment) -> ChunkDecoder:
        """Return the segment's decoder. Concurrent misses share one download of its manifest.

        Raises CorruptFile, KeyMissing and download errors.
        """
        key = segment.segment_id
        with self._lock:
            if (decoder := self._entries.get(key)) is not None:
                self._entries.move_to_end(key)
                return decoder
            own: Future[ChunkDecoder] = Future()
            loading = self._loading.setdefault(key, own)
        if loading is own:
            try:
                own.set_result(self._add(key, self._load(segment)))
            except BaseException as error:  # noqa: BLE001 - the future raises it
                own.set_exception(error)
            with self._lock:
                del self._loading[key]
        return loading.result()

    def _load(self, segment: RemoteSegment) -> ChunkDecoder:
        key = segment.manifest_key
        manifest = parse_manifest(self._get(segment), key)
        found = (manifest.segment_id, manifest.size_bytes, manifest.chunks.stored_bytes)
        if found != (segment.segment_id, segment.size_bytes, segment.stored_bytes):
            raise CorruptFile(key, 0, f"the manifest's segment id or sizes differ from the committed ones: {found}")
        return create_chunk_decoder(manifest, self._ring, key)

    def _add(self, key: Uuid, decoder: ChunkDecoder) -> ChunkDecoder:
        with self._lock:
            self._entries[key] = decoder
            self._entries_bytes += _size_bytes(decoder)
            while self._entries_bytes > _CACHE_BYTES and len(self._entries) > 1:
                self._entries_bytes -= _size_bytes(self._entries.popitem(last=False)[1])
        return decoder


def _size_bytes(decoder: ChunkDecoder) -> int:
    return _DECODER_BYTES + _BYTES_PER_CHUNK * decoder.chunks.count


def decoding_bytes(decoder: ChunkDecoder) -> int:
    """Return the memory that `decode_pieces` needs: a chunk in its stored, decrypted and decompressed forms."""
    chunks, transform = decoder.chunks, decoder.transform
    forms = 1 + transform.compressed + (transform.secret is not None)
    return forms * min(chunks.original_chunk_bytes, chunks.original_file_bytes)


def decode_pieces(decoder: ChunkDecoder, pieces: Iterator[bytes], part: ByteRange, where: str) -> Iterator[memoryview]:
    """Yield the segment range *part*, given the *pieces* of its `stored_range`. Raises CorruptFile."""
    rest = memoryview(b"")
    for chunk in find_chunks(decoder.chunks, part.start, part.stop):
        stored, original = chunk.stored, chunk.original
        fragments, missing_bytes = [], stored.length
        while missing_bytes:
            if not rest:
                if (piece := next(pieces, None)) is None:
                    reason = f"the object is shorter than {stored.stop} bytes"
                    raise CorruptFile(where, stored.stop - missing_bytes, reason)
                rest = memoryview(piece)
            fragments.append(rest[:missing_bytes])
            rest, missing_bytes = rest[missing_bytes:], missing_bytes - len(fragments[-1])
        raw = fragments[0] if len(fragments) == 1 else b"".join(fragments)
        del fragments
        decoded = memoryview(decoder.transform.restore(raw, original.length, where, stored.start))
        yield decoded[max(part.start - original.start, 0) : part.stop - original.start]
        del raw, decoded
    next(pieces, None)  # reach the end of the response, so that its connection can be reused
