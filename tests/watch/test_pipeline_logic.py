"""Watch mode logic without I/O: leadership, upload views, polling, broker updates and backlog estimates."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.storage.view import SegmentView
from tierd.watch.broker_state import BrokerState
from tierd.watch.cluster.cluster_poller import EndOffsetCache
from tierd.watch.leader.due_uploads import segment_spanning, uploadable_prefix
from tierd.watch.model.replicas import ClusterTopic, EndOffsets, PinnedSegments, Placement, Replica
from tierd.watch.partition_updates import PartitionUpdates, describe_replica
from tierd.watch.reports.unacquired_status import PartitionBacklog, UploadRate, describe_backlog

PART = PartitionId(Uuid(b"t" * 16), 0)
HERE = Path("/kafka/orders-0")
REPLICA = Replica(name=TopicPartition("orders", 0), id=PART, directory=HERE, bases=(30, 40))
ENDS = EndOffsets(high_watermark=45, last_stable=44, leader_epoch=3)


def pinned_segments(*ranges: tuple[int, int]) -> PinnedSegments:
    closed = (
        SegmentView(base=base, next_base=stop, size_bytes=1, largest_timestamp_ms=None, append_ms=0)
        for base, stop in ranges
    )
    return PinnedSegments(Path("/pins/orders-0"), tuple(closed))


@pytest.mark.parametrize(("copied_to", "base"), [(0, None), (10, None), (11, 10), (19, 10), (20, None), (99, None)])
def test_segment_spanning_the_remote_end_is_found(copied_to: int, base: int | None) -> None:
    found = segment_spanning(pinned_segments((0, 10), (10, 20)).closed, copied_to)
    assert (None if found is None else found.base) == base


def topics(leader: int | None, topic_id: Uuid = PART.topic_id) -> dict[str, ClusterTopic]:
    topic = ClusterTopic(id=topic_id, compacted=False, partitions={0: Placement(leader, frozenset())})
    return {"orders": topic}


def test_compacted_topic_is_archived() -> None:
    assert BrokerState(2, topics={"orders": replace(topics(2)["orders"], compacted=True)}).leads(REPLICA)


def test_leadership_requires_the_same_topic_id() -> None:
    def broker(topics: dict[str, ClusterTopic]) -> BrokerState:
        return BrokerState(2, topics=topics)

    assert broker(topics(2)).leads(REPLICA)
    assert not broker(topics(1)).leads(REPLICA)
    assert not broker(topics(None)).leads(REPLICA)
    assert not broker(topics(2, Uuid(b"n" * 16))).leads(REPLICA)
    assert not broker({}).leads(REPLICA)
    assert not broker(topics(1)).is_current(REPLICA)  # it is not in sync
    assert broker(topics(None)).is_current(REPLICA)


def test_upload_view_excludes_overlapping_and_unconfirmable_segments() -> None:
    pinned = pinned_segments((0, 10), (10, 20), (15, 30), (30, 40))
    assert uploadable_prefix(pinned, 0).spans == [(0, 10), (10, 20)]
    assert uploadable_prefix(pinned, 5).spans == [(0, 10), (10, 20)]
    assert uploadable_prefix(pinned, 30).spans[-1] == (30, 40)
    dropped = replace(pinned_segments((0, 10), (10, 20), (30, 40)), unconfirmed=frozenset({10, 30}), contiguous_from=30)
    assert uploadable_prefix(dropped, 0).spans == [(0, 10), (30, 40)]


def test_end_offsets_are_polled_until_the_whole_log_is_stable() -> None:
    cache = EndOffsetCache()
    first, second = (0, 100, 1), (0, 200, 2)
    assert (cache.due({PART: first}), cache.find_quiet({PART: first})) == ({PART}, set())
    cache.record_response({PART: first}, {PART: ENDS}, {})
    assert (cache.due({PART: first}), cache.find_quiet({PART: first})) == ({PART}, {PART})
    cache.record_response({PART: first}, {PART: ENDS}, {PART: ENDS.last_stable + 1})  # a follower is slow
    assert cache.due({PART: first}) == {PART}
    cache.record_response({PART: first}, {PART: ENDS}, {PART: ENDS.last_stable})
    assert cache.due({PART: first}) == set()
    assert cache.due({PART: second}) == {PART}
    cache.record_response({PART: second}, {}, {})  # its leader did not respond
    assert cache.due({PART: second}) == {PART}
    cache.forget(PART)
    assert (cache.by_partition, cache.due({PART: first})) == ({}, {PART})


@pytest.mark.parametrize(
    ("pinned", "start"), [((), 30), (((0, 20), (20, 30)), 0), (((0, 10), (20, 30)), 20), (((0, 20),), 30)]
)
def test_pinned_segments_are_served_back_to_the_first_gap(pinned: tuple[tuple[int, int], ...], start: int) -> None:
    assert describe_replica(REPLICA, pinned_segments(*pinned), ENDS, 1).start == start


@pytest.mark.parametrize(("log_start", "last_stable"), [(43, 44), (44, 0)])
def test_last_stable_offset_at_kafkas_log_start_is_not_served(log_start, last_stable):
    """Kafka reports that offset even if its retention has passed an open transaction, which tierd still serves."""
    assert describe_replica(REPLICA, None, replace(ENDS, log_start=log_start), 1).last_stable == last_stable


def test_broker_process_receives_only_changes() -> None:
    partition = describe_replica(REPLICA, None, ENDS, 1)

    async def run() -> None:
        updates = PartitionUpdates()
        updates.update(PART, partition)
        assert await updates.next_changes() == ((partition,), (), True)
        updates.update(PART, partition)
        later = EndOffsets(high_watermark=50, last_stable=50, leader_epoch=3)
        updates.update_ends({PART: later})
        # the broker process already has these end offsets
        updates.update(PART, describe_replica(REPLICA, None, later, 1))
        waiting = asyncio.ensure_future(updates.next_changes())
        await asyncio.sleep(0)
        assert not waiting.done()
        updates.update(PART, None)
        assert await waiting == ((), (PART,), True)

    asyncio.run(run())


def test_backlog_time_is_estimated_per_topic() -> None:
    rate = UploadRate()
    assert rate.bytes_s == 0
    for second in range(0, 900, 10):
        rate.record(second * 1000, 0 if second < 600 else (second - 600) * 2_000)
    assert rate.bytes_s == pytest.approx(2_000, rel=0.1)
    waiting = [
        PartitionBacklog("orders", 0, [600_000] * 3),
        PartitionBacklog("orders", 600_000, []),
        PartitionBacklog("clicks", 0, [600_000]),
    ]
    assert list(describe_backlog(waiting, 2_000)) == [
        "clicks: 0 % archived, 1 segment (600000 bytes) pending; about 10 min remaining",
        "orders: 25 % archived, 3 segments (1800000 bytes) pending; about 20 min remaining",
    ]
    assert list(describe_backlog(waiting, 100_000)) == []
    assert list(describe_backlog(waiting[1:], 2_000, is_failing=True)) == [
        "clicks: 0 % archived, 1 segment (600000 bytes) pending; no estimate while uploads fail"
    ]
    assert list(describe_backlog(waiting[1:], 0)) == [
        "clicks: 0 % archived, 1 segment (600000 bytes) pending; no recent uploads"
    ]
