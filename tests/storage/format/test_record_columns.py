"""The column decoder accepts and rejects the same batches as `iter_records`, and gives the same records."""

import struct
from contextlib import suppress
from dataclasses import replace
from random import Random

import pytest

from kit.builders import legacy
from tierd.base.errors import CorruptFile
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.batch_header import HEADER_BYTES, parse_header
from tierd.storage.format.record_columns import RecordColumns, append_small_batch, iter_large_batch
from tierd.storage.format.records import Record, iter_records

EARLIER = Record(0, 0, b"earlier", None)
COUNT_AT = HEADER_BYTES - 4


def random_batch(random, codec, sizes):
    """The sizes and deltas are at the limits of varints of one, two and more bytes."""

    def field():
        return None if random.random() < 0.2 else random.randbytes(random.choice(sizes))

    records, offset = [], random.randrange(2**40)
    for _ in range(random.randint(1, 5)):
        offset += random.choice([1, 1, 63, 64, 8191, 8192, 2**20])
        time_ms = legacy.T0_MS + random.choice([0, 63, 64, -64, -65, 8191, 8192, -8192, -8193, 2**40])
        names = random.choices(["", "a", "é\udcff", "n" * 64], k=random.choice([0, 0, 1, 3]))
        records.append(Record(offset, time_ms, field(), field(), tuple((name, field()) for name in names)))
    return encode_batch(records, codec=codec, log_append_time_ms=random.choice([None, None, 5]))


def by_record(batch, header):
    with suppress(CorruptFile):
        return list(iter_records(batch, header))


def by_column(batch, header):
    """Decode as the reader does, before other bytes and after another record. None means a corrupt batch."""
    columns, data = RecordColumns(), batch + batch
    columns.append(EARLIER)
    try:
        is_small = append_small_batch(data, header, columns) is not None
        parts = [] if is_small else list(iter_large_batch(batch, header, 100))
    except CorruptFile:
        assert columns == RecordColumns([0], [0], [b"earlier"], [None], [()])
        return None
    earlier, *records = (Record(*row) for part in (columns, *parts) for row in zip(*part.columns, strict=True))
    assert earlier == EARLIER
    return records


@pytest.mark.parametrize("codec", range(5))
def test_valid_batches_take_the_fast_path_and_agree(codec):
    for seed in range(100):
        batch = random_batch(Random(seed), codec, [0, 1, 50, 63, 64, 8191, 8192])
        header = parse_header(batch)
        assert append_small_batch(batch, header, RecordColumns()) is not None
        assert by_column(batch, header) == list(iter_records(batch, header)), seed


@pytest.mark.parametrize(
    ("base_ms", "delta_ms", "expected_ms"),
    [(2**63 - 1, 1, -(2**63)), (5, 2**63 - 1, 4 - 2**63), (-(2**63), -1, 2**63 - 1)],
)
def test_timestamps_wrap_around_at_64_bits(base_ms, delta_ms, expected_ms):
    batch = encode_batch([Record(0, 0), Record(1, delta_ms)])
    header = replace(parse_header(batch), base_timestamp_ms=base_ms)
    assert by_column(batch, header) == by_record(batch, header) == [Record(0, base_ms), Record(1, expected_ms)]


def mutate(random, batch):
    raw, at = bytearray(batch), random.randrange(HEADER_BYTES, len(batch))
    match random.randrange(5):
        case 0:
            raw[at] ^= 1 << random.randrange(8)
        case 1:
            raw[at] = random.choice([0, 1, 2, 3, 0x7F, 0x80, 0xFF])
        case 2:
            raw[at : at + 1] = random.choice([b"", b"\x80\x00", b"\xff" * 4 + b"\x0f", b"\xff" * 9 + b"\x01"])
        case 3:
            del raw[at:]
        case 4:
            struct.pack_into(">i", raw, COUNT_AT, random.randint(-1, 6))
    struct.pack_into(">i", raw, 8, len(raw) - 12)
    return bytes(raw)


@pytest.mark.slow
@pytest.mark.parametrize(("codec", "seeds"), [(0, 10_000), (1, 300), (2, 1000), (3, 1000), (4, 300)])
def test_mutated_batches_agree(codec, seeds):
    outcomes = set()
    for seed in range(seeds):
        random = Random(seed)
        batch = mutate(random, random_batch(random, codec, [0, 1, 2]))
        try:
            header = parse_header(batch)
        except CorruptFile:
            continue
        expected = by_record(batch, header)
        assert by_column(batch, header) == expected, seed
        outcomes.add(expected is None)
    assert outcomes == {True, False}


@pytest.mark.parametrize("magic", [0, 1])
@pytest.mark.parametrize("codec", range(4))
def test_old_formats_agree(magic, codec):
    numbered = legacy.numbered(range(7, 10 if codec else 8), magic)
    batch = legacy.message_set(magic, codec, numbered)
    assert by_column(batch, parse_header(batch)) == [Record(*row) for row in numbered]
