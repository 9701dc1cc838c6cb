"""Copies into the quarantine."""

import errno

import pytest

from kit.builders.logs import TP
from kit.fakes.failing_disk import FailingDisk
from tierd.base.errors import DiskFull
from tierd.storage.state.quarantine import Quarantine


def test_move_to_a_full_disk_leaves_no_partial_copy(tmp_path):
    source, root, disk = tmp_path / "0.log", tmp_path / "set-aside", FailingDisk()
    source.write_bytes(b"records")
    disk.fail(errno.EXDEV, "replace", below=source)
    disk.fail(errno.ENOSPC, "pwrite", below=root)
    with pytest.raises(DiskFull):
        Quarantine(root, disk).move(TP, source)
    assert list(root.glob("*/*")) == []
    assert source.read_bytes() == b"records"
