"""Seeded fuzzing of the v0 and v1 parsers: any input gives records or CorruptFile, in bounded memory."""

import contextlib
import random
import struct
import tracemalloc
import zlib

import pytest

from kit.builders import legacy
from kit.builders.legacy import GZIP, LZ4, NONE, SNAPPY, T0_MS, message, message_set, numbered
from kit.checkers.file_formats import mutations
from tierd.base.errors import CorruptFile
from tierd.storage.format.batch import encode_batch, iter_batches
from tierd.storage.format.compression import LIMIT_BYTES
from tierd.storage.format.records import Record, iter_records
from tierd.storage.format.segment_scan import scan_segment
from tierd.storage.segment.log_reader import iter_batch_positions
from tierd.tiering.fetch.extents import ExtentBatchTableBuilder
from tierd.tiering.upload.batch_validator import BatchValidator

MIB = 1 << 20
CEILING = 2**31
every_format = pytest.mark.parametrize(("magic", "codec"), [(m, c) for m in (0, 1) for c in (NONE, GZIP, SNAPPY, LZ4)])


def inputs(magic, codec, count):
    """Mutations of a segment, and of each layer under a valid CRC, so that they reach the inner parsers."""
    before, after = message(magic, 0, T0_MS, b"k"), encode_batch([Record(20, T0_MS)])
    records = numbered([3, 4, 8], magic)
    yield from mutations(before + message_set(magic, codec, records) + after, count, 1)
    for body in mutations(message_set(magic, codec, records[: 3 if codec else 1])[16:], count, 2):
        yield before + struct.pack(">qiI", 8, len(body) + 4, zlib.crc32(body)) + body + after
    for plain in mutations(message_set(magic, NONE, records), count if codec else 0, 3):
        yield before + message(magic, 8, T0_MS, None, legacy.compress(magic, codec, plain), codec) + after


def check(raw, rng, file):
    """The scan accepts a prefix with ascending offsets, and the other walkers agree with it."""
    scan = scan_segment(lambda position, length: raw[position : position + length], len(raw), 0)
    scanned, end = list(scan), 0
    for position, header in scanned:
        assert end <= header.base_offset <= header.last_offset
        end = header.next_offset
        with contextlib.suppress(CorruptFile):
            records = list(iter_records(raw[position:], header))
            assert not header.is_legacy or (len(records), records[-1].offset) == (header.count, header.last_offset)

    seen, step = [], rng.choice((5, 30, 1000))
    copier, reader = (
        BatchValidator(0, CEILING, "", lambda *batch: seen.append(batch)),
        ExtentBatchTableBuilder("", 0, floor=0, ceiling=CEILING),
    )
    for walker in (copier, reader):
        with contextlib.suppress(CorruptFile):
            for at in range(0, len(raw), step):
                walker.feed(memoryview(raw)[at : at + step])
    assert seen == scanned
    table = reader.table()
    assert (0 if table is None else table.length) == scan.good_bytes

    file.seek(0)
    file.write(raw)
    positions = []
    with contextlib.suppress(CorruptFile):
        positions.extend(head[0] for head in iter_batch_positions(file.fileno(), 0, len(raw), ""))
    assert positions[: len(scanned)] == [position for position, _ in scanned]
    with contextlib.suppress(CorruptFile):
        list(iter_batches(raw))


@pytest.mark.slow
@every_format
@pytest.mark.parametrize("count", [300, pytest.param(100_000, marks=pytest.mark.full)])
def test_parsers_agree_on_mutated_input(tmp_path, magic, codec, count):
    rng = random.Random(count)
    with (tmp_path / "log").open("w+b", buffering=0) as file:
        for raw in inputs(magic, codec, count):
            try:
                check(raw, rng, file)
            except Exception as error:
                error.add_note(f"input: {raw.hex()}")
                raise


@pytest.mark.slow
@pytest.mark.parametrize("codec", [GZIP, SNAPPY, LZ4])
def test_decompression_bomb_takes_bounded_memory(codec):
    """One inner message of zeros that is larger than the limit. Streams of each codec may be concatenated."""
    value_bytes = LIMIT_BYTES + MIB
    prefix = struct.pack(">qiIbBqii", 0, 22 + value_bytes, 0, 1, 0, T0_MS, -1, value_bytes)
    bomb = legacy.compress(1, codec, prefix) + legacy.compress(1, codec, bytes(MIB)) * (value_bytes // MIB)
    raw = message(1, 7, T0_MS, None, bomb, codec)
    tracemalloc.start()
    try:
        ((_, header),) = iter_batches(raw)
        with pytest.raises(CorruptFile, match="when decompressed"):
            list(iter_records(raw, header))
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 4 * len(raw) + 4 * MIB
