"""Packed records give the same lists, lines and Arrow arrays as records in lists."""

from random import Random

import pyarrow as pa

from kit.harnesses.uncompiled import SCALE, uncompiled
from tierd.query.export import record_formats
from tierd.query.export.record_formats import Encoding, Template, format_json_lines, format_text_lines, name_bytes
from tierd.query.records import packed_records
from tierd.query.records.batch_decoder import BatchDecoder, BatchRun
from tierd.query.records.packed_records import Column, take
from tierd.query.records.selection import Selection
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.batch_header import parse_header
from tierd.storage.format.record_columns import RecordColumns
from tierd.storage.format.records import Record

ROUNDS = 150 * SCALE
CODES = [*range(0xA2), *range(0x61B, 0x61E), *range(0x200D, 0x2030), *range(0x2065, 0x206B), 0x7FF, 0x800, 0xD7FF]
VALID = [chr(code).encode() for code in (*CODES, 0xE000, 0xFFFF, 0x10000, 0x10FFFF)]
INVALID = (
    b"\xff \xc3 \x80 \xe2\x80 \xed\xa0\x80 \xc1\xbf \xe0\x9f\xbf \xf0\x8f\xbf\xbf \xf4\x90\x80\x80 \xf0\x90\x80".split()
)
PLAIN = [b'"', b"\\", b"=", b"abc", b'{"name":"value"}', b"x" * 33]
TIMES_MS = [-1, 0, 86_399_999, 951_782_400_000, 253_402_300_799_999, 253_402_300_800_000, 2**63 - 1, -(2**63)]


def pack(records):
    batches = [encode_batch([record]) for record in records]
    run = BatchRun(0, 2**63 - 1, b"".join(batches))
    for batch in batches:
        run.add(parse_header(batch), run.size_bytes)
        run.size_bytes += len(batch)
    (block,) = BatchDecoder(0, Selection(), 1 << 22, None, None).decode(iter([run]))
    assert isinstance(block.records, packed_records.PackedRecords)
    return block.records


def random_columns(random):
    """Return the same records as lists and packed."""

    def data():
        pieces = random.choice([PLAIN, VALID, PLAIN * 30 + VALID, PLAIN * 5 + INVALID, VALID + INVALID, [b"\1"]])
        return b"".join(random.choices(pieces, k=random.randrange(12))) * (500 if random.random() < 0.005 else 1)

    def field():
        return None if random.random() < 0.15 else data()

    columns, records = RecordColumns(), []
    for offset in sorted(random.randrange(10 ** random.randint(1, 18)) for _ in range(random.randint(1, 10))):
        headers = tuple((data().decode("utf-8", "surrogateescape"), field()) for _ in range(random.randrange(4)))
        records.append(Record(offset, random.choice([*TIMES_MS, random.randrange(10**13)]), field(), field(), headers))
        columns.append(records[-1])
    return columns, pack(records)


def compare_lines(monkeypatch, rounds):
    monkeypatch.setattr(record_formats, "IS_FAST", True)
    for seed in range(rounds):
        random = Random(seed)
        plain, packed = random_columns(random)
        for encoding in Encoding:
            assert format_json_lines("t%", 3, packed, encoding) == format_json_lines("t%", 3, plain, encoding), seed
            assert format_text_lines(3, packed, encoding) == format_text_lines(3, plain, encoding), seed
        parts = [*(f"%{letter}" for letter in "tpoTkKsSRh%"), "\\n", "\\x00", "é"]
        template = Template("".join(random.choices(parts, k=random.randrange(8))))
        assert template.format("t", 3, packed) == template.format("t", 3, plain), seed


def test_lines_are_identical(monkeypatch):
    compare_lines(monkeypatch, ROUNDS)


def test_uncompiled_source_writes_the_same_lines(monkeypatch):
    with uncompiled():
        compare_lines(monkeypatch, ROUNDS // 10)


def test_lists_and_slices_are_identical():
    for seed in range(ROUNDS):
        random = Random(seed)
        plain, packed = random_columns(random)
        part, indexes = slice(random.randint(-3, 12), random.randint(-3, 12)), random.choices(range(len(plain)), k=3)
        assert packed[part].columns == plain[part].columns, seed
        assert take(packed, indexes).columns == take(plain, indexes).columns, seed
        assert packed.columns == plain.columns, seed


def to_list(packed, column, kind):
    length, *buffers = packed.arrow_buffers(column)
    buffers = list(map(pa.py_buffer, buffers))
    array = pa.Array.from_buffers(kind, length, [None, buffers[2]] if kind == pa.int64() else buffers)
    array.validate(full=True)
    return array.to_pylist()


def test_arrow_buffers_have_the_columns():
    for seed in range(ROUNDS):
        plain, packed = random_columns(Random(seed))
        assert to_list(packed, Column.OFFSETS, pa.int64()) == plain.offsets
        assert to_list(packed, Column.TIMESTAMPS, pa.int64()) == plain.timestamps
        assert to_list(packed, Column.KEYS, pa.binary()) == plain.keys
        assert to_list(packed, Column.VALUES, pa.binary()) == plain.values
        names, values = (to_list(packed, column, pa.binary()) for column in (Column.HEADER_NAMES, Column.HEADER_VALUES))
        pairs, ends = (
            list(zip(names, values, strict=True)),
            memoryview(packed.arrow_buffers(Column.HEADERS)[2]).cast("i"),
        )
        for at, headers in enumerate(plain.headers):
            assert pairs[ends[at] : ends[at + 1]] == [(name_bytes(name), value) for name, value in headers]
