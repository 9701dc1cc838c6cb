"""Compressed and encrypted ranges are decoded from pieces of any size, with one download of the manifest."""

import random
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from kit.builders.remote_log import synthetic
from tierd.base.errors import CorruptFile, RemoteUnavailable
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.segments.segment_objects import decode_chunks
from tierd.remote.format.segment.chunk_index import variable_chunks
from tierd.remote.format.segment.keyring import ChunkDecoder
from tierd.remote.format.segment.transform import SegmentCipher, Transform
from tierd.remote.store import ByteRange
from tierd.tiering.fetch.range_fetcher import DecoderCache

DATA = random.Random(1).randbytes(950)
TRANSFORM = Transform(compressed=True, secret=SegmentCipher(bytes(32), bytes(32)))
CHUNKS = [TRANSFORM.store(DATA[at : at + 100]) for at in range(0, len(DATA), 100)]
DECODER = ChunkDecoder(variable_chunks(len(DATA), 100, tuple(map(len, CHUNKS))), TRANSFORM)


@pytest.mark.parametrize("piece_bytes", [1, 64, len(CHUNKS[0]), 10_000])
def test_ranges_are_decoded_across_piece_and_chunk_boundaries(piece_bytes: int) -> None:
    for start, stop in ((0, 950), (100, 200), (99, 201), (420, 421), (850, 950)):
        stored = DECODER.stored_range(ByteRange(start, stop))
        raw = b"".join(CHUNKS)[stored.start : stored.stop]
        pieces = (raw[at : at + piece_bytes] for at in range(0, len(raw), piece_bytes))
        assert b"".join(decode_chunks(DECODER, pieces, ByteRange(start, stop), "key")) == DATA[start:stop]


def test_truncated_object_is_corrupt() -> None:
    with pytest.raises(CorruptFile, match="shorter"):
        list(decode_chunks(DECODER, iter([b"".join(CHUNKS)[:-1]]), ByteRange(0, 950), "key"))


def test_concurrent_misses_share_one_load_and_a_failure_is_not_cached() -> None:
    segment, cache = synthetic(1, 1).rows.segments[0], DecoderCache()
    loads, repeated = list[RemoteSegment](), threading.Event()

    def load() -> ChunkDecoder:
        loads.append(segment)
        if len(loads) == 1:
            raise RemoteUnavailable("unavailable")
        if len(loads) > 2:
            repeated.set()
        repeated.wait(0.05)  # lets the other threads miss the cache
        return DECODER

    with pytest.raises(RemoteUnavailable):
        cache.get(segment.segment_id, load)
    with ThreadPoolExecutor(4) as threads:
        assert list(threads.map(cache.get, [segment.segment_id] * 4, [load] * 4)) == [DECODER] * 4
    assert len(loads) == 2
