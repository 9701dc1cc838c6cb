"""Deleted topics and added partitions never hold back or rule out the recovery of the others."""

from dataclasses import replace

import pytest

from tierd.base.ids import PartitionId, Uuid
from tierd.reader.inventory.recovery_time import RecoveredTopic, find_recorded_end_ms, find_recovery_time
from tierd.remote.format.heads import Head
from tierd.remote.format.kafka_snapshots import KafkaTopicFile, KafkaTopicSettings
from tierd.remote.format.node_reports import NodeReport, PartitionCount, RecoveryPoint


def topic(name, number, partitions=1, created_ms=0, **fields):
    topic_id = Uuid(bytes([number]) * 16)
    original = name.partition(".")[0]
    return RecoveredTopic(
        name=name, original_name=original, topic_id=topic_id, partitions=partitions, created_ms=created_ms, **fields
    )


def report(times_ms, counts=()):
    """Only the first partition of each topic has a point."""
    points = tuple(
        RecoveryPoint(topic=item.original_name, topic_id=item.topic_id, partitions=(0,), time_ms=time_ms)
        for item, time_ms in times_ms.items()
    )
    idle = {"partitions": 1, "waiting_segments": 0, "waiting_bytes": 0, "oldest_waiting_ms": None, "only_here_bytes": 0}
    return NodeReport(
        node=1, host="h", tierd="0", written_ms=0, recovery_points=points, partition_counts=counts, **idle
    )


LIVE, SHORT = topic("live", 1), topic("short", 2, created_ms=100)


@pytest.mark.parametrize("times_ms", [{SHORT: 130}, {}], ids=["with a point", "without"])
def test_topic_whose_deletion_a_node_has_seen_does_not_count(times_ms):
    head = Head(topic="short", topic_id=SHORT.topic_id, partition=0, epoch=0, incarnation=LIVE.topic_id, updated_ms=140)
    ended = replace(SHORT, ended_ms=find_recorded_end_ms(None, [replace(head, ended_at=10)]))
    found = find_recovery_time([LIVE, ended], [report({LIVE: 500, **times_ms})], None)
    assert (found.time_ms, found.without_point, found.absent_topic_ids) == (500, {}, {SHORT.topic_id})


def test_topic_that_is_merely_missing_still_counts():
    described = KafkaTopicSettings(
        topic="live", topic_id=LIVE.topic_id, partitions=1, replication_factor=1, overrides={}
    )
    found = find_recovery_time([LIVE, SHORT], [report({LIVE: 500, SHORT: 130})], KafkaTopicFile(600, (described,)))
    assert (found.time_ms, found.absent_topic_ids) == (130, set())


@pytest.mark.parametrize(("until_ms", "is_absent"), [(50, True), (120, False), (140, True)])
def test_deleted_topic_is_present_only_during_its_life(until_ms, is_absent):
    topics = [LIVE, replace(SHORT, ended_ms=140)]
    found = find_recovery_time(topics, [report({LIVE: 500, SHORT: 130})], None, until_ms=until_ms)
    assert (SHORT.topic_id in found.absent_topic_ids) == is_absent


@pytest.mark.parametrize(("until_ms", "present"), [(120, "t.old"), (180, "t.old"), (250, "t")])
def test_one_history_of_a_name_is_present(until_ms, present):
    topics = [topic("t.old", 2), topic("t", 3, created_ms=200)]
    found = find_recovery_time(topics, [report({topics[0]: 130, topics[1]: 500})], None, until_ms=until_ms)
    assert [item.name for item in topics if item.topic_id not in found.absent_topic_ids] == [present]


@pytest.mark.parametrize("has_records", [False, True])
def test_new_topic_whose_head_precedes_its_topic_file_is_not_archived_yet(has_records):
    new = topic("new", 3, has_records=has_records)
    found = find_recovery_time([LIVE, new], [report({LIVE: 500})], None)
    assert (bool(found.without_point), found.unarchived_topics) == (has_records, () if has_records else ("new",))


def test_added_partition_has_the_last_time_without_it():
    grown = replace(LIVE, partitions=2)
    counts = tuple(PartitionCount(topic_id=LIVE.topic_id, partitions=n, time_ms=ms) for n, ms in [(1, 300), (2, 900)])
    assert find_recovery_time([grown], [report({grown: 200}, counts)], None).time_ms == 200
    found = find_recovery_time([grown], [report({grown: 800}, counts)], None)
    assert (found.time_ms, found.without_point) == (300, {})


def test_partition_that_nothing_dates_rules_out_a_recovery():
    grown = replace(LIVE, partitions=2)
    counts = (PartitionCount(topic_id=LIVE.topic_id, partitions=2, time_ms=900),)
    found = find_recovery_time([grown], [report({grown: 800}, counts)], None)
    assert list(found.without_point) == [PartitionId(LIVE.topic_id, 1)]
