"""Caches the decoders of compressed or encrypted segments, so that each manifest is downloaded once."""

import threading
from collections import OrderedDict
from collections.abc import Callable
from concurrent.futures import Future

from tierd.base.ids import Uuid
from tierd.remote.segment.chunk_decoder import ChunkDecoder

_CACHE_BYTES = 10 * 1024 * 1024
_DECODER_BYTES = 1000
_BYTES_PER_CHUNK = 40
"""A decoder's memory is estimated from these two."""


class DecoderCache:
    """A thread-safe LRU cache of the decoders of compressed or encrypted segments, built from their manifests."""

    def __init__(self) -> None:
        self._entries: OrderedDict[Uuid, ChunkDecoder] = OrderedDict()
        self._entries_bytes = 0
        self._loading: dict[Uuid, Future[ChunkDecoder]] = {}
        self._lock = threading.Lock()

    def get(self, key: Uuid, load: Callable[[], ChunkDecoder]) -> ChunkDecoder:
        """Return the decoder of the segment with id *key*. Concurrent misses share one call of *load*."""
        with self._lock:
            if (decoder := self._entries.get(key)) is not None:
                self._entries.move_to_end(key)
                return decoder
            own: Future[ChunkDecoder] = Future()
            loading = self._loading.setdefault(key, own)
        if loading is own:
            try:
                own.set_result(self._add(key, load()))
            except BaseException as error:  # noqa: BLE001 - the future raises it
                own.set_exception(error)
            with self._lock:
                del self._loading[key]
        return loading.result()

    def peek(self, key: Uuid) -> ChunkDecoder | None:
        """Return the decoder if it is cached."""
        with self._lock:
            return self._entries.get(key)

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
    """Return the memory that `decode_chunks` needs: a chunk in its stored, decrypted and decompressed forms."""
    chunks, transform = decoder.chunks, decoder.transform
    forms = 1 + transform.compressed + (transform.secret is not None)
    return forms * min(chunks.original_chunk_bytes, chunks.original_file_bytes)
