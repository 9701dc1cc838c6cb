"""Cached and stored totals equal those of the rows, and an upload does not read the older rows."""

import random
from contextlib import closing
from itertools import pairwise

from archive.catalog.test_catalog import PART, segment
from tierd.archive.catalog import segment_totals
from tierd.archive.catalog.catalog import Catalog
from tierd.archive.catalog.segment_lifecycle import CopyState
from tierd.base.offset_ranges import merge_spans


def describe(catalog, offset):
    overlapping = catalog.committed(PART, offset, offset + 30)
    return overlapping, catalog.remote_partition(PART), catalog.bytes_above(PART, offset), catalog.list_spans(PART)


def test_cached_results_follow_every_change(tmp_path, monkeypatch):
    monkeypatch.setattr(segment_totals, "_BLOCK_ROWS", 2)
    rng, path = random.Random(1), tmp_path / "catalog"
    with closing(Catalog.open(path)) as catalog:
        for number in range(60):
            base = rng.randrange(400)
            catalog.mark_copy_finished(segment(base, base + rng.choice([5, 150]), name=number))
            describe(catalog, 0)
            row = rng.choice(catalog.segments(PART))
            catalog.record_rewrap(row, f"key{number}", 1)
            catalog.release(PART, 2 * number, 1)
            if number % 3 == 0:
                catalog.mark_delete_started(row)
            if number % 6 == 0:
                catalog.mark_delete_finished(row)
            rows = [row.remote for row in catalog.segments(PART, CopyState.COPY_FINISHED)]
            assert catalog.bytes_above(PART, base) == sum(row.size_bytes for row in rows if row.next_base > base)
            assert catalog.list_spans(PART) == merge_spans((row.base, row.next_base) for row in rows)
            assert catalog.has_overlaps(PART) == any(a.next_base > b.base for a, b in pairwise(rows))
            with closing(Catalog.open(path)) as uncached:
                assert describe(catalog, base) == describe(uncached, base)


def test_result_is_not_cached_if_a_write_overtakes_its_query(tmp_path, monkeypatch):
    with closing(Catalog.open(tmp_path / "catalog")) as catalog:
        query = catalog._rows

        def query_then_write(*arguments):
            rows = query(*arguments)
            if "FROM segments" in arguments[0]:
                monkeypatch.undo()
                catalog.mark_copy_finished(segment(0))
            return rows

        monkeypatch.setattr(catalog._totals, "_query", query_then_write)
        assert [catalog.count_segments(PART), catalog.count_segments(PART)] == [0, 1]


def test_new_segment_reads_only_the_last_block(tmp_path, monkeypatch):
    monkeypatch.setattr(segment_totals, "_BLOCK_ROWS", 100)
    with closing(Catalog.open(tmp_path / "catalog")) as catalog:
        catalog.mark_copy_finished(*map(segment, range(0, 20_000, 10)))
        for base in (20_000, 20_010, 20_020):
            instructions = []
            catalog._reader.set_progress_handler(lambda found=instructions: found.append(1), 1)
            catalog.mark_copy_finished(segment(base))
            describe(catalog, base)
        assert len(instructions) < 2_000
