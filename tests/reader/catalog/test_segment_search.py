"""The searches equal those over all segments, and read about one block of a partition of any length."""

import random
from contextlib import closing
from dataclasses import replace

import pytest

from kit.builders.remote_log import FAR, PART
from kit.harnesses.aged_tierer import HOUR_MS, build_row
from tierd.reader.catalog import segment_totals
from tierd.reader.catalog.catalog import IN_MEMORY, Catalog
from tierd.reader.catalog.segment_scans import find_txn_index, list_for_time, list_largest
from tierd.remote.store import ByteRange
from tierd.tiering.fetch.timestamp_lookup import remote_checks


def build_random_row(rng, number):
    row = build_row(PART, 10 * number, 10 * number + 10, size_bytes=rng.choice([0, 100, 100, 300_000, 5_000_000]))
    time_ms = (1 + number) * HOUR_MS // 4 + rng.choice([0, 0, 0, -1, 5]) * HOUR_MS // 5
    layout = replace(row.remote.layout, transaction=ByteRange(4, 5) if rng.random() < 0.05 else None)
    largest_ms = rng.choice([None, 0, time_ms]) if 20 < number < 45 or rng.random() < 0.1 else time_ms
    return replace(row, remote=replace(row.remote, largest_timestamp_ms=largest_ms, append_ms=time_ms, layout=layout))


@pytest.mark.parametrize("seed", range(3))
def test_searches_equal_those_over_all_segments(monkeypatch, seed):
    monkeypatch.setattr(segment_totals, "_BLOCK_ROWS", 7)
    rng = random.Random(seed)
    with closing(Catalog.open(IN_MEMORY)) as catalog:
        catalog.mark_copy_finished(*(build_random_row(rng, number) for number in range(80)))
        for _ in range(60):
            start, stop = sorted(rng.sample(range(820), 2))
            time_ms = rng.randrange(1, 22 * HOUR_MS)
            segments = [segment for segment in catalog.in_range(PART, start, stop) if segment.size_bytes]

            needed, first = list_for_time(catalog, PART, time_ms, start, stop)
            assert first == next((s for s in segments if (s.largest_timestamp_ms or 0) >= time_ms), None)
            assert remote_checks(needed, time_ms) == remote_checks(segments, time_ms)

            inside = [s for s in segments if start <= s.base and s.next_base <= stop and s.largest_timestamp_ms]
            best = max(inside, key=lambda segment: (segment.largest_timestamp_ms, -segment.base), default=None)
            assert best is None or best in list_largest(catalog, PART, start, stop)

            later = (s for s in catalog.in_range(PART, start, FAR) if s.base >= start and s.layout.transaction)
            assert find_txn_index(catalog, PART, start) == next(later, None)


def test_work_does_not_grow_with_the_partition(tmp_path, monkeypatch):
    def count_instructions(segments):
        path = tmp_path / str(segments)
        with closing(Catalog.open(path)) as catalog:
            catalog.mark_copy_finished(*(build_row(PART, n, n + 1, (n + 1) * HOUR_MS) for n in range(segments)))
        with closing(Catalog.open(path)) as catalog:
            instructions = []
            catalog._reader.set_progress_handler(lambda: instructions.append(1), 1)
            assert catalog.remote_partition(PART).copied_to == segments
            for number in (5, segments // 2, segments - 2):
                assert list_for_time(catalog, PART, (number + 1) * HOUR_MS, 0, segments)[1].base == number
                assert catalog.covering(PART, number).base == catalog.oldest_above(PART, number).base == number
                assert find_txn_index(catalog, PART, number) is None
            assert list_largest(catalog, PART, 0, segments)[0].next_base == segments
            assert catalog.covering(PART, segments) is None
        return len(instructions)

    monkeypatch.setattr(segment_totals, "_BLOCK_ROWS", 100)
    assert count_instructions(4_000) < 1.2 * count_instructions(400)
