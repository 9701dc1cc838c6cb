"""`tierd rebuild` on an archive with many segments."""

from contextlib import closing
from dataclasses import replace

from kit.fakes.clock import FakeClock
from kit.harnesses.long_archive import LongArchive
from kit.harnesses.watch_tierer import KEYS
from tierd.reader.catalog import segment_queries
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.schema import from_row
from tierd.remote.stores.factory import Bucket
from tierd.tiering.startup import catalog_rebuild

PARTITIONS, SEGMENTS = 10, 70


def test_catalogs_are_compared_by_partition_and_only_the_first_differences_are_kept(tmp_path, monkeypatch):
    bucket = Bucket(LongArchive(PARTITIONS, SEGMENTS), KEYS, "memory:")

    def rebuild(old, new):
        return catalog_rebuild.rebuild_catalog(
            bucket, FakeClock(), old=tmp_path / old, new=tmp_path / new, archive_id=None
        )

    rebuild("none", "old")
    with closing(Catalog.open(tmp_path / "old")) as old:
        rows = [row for partition in old.partitions() for row in old.segments(partition.part)]
        old.mark_copy_finished(*(replace(row, remote=replace(row.remote, log_etag="other")) for row in rows))
    live, counts = set(), []

    class CountedRow:
        def __init__(self, values):
            self._row = from_row(values)
            live.add(id(self))
            counts.append(len(live))

        def __getattr__(self, name):
            return getattr(self._row, name)

        def __del__(self):
            live.remove(id(self))

    monkeypatch.setattr(segment_queries, "from_row", CountedRow)
    monkeypatch.setattr(catalog_rebuild, "replace", lambda item, **new: replace(getattr(item, "_row", item), **new))
    monkeypatch.setattr(catalog_rebuild, "_MAX_LISTED_DIFFERENCES", SEGMENTS + 1, raising=False)
    result = rebuild("old", "new")
    assert max(counts) <= 4 * SEGMENTS
    assert (result.segments, result.bytes) == (len(rows), sum(row.remote.size_bytes for row in rows))
    assert result.different == PARTITIONS * SEGMENTS
    assert [difference.partition for difference in result.differences] == [0] * SEGMENTS + [1]
