"""The first disk error takes a data directory offline; unrelated errors do not."""

import errno
from pathlib import Path

import pytest

from kit.builders.logs import T0, TP, DataDirectory, batch
from kit.fakes.failing_disk import FailingDisk
from tierd.base.errors import DiskFull
from tierd.storage.errors import StorageFailed
from tierd.storage.fs.disk_failure import DirectoryHealth
from tierd.storage.log.log import Log


@pytest.mark.parametrize("code", [errno.EIO, errno.EROFS, errno.ENODEV, errno.EACCES, errno.EUCLEAN])
def test_first_disk_error_is_recorded_and_reported_once(tmp_path: Path, code: int) -> None:
    health = DirectoryHealth(tmp_path)
    reasons: list[str | None] = []
    health.on_failure = lambda: reasons.append(health.reason)
    assert health.note(OSError(code, "no", "x"))
    assert health.note(OSError(errno.EIO, "second"))
    assert len(reasons) == 1
    assert health.reason is not None
    assert "second" not in health.reason


@pytest.mark.parametrize("code", [errno.ENOENT, errno.EMFILE, errno.EXDEV, errno.EEXIST])
def test_unrelated_errors_are_ignored(tmp_path: Path, code: int) -> None:
    health = DirectoryHealth(tmp_path)
    assert not health.note(OSError(code, "no", "x"))
    assert not health.note(ValueError())
    assert health.reason is None


def test_missing_data_directory_is_a_failure(tmp_path: Path) -> None:
    assert DirectoryHealth(tmp_path / "gone").note(FileNotFoundError(errno.ENOENT, "no"))


def use(log: Log) -> None:
    log.append(batch(3), now_ms=T0)
    log.move_log_start(1)
    log.roll()
    job = log.durability.unflushed()
    assert job is not None
    job.run()


@pytest.mark.parametrize("step", ["pwrite", "fsync_file", "replace", "write_new", "open", "truncate", "set_mtime"])
def test_each_failing_step_takes_the_directory_offline(tmp_path: Path, step: str) -> None:
    disk = FailingDisk()
    data_dir = DataDirectory(tmp_path, disk=disk)
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    log.append(batch(3), now_ms=T0)
    disk.fail(errno.EIO, step, below=directory.path)
    with pytest.raises((OSError, StorageFailed)):
        use(log)
    assert directory.health.reason is not None
    assert "Input/output error" in directory.health.reason
    disk.clear_faults()
    directory.close(clean=True)  # a failed disk must not get the clean shutdown marker
    assert not (directory.path / ".kafka_cleanshutdown").exists()
    again = data_dir.open()
    assert again.logs[TP].log_end in (3, 6)
    again.close(clean=True)


def test_full_disk_on_write_keeps_the_directory_online(tmp_path: Path) -> None:
    disk = FailingDisk()
    data_dir = DataDirectory(tmp_path, disk=disk)
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    disk.fail(errno.ENOSPC, "pwrite", below=directory.path)
    with pytest.raises(DiskFull):
        log.append(batch(3), now_ms=T0)
    assert directory.health.reason is None
    disk.clear_faults()
    assert log.append(batch(3), now_ms=T0).first_offset == 0
    directory.close(clean=True)


def test_full_disk_on_fsync_takes_the_directory_offline(tmp_path: Path) -> None:
    """A failed fsync loses the dirty pages, whatever the error code."""
    disk = FailingDisk()
    data_dir = DataDirectory(tmp_path, disk=disk)
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    log.append(batch(3), now_ms=T0)
    disk.fail(errno.ENOSPC, "fsync_file", below=directory.path)
    job = log.durability.unflushed(active=True)
    assert job is not None
    with pytest.raises(StorageFailed):
        job.run()
    assert directory.health.reason is not None
    directory.close(clean=True)


def test_state_directory_error_keeps_the_data_directory_online(tmp_path: Path) -> None:
    disk = FailingDisk()
    data_dir = DataDirectory(tmp_path, disk=disk)
    directory = data_dir.open()
    disk.fail(errno.EIO, "open", below=data_dir.set_aside)
    path = directory.path / "x"
    path.write_bytes(b"x")
    with pytest.raises(OSError, match="Input/output"):
        directory.set_aside.cut(TP, path, 0, 1)
    assert directory.health.reason is None
    directory.close(clean=True)
