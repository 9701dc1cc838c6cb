"""`tierd import` into an archive whose partitions have many segments."""

import shutil

import pytest

from kit.builders.kafka_log_dirs import write_partition
from kit.harnesses.cli import tierd
from tierd.remote.transfer.scheduler import MemoryBudget

ROW_BYTES = 1_000_003


def test_check_and_plan_reserve_memory_for_the_archived_segments(capsys, tmp_path, monkeypatch):
    write_partition(tmp_path / "kafka", "t-0", (0, 2, 4, 6, 6))
    command = "import", "--from", tmp_path / "kafka", "--state", tmp_path / "s", f"--remote=file:{tmp_path / 'bucket'}"
    assert tierd(capsys, *command).code == 0
    reserve, sizes = MemoryBudget.reserve, []

    def record(budget, size_bytes, *arguments, **options):
        sizes.append(size_bytes)
        return reserve(budget, size_bytes, *arguments, **options)

    monkeypatch.setattr(MemoryBudget, "reserve", record)
    monkeypatch.setattr("tierd.reader.catalog.segment_scans._SEGMENT_BYTES", ROW_BYTES)
    assert tierd(capsys, *command).code == 0
    assert sizes.count(3 * ROW_BYTES) == 2


@pytest.mark.slow
def test_partitions_that_wait_for_memory_do_not_block_the_one_that_has_it(capsys, tmp_path, monkeypatch):
    command = "import", "--from", tmp_path / "kafka", "--state", tmp_path / "s", f"--remote=file:{tmp_path / 'bucket'}"
    monkeypatch.setattr("tierd.reader.catalog.segment_scans._SEGMENT_BYTES", 1 << 30)
    monkeypatch.setattr("tierd.reader.listing.folders.PAGE_SEGMENTS", 1)
    for bases in ((0, 2, 4, 4), (0, 2, 4, 6, 6)):
        shutil.rmtree(tmp_path / "kafka", ignore_errors=True)
        for number in range(70):
            write_partition(tmp_path / "kafka", f"t-{number}", bases)
        assert tierd(capsys, *command).code == 0
