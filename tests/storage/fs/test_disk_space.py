"""A size or an inode count that the file system does not know is no shortage."""

import os
from pathlib import Path

import pytest

from tierd.checks.doctor.host import Directory, Role, judge_space, measure_space
from tierd.config.model import Settings
from tierd.config.topic_settings import GIB
from tierd.storage.fs import ballast
from tierd.storage.fs.disk_space import measure_disk_space
from tierd.storage.fs.posix_disk import PosixDisk


@pytest.mark.parametrize(
    ("total", "free", "is_exhausted"),
    [
        pytest.param(52_000, -1, False, id="CephFS"),
        pytest.param(52_000, 2**64 - 1, False, id="CephFS, unsigned"),
        pytest.param(0, 0, False, id="btrfs"),
        pytest.param(-1, 0, False, id="unknown total"),
        pytest.param(52_000, 0, True, id="ext4"),
    ],
)
def test_only_a_known_inode_count_can_be_low(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, total: int, free: int, is_exhausted: bool
) -> None:
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result((GIB, GIB, 100, 77, 77, total, free, free, 0, 255)))
    space = measure_disk_space(tmp_path)
    assert space.is_low(GIB, before=True) is is_exhausted
    assert space.has_free(GIB, 8) is not is_exhausted
    assert (space.free_inodes < space.inode_limit) is is_exhausted, "the condition for throttling"
    assert ballast.is_full(tmp_path) is is_exhausted
    assert measure_space([Directory(path=tmp_path, role=Role.DATA)]).has_inodes is not is_exhausted


@pytest.mark.parametrize(("blocks", "is_full"), [pytest.param(0, False, id="FUSE"), pytest.param(100, True, id="ext4")])
def test_only_a_file_system_of_known_size_can_be_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, blocks: int, is_full: bool
) -> None:
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result((GIB, GIB, blocks, 0, 0, 0, 0, 0, 0, 255)))
    space = measure_disk_space(tmp_path)
    assert space.is_low(GIB, before=True) is is_full
    assert (PosixDisk().free_bytes(tmp_path) < GIB) is is_full, "the condition for refusing appends and dropping data"
    assert ballast.is_full(tmp_path) is is_full
    assert space.reported_bytes == ((100 * GIB, 0) if is_full else None)
    ballast.update_ballast(tmp_path)
    assert not list(tmp_path.iterdir())
    directories = [Directory(path=tmp_path, role=Role.DATA)]
    result = judge_space(directories, measure_space(directories), Settings.model_construct())
    assert ("does not report its size" in str(result)) is not is_full
