"""Scans of a broker's log directories while files and directories are created, renamed and deleted."""

import os
from pathlib import Path

import pytest

from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.storage.format.metadata_files import encode_partition_metadata
from tierd.watch.log_dir_scanner import Replicas, ScanResult, scan_log_dirs

ONE, OTHER = Uuid(b"1" * 16), Uuid(b"2" * 16)


class Broker:
    """Log directories that are modified as Kafka would. By default, each scan is long after the last change."""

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
        """Rename the files as Kafka's retention does."""
        for base in bases:
            for suffix in (".log", ".index", ".timeindex"):
                file = path / f"{base:020d}{suffix}"
                file.rename(f"{file}.deleted")

    def scan(self) -> Replicas:
        now_ms = os.stat(self.dirs[0]).st_mtime_ns // 1_000_000 + self.later_ms
        wanted = lambda topic: not topic.startswith("__")  # noqa: E731
        self.last = scan_log_dirs(self.last, self.dirs, wanted=wanted, now_ms=now_ms)
        return self.last.replicas


@pytest.fixture
def broker(tmp_path: Path) -> Broker:
    return Broker(tmp_path)


def bases(replicas: Replicas) -> dict[str, tuple[int, ...]]:
    return {str(item.name): item.bases for item in replicas.by_id.values()}


def test_only_active_partitions_with_segments_are_found(broker: Broker) -> None:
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
    found = broker.scan()
    assert bases(found) == {"orders-0": (0, 100), "my-topic.x-11": (7,)}
    replica = found.by_id[PartitionId(ONE, 11)]
    assert (replica.name, replica.directory) == (TopicPartition("my-topic.x", 11), broker.dirs[1] / "my-topic.x-11")
    assert len(found.changed) == 2
    assert not found.gone
    assert not found.failed


def test_only_changed_directories_are_listed_again(broker: Broker) -> None:
    orders, clicks = broker.partition("orders-0", 0), broker.partition("clicks-0", 0, id=OTHER)
    broker.scan()
    first = broker.last.seen[broker.dirs[0]]
    assert broker.scan().changed == ()
    broker.segments(orders, 50)
    assert [item.bases for item in broker.scan().changed] == [(0, 50)]
    second = broker.last.seen[broker.dirs[0]]
    assert [path for path in first if second[path] is not first[path]] == [str(orders)]
    (clicks / "leader-epoch-checkpoint").touch()
    assert broker.scan().changed == ()


def test_change_directly_after_a_scan_is_detected(broker: Broker) -> None:
    """The directory may have the same mtime as at the scan."""
    path = broker.partition("orders-0", 0)
    broker.later_ms = 1000
    broker.scan()
    before = os.stat(path).st_mtime_ns
    broker.segments(path, 50)
    os.utime(path, ns=(before, before))
    assert bases(broker.scan()) == {"orders-0": (0, 50)}


def test_segments_renamed_by_retention_are_reported_as_expired(broker: Broker) -> None:
    path = broker.partition("orders-0", 0, 100, 200, 300)
    broker.delete(path, 0, 100)
    broker.segments(path, 200, 250, mark=".deleted")  # left by compaction
    (replica,) = broker.scan().by_id.values()
    assert (replica.bases, replica.expired) == ((200, 300), (0, 100))


def test_recreated_topic_is_a_removal_and_an_addition(broker: Broker) -> None:
    path = broker.partition("orders-0", 0, 100)
    (old,) = broker.scan().by_id.values()
    path.rename(f"{path}.0123456789abcdef0123456789abcdef-delete")
    broker.partition("orders-0", 0, id=OTHER)
    found = broker.scan()
    assert found.gone == (old,)
    assert [item.id.topic_id for item in found.changed] == [OTHER]


def test_move_to_another_log_directory_is_a_change(broker: Broker) -> None:
    path = broker.partition("orders-0", 0, 100)
    broker.scan()
    path.rename(f"{path}.0123456789abcdef0123456789abcdef-delete")
    broker.partition("orders-0", 0, 100, log_dir=1)
    found = broker.scan()
    assert found.gone == ()
    assert [item.directory.parent for item in found.changed] == [broker.dirs[1]]


def test_unavailable_log_directory_keeps_its_replicas(broker: Broker) -> None:
    broker.partition("orders-0", 0)
    broker.partition("clicks-0", 0, id=OTHER, log_dir=1)
    before = broker.scan()
    log_dir = broker.dirs[1]
    moved = log_dir.rename(log_dir.with_name("away"))
    for left in (lambda: None, log_dir.mkdir):  # a mount point stays as an empty directory
        left()
        found = broker.scan()
        assert "not mounted" in found.failed[log_dir]
        assert found.by_id == before.by_id
        assert (found.changed, found.gone) == ((), ())
    log_dir.rmdir()
    moved.rename(log_dir)
    found = broker.scan()
    assert (found.failed, found.changed, found.gone) == ({}, (), ())


def test_unreadable_partition_keeps_its_last_state(broker: Broker) -> None:
    path = broker.partition("orders-0", 0)
    before = broker.scan()
    (path / "partition.metadata").write_bytes(b"version: 7")
    broker.segments(path, 50)
    found = broker.scan()
    assert "version: 0" in found.failed[path]
    assert found.by_id == before.by_id
    (path / "partition.metadata").write_bytes(encode_partition_metadata(ONE))
    assert bases(broker.scan()) == {"orders-0": (0, 50)}
