"""Log directories are watched for as long as their disks are there, and again when they are back."""

import shutil
from pathlib import Path

import pytest

from kit.watched import PART, Watched, bases_of
from tierd.base.errors import StartRefused
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.tiering.watch.log_dirs import WatchedLogDirs


def disk(root: Path, cluster: str = "c") -> Watched:
    root.mkdir()
    made = Watched(root)
    made.write(60)
    (made.log_dir / "meta.properties").write_text(f"version=1\nnode.id=1\ncluster.id={cluster}\n")
    return made


def opened(*disks: Watched, node_id: int = 1) -> WatchedLogDirs:
    return WatchedLogDirs({one.log_dir: one.pin_dir for one in disks}, node_id, PosixDisk(), by_links=True)


def test_pins_go_and_come_back_with_their_disk(tmp_path: Path) -> None:
    watched = disk(tmp_path / "disk")
    log_dirs = opened(watched)
    log_dirs.pins.pin(watched.look())
    before = bases_of(log_dirs.pins)
    watched.root.rename(tmp_path / "away")
    assert not log_dirs.refresh()
    assert (log_dirs.pins.segments(PART), list(log_dirs.unusable)) == (None, [watched.log_dir])
    assert not watched.root.exists()
    (tmp_path / "away").rename(watched.root)
    assert log_dirs.refresh()
    assert (bases_of(log_dirs.pins), log_dirs.unusable) == (before, {})


def test_a_pin_directory_that_was_removed_is_filled_again(tmp_path: Path) -> None:
    watched = disk(tmp_path / "disk")
    log_dirs, replica = opened(watched), watched.look()
    log_dirs.pins.pin(replica, stable_to=replica.bases[-1])
    shutil.rmtree(watched.pin_dir)
    assert log_dirs.refresh()
    log_dirs.pins.pin(replica)
    assert len(list(watched.pin_dir.rglob("*.log"))) == len(replica.bases) - 1


def test_the_disk_of_another_broker_is_never_taken_up(tmp_path: Path) -> None:
    ours, late = disk(tmp_path / "ours"), Watched(tmp_path / "late")
    with pytest.raises(StartRefused, match=r"meta\.properties"):
        opened(late)
    with pytest.raises(StartRefused, match="belongs to node 1"):
        opened(ours, node_id=2)
    log_dirs = opened(ours, late)
    disk(late.root, cluster="other")
    assert not log_dirs.refresh()
    assert "belongs to cluster other" in log_dirs.unusable[late.log_dir]
