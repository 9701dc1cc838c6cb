"""Fast key extraction agrees with the full parser, or defers to it."""

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kit.checkers.file_formats import mutations
from tierd.base.errors import CorruptFile
from tierd.storage.compaction.batch_cleaner import extract_keys, parse_raw_records, records_at
from tierd.storage.format.records import Record, encode_records

T0 = 1_700_000_000_000


@st.composite
def batches(draw: st.DrawFn) -> list[Record]:
    """Long and short runs of records with the same layout, and mostly consecutive offset deltas."""
    records: list[Record] = []
    offset = draw(st.integers(0, 1))
    for _ in range(draw(st.integers(1, 5))):
        key = draw(st.none() | st.binary(max_size=90))
        value = draw(st.none() | st.binary(max_size=20) | st.just(bytes(200)))
        step_ms = draw(st.sampled_from([0, 0, 1, 7, -3, 100_000]))
        for _ in range(draw(st.sampled_from([1, 2, 15, 16, 17, 40, 70]))):
            records.append(Record(offset, T0 + step_ms * offset, key, value, ()))
            offset += 1
        offset += draw(st.sampled_from([0, 0, 0, 0, 1, 300]))
    return records


@given(batches())
def test_keys_are_extracted_from_runs_of_records(records: list[Record]) -> None:
    payload = encode_records(records, 0, T0)
    keys = extract_keys(payload, len(records))
    assert (keys is None) == any(record.key is None for record in records)
    if keys is not None:
        assert keys.found == [record.key for record in records]
        assert keys.dense == (records[0].offset == 0 and records[-1].offset == len(records) - 1)
        assert keys.tombstones == any(record.value is None for record in records)


@pytest.mark.parametrize("count", [63, 64, 65, 80, 81, 8191, 8192, 8193, 8300])
def test_keys_are_extracted_across_offset_delta_widths(count: int) -> None:
    records = [Record(i, T0, b"%08d" % i, b"v", ()) for i in range(count)]
    payload = encode_records(records, 0, T0)
    keys = extract_keys(payload, count)
    assert keys is not None
    assert keys.dense
    assert keys.found == [record.key for record in records]
    assert extract_keys(payload, count - 1) is None
    assert extract_keys(payload, count + 1) is None


def test_non_consecutive_offset_deltas_are_detected() -> None:
    for wrong in (5, 40, 70, 100, 139):
        records = [Record(i, T0, b"key", b"v", ()) for i in range(140)]
        records[wrong].offset = 3
        keys = extract_keys(encode_records(records, 0, T0), len(records))
        assert keys is not None
        assert not keys.dense


def test_mutated_batch_is_deferred_or_parsed_identically() -> None:
    rng = Random(2)
    records = [Record(i, T0 + rng.randrange(200), rng.randbytes(6), rng.randbytes(i // 30), ()) for i in range(90)]
    payload = encode_records(records, 0, T0)
    for broken in mutations(payload, 3000):
        keys = extract_keys(broken, len(records))
        if keys is None:
            continue
        thorough = parse_raw_records(broken, len(records), "here")
        assert keys.found == [record[2] for record in thorough]
        assert keys.dense == ([record[0] for record in thorough] == list(range(len(records))))
        assert keys.tombstones == (not all(record[3] for record in thorough))


def test_selected_records_are_parsed_by_index() -> None:
    records = [Record(i, T0 + i, b"k" * i, bytes(i * i), ()) for i in range(100)]
    payload = encode_records(records, 0, T0)
    everything = parse_raw_records(payload, 100, "")
    for numbers in ([], [0], [99], [1, 2, 50], list(range(100)), list(range(0, 100, 7))):
        assert records_at(payload, numbers, "") == [everything[number] for number in numbers]
    with pytest.raises(CorruptFile):
        records_at(payload, [100], "here")
