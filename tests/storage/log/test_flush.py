"""Flushing: recovery points, failed flushes and a full disk."""

import errno
from dataclasses import replace
from pathlib import Path

import pytest

from kit.builders.logs import SMALL, T0, TP, DataDirectory, OpenLog, batch, fill, log_bytes
from kit.fakes.failing_disk import FailingDisk
from kit.fakes.power_cut_disk import PowerCutDisk
from kit.harnesses.compaction import flush
from tierd.base.errors import DiskFull
from tierd.storage.errors import FlushDeferred, StorageFailed
from tierd.storage.log.flush import FlushJob, run_together


def test_flushing_moves_the_recovery_point(opened: OpenLog) -> None:
    log = opened.log
    assert log.durability.unflushed() is None
    fill(log, 60)
    flush(log)
    assert log.recovery_point == log.view().active_base
    assert log.durability.unflushed() is None
    log.settings = replace(SMALL, flush_messages=1, internal_segment_bytes=1 << 20)
    log.append(batch(), now_ms=T0)
    assert log.durability.flush_due(0)
    job = log.durability.unflushed(active=True)
    assert job is not None
    job.run()
    log.durability.flushed(job)
    assert log.recovery_point == log.log_end
    assert not log.durability.flush_due(0)
    log.roll()
    job = log.durability.unflushed()  # its indexes are not durable yet
    assert job is not None
    assert job.upto == log.log_end


@pytest.mark.parametrize("is_clean", [True, False])
def test_flushed_records_are_stable_after_a_restart(tmp_path, is_clean):
    data_dir = DataDirectory(tmp_path, settings=replace(SMALL, tierd_acks_durability="disk"))
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    fill(log, 3)
    flush_active(log)
    directory.checkpoint_job()()
    log = OpenLog(data_dir, directory, log).reopen(clean=is_clean)
    assert log.last_stable == log.high_watermark == log.log_end > 0


def test_shutdown_syncs_the_indexes_and_the_snapshot_of_a_flushed_log(opened):
    fill(opened.log, 3)
    flush_active(opened.log)
    job = opened.log.durability.prepare_close()
    assert job is not None
    assert {path.suffix for path in job._files} == {".log", ".index", ".timeindex", ".snapshot"}


def test_shutdown_syncs_nothing_of_a_log_that_is_unchanged_since_the_last_one(opened):
    fill(opened.log, 3)
    assert opened.reopen().durability.prepare_close() is None


def flush_active(log):
    job = log.durability.unflushed(active=True)
    job.run()
    log.durability.flushed(job)


def test_flush_is_due_after_flush_ms(opened: OpenLog) -> None:
    opened.log.settings = replace(SMALL, flush_ms=1000)
    fill(opened.log, 1)
    assert not opened.log.durability.flush_due(999)
    assert opened.log.durability.flush_due(1000)


def test_failed_flush_rejects_further_appends(opened: OpenLog) -> None:
    fill(opened.log, 60)
    job = opened.log.durability.unflushed()
    assert job is not None
    opened.log.directory.rename(opened.data_dir.root / "gone")
    opened.log.directory.write_bytes(b"no folder")
    with pytest.raises(StorageFailed):
        job.run()
    opened.log.durability.flushed(job)
    opened.log.directory.unlink()
    (opened.data_dir.root / "gone").rename(opened.log.directory)
    with pytest.raises(StorageFailed):
        fill(opened.log, 1)
    assert opened.log.durability.unflushed() is None
    opened.log.failed = None


@pytest.mark.parametrize("code", [errno.EMFILE, errno.ENFILE])
def test_flush_is_deferred_at_the_open_file_limit(tmp_path: Path, code: int) -> None:
    disk = FailingDisk()
    data_dir = DataDirectory(tmp_path, disk=disk)
    log = data_dir.new_log(data_dir.open())
    fill(log, 60)
    job = log.durability.unflushed(active=True)
    assert job is not None
    disk.fail(code, "fsync_file", below=tmp_path)
    with pytest.raises(FlushDeferred):
        job.run()
    log.durability.flushed(job)
    assert log.failed is None
    assert log.recovery_point == 0
    disk.clear_faults()
    fill(log, 1)
    job = log.durability.unflushed(active=True)
    assert job is not None
    job.run()
    log.durability.flushed(job)
    assert log.recovery_point == log.log_end


def test_flush_of_a_deleted_partition_succeeds(opened: OpenLog) -> None:
    fill(opened.log, 60)
    job = opened.log.durability.unflushed()
    assert job is not None
    opened.directory.remove(TP)
    job.run()
    assert not job.failed


def test_full_disk_leaves_no_partial_batch_and_appends_resume(tmp_path: Path) -> None:
    disk = PowerCutDisk(tmp_path)
    data_dir = DataDirectory(tmp_path, disk=disk)
    log = data_dir.new_log(data_dir.open())
    fill(log, 5)
    before = log_bytes(log)
    for free_bytes in (0, 10, 200, 300):
        disk.capacity_bytes = free_bytes
        with pytest.raises(DiskFull):
            fill(log, 40)
        assert log_bytes(log)[: len(before)] == before
        assert len(log_bytes(log)) == log.size_bytes
    disk.capacity_bytes = None
    fill(log, 40)
    assert log.failed is None
    assert log_bytes(log)[: len(before)] == before


def test_append_does_not_use_the_disk_reserve(opened: OpenLog, tmp_path: Path) -> None:
    data_dir = DataDirectory(tmp_path / "other", reserve_bytes=1 << 60)
    log = data_dir.new_log(data_dir.open())
    with pytest.raises(DiskFull, match="reserve"):
        fill(log, 1)


def test_jobs_that_run_together_fail_separately_and_a_write_error_outweighs_the_open_file_limit(tmp_path):
    disk = FailingDisk()
    jobs = []
    for name in ("intact", "limited", "failed"):
        files = [tmp_path / name / file for file in ("first", "second", "missing")]
        files[0].parent.mkdir()
        for path in files[:2]:
            path.touch()
        jobs.append(FlushJob(1, 0, tmp_path / name, disk, tuple(files), names=True, parent=None))
    for name in ("limited", "failed"):
        disk.fail(errno.EMFILE, "fsync_file", below=tmp_path / name / "first")
    disk.fail(errno.EIO, "fsync_file", below=tmp_path / "failed" / "second")
    assert {at: type(error) for at, error in run_together(jobs).items()} == {1: FlushDeferred, 2: StorageFailed}
    assert [(job.put_off, job.failed) for job in jobs] == [(False, False), (True, False), (False, True)]
