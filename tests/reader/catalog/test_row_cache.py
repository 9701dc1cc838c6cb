"""Cached rows always equal the committed ones."""

from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from unittest.mock import patch

import pytest

from tierd.base.ids import PartitionId, Uuid
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.remote_segment import TopicState
from tierd.reader.catalog.schema import CatalogPartition

PART = PartitionId(Uuid(b"t" * 16), 3)


@pytest.fixture
def catalog(tmp_path: Path) -> Iterator[Catalog]:
    with closing(Catalog.open(tmp_path / "catalog")) as opened:
        opened.ensure_partition(PART, "t")
        yield opened


def copied_to(catalog: Catalog) -> int | None:
    row = catalog.partition(PART)
    assert row is not None
    return row.copied_to


def test_row_is_queried_once_per_change(catalog: Catalog) -> None:
    with patch.object(catalog, "_query_partition", wraps=catalog._query_partition) as query:
        assert [copied_to(catalog) for _ in range(3)] == [None] * 3
        catalog.set_copied_to(PART, 5)
        assert [copied_to(catalog) for _ in range(3)] == [5] * 3
        assert query.call_count == 2
    catalog.drop_partition(PART)
    assert catalog.partition(PART) is None


@pytest.mark.parametrize("commits", [True, False])
def test_change_is_visible_only_once_it_is_committed(catalog: Catalog, commits: bool) -> None:
    with suppress(ValueError), catalog._commit() as db:
        db.execute("UPDATE partitions SET copied_to = 5")
        assert copied_to(catalog) is None
        if not commits:
            raise ValueError("rolled back")
    assert copied_to(catalog) == (5 if commits else None)


def test_row_that_changes_during_its_query_is_not_cached(catalog: Catalog) -> None:
    query = catalog._query_partition

    def overtaken(key: tuple[bytes, int]) -> CatalogPartition | None:
        row = query(key)
        catalog.set_copied_to(PART, 5)
        return row

    with patch.object(catalog, "_query_partition", overtaken):
        assert copied_to(catalog) is None
    assert copied_to(catalog) == 5


def test_topic_is_queried_once_per_change(catalog: Catalog) -> None:
    topic = TopicState(topic="t", topic_id=PART.topic_id, partitions=4, config={}, created_ms=1)
    with patch.object(catalog, "_query_topic", wraps=catalog._query_topic) as query:
        assert [catalog.topic(PART.topic_id) for _ in range(3)] == [None] * 3
        catalog.set_topic(topic)
        assert [catalog.topic(PART.topic_id) for _ in range(3)] == [(topic, True)] * 3
        catalog.mark_topic_clean(topic)
        assert [catalog.topic(PART.topic_id) for _ in range(3)] == [(topic, False)] * 3
        assert query.call_count == 3


def test_expiry_record_is_queried_once_per_change(catalog: Catalog) -> None:
    with patch.object(catalog.expiries, "_query", wraps=catalog.expiries._query) as query:
        assert [catalog.expiries.get(PART) for _ in range(3)] == [None] * 3
        for stop in (5, 9):
            catalog.expiries.begin(PART, 0, stop)
            assert [catalog.expiries.get(PART).stop for _ in range(3)] == [stop] * 3
        assert query.call_count == 3
    catalog.drop_partition(PART)
    assert catalog.expiries.get(PART) is None


def test_absent_rows_do_not_accumulate(catalog: Catalog) -> None:
    for number in range(2000):
        catalog.partition(part := PartitionId(Uuid(number.to_bytes(16)), 0))
        catalog.topic(part.topic_id)
        catalog.expiries.get(part)
    caches = catalog._partition_cache, catalog._topic_cache, catalog._expiry_cache
    assert [len(cache._rows) for cache in caches] == [0, 512, 512]
