"""The files outside the logs that an erasure deletes, keeps or reports."""

import os

import pytest

from broker.client import batch
from tierd.base.errors import StartRefused
from tierd.base.ids import Uuid
from tierd.daemon.erase.journal import EraseJournal
from tierd.daemon.erase.local_logs import erase_state_files, find_unserved_directories
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.tiering.erase.plan import EraseTarget, Erasure


def quarantine(state, name, raw, *, folder="t-0", mtime_s=0):
    path = state / "set-aside" / folder / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(raw)
    os.utime(path, (mtime_s, mtime_s))
    return path


def erase(state, before_ms):
    erasure = Erasure(topic="t", before_ms=before_ms, requested_ms=5_000, partitions=())
    return [remainder.where for remainder in erase_state_files(PosixDisk(), state, erasure, {0: 10})]


def test_time_limit_keeps_quarantined_files_that_may_have_later_records(tmp_path):
    older = quarantine(tmp_path, f"{0:020}.log", batch(t0=100))
    later = quarantine(tmp_path, f"{1:020}.log.7-9", batch(t0=100) + batch(t0=999))
    torn = quarantine(tmp_path, f"{2:020}.log", batch(t0=100)[:-1])
    assert erase(tmp_path, 1_000) == [str(later), str(torn)]
    assert (older.exists(), later.exists(), torn.exists()) == (False, True, True)


@pytest.mark.parametrize("before_ms", [None, 1_000])
def test_repeated_erasure_keeps_records_that_were_quarantined_later(tmp_path, before_ms):
    old = batch(t0=100)
    erased = [quarantine(tmp_path, f"{20:020}.log", old), quarantine(tmp_path, f"{9:020}.log", old, mtime_s=6)]
    kept = [
        quarantine(tmp_path, f"{10:020}.log", old, mtime_s=6),
        quarantine(tmp_path, f"{0:020}.log", old, folder="t-1-0"),
        quarantine(tmp_path, "head.json", old),
    ]
    assert erase(tmp_path, before_ms) == []
    assert [path.exists() for path in (*erased, *kept)] == [False, False, True, True, True]


def test_stray_directories_and_unfinished_moves_are_failures(tmp_path):
    for name, base in (("t-0.{}-future", 9), ("t-1.{}-future", 10), ("t-2.{}-stray", 0), ("t2-0.{}-stray", 0)):
        (folder := tmp_path / name.format("0" * 32)).mkdir()
        (folder / f"{base:020}.log").touch()
    found = find_unserved_directories(tmp_path, EraseTarget("t"), {0: 10, 1: 10})
    assert [(os.path.basename(remainder.where)[:3], remainder.failed) for remainder in found] == [
        ("t-0", True),
        ("t-2", True),
    ]


def test_corrupt_journal_prevents_startup(tmp_path):
    (tmp_path / "erasures.json").write_text("{")
    with pytest.raises(StartRefused, match="repeat `tierd erase`"):
        EraseJournal(tmp_path / "erasures.json", PosixDisk())


def test_journaled_erasure_of_one_topic_keeps_and_reports_quarantined_files(tmp_path):
    path, journal = quarantine(tmp_path, f"{0:020}.log", batch()), tmp_path / "erasures.json"
    erasure = Erasure(topic="t", topic_id=Uuid(b"i" * 16), before_ms=None, requested_ms=5_000, partitions=())
    EraseJournal(journal, PosixDisk()).add(erasure)
    (resumed,) = EraseJournal(journal, PosixDisk()).pending
    (remainder,) = erase_state_files(PosixDisk(), tmp_path, resumed, {})
    assert (remainder.where, remainder.failed, path.exists()) == (str(path), True, True)
