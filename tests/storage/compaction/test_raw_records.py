"""The raw record parser agrees with the full one."""

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kit.checkers.file_formats import mutations
from tierd.base.errors import CorruptFile
from tierd.storage.compaction.batch_cleaner import RetainedRecords, decompress_payload, parse_raw_records
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.batch_header import HEADER_BYTES, parse_header
from tierd.storage.format.compression import Codec
from tierd.storage.format.records import Record, encode_records, iter_records

FIELDS = st.none() | st.binary(max_size=300)
HEADERS = st.lists(st.tuples(st.text(max_size=5), st.none() | st.binary(max_size=5)), max_size=3).map(tuple)


@st.composite
def rows(draw: st.DrawFn) -> list[Record]:
    count = draw(st.integers(1, 12))
    offsets = sorted(draw(st.sets(st.integers(0, 100_000), min_size=count, max_size=count)))
    times = st.integers(-1, 2**45)
    return [Record(offset, draw(times), draw(FIELDS), draw(FIELDS), draw(HEADERS)) for offset in offsets]


@given(rows(), st.sampled_from(list(Codec)), st.integers(-(2**40), 2**40))
def test_raw_records_are_parsed_and_copied(records: list[Record], codec: Codec, shift_ms: int) -> None:
    batch = encode_batch(records, base_offset=0, codec=codec)
    header = parse_header(batch)
    payload = decompress_payload(memoryview(batch), header, "")
    found = parse_raw_records(payload, header.count, "")
    assert [(one[0], header.base_timestamp_ms + one[1], one[2], one[3]) for one in found] == [
        (record.offset, record.timestamp_ms, record.key, record.value is not None) for record in records
    ]
    kept, wanted = RetainedRecords.of(found[::2]), records[::2]
    assert kept.copy(payload) == encode_records(wanted, 0, header.base_timestamp_ms)
    shifted = kept.copy(payload, shift_ms=shift_ms)
    assert shifted == encode_records(wanted, 0, header.base_timestamp_ms - shift_ms)
    at_once = [Record(row.offset, 7, row.key, row.value, row.headers) for row in wanted]
    assert kept.copy(payload, delta_ms=7) == encode_records(at_once, 0, 0)


def test_mutated_records_raise_corrupt_file_or_parse_identically() -> None:
    rng = Random(1)
    records = [Record(i, rng.randrange(10**12), rng.randbytes(i), rng.randbytes(9 * i)) for i in range(12)]
    payload = encode_records(records, 0, 0)
    header = parse_header(encode_batch(records, base_offset=0))
    for broken in mutations(payload, 3000):
        try:
            found = parse_raw_records(broken, header.count, "here")
        except CorruptFile:
            continue
        header.size_bytes, header.base_timestamp_ms = HEADER_BYTES + len(broken), 0
        try:
            thorough = list(iter_records(bytes(HEADER_BYTES) + broken, header))
        except CorruptFile:
            continue  # the raw parser does not read record headers or the ends of values
        assert [one[2] for one in found] == [record.key for record in thorough]


@pytest.mark.parametrize("payload", [b"", b"\x02", b"\x80" * 20, b"\x0e\x00" + b"\xff" * 12])
def test_truncated_records_raise_corrupt_file(payload: bytes) -> None:
    with pytest.raises(CorruptFile):
        parse_raw_records(payload, 1, "here")
