"""Data that a scan keeps on disk instead of in memory."""

import errno
import os
from pathlib import Path
from unittest.mock import patch

import pytest

from tierd.reader.inventory.head_summary import SpillFile


def test_slots_are_reused_only_after_their_data_is_dropped(tmp_path: Path) -> None:
    spill = SpillFile(tmp_path)
    kept = {data: spill.put(data) for data in map(os.urandom, (0, 1, 240, 250, 260, 3_000, 3_000))}
    spill.put(os.urandom(3_000))
    size_bytes = spill.size_bytes
    for data in map(os.urandom, range(2_100, 4_000, 100)):
        assert spill.put(data).read() == data
    assert spill.size_bytes == size_bytes
    assert [stored.read() for stored in kept.values()] == list(kept)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("outcome", [OSError(errno.ENOSPC, "full"), 1], ids=["error", "short write"])
def test_data_stays_in_memory_if_the_disk_is_full(tmp_path: Path, outcome: object) -> None:
    with patch("os.pwrite", side_effect=[outcome]):
        stored = SpillFile(tmp_path).put(b"entries")
    assert stored.read() == b"entries"


def test_corrupt_data_is_not_returned(tmp_path: Path) -> None:
    stored, read = SpillFile(tmp_path).put(b"entries"), os.pread
    with patch("os.pread", lambda *args: read(*args).replace(b"ies", b"IES")), pytest.raises(OSError, match="corrupt"):
        stored.read()
