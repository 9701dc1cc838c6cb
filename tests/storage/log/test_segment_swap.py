"""Compacted segments are swapped in while the log is read and written."""

import os
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from kit.builders.logs import TP, DataDirectory, by_time, log_bytes, slice_bytes
from kit.harnesses.compaction import COMPACTED, clean, plan, run_job
from kit.workloads.keyed_records import KeyedWorkload
from tierd.storage.compaction.job import CleanedGroup, CleanReport
from tierd.storage.errors import StorageFailed
from tierd.storage.format.batch import iter_batches
from tierd.storage.format.file_names import MAX_OFFSET
from tierd.storage.log.log import Log
from tierd.storage.logdir.log_directory import LogDirectory

SETTINGS = replace(COMPACTED, internal_segment_bytes=2000)


def written(data_dir: DataDirectory, batches: int = 40) -> tuple[LogDirectory, Log, KeyedWorkload]:
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    history = KeyedWorkload(Random(5), keys=15)
    history.write(log, batches)
    history.finish(log)
    return directory, log, history


def cleaned_files(log: Log, now_ms: int) -> tuple[CleanReport, list[CleanedGroup]]:
    planned = plan(log, now_ms)
    assert planned is not None
    return run_job(
        log.compaction.job(planned, now_ms=now_ms, keep_deletes_from=MAX_OFFSET, memory_bytes=1 << 20, reserve_bytes=0)
    )


def test_outstanding_slices_keep_the_old_bytes(tmp_path: Path) -> None:
    directory, log, history = written(DataDirectory(tmp_path, SETTINGS))
    before = log_bytes(log)
    out = log.read(0, 1 << 20, committed=False)
    _, groups = cleaned_files(log, history.clock_ms)
    for group in groups:
        assert log.compaction.swap_in(group)
    directory.purge()
    assert b"".join(os.pread(span.fd, span.length, span.position) for span in out.spans) == before[: out.length]
    out.release()
    assert len(log_bytes(log)) < len(before)
    directory.close(clean=True)


def test_every_offset_is_readable_between_swaps(tmp_path: Path) -> None:
    directory, log, history = written(DataDirectory(tmp_path, SETTINGS))
    _, groups = cleaned_files(log, history.clock_ms)
    assert len(groups) > 2
    for group in groups:
        assert log.compaction.swap_in(group)
        history.write(log, 1, roll=0)
        for offset in range(log.log_end):
            header = next(iter(iter_batches(slice_bytes(log, offset, 1))))[1]
            assert header.last_offset >= offset
        for record in history.committed[-3:]:
            found = by_time(log, record.timestamp_ms)
            assert found is not None
    assert log.size_bytes == sum(view.size_bytes for view in log.closed()) + log.view().active_bytes
    directory.close(clean=True)


def test_group_is_discarded_if_its_segments_were_deleted(tmp_path: Path) -> None:
    directory, log, history = written(DataDirectory(tmp_path, SETTINGS))
    _, groups = cleaned_files(log, history.clock_ms)
    gone = next(group for group in groups if len(group.bases) > 1)
    log.move_log_start(gone.bases[1])
    assert not log.compaction.swap_in(gone)
    assert not list(log.directory.glob(f"{gone.base:020d}*.cleaned"))
    assert not list(log.directory.glob("*.swap"))
    later = groups[groups.index(gone) + 1 :]
    assert all(log.compaction.swap_in(group) for group in later)
    directory.close(clean=True)


def test_a_swap_that_cannot_begin_changes_nothing(tmp_path: Path) -> None:
    directory, log, history = written(DataDirectory(tmp_path, SETTINGS))
    before = log_bytes(log)
    _, groups = cleaned_files(log, history.clock_ms)
    (log.directory / f"{groups[0].base:020d}.log.cleaned").unlink()
    with pytest.raises(FileNotFoundError):
        log.compaction.swap_in(groups[0])
    assert log_bytes(log) == before
    assert not list(log.directory.glob("*.swap"))
    assert not list(log.directory.glob(f"{groups[0].base:020d}*.cleaned"))
    history.write(log, 1)
    directory.close(clean=True)


def test_interrupted_swap_rejects_appends_until_startup_finishes_it(tmp_path: Path) -> None:
    directory, log, history = written(DataDirectory(tmp_path, SETTINGS))
    _, groups = cleaned_files(log, history.clock_ms)
    blocked = log.directory / f"{groups[0].base:020d}.log.deleted"
    blocked.mkdir()
    (blocked / "x").touch()
    with pytest.raises(StorageFailed, match="cannot finish swapping"):
        log.compaction.swap_in(groups[0])
    with pytest.raises(StorageFailed, match="restart"):
        history.write(log, 1)
    directory.close(clean=False)
    (blocked / "x").unlink()
    blocked.rmdir()
    directory = DataDirectory(tmp_path, SETTINGS).open()
    again = directory.logs[TP]
    assert again.closed()[0].size_bytes == groups[0].size_bytes
    assert not again.integrity.cuts
    assert log_bytes(again)
    directory.close(clean=True)


def test_cleaner_checkpoint_survives_a_restart(tmp_path: Path) -> None:
    data_dir = DataDirectory(tmp_path, SETTINGS)
    directory, log, history = written(data_dir)
    assert not (data_dir.data / "cleaner-offset-checkpoint").exists()
    assert clean(log, history.clock_ms) is not None
    cleaned_to = log.compaction.cleaned_to
    directory.close(clean=True)
    assert (data_dir.data / "cleaner-offset-checkpoint").read_text() == f"0\n1\nt 0 {cleaned_to}\n"
    directory = data_dir.open()
    log = directory.logs[TP]
    assert log.compaction.cleaned_to == cleaned_to == log.view().cleaned_to
    assert plan(log, history.clock_ms) is None
    directory.close(clean=True)


def test_cleaner_checkpoint_is_capped_at_the_log_end(tmp_path: Path) -> None:
    data_dir = DataDirectory(tmp_path, SETTINGS)
    directory, log, _ = written(data_dir)
    end = log.log_end
    directory.close(clean=True)
    (data_dir.data / "cleaner-offset-checkpoint").write_text(f"0\n1\nt 0 {end + 100}\n")
    directory = data_dir.open()
    assert directory.logs[TP].compaction.cleaned_to == end
    directory.close(clean=True)
