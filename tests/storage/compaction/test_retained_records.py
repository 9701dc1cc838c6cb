"""The fast search for retained records agrees with the full parser."""

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kit.checkers.file_formats import mutations
from tierd.base.errors import CorruptFile
from tierd.storage.compaction.batch_cleaner import RetainedRecords, parse_raw_records, records_at
from tierd.storage.format.records import Record, encode_records

T0 = 1_700_000_000_000


@st.composite
def batches(draw: st.DrawFn) -> list[Record]:
    """Long and short runs of equal-length records, with constant, rising or falling timestamps."""
    records: list[Record] = []
    for _ in range(draw(st.integers(1, 5))):
        size = draw(st.sampled_from([0, 1, 40, 60, 200, 20_000]))
        step_ms = draw(st.sampled_from([0, 1, 7, -3, 5_000, 10**9]))
        headers = draw(st.sampled_from([(), (("h", b"x"),)]))
        for number in range(draw(st.sampled_from([1, 2, 15, 16, 17, 40, 70]))):
            uneven = number % 7 if draw(st.booleans()) and size > 1 else 0
            records.append(Record(len(records), T0 + step_ms * len(records), b"key", bytes(size + uneven), headers))
    return records


@given(batches(), st.randoms(use_true_random=False), st.sampled_from([0.02, 0.3, 1.0]), st.integers(-(2**33), 2**33))
def test_retained_records_are_located_and_copied(
    records: list[Record], rng: Random, share: float, shift_ms: int
) -> None:
    payload = encode_records(records, 0, T0)
    numbers = [number for number in range(len(records)) if rng.random() < share]
    everything = parse_raw_records(payload, len(records), "")
    kept = RetainedRecords.of(records_at(payload, numbers, ""))
    assert kept == RetainedRecords.of([everything[number] for number in numbers])
    wanted = [records[number] for number in numbers]
    assert kept.copy(payload) == encode_records(wanted, 0, T0)
    assert kept.copy(payload, shift_ms=shift_ms) == encode_records(wanted, 0, T0 - shift_ms)


@pytest.mark.parametrize("size", [0, 50, 300])
def test_mutated_payload_raises_corrupt_file_or_stays_in_bounds(size: int) -> None:
    rng = Random(size)
    records = [Record(i, T0 + i, b"k", bytes(size + (i % 3 if i > 40 else 0)), ()) for i in range(60)]
    numbers = list(range(0, 60, 3))
    for broken in mutations(encode_records(records, 0, T0), 1500):
        try:
            kept = RetainedRecords.of(records_at(broken, numbers, "here"))
        except CorruptFile:
            continue
        assert len(kept.times) == len(numbers)
        assert max(kept.ends) <= len(broken)
        assert kept.copy(broken, shift_ms=rng.randrange(100))
