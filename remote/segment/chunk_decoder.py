"""Reads a byte range of a segment from its compressed or encrypted `.log` object."""

from dataclasses import dataclass

from tierd.remote.byte_range import ByteRange
from tierd.remote.segment.chunk_index import ChunkIndex, find_chunks
from tierd.remote.segment.keyring import KeyRing
from tierd.remote.segment.manifest import Manifest
from tierd.remote.segment.transform import Bytes, Transform


@dataclass(frozen=True, slots=True)
class ChunkDecoder:
    """Maps segment byte ranges to stored chunks and decodes them. See `create_chunk_decoder`."""

    chunks: ChunkIndex
    transform: Transform

    def stored_range(self, part: ByteRange) -> ByteRange:
        """Return the range of the `.log` object whose chunks contain the non-empty segment range *part*."""
        chunks = find_chunks(self.chunks, part.start, part.stop)
        return ByteRange(chunks[0].stored.start, chunks[-1].stored.stop)

    def restore(self, raw: Bytes, part: ByteRange, where: str) -> bytearray:
        """Decode the segment range *part* from *raw*, the bytes of its `stored_range`. Raise CorruptFile."""
        view, result = memoryview(raw), bytearray(part.length)
        chunks = find_chunks(self.chunks, part.start, part.stop)
        begin = chunks[0].stored.start
        for chunk in chunks:
            original, stored = chunk.original, chunk.stored
            decoded = self.transform.restore(
                view[stored.start - begin : stored.stop - begin], original.length, where, stored.start
            )
            first, stop = max(part.start, original.start), min(part.stop, original.stop)
            result[first - part.start : stop - part.start] = memoryview(decoded)[
                first - original.start : stop - original.start
            ]
        return result


def create_chunk_decoder(manifest: Manifest, ring: KeyRing, where: str) -> ChunkDecoder:
    """Return the decoder for a segment's compressed or encrypted `.log` object. *where* is the manifest's key. Raise
    KeyMissing, or CorruptFile if the data key cannot be unwrapped."""
    secret = None if manifest.encryption is None else ring.open(manifest.encryption, where)
    return ChunkDecoder(manifest.chunks, Transform(manifest.compressed, secret))
