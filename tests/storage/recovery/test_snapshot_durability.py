"""Producer snapshots below the flushed offset survive a power cut, although no later flush covers them."""

from pathlib import Path

import pytest

from kit.builders.logs import T0, DataDirectory, OpenLog, batch, fill
from kit.fakes.power_cut_disk import PowerCutDisk
from tierd.storage.format.file_names import snapshot_file
from tierd.storage.log.log_integrity import restore_lost_aborts
from tierd.storage.log.remote_seed import restore_from_seed
from tierd.storage.view import LogSeed


class FlushedLog(OpenLog):
    """Several segments with an open transaction. The flushed offset is inside the active one."""

    def __init__(self, root: Path) -> None:
        self.disk = PowerCutDisk(root)
        data_dir = DataDirectory(root, disk=self.disk)
        directory = data_dir.open()
        super().__init__(data_dir, directory, data_dir.new_log(directory))
        self.log.append(batch(producer=(7, 0, 0), attributes=0x10), now_ms=T0, in_transaction=True)
        fill(self.log, 60)
        job = self.log.durability.unflushed(active=True)
        assert job is not None
        job.run()
        self.log.durability.flushed(job)
        directory.checkpoint_job()()
        self.snapshots = {path: path.read_bytes() for path in self.log.directory.glob("*.snapshot")}
        assert len(self.snapshots) > 2

    def lose(self, pattern: str) -> None:
        for path in self.log.directory.glob(pattern):
            self.disk.unlink(path)
        self.disk.fsync_dir(self.log.directory)

    def assert_snapshots_survive_a_power_cut(self) -> None:
        self.directory.close(clean=False)
        self.disk.lose_unsynced()
        assert {path: path.read_bytes() for path in self.snapshots if path.exists()} == self.snapshots


@pytest.fixture
def flushed(tmp_path: Path) -> FlushedLog:
    return FlushedLog(tmp_path)


@pytest.mark.parametrize("clean", [True, False])
def test_snapshots_rebuilt_at_startup_are_durable(flushed: FlushedLog, clean: bool) -> None:
    flushed.directory.close(clean=clean)
    flushed.lose("*.snapshot")
    flushed.directory = flushed.data_dir.open()
    flushed.assert_snapshots_survive_a_power_cut()


def test_recovery_does_not_rewrite_the_snapshot_that_it_starts_from(flushed: FlushedLog) -> None:
    flushed.disk.power_on()
    log = flushed.reopen(clean=False)
    assert [step for step in flushed.disk.trace if snapshot_file(log.view().active_base) in step] == []


def test_snapshots_replayed_from_the_bucket_are_durable(flushed: FlushedLog) -> None:
    path, raw = min(flushed.snapshots.items())
    flushed.lose("*.snapshot")
    restore_from_seed(flushed.log, LogSeed(raw, b"0\n1\n0 0\n"), int(path.stem))
    flushed.assert_snapshots_survive_a_power_cut()


def test_snapshot_fetched_for_lost_aborts_is_durable(flushed: FlushedLog) -> None:
    path, raw = min(flushed.snapshots.items())
    flushed.lose(path.name)
    restore_lost_aborts(flushed.log, int(path.stem), raw)
    flushed.assert_snapshots_survive_a_power_cut()
