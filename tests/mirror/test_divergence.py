"""The comparison of the source's batches with the stored ones."""

import random

import pytest

from tierd.mirror.batch_comparison import DivergenceSearch, is_same_batch
from tierd.storage.format.batch import ControlType, encode_batch, encode_control_batch
from tierd.storage.format.batch_header import parse_header
from tierd.storage.format.records import Record


def batch(base, size, kept=None, time_ms=1000):
    records = [Record(base + n, time_ms + n, b"k", b"v") for n in kept or range(size)]
    return parse_header(encode_batch(records, base_offset=base, last_offset_delta=size - 1))


def marker(offset, producer_id, kind):
    return parse_header(
        encode_control_batch(
            offset, kind, producer_id=producer_id, producer_epoch=0, timestamp_ms=1, coordinator_epoch=0
        )
    )


def search(source, stored):
    found, reads = DivergenceSearch(0, stored[-1].next_offset), 0
    while (offset := found.next_offset) is not None:
        theirs = next((b for b in source if b.next_offset > offset and b.base_offset < found.stop), None)
        if theirs is None:
            found.skip(offset)
        else:
            found.compare_headers(offset, theirs, next((b for b in stored if b.next_offset > theirs.base_offset), None))
        reads += 1
    return found, reads


@pytest.mark.parametrize(
    ("other", "expected"),
    [
        (batch(5, 3), True),
        (batch(5, 3, kept=[1]), True),
        (batch(5, 3, time_ms=2000), False),
        (batch(5, 3, kept=[1], time_ms=2000), False),
        (batch(5, 2), False),
    ],
)
def test_only_compaction_may_change_a_batch(other, expected):
    assert is_same_batch(batch(5, 3), other) == is_same_batch(other, batch(5, 3)) == expected


@pytest.mark.parametrize(("producer_id", "has_diverged"), [(7, False), (8, True)])
def test_replaced_marker_is_no_divergence(producer_id, has_diverged):
    stored = [batch(0, 1), marker(1, 7, ControlType.ABORT)]
    found, _ = search([batch(0, 1), marker(1, producer_id, ControlType.COMMIT)], stored)
    assert (found.agreed_to, found.has_diverged) == (1, has_diverged)


def test_search_finds_the_last_common_batch_in_few_reads():
    rng = random.Random(1)

    def build(start, stop, time_ms):
        while start < stop:
            yield batch(start, size := rng.randint(1, 5), time_ms=time_ms)
            start += size

    stored = list(build(0, 500, 1000))
    assert search(stored, stored)[1] == 1
    for _ in range(100):
        common = stored[: rng.randint(1, len(stored))]
        rewritten = build(common[-1].next_offset, rng.randint(0, 600), 2000)
        source = [b for b in (*common, *rewritten) if rng.random() < 0.7]
        found, reads = search(source, stored)
        assert found.agreed_to == max((b.next_offset for b in source if b in common), default=0)
        assert found.has_diverged == any(b not in common and b.base_offset < stored[-1].next_offset for b in source)
        assert reads <= 20
