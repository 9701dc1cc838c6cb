"""Deleting several partition directories with one fsync, also on a failing disk."""

import errno
from pathlib import Path

import pytest

from kit.fakes.clock import FakeClock
from kit.fakes.failing_disk import FailingDisk
from tierd.base.ids import TopicPartition
from tierd.storage.logdir.log_directory import PartitionDeleter, PendingDeletion

PARTS = [TopicPartition("t", number) for number in range(3)]


@pytest.fixture
def disk() -> FailingDisk:
    return FailingDisk()


@pytest.fixture
def deleter(tmp_path: Path, disk: FailingDisk) -> PartitionDeleter:
    for part in PARTS:
        (tmp_path / str(part)).mkdir()
        (tmp_path / str(part) / "file").touch()
    return PartitionDeleter(tmp_path, disk, FakeClock())


def deletions(delay_ms: int = 0) -> list[PendingDeletion]:
    return [PendingDeletion(part, str(part), delay_ms) for part in PARTS]


def test_directories_are_purged_after_their_delay(tmp_path: Path, deleter: PartitionDeleter) -> None:
    assert deleter.doom_all(deletions(delay_ms=10)) == {}
    assert len(list(tmp_path.glob("t-?.*-delete"))) == len(list(tmp_path.iterdir())) == 3
    assert deleter.purge() == 0
    deleter._clock.advance(10)  # type: ignore[attr-defined]
    assert deleter.purge() == 3
    assert list(tmp_path.iterdir()) == []


def test_purge_removes_subdirectories_but_does_not_follow_links(tmp_path: Path, deleter: PartitionDeleter) -> None:
    (tmp_path / "t-0" / "backup" / "older").mkdir(parents=True)
    (tmp_path / "t-0" / "backup" / "file").touch()
    (tmp_path / "kept").mkdir()
    (tmp_path / "kept" / "file").touch()
    (tmp_path / "t-1" / "link").symlink_to(tmp_path / "kept")
    assert deleter.doom_all(deletions()) == {}
    assert deleter.purge() == 5
    assert [path.name for path in tmp_path.iterdir()] == ["kept"]
    assert (tmp_path / "kept" / "file").exists()


def test_failed_rename_does_not_block_the_others(tmp_path: Path, disk: FailingDisk, deleter: PartitionDeleter) -> None:
    disk.fail(errno.EIO, "replace", below=tmp_path / "t-1")
    failed = deleter.doom_all(deletions())
    assert list(failed) == [PARTS[1]]
    assert (tmp_path / "t-1").is_dir()
    assert len(list(tmp_path.glob("*-delete"))) == 2


def test_failed_fsync_reports_all_partitions_as_failed(
    tmp_path: Path, disk: FailingDisk, deleter: PartitionDeleter
) -> None:
    disk.fail(errno.EIO, "fsync_dir", below=tmp_path)
    assert sorted(deleter.doom_all(deletions())) == PARTS
