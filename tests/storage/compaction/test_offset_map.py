"""The offset map, compiled and as source, against a dictionary."""

import random
import tracemalloc
from contextlib import nullcontext

import pytest

from kit.harnesses.uncompiled import SCALE, uncompiled
from tierd.storage.compaction import offset_map


@pytest.mark.parametrize("variant", [nullcontext, uncompiled])
@pytest.mark.parametrize("seed", range(4 * SCALE))
def test_map_equals_a_dictionary_until_it_is_full(seed, variant):
    rng = random.Random(seed)
    keys = [b"", b"\0", b"\0\0", *(rng.randbytes(rng.choice([1, 2, 16, 100])) for _ in range(5_000))]
    max_entries, offset = [1, 7, 2_000, 10_000][seed % 4], rng.choice([0, 2**40])
    expected, batches = {}, []
    with variant():
        found = offset_map.OffsetMap(max_entries * offset_map.ENTRY_BYTES, offset)
        for _ in range(100):
            batch, base = rng.choices(keys, k=rng.choice([0, 1, 200])), offset
            for key in batch:
                if len(expected) < max_entries:
                    expected[key], offset = offset, offset + 1
            is_whole = offset == base + len(batch)
            assert found.put_all(batch, range(base, base + len(batch))) == is_whole
            if is_whole and batch:
                found.note_dense(base, offset, has_tombstones=False)
                batches.append(range(base, offset))
        found.close()
        assert found.stop == offset
        assert found.latest(keys) == [expected.get(key, -1) for key in keys]
        latest = set(expected.values())
        for batch in batches:
            assert batch.start in found.dense
            assert found.latest_within(batch.start, batch.stop) == [n for n, at in enumerate(batch) if at in latest]


def test_full_map_stays_within_its_memory():
    memory_bytes, keys = 2**21, [b"%d" % number for number in range(50_000)]
    tracemalloc.start()
    try:
        found = offset_map.OffsetMap(memory_bytes)
        assert not found.put_all(keys, range(len(keys)))
        found.note_dense(0, 10, has_tombstones=False)
        found.note_dense(2**40, 2**40 + 10, has_tombstones=False)
        found.close()
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert found.stop == memory_bytes // 48
    assert (0 in found.dense, 2**40 in found.dense) == (True, False)
    assert peak_bytes < 1.01 * memory_bytes
