"""Watch mode: a topic in the bucket and a local Kafka replica are served as one log."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from kit.builders.followed_log import FollowedLogPair
from kit.builders.logs import TOPIC_ID, TP, DataDirectory, OpenLog, fill, slice_bytes
from tierd.base.ids import PartitionId, Uuid
from tierd.broker.monitoring.problems import list_problems
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.registry import Registry
from tierd.broker.topics.read_only_modes import WatchedTopics
from tierd.config.topic_precedence import TopicDefaults
from tierd.remote.format.views import ArchivedPartition, ArchivedTopic, GapHolder, HoldState, RemotePartition
from tierd.storage.view import FollowedPartition

OTHER = Uuid(bytes(range(1, 17)))


def archived(end: int, *, name: str = "t", topic_id: Uuid = TOPIC_ID, partitions: int = 1) -> ArchivedTopic:
    def part(number: int) -> ArchivedPartition:
        remote = RemotePartition(
            id=PartitionId(topic_id, number), start=0, copied_to=end, log_start=None, size_bytes=end, leader_epoch=0
        )
        return ArchivedPartition(remote=remote, log_start=0, readable_to=end, log_end=end, epochs=())

    parts = tuple(part(number) for number in range(partitions))
    return ArchivedTopic(name=name, topic_id=topic_id, created_ms=1, config={}, partitions=parts)


class Served:
    """A log that stands in for Kafka's, and the topics as clients see them."""

    def __init__(self, written: OpenLog, root: Path) -> None:
        reader = DataDirectory(root / "reader")
        self.directory = reader.open()
        self.registry = Registry.open(root / "registry.sqlite")
        self.partitions = PartitionManager(self.registry, [self.directory], TopicDefaults(tiering=True), reader.clock)
        self.watched = WatchedTopics(self.partitions, self.directory)
        self.kafka_files = FollowedLogPair(written.log, self.directory)
        self.writer = written.log

    def follow(self, **fields: object) -> FollowedPartition:
        replica = replace(self.kafka_files.partition(), **fields)  # type: ignore[arg-type]
        self.watched.follow([replica], ())
        return replica

    def ends(self, topic: str = "t", number: int = 0) -> tuple[int, int, int]:
        partition = self.partitions.get(topic, number)
        assert partition is not None
        return partition.log.log_start, partition.log.local_start, partition.log.log_end


@pytest.fixture
def served(tmp_path: Path) -> Iterator[Served]:
    data_dir = DataDirectory(tmp_path / "writer")
    directory = data_dir.open()
    served = Served(OpenLog(data_dir, directory, data_dir.new_log(directory)), tmp_path)
    yield served
    served.registry.close()
    served.directory.close(clean=False)
    directory.close(clean=False)


def test_local_replica_and_bucket_are_joined(served: Served) -> None:
    fill(served.writer, 20)
    served.watched.update_topics([archived(30)], ())
    assert served.ends() == (0, 30, 30)
    served.follow()
    assert served.ends() == (0, 0, 40)
    fill(served.writer, 5)
    served.follow()
    assert served.ends() == (0, 0, 50)
    served.watched.follow((), [PartitionId(TOPIC_ID, 0)])
    assert served.ends() == (0, 50, 50)
    served.watched.update_topics([archived(60)], ())
    assert served.ends() == (0, 60, 60)


def test_log_starts_at_the_replica_once_the_bucket_is_known_to_have_nothing(served: Served) -> None:
    fill(served.writer, 20)
    served.follow(start=10)
    assert served.ends() == (0, 10, 40)  # the bucket may have the earlier offsets
    served.watched.mark_bucket_known()
    assert served.ends() == (10, 10, 40)
    served.follow(start=20)
    assert served.ends() == (10, 20, 40)
    served.watched.update_topics([archived(30)], ())  # the leader had more than this follower
    assert served.ends() == (0, 20, 40)


def test_missing_range_that_another_node_holds_is_not_reported_as_lost(served: Served) -> None:
    topic = archived(30)
    holder = GapHolder(node=2, host="b2", start=5, stop=9, state=HoldState.STABLE, reported_ms=1, stale=False)
    remote = replace(topic.partitions[0].remote, lost=((5, 9), (20, 25)), holders=(holder,))
    served.watched.update_topics([replace(topic, partitions=(replace(topic.partitions[0], remote=remote),))], ())
    held, lost = (problem.detail for problem in list_problems(served.partitions))
    assert held.startswith("offsets 5 to 8 are not in the bucket yet: node 2 (b2) holds offsets 5 to 8")
    assert "node" not in lost


def test_transaction_without_a_remote_end_marker_is_open(served: Served) -> None:
    topic = archived(30)
    served.watched.update_topics([replace(topic, partitions=(replace(topic.partitions[0], open_from=24),))], ())
    partition = served.partitions.get("t", 0)
    assert partition is not None
    assert (partition.log.last_stable, partition.log.high_watermark) == (24, 30)
    fill(served.writer, 16)
    served.follow()
    assert partition.log.last_stable == 32


def test_topic_not_yet_in_the_bucket_is_served(served: Served) -> None:
    fill(served.writer, 5)
    served.follow(topic_partitions=3)
    assert served.ends() == (0, 0, 10)
    assert served.ends(number=2) == (0, 0, 0)
    partition = served.partitions.get("t", 0)
    served.watched.update_topics([archived(6)], ())
    assert served.partitions.get("t", 0) is partition, "the partition must not be reopened"
    assert served.ends() == (0, 0, 10)
    served.watched.follow((), [PartitionId(TOPIC_ID, 0)])
    served.watched.update_topics((), [TOPIC_ID])
    assert served.partitions.get("t", 0) is None


def test_recreated_topic_takes_the_name_and_the_old_one_gets_a_suffix(served: Served) -> None:
    served.watched.update_topics([archived(30, topic_id=OTHER)], ())
    assert served.ends() == (0, 30, 30)
    fill(served.writer, 5)
    served.follow()
    assert served.ends() == (0, 0, 10)
    assert served.ends(f"t.{OTHER}") == (0, 30, 30)
    served.watched.follow((), [PartitionId(TOPIC_ID, 0)])
    assert served.ends() == (0, 30, 30)


def test_waiters_are_woken_when_the_log_end_moves(served: Served) -> None:
    fill(served.writer, 5)
    served.follow()
    partition = served.partitions.get("t", 0)
    assert partition is not None
    woken: list[int] = []
    partition.add_waiter(lambda: woken.append(partition.log.log_end))
    fill(served.writer, 1)
    served.follow()
    assert woken == [12]
    assert slice_bytes(partition.log, 10) == slice_bytes(served.writer, 10)


def test_new_partitions_and_settings_apply_without_reopening(served: Served) -> None:
    served.watched.update_topics([archived(30)], ())
    partition = served.partitions.get("t", 0)
    more = archived(30, partitions=2)
    served.watched.update_topics([replace(more, config={"retention.ms": "5000"})], ())
    assert served.partitions.get("t", 0) is partition
    assert served.partitions.get("t", 1) is not None
    topic = served.partitions.topic("t")
    assert topic is not None
    assert topic.settings.retention_ms == 5000
    assert TP.topic == "t"
