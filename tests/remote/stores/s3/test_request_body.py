"""PUT request bodies: large pieces without copying, and rewinding for a retry."""

import io

import pytest
from botocore.utils import determine_content_length

from tierd.remote.stores.http.watchdog import SENT_PIECE_BYTES, SMALL_BYTES, S3Body, create_body

DATA = bytes(range(256)) * (SENT_PIECE_BYTES // 128 + 3)


def pieces(body: S3Body) -> list[memoryview | bytes]:
    return list(iter(lambda: body.read(16_384), b""))


@pytest.mark.parametrize("make", [bytes, bytearray, memoryview], ids=["bytes", "bytearray", "memoryview"])
def test_body_is_read_in_large_pieces_without_copying(make: type) -> None:
    data = make(DATA)
    got = pieces(S3Body(data))
    assert b"".join(got) == DATA
    assert [len(piece) for piece in got[:-1]] == [SENT_PIECE_BYTES] * (len(got) - 1)
    assert all(isinstance(piece, memoryview) for piece in got)


def test_botocore_finds_its_length_and_rewinds_it() -> None:
    body = S3Body(memoryview(DATA))
    assert determine_content_length(body) == len(DATA)
    assert body.tell() == 0
    body.read()
    assert determine_content_length(body) == len(DATA) - SENT_PIECE_BYTES
    body.seek(0)
    assert b"".join(pieces(body)) == DATA
    assert body.read() == b""
    assert body.seek(-4, io.SEEK_END) == len(DATA) - 4
    assert body.seek(1, io.SEEK_CUR) == len(DATA) - 3
    assert body.read() == DATA[-3:]


def test_non_byte_buffers_are_sent_as_bytes() -> None:
    words = memoryview(DATA).cast("I")
    assert b"".join(pieces(S3Body(words))) == DATA


@pytest.mark.parametrize("size", [0, 1, SMALL_BYTES])
def test_small_bodies_avoid_expect_100_continue(size: int) -> None:
    body = create_body(memoryview(DATA)[:size])
    assert isinstance(body, bytearray)  # botocore waits for "100 Continue" if the body has a `read` method
    assert body == DATA[:size]
    assert isinstance(create_body(memoryview(DATA)[: SMALL_BYTES + 1]), S3Body)
