"""Streams from other producers decode, and malicious ones are rejected in bounded memory."""

import tracemalloc
from array import array
from random import Random

import cramjam
import lz4.frame
import pytest
import zstandard

from kit.harnesses.uncompiled import SCALE, uncompiled
from tierd.base.errors import CorruptFile
from tierd.storage.format import compression
from tierd.storage.format.compression import CHUNK_BYTES, Codec, compress, decompress, decompress_chunks

PLAIN = b"".join(b"%d:some words " % i for i in range(50_000))
COMPRESSED = [codec for codec in Codec if codec is not Codec.NONE]
MIB = 1024 * 1024


@pytest.mark.parametrize("codec", COMPRESSED)
def test_concatenated_streams_are_decoded(codec: Codec) -> None:
    assert decompress(codec, compress(codec, PLAIN) + compress(codec, b"end")) == PLAIN + b"end"


@pytest.mark.parametrize(
    ("codec", "data"),
    [
        (Codec.SNAPPY, bytes(cramjam.snappy.compress_raw(PLAIN))),
        (Codec.LZ4, lz4.frame.compress(PLAIN, content_checksum=True, block_linked=True, store_size=True)),
        (Codec.LZ4, lz4.frame.compress(PLAIN, compression_level=12, block_checksum=True)),
        (Codec.ZSTD, zstandard.ZstdCompressor(write_checksum=True, write_content_size=False).compress(PLAIN)),
        (Codec.ZSTD, zstandard.ZstdCompressor().multi_compress_to_buffer([PLAIN])[0].tobytes()),
        (Codec.ZSTD, b"\x50\x2a\x4d\x18\x03\x00\x00\x00abc" + compress(Codec.ZSTD, PLAIN)),
        (Codec.ZSTD, compress(Codec.ZSTD, PLAIN, level=19)),
        (Codec.GZIP, compress(Codec.GZIP, PLAIN, level=9)),
    ],
)
def test_framing_variants_are_decoded(codec: Codec, data: bytes) -> None:
    assert decompress(codec, data) == PLAIN


@pytest.mark.parametrize("codec", COMPRESSED)
def test_decompression_bomb_is_rejected_in_bounded_memory(codec: Codec) -> None:
    bomb = compress(codec, bytes(64 * MIB))
    tracemalloc.start()
    try:
        with pytest.raises(CorruptFile, match="more than 1048576 bytes when decompressed"):
            decompress(codec, bomb, limit_bytes=MIB)
        assert tracemalloc.get_traced_memory()[1] < 8 * MIB
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("codec", COMPRESSED)
def test_chunks_are_bounded(codec: Codec) -> None:
    assert (
        max(memoryview(piece).nbytes for piece in decompress_chunks(codec, compress(codec, bytes(4 * MIB))))
        <= CHUNK_BYTES
    )


@pytest.mark.parametrize("codec", COMPRESSED)
def test_truncated_stream_is_rejected(codec: Codec) -> None:
    data = compress(codec, PLAIN)
    empty_stream = 16 if codec is Codec.SNAPPY else 0
    for size in {*range(1, 40), len(data) // 2, len(data) - 1} - {empty_stream}:
        with pytest.raises(CorruptFile, match=f"here: byte 9: corrupt {codec.name.lower()} data"):
            decompress(codec, data[:size], where="here", position=9)


def test_snappy_block_with_an_impossible_size_is_rejected() -> None:
    with pytest.raises(CorruptFile, match="impossible size of 2147483647"):
        decompress(Codec.SNAPPY, b"\xff\xff\xff\xff\x07\x00\x00\x00")


def test_unknown_codec_is_rejected() -> None:
    with pytest.raises(CorruptFile, match="unknown compression codec 5"):
        decompress(5, b"x")


def decompress_groups(payloads):
    """Return what each (codec, payload) decompresses to, or None, and the number of groups."""
    data, spans, found, groups = b"", array("q"), [], 0
    for codec, payload in payloads:
        spans.extend((codec, len(data), len(data := data + payload)))
    while len(found) < len(payloads):
        plain, bounds = compression.decompress_group(memoryview(data), spans, len(found))
        found += [bytes(plain[start:stop]) for start, stop in zip(bounds[::2], bounds[1::2], strict=True)] or [None]
        groups += 1
    return found, groups


def random_payload(random, codec):
    pieces = [b"", b"\xf7" * 40, random.randbytes(30), PLAIN[: random.randrange(2000)]]
    plain = bytes(300_000) if random.random() < 0.02 else b"".join(random.choices(pieces, k=3))
    stream = zstandard.ZstdCompressor(level=random.choice([1, 3]), write_checksum=random.random() < 0.5).compressobj()
    variants = {
        Codec.SNAPPY: bytes(cramjam.snappy.compress_raw(plain)),
        Codec.LZ4: lz4.frame.compress(plain),
        Codec.ZSTD: stream.compress(plain) + stream.flush(),
    }
    payload = variants[codec] if codec in variants and random.random() < 0.3 else compress(codec, plain)
    if random.random() < 0.15:
        at = random.choice([random.randrange(12), random.randrange(len(payload))])
        payload = payload[:at] + random.randbytes(random.randrange(2)) + payload[at + random.choice([1, 1, 9, MIB]) :]
    return payload


def test_a_payload_in_a_group_decompresses_as_it_does_alone():
    for seed in range(200 * SCALE):
        random = Random(seed)
        codecs = [codec for codec in random.choices(COMPRESSED, k=2) for _ in range(random.randint(1, 6))]
        payloads = [(codec, random_payload(random, codec)) for codec in codecs]
        found, _ = decompress_groups(payloads)
        with uncompiled():
            assert decompress_groups(payloads)[0] == found
        for (codec, payload), plain in zip(payloads, found, strict=True):
            if plain is None:
                assert compression.decompress_whole(codec, memoryview(payload), 8 * MIB) is None, seed
            else:
                assert plain == b"".join(decompress_chunks(codec, payload)), seed


@pytest.mark.parametrize("codec", [Codec.SNAPPY, Codec.LZ4, Codec.ZSTD])
def test_small_payloads_are_not_decompressed_one_by_one(codec, monkeypatch):
    monkeypatch.setattr(compression, "decompress_whole", None)
    plain = [b"record %d" % number for number in range(20)]
    monkeypatch.setattr(compression._contexts, "ratio", 16.0)
    assert decompress_groups([(codec, compress(codec, item)) for item in plain]) == (plain, 1)


@pytest.mark.parametrize("codec", COMPRESSED)
def test_a_group_of_bombs_is_decompressed_in_bounded_memory(codec):
    bomb = compress(codec, bytes(400_000))
    plain, bounds = compression.decompress_group(memoryview(bomb), array("q", [codec, 0, len(bomb)] * 100), 0)
    assert len(plain) < MIB
    assert bounds.tolist() == [0, 400_000]
