"""Decodes the chunks of one WAL object, and finds the next intact one after damage. Blocking."""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from itertools import repeat

from tierd.base.errors import CorruptFile
from tierd.remote.errors import NotFound
from tierd.remote.metadata.corrupt_read_retry import retry_if_corrupt
from tierd.remote.segment.transform import Bytes
from tierd.remote.store import ObjectInfo, ObjectStore
from tierd.remote.wal.chunks import (
    CHUNK_BYTES,
    CHUNK_HEADER_BYTES,
    MAX_ENCODED_BYTES,
    ChunkCodec,
    find_intact_chunk,
    parse_stored_bytes,
)
from tierd.remote.wal.preamble import Preamble

Chunk = memoryview | NotFound | CorruptFile
"""The original bytes, or why they are lost."""


@dataclass(frozen=True, slots=True)
class ChunkReader:
    store: ObjectStore
    info: ObjectInfo
    preamble: Preamble
    codec: ChunkCodec

    @property
    def _count(self) -> int:
        return -(-self.preamble.header.data_bytes // CHUNK_BYTES)

    def read(self, pieces: Iterator[Bytes]) -> Iterator[Chunk]:
        """Yield every chunk, given the bytes after the preamble. From an invalid chunk on, download them again."""
        stream, at = _PieceStream(pieces), self.preamble.size_bytes
        for number in range(self._count):
            try:
                chunk, at = self._decode(stream, number, at)
            except CorruptFile:
                yield from self._read_again(number, at)
                return
            yield chunk

    def _decode(self, stream: _PieceStream, number: int, at: int) -> tuple[memoryview, int]:
        """Return the chunk at byte *at*, and the position of the next one."""
        key, header = self.info.key, stream.read(CHUNK_HEADER_BYTES)
        stored = stream.read(parse_stored_bytes(header, key, at))
        plain = self.codec.decode(number, header, stored, key, at)
        if len(plain) != min(CHUNK_BYTES, self.preamble.header.data_bytes - number * CHUNK_BYTES):
            raise CorruptFile(key, at, f"chunk {number} has the wrong size")
        return memoryview(plain), at + CHUNK_HEADER_BYTES + len(stored)

    def _read_again(self, number: int, at: int) -> Iterator[Chunk]:
        try:
            while number < self._count:
                try:
                    chunk, at = retry_if_corrupt(partial(self._download_chunk, number, at))
                except CorruptFile as error:
                    following, at = self._find_following(number, at)
                    yield from repeat(error, following - number)
                    number = following
                else:
                    yield chunk
                    number += 1
        except NotFound as error:
            yield from repeat(error, self._count - number)

    def _download_chunk(self, number: int, at: int) -> tuple[memoryview, int]:
        return self._decode(_PieceStream(iter([self._get(at, MAX_ENCODED_BYTES)])), number, at)

    def _find_following(self, number: int, at: int) -> tuple[int, int]:
        """Return the number and position of the next intact chunk. Its distance from the end proves its number."""
        while at < self.info.size:
            found = find_intact_chunk(self._get(at + 1, 2 * MAX_ENCODED_BYTES), self.preamble.header.data_bytes)
            if found is None:
                at += MAX_ENCODED_BYTES
                continue
            start = at + 1 + found
            remaining, at = self._follow_headers(start)
            if at == self.info.size and self._count - remaining > number:
                return self._count - remaining, start
        return self._count, at

    def _follow_headers(self, at: int) -> tuple[int, int]:
        """Return how many chunks follow each other from *at* within the object, and where they end."""
        count = 0
        while True:
            try:
                stored_bytes = parse_stored_bytes(self._get(at, CHUNK_HEADER_BYTES), self.info.key, at)
            except CorruptFile:
                return count, at
            stop = at + CHUNK_HEADER_BYTES + stored_bytes
            if not stored_bytes or stop > self.info.size:
                return count, at
            count, at = count + 1, stop

    def _get(self, start: int, size_bytes: int) -> bytes:
        stop = min(start + size_bytes, self.info.size)
        return self.store.get(self.info.key, start, stop) if start < stop else b""


class _PieceStream:
    def __init__(self, pieces: Iterator[Bytes]) -> None:
        self._pieces = pieces
        self._rest = memoryview(b"")

    def read(self, size_bytes: int) -> Bytes:
        """Return fewer bytes only at the end. Copy them only if they are in several pieces."""
        fragments = []
        while size_bytes > len(self._rest) and (piece := next(self._pieces, None)) is not None:
            fragments.append(self._rest)
            size_bytes -= len(self._rest)
            self._rest = memoryview(piece)
        last, self._rest = self._rest[:size_bytes], self._rest[size_bytes:]
        return b"".join([*fragments, last]) if any(fragments) else last
