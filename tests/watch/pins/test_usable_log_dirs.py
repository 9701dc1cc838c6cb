"""Log directories are watched while their disks are available, and again when they return."""

import shutil
from pathlib import Path

import pytest

from kit.builders.watched_log_dir import PART, WatchedLogDir, bases_of, stable_to
from tierd.base.errors import Exit, StartRefused, TierdError, exit_code_for
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.watch.pins.pin_manager import WatchedLogDirs


def disk(root: Path, cluster: str = "c") -> WatchedLogDir:
    root.mkdir()
    watched = WatchedLogDir(root)
    watched.write(60)
    (watched.log_dir / "meta.properties").write_text(f"version=1\nnode.id=1\ncluster.id={cluster}\n")
    return watched


def opened(*disks: WatchedLogDir, node_id: int = 1) -> WatchedLogDirs:
    return WatchedLogDirs({item.log_dir: item.pin_dir for item in disks}, node_id, PosixDisk(), by_links=True)


def test_pins_are_unloaded_and_reloaded_with_their_disk(tmp_path: Path) -> None:
    watched = disk(tmp_path / "disk")
    log_dirs = opened(watched)
    log_dirs.pins.pin(watched.scan())
    before = bases_of(log_dirs.pins)
    watched.root.rename(tmp_path / "away")
    assert not log_dirs.refresh()
    assert (log_dirs.pins.segments(PART), list(log_dirs.unusable)) == (None, [watched.log_dir])
    assert not watched.root.exists()
    (tmp_path / "away").rename(watched.root)
    assert log_dirs.refresh()
    assert (bases_of(log_dirs.pins), log_dirs.unusable) == (before, {})


def test_deleted_pin_directory_is_filled_again(tmp_path: Path) -> None:
    watched = disk(tmp_path / "disk")
    log_dirs, replica = opened(watched), watched.scan()
    log_dirs.pins.pin(replica, ends=stable_to(replica.bases[-1]))
    shutil.rmtree(watched.pin_dir)
    assert log_dirs.refresh()
    log_dirs.pins.pin(replica)
    assert len(list(watched.pin_dir.rglob("*.log"))) == len(replica.bases) - 1


def test_log_directory_of_another_broker_or_cluster_is_refused(tmp_path: Path) -> None:
    ours, late = disk(tmp_path / "ours"), WatchedLogDir(tmp_path / "late")
    with pytest.raises(TierdError, match=r"meta\.properties") as caught:
        opened(late)
    assert exit_code_for(caught.value) is Exit.FAILED, "systemd retries until Kafka's disk is mounted and formatted"
    with pytest.raises(StartRefused, match="belongs to node 1"):
        opened(ours, node_id=2)
    log_dirs = opened(ours, late)
    disk(late.root, cluster="other")
    assert not log_dirs.refresh()
    assert "belongs to cluster other" in log_dirs.unusable[late.log_dir]
