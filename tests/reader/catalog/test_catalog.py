"""The catalog's segment states, lookups, persistence and schema check."""

import sqlite3
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest

from tierd.base.errors import StartRefused
from tierd.base.ids import PartitionId, Uuid
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.remote_segment import RemoteSegment, TopicState
from tierd.reader.catalog.schema import CatalogSegment, CopyState, IllegalTransition, is_valid_transition
from tierd.remote.format.segment.manifest import IndexLayout
from tierd.remote.format.views import EpochStart
from tierd.remote.store import ByteRange

PART = PartitionId(Uuid(b"t" * 16), 3)
LAYOUT = IndexLayout(
    offset=ByteRange(0, 8),
    timestamp=ByteRange(8, 20),
    producer_snapshot=ByteRange(20, 30),
    leader_epoch=ByteRange(30, 40),
    transaction=None,
)


def segment(base: int, next_base: int | None = None, name: int | None = None, epoch: int = 1) -> CatalogSegment:
    return CatalogSegment(
        remote=RemoteSegment(
            part=PART,
            topic="t",
            base=base,
            next_base=base + 10 if next_base is None else next_base,
            segment_id=Uuid(bytes([base % 250 if name is None else name]) * 16),
            stem=f"t/3/{base}",
            size_bytes=100,
            indexes_bytes=40,
            log_etag="e",
            indexes_etag=None,
            log_crc=7,
            indexes_crc=None,
            layout=LAYOUT,
            largest_timestamp_ms=5,
            largest_timestamp_offset=base,
            append_ms=6,
            epochs=(EpochStart(epoch, base),),
        ),
        state=CopyState.COPY_STARTED,
        manifest_bytes=9,
        records=10,
        owner_epoch=epoch,
    )


@pytest.fixture
def catalog(tmp_path: Path):
    opened = Catalog.open(tmp_path / "catalog.sqlite")
    yield opened
    opened.close()


def test_state_transitions_match_kafka() -> None:
    allowed = {(old, new) for old in CopyState for new in CopyState if is_valid_transition(old, new)}
    assert allowed - {(state, state) for state in CopyState} == {
        (CopyState.COPY_STARTED, CopyState.COPY_FINISHED),
        (CopyState.COPY_STARTED, CopyState.DELETE_STARTED),
        (CopyState.COPY_FINISHED, CopyState.DELETE_STARTED),
        (CopyState.DELETE_STARTED, CopyState.DELETE_FINISHED),
    }


def test_row_survives_reopening(tmp_path: Path) -> None:
    row = replace(segment(0), released_ms=None, due_ms=None)
    catalog = Catalog.open(tmp_path / "c")
    catalog.mark_copy_started(row)
    catalog.close()
    again = Catalog.open(tmp_path / "c")
    assert again.segments(PART) == [row]
    assert again.in_state(CopyState.COPY_STARTED) == [row]
    assert again.remote_partition(PART).copied_to is None
    again.mark_copy_finished(row)
    remote = again.remote_partition(PART)
    assert (remote.start, remote.copied_to, remote.size_bytes, remote.leader_epoch) == (0, 10, 100, 1)
    assert again.dirty_heads() == [PART]
    again.close()


def test_lookups_return_only_committed_segments(catalog: Catalog) -> None:
    for base in (0, 10, 30):
        catalog.mark_copy_finished(segment(base))
    catalog.mark_copy_started(segment(40))
    assert [catalog.covering(PART, at) is not None for at in (0, 9, 10, 25, 39, 40)] == [
        True,
        True,
        True,
        False,
        True,
        False,
    ]
    after = catalog.next_after(PART, 20)
    assert after is not None
    assert after.base == 30
    assert catalog.next_after(PART, 31) is None
    assert [segment.base for segment in catalog.in_range(PART, 9, 31)] == [0, 10, 30]
    assert [segment.base for segment in catalog.in_range(PART, 10, 30)] == [10]
    catalog.mark_delete_started(replace(segment(0), state=CopyState.COPY_FINISHED))
    assert catalog.covering(PART, 0) is None


def test_lookup_prefers_the_higher_base_offset(catalog: Catalog) -> None:
    catalog.mark_copy_finished(segment(0, 30), segment(20, 40))
    found = catalog.covering(PART, 25)
    assert found is not None
    assert found.base == 20


def test_illegal_transition_leaves_the_row_unchanged(catalog: Catalog) -> None:
    row = segment(0)
    catalog.mark_copy_finished(row)
    catalog.mark_delete_started(row)
    with pytest.raises(IllegalTransition, match="from DELETE_STARTED to COPY_FINISHED"):
        catalog.mark_copy_finished(row)
    assert [row.state for row in catalog.segments(PART)] == [CopyState.DELETE_STARTED]
    catalog.mark_delete_finished(row)
    catalog.mark_delete_finished(row)
    assert catalog.segments(PART) == []
    assert catalog.remote_partition(PART).copied_to == 10  # stays when every segment is gone


def test_released_segments_count_as_deleting(catalog: Catalog) -> None:
    for base in (0, 10, 20):
        catalog.mark_copy_finished(segment(base))
    assert catalog.set_log_start(PART, 15)
    assert not catalog.set_log_start(PART, 12)
    assert catalog.release(PART, 15, now_ms=1000) == 1
    assert catalog.release(PART, 15, now_ms=2000) == 0
    remote = catalog.remote_partition(PART)
    assert (remote.start, remote.size_bytes, remote.deleting_bytes, remote.log_start) == (10, 200, 100, 15)
    assert catalog.partitions_due_for_deletion(1499, default_delay_ms=500) == []
    assert catalog.partitions_due_for_deletion(1500, default_delay_ms=500) == [PART]
    assert catalog.released_before(PART, 999) == []
    assert [row.remote.base for row in catalog.released_before(PART, 1000)] == [0]


def test_topic_is_dirty_until_written_and_tombstone_is_final(catalog: Catalog) -> None:
    alive = TopicState(topic="t", topic_id=PART.topic_id, partitions=1, config={"a": "b"}, created_ms=1)
    assert catalog.set_topic(alive)
    assert catalog.topics(dirty=True) == [alive]
    catalog.mark_topic_clean(alive)
    assert not catalog.set_topic(alive)
    deleted = replace(alive, deleted_ms=5)
    assert catalog.set_topic(deleted)
    assert catalog.set_topic(alive)  # the tombstone is still to be written
    assert catalog.topics(dirty=True) == [deleted]
    catalog.mark_topic_clean(alive)
    assert catalog.is_topic_dirty(PART.topic_id)
    catalog.mark_topic_clean(deleted)
    assert not catalog.set_topic(alive)
    assert catalog.topics() == [deleted]


def test_newer_schema_is_refused(tmp_path: Path) -> None:
    Catalog.open(tmp_path / "c").close()
    db = sqlite3.connect(tmp_path / "c")
    db.execute("PRAGMA user_version = 99")
    db.close()
    with pytest.raises(StartRefused, match="newer tierd"):
        Catalog.open(tmp_path / "c")


def test_empty_partition_is_not_queried_again_until_it_has_a_row(tmp_path: Path) -> None:
    with closing(Catalog.open(tmp_path / "c")) as catalog:
        assert catalog.segments(PART) == []
        with patch.object(catalog, "_rows", side_effect=AssertionError):
            assert (catalog.last(PART), catalog.covering(PART, 0), catalog.views(PART)) == (None, None, [])
            assert catalog.segments(PART, CopyState.COPY_STARTED) == catalog.segments_between(PART, 0) == []
        catalog.mark_copy_started(replace(segment(0), state=CopyState.COPY_STARTED))
        assert len(catalog.segments(PART, CopyState.COPY_STARTED)) == 1
        catalog.mark_copy_finished(segment(0))
        assert catalog.covering(PART, 0) == segment(0).remote
