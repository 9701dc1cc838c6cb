"""The parts of a WAL object round-trip, and no damage to them goes unnoticed."""

import io
from dataclasses import replace

import pytest

from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId, Uuid
from tierd.remote.format.segment.transform import SegmentCipher
from tierd.remote.format.wal.objects import (
    CHUNK_HEADER_BYTES,
    ChunkCodec,
    WalHeader,
    encode_preamble,
    parse_preamble,
    parse_stored_bytes,
)
from tierd.remote.format.wal.tables import (
    RANGES,
    STATE,
    PartitionState,
    WalRange,
    encode_ranges,
    encode_state,
    parse_ranges,
    parse_state,
)
from tierd.remote.object_keys import Keys, WalKey, WalPosition, WalRecordKey

POSITION = WalPosition(3, 7)
PART = PartitionId(Uuid(bytes(range(16))), 2)
ORDERS = PartitionState(part=PART, topic="orders", log_start=1, logged_end=9, log_end=12, leader_epoch=3)
DATA = b"secret" * 10
RANGE = WalRange(PART, 4, 9, len(DATA), 1_000)
CIPHER = SegmentCipher(bytes(32), bytes(32))


def encode(cipher=None, compresses=False):
    header = WalHeader(position=POSITION, previous=None, cut_ms=2_000, data_bytes=len(DATA))
    preamble = encode_preamble(header, {STATE: encode_state([ORDERS]), RANGES: encode_ranges([RANGE])})
    return preamble + b"".join(ChunkCodec(POSITION, cipher).encode(0, DATA, compresses=compresses))


def decode(raw, cipher=None, position=POSITION, number=0):
    read = io.BytesIO(raw).read
    preamble = parse_preamble(read, "key", position)
    header = read(CHUNK_HEADER_BYTES)
    data = ChunkCodec(position, cipher).decode(number, header, read(parse_stored_bytes(header, "key", 0)), "key", 0)
    return preamble.parse_state(), preamble.parse_ranges(), data


@pytest.mark.parametrize("compresses", [False, True])
@pytest.mark.parametrize("cipher", [None, CIPHER])
def test_object_round_trips(cipher, compresses):
    raw = encode(cipher, compresses)
    assert decode(raw, cipher) == ({PART: ORDERS}, [RANGE], DATA)
    assert (b"secret" in raw) == (cipher is None)


def test_empty_tables_round_trip():
    assert parse_state(encode_state([]), "key") == {}
    assert parse_ranges(encode_ranges([]), "key") == []


def test_every_flipped_bit_and_truncation_is_detected():
    raw = encode()
    for at in range(len(raw)):
        for damaged in (raw[:at], raw[:at] + bytes([raw[at] ^ 1 << at % 8]) + raw[at + 1 :]):
            with pytest.raises(CorruptFile):
                decode(damaged)


def test_moved_object_or_encrypted_chunk_is_detected():
    with pytest.raises(CorruptFile, match="content of the WAL object"):
        decode(encode(), position=WalPosition(3, 8))
    with pytest.raises(CorruptFile, match="cannot decrypt"):
        decode(encode(CIPHER), CIPHER, number=1)


def test_topic_name_cannot_be_a_path():
    with pytest.raises(CorruptFile):
        parse_state(encode_state([replace(ORDERS, topic="../orders")]), "key")


def test_keys_round_trip():
    keys = Keys("prefix/")
    assert keys.wal_object(POSITION) == "prefix/tierd/wal/0000000003-0000000007.wal"
    assert keys.parse(keys.wal_object(POSITION)) == WalKey(POSITION)
    assert keys.parse(keys.wal_record) == WalRecordKey()
