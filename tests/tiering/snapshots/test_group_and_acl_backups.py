"""Backups of group offsets: numbering, pruning, and reading the newest valid one."""

from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from tierd.base.clock_guard import ClockGuard
from tierd.remote import crc
from tierd.remote.format.group_offsets import GroupOffset, GroupOffsets, encode_groups
from tierd.remote.object_keys import Keys, Series
from tierd.remote.stores.factory import Bucket
from tierd.tiering.snapshots.backups import BackupFile, BackupWriter, list_files, read_groups_backup, select_obsolete

GROUPS = Series.GROUPS
HOUR_MS, MINUTE_MS = 3_600_000, 60_000


def file(offset: int) -> bytes:
    return encode_groups(1, [GroupOffsets("g", (GroupOffset("t", None, 0, offset, None, "", 1),))])


def test_keeps_the_newest_ten_and_one_per_hour_for_two_days() -> None:
    now_ms = 100 * HOUR_MS
    files = [BackupFile(1, number, number * MINUTE_MS) for number in range(100 * 60)]
    kept = set(files) - set(select_obsolete(files, now_ms))
    assert {backup for backup in files if backup.sequence >= 100 * 60 - 10} <= kept
    hourly = sorted(backup.sequence for backup in kept if backup.sequence < 100 * 60 - 10)
    assert hourly == [hour * 60 + 59 for hour in range(52, 99)]
    assert select_obsolete(files[:10], now_ms) == []


def test_numbering_continues_across_restarts_and_old_files_are_pruned() -> None:
    clock = FakeClock()
    store = MemoryStore(clock)
    bucket = Bucket(store, Keys("p/"), "memory:")
    assert read_groups_backup(bucket) is None
    for number in range(45):
        if number in (0, 20):
            files = BackupWriter(bucket, GROUPS, clock.now_ms, ClockGuard(clock))  # 20: another process of the same run
        files.write(file(number), 3)
        clock.advance(1_000)
    listed = list_files(bucket, GROUPS)
    assert listed[-1].sequence == 44
    assert len(listed) < 35
    assert read_groups_backup(bucket) == file(44)
    BackupWriter(bucket, GROUPS, clock.now_ms, ClockGuard(clock)).write(file(100), 4)
    assert list_files(bucket, GROUPS)[-1] == BackupFile(4, 0, listed[-1].written_ms + 1_000)
    assert read_groups_backup(bucket) == file(100)


def test_no_file_is_pruned_after_a_clock_jump() -> None:
    clock = FakeClock()
    bucket = Bucket(MemoryStore(clock), Keys("p/"), "memory:")
    files = BackupWriter(bucket, GROUPS, clock.now_ms, ClockGuard(clock))
    for number in range(45):
        files.write(file(number), 3)
        clock.step_wall(3 * 86_400_000)
    assert len(list_files(bucket, GROUPS)) == 45


def test_corrupt_backup_falls_back_to_an_older_one() -> None:
    clock = FakeClock()
    bucket = Bucket(MemoryStore(clock), Keys("p/"), "memory:")
    files = BackupWriter(bucket, GROUPS, clock.now_ms, ClockGuard(clock))
    files.write(file(1), 1)
    files.write(file(2), 1)
    broken = file(2)[:-9]
    bucket.store.put(bucket.keys.numbered(GROUPS, 1, 1), broken, crc32c=crc.crc32c(broken))
    assert read_groups_backup(bucket) == file(1)


def test_files_that_a_distant_cut_needs_are_thinned_to_one_per_minute():
    files = [BackupFile(0, second, 1_000 * second) for second in range(3_000)]
    kept = sorted(set(files) - set(select_obsolete(files, 3_000_000, 600_500)))
    assert [file.sequence for file in kept] == [600, 601, *range(660, 2_700, 60), *range(2_700, 3_000)]
