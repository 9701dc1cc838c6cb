"""What is seen of a broker's log directories while its files and directories come, change and go."""

import os
from pathlib import Path

import pytest

from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.storage.format.metadata_files import encode_partition_metadata
from tierd.tiering.watch.log_dir_scanner import Replicas, ScanResult, scan_log_dirs

ONE, OTHER = Uuid(b"1" * 16), Uuid(b"2" * 16)


class Broker:
    """A log directory, changed as Kafka changes it; each look is long after the last change."""

    def __init__(self, root: Path) -> None:
        self.dirs = [root / "a", root / "b"]
        for path in self.dirs:
            path.mkdir()
            (path / "meta.properties").touch()
        self.last = ScanResult()
        self.later_ms = 10_000

    def partition(self, name: str, *bases: int, id: Uuid | None = ONE, log_dir: int = 0) -> Path:
        path = self.dirs[log_dir] / name
        path.mkdir()
        if id is not None:
            (path / "partition.metadata").write_bytes(encode_partition_metadata(id))
        self.segments(path, *bases)
        return path

    def segments(self, path: Path, *bases: int, mark: str = "") -> None:
        for base in bases:
            for suffix in (".log", ".index", ".timeindex"):
                (path / f"{base:020d}{suffix}{mark}").touch()

    def delete(self, path: Path, *bases: int) -> None:
        """As its retention does."""
        for base in bases:
            for suffix in (".log", ".index", ".timeindex"):
                file = path / f"{base:020d}{suffix}"
                file.rename(f"{file}.deleted")

    def look(self) -> Replicas:
        now_ms = os.stat(self.dirs[0]).st_mtime_ns // 1_000_000 + self.later_ms
        wanted = lambda topic: not topic.startswith("__")  # noqa: E731
        self.last = scan_log_dirs(self.last, self.dirs, wanted=wanted, now_ms=now_ms)
        return self.last.replicas


@pytest.fixture
def broker(tmp_path: Path) -> Broker:
    return Broker(tmp_path)


def bases(replicas: Replicas) -> dict[str, tuple[int, ...]]:
    return {str(one.name): one.bases for one in replicas.by_id.values()}


def test_only_partitions_that_are_served_are_seen(broker: Broker) -> None:
    broker.partition("orders-0", 0, 100)
    broker.partition("my-topic.x-11", 7, log_dir=1)
    broker.partition("orders-1.0123456789abcdef0123456789abcdef-delete", 0)
    broker.partition("orders-2.0123456789abcdef0123456789abcdef-future", 0)
    broker.partition("orders-3.0123456789abcdef0123456789abcdef-stray", 0)
    broker.partition("__consumer_offsets-3", 0)
    broker.partition("__cluster_metadata-0", 0)
    broker.partition("remote-log-index-cache")
    broker.partition("empty-0", id=OTHER)
    broker.partition("nameless-0", 0, id=None)
    (broker.dirs[0] / "file-0").touch()
    found = broker.look()
    assert bases(found) == {"orders-0": (0, 100), "my-topic.x-11": (7,)}
    replica = found.by_id[PartitionId(ONE, 11)]
    assert (replica.name, replica.directory) == (TopicPartition("my-topic.x", 11), broker.dirs[1] / "my-topic.x-11")
    assert len(found.changed) == 2
    assert not found.gone
    assert not found.failed


def test_only_what_has_changed_is_listed_again(broker: Broker) -> None:
    orders, clicks = broker.partition("orders-0", 0), broker.partition("clicks-0", 0, id=OTHER)
    broker.look()
    first = broker.last.seen[broker.dirs[0]]
    assert broker.look().changed == ()
    broker.segments(orders, 50)
    assert [one.bases for one in broker.look().changed] == [(0, 50)]
    second = broker.last.seen[broker.dirs[0]]
    assert [path for path in first if second[path] is not first[path]] == [str(orders)]
    (clicks / "leader-epoch-checkpoint").touch()
    assert broker.look().changed == ()


def test_a_change_right_after_a_look_is_not_missed(broker: Broker) -> None:
    """Its mtime may be the one that was seen."""
    path = broker.partition("orders-0", 0)
    broker.later_ms = 1000
    broker.look()
    before = os.stat(path).st_mtime_ns
    broker.segments(path, 50)
    os.utime(path, ns=(before, before))
    assert bases(broker.look()) == {"orders-0": (0, 50)}


def test_what_retention_renames_is_still_there_for_a_minute(broker: Broker) -> None:
    path = broker.partition("orders-0", 0, 100, 200, 300)
    broker.delete(path, 0, 100)
    broker.segments(path, 200, 250, mark=".deleted")  # compaction leaves such ones
    (replica,) = broker.look().by_id.values()
    assert (replica.bases, replica.expired) == ((200, 300), (0, 100))


def test_a_topic_deleted_and_made_again(broker: Broker) -> None:
    path = broker.partition("orders-0", 0, 100)
    (old,) = broker.look().by_id.values()
    path.rename(f"{path}.0123456789abcdef0123456789abcdef-delete")
    broker.partition("orders-0", 0, id=OTHER)
    found = broker.look()
    assert found.gone == (old,)
    assert [one.id.topic_id for one in found.changed] == [OTHER]


def test_moved_to_another_log_directory(broker: Broker) -> None:
    path = broker.partition("orders-0", 0, 100)
    broker.look()
    path.rename(f"{path}.0123456789abcdef0123456789abcdef-delete")
    broker.partition("orders-0", 0, 100, log_dir=1)
    found = broker.look()
    assert found.gone == ()
    assert [one.directory.parent for one in found.changed] == [broker.dirs[1]]


def test_a_log_directory_that_is_away_has_lost_nothing(broker: Broker) -> None:
    broker.partition("orders-0", 0)
    broker.partition("clicks-0", 0, id=OTHER, log_dir=1)
    before = broker.look()
    there = broker.dirs[1]
    away = there.rename(there.with_name("away"))
    for left in (lambda: None, there.mkdir):  # a mount point stays as an empty directory
        left()
        found = broker.look()
        assert "not mounted" in found.failed[there]
        assert found.by_id == before.by_id
        assert (found.changed, found.gone) == ((), ())
    there.rmdir()
    away.rename(there)
    found = broker.look()
    assert (found.failed, found.changed, found.gone) == ({}, (), ())


def test_a_partition_that_cannot_be_read_stays_as_it_was(broker: Broker) -> None:
    path = broker.partition("orders-0", 0)
    before = broker.look()
    (path / "partition.metadata").write_bytes(b"version: 7")
    broker.segments(path, 50)
    found = broker.look()
    assert "version: 0" in found.failed[path]
    assert found.by_id == before.by_id
    (path / "partition.metadata").write_bytes(encode_partition_metadata(ONE))
    assert bases(broker.look()) == {"orders-0": (0, 50)}
