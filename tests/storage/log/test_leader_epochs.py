"""Leader epochs, and resetting a log to the remote end offset."""

from dataclasses import replace
from pathlib import Path

import pytest

from kit.builders.logs import SMALL, T0, TOPIC_ID, TP, DataDirectory, OpenLog, batch, fill, log_bytes, slice_bytes
from tierd.storage.errors import EpochRefused, StorageFailed
from tierd.storage.format.batch_header import parse_header
from tierd.storage.format.snapshot_file import encode_snapshot
from tierd.storage.log.log import Log
from tierd.storage.view import LogSeed


def test_leader_epochs_only_increase(log: Log) -> None:
    fill(log, 1)
    log.begin(3, 0)
    log.begin(3, 0)
    with pytest.raises(EpochRefused):
        log.begin(2, 0)
    fill(log, 1)
    assert [(entry.epoch, entry.start_offset) for entry in log.epochs] == [(0, 0), (3, 2)]
    assert (log.epoch_at(1), log.epoch_at(2), log.epoch_at(-1)) == (0, 3, None)
    assert (log.epoch_end(0), log.epoch_end(2), log.epoch_end(3)) == ((0, 2), (0, 2), (3, 4))
    assert parse_header(slice_bytes(log, 2)).leader_epoch == 3


def test_append_requires_a_leader_epoch(opened: OpenLog) -> None:
    log = opened.reopen()
    with pytest.raises(StorageFailed):
        log.append(batch(), now_ms=T0)


def test_log_behind_the_bucket_is_reset_to_the_remote_end(opened: OpenLog) -> None:
    fill(opened.log, 30)
    producers = encode_snapshot([])
    opened.log.begin(6, 100, LogSeed(producers, b"0\n2\n0 0\n5 70\n"))
    log = opened.log
    assert (log.log_start, log.local_start, log.log_end, log.recovery_point) == (0, 100, 100, 100)
    assert [(entry.epoch, entry.start_offset) for entry in log.epochs] == [(0, 0), (5, 70), (6, 100)]
    assert f"{0:020d}.log" in opened.data_dir.set_aside_files()
    fill(log, 3)
    written = log_bytes(log)
    log = opened.reopen(clean=False)
    assert (log.local_start, log.log_end) == (100, 106)
    assert log_bytes(log) == written


@pytest.mark.parametrize("preallocate", [False, True])
@pytest.mark.parametrize("again", [False, True])
def test_empty_segment_is_not_quarantined_on_reset(tmp_path: Path, preallocate: bool, again: bool) -> None:
    """`serve --recover` creates empty logs and then resets them, possibly after a crash in between."""
    data_dir = DataDirectory(tmp_path, replace(SMALL, preallocate=preallocate))
    directory = data_dir.open()
    log = directory.create(TP, TOPIC_ID, data_dir.settings)
    if again:
        directory.close(clean=False)
        directory = data_dir.open()
        log = directory.logs[TP]
    foreign_file = log.directory / f"{0:020d}.txnindex"
    foreign_file.write_bytes(b"not written by tierd")
    log.begin(6, 100, LogSeed(encode_snapshot([]), b"0\n1\n5 70\n"))
    assert (log.log_start, log.local_start, log.log_end) == (0, 100, 100)
    assert data_dir.set_aside_files() == [foreign_file.name]
    assert [path.name for path in log.directory.glob("*.log")] == [f"{100:020d}.log"]
    fill(log, 1)
    directory.close(clean=False)
