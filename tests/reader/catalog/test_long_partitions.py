"""Cached and stored totals equal those of the rows, and an upload does not read the older rows."""

import random
from contextlib import closing
from dataclasses import replace
from itertools import pairwise

from reader.catalog.test_catalog import PART, segment
from tierd.base.offset_ranges import merge_spans
from tierd.reader.catalog import schema, segment_totals
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.schema import CopyState
from tierd.storage.fs.database import open_database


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


def test_reset_of_all_partitions_keeps_unresolved_uploads_and_does_not_visit_each_row(tmp_path, monkeypatch):
    monkeypatch.setattr(segment_totals, "_BLOCK_ROWS", 100)
    with closing(Catalog.open(tmp_path / "catalog")) as catalog:
        catalog.mark_copy_finished(*map(segment, range(0, 20_000, 10)))
        started = replace(segment(20_000), state=CopyState.COPY_STARTED)
        catalog.mark_copy_started(started)
        assert catalog.count_segments(PART) == 2_000
        instructions = []
        catalog._db.set_progress_handler(lambda: instructions.append(1), 1)
        catalog.reset_all()
        assert len(instructions) < 4_000
        assert (catalog.segments(PART), catalog.count_segments(PART), catalog.partitions()) == ([started], 0, [])
        catalog.mark_copy_finished(*map(segment, range(0, 2_000, 10)))
        catalog.replace_segments([segment(50)], [segment(50)], [])
        assert catalog.list_spans(PART) == [(0, 50), (60, 2_000)]


def test_catalog_of_an_earlier_release_gets_its_blocks(tmp_path, monkeypatch):
    monkeypatch.setattr(segment_totals, "_BLOCK_ROWS", 10)
    steps = (schema.SCHEMA, schema.TRANSFORMS, lambda db: schema.ADOPTED + schema.add_missing_columns(db))
    with closing(open_database(tmp_path / "catalog", steps, "catalog")) as db:
        finished = (replace(segment(base), state=CopyState.COPY_FINISHED) for base in range(0, 350, 10))
        db.executemany(schema.INSERT_SEGMENT, map(schema.to_row, finished))
        db.execute("INSERT INTO partitions VALUES (?, ?, 't', 350, 0, NULL, 0)", (PART.topic_id.raw, PART.partition))
    with closing(Catalog.open(tmp_path / "catalog")) as catalog:
        assert [block.committed for block in catalog.list_blocks(PART)] == [10, 10, 10, 5]
        assert [row.remote.base for row in catalog.segments(PART)] == list(range(0, 350, 10))
