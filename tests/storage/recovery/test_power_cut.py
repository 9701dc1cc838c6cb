"""A power cut at every disk step of a log's lifecycle loses nothing that was durable.

Each cut is tested three ways: the page cache survives (kill -9), all unsynced data is lost, or a random part of it.
"""

import shutil
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import count
from pathlib import Path
from random import Random

import pytest

from kit.builders.logs import SMALL, T0, TP, DataDirectory, batch, log_bytes
from kit.fakes.power_cut_disk import PowerCut, PowerCutDisk
from kit.seeds import seeds
from tierd.storage.format.batch import iter_batches
from tierd.storage.format.batch_header import parse_header
from tierd.storage.format.snapshot_file import encode_snapshot
from tierd.storage.log.log import Log
from tierd.storage.view import LogSeed

pytestmark = pytest.mark.slow

TIERED = replace(SMALL, internal_segment_bytes=700, remote_storage_enable=True, file_delete_delay_ms=0)
PRODUCER = 9


@dataclass
class Promise:
    """What the log has acknowledged or made durable so far."""

    acked: dict[int, bytes] = field(default_factory=dict)
    """Batch by base offset."""
    durable_to: int = 0
    log_start: int = 0
    created: bool = False

    def append(self, log: Log, count: int) -> None:
        for _ in range(count):
            sequence = log.log_end
            raw = batch(2, size=60, producer=(PRODUCER, 0, sequence), at_ms=T0 + sequence)
            done = log.append(raw, now_ms=T0 + sequence)
            assert done.first_offset == sequence
            self.acked[done.first_offset] = bytes(raw)

    def flush(self, log: Log, *, active: bool = False) -> None:
        job = log.durability.unflushed(active=active)
        if job is not None:
            job.run()
            log.durability.flushed(job)
            self.durable_to = max(self.durable_to, job.upto)


def run_lifecycle(data_dir: DataDirectory, promise: Promise) -> None:
    """Create, append to, roll, flush, evict, trim, close and reopen a log."""
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    promise.created = True
    promise.append(log, 7)
    promise.flush(log)
    directory.write_checkpoints()
    promise.append(log, 3)
    promise.flush(log, active=True)
    assert log.evict(log.closed()[1].base) == log.closed()[0].base
    promise.append(log, 4)
    promise.log_start = log.log_start
    log.move_log_start(log.closed()[0].next_base)
    promise.log_start = log.log_start
    directory.purge()
    directory.close(clean=True)
    promise.durable_to = log.log_end
    directory = data_dir.open()
    log = directory.logs[TP]
    log.begin(3, 0)
    promise.append(log, 5)
    promise.flush(log)
    directory.close(clean=False)


def check(data_dir: DataDirectory, promise: Promise, *, survives: bool) -> None:
    """Reopen the log. Check that it has all durable records, no foreign ones, and accepts appends."""
    directory = data_dir.open()
    must_be_there = promise.durable_to if not survives else max([0, *(b + 2 for b in promise.acked)])
    if TP not in directory.logs:
        assert not must_be_there
        directory.close(clean=False)
        return
    log = directory.logs[TP]
    assert log.log_end >= must_be_there
    assert log.log_start >= promise.log_start
    at = log.local_start
    for _, header in iter_batches(log_bytes(log)):
        assert header.base_offset <= at or (at, header.base_offset) in log.gaps, "a hole"
        assert at <= header.next_offset, "an overlap"
        at = header.next_offset
    assert at == log.log_end
    for header, raw in log.batches():
        assert raw == promise.acked[header.base_offset]
    assert_appendable(log)
    directory.close(clean=True)


def assert_appendable(log: Log) -> None:
    """Check that a new epoch starts and that the producer state matches the log end exactly."""
    end = log.log_end
    log.begin(max(log.leader_epoch, 0) + 1, 0)
    resumed = log.log_end
    assert resumed == end or (end, resumed) in log.gaps
    if end - 2 >= log.local_start:
        again = log.append(batch(2, size=60, producer=(PRODUCER, 0, end - 2), at_ms=T0 + end - 2), now_ms=T0)
        assert again.duplicate
        assert again.first_offset == end - 2
    done = log.append(batch(2, size=60, producer=(PRODUCER, 0, end), at_ms=T0), now_ms=T0)
    assert (done.first_offset, done.duplicate) == (resumed, False)
    assert log.view().log_end == resumed + 2


def count_steps(root: Path) -> int:
    root.mkdir()
    disk = PowerCutDisk(root)
    run_lifecycle(DataDirectory(root, TIERED, disk=disk), Promise())
    return disk.steps


@pytest.mark.parametrize("part", seeds(4, in_ci=1))
def test_power_cut_at_every_step(part: int, tmp_path: Path) -> None:
    steps = count_steps(tmp_path / "whole")
    assert steps > 100
    for dies_at in range(1 + part, steps + 1, 4):
        for how in ("killed", "nothing", "some"):
            root = tmp_path / "life"
            root.mkdir()
            disk = PowerCutDisk(root, dies_at)
            promise = Promise()
            with pytest.raises(PowerCut):
                run_lifecycle(DataDirectory(root, TIERED, disk=disk), promise)
            if how != "killed":
                disk.lose_unsynced(Random(dies_at) if how == "some" else None)
            try:
                check(DataDirectory(root, TIERED, disk=PowerCutDisk(root)), promise, survives=how == "killed")
            except Exception as error:
                error.add_note(f"step {dies_at} ({disk.trace[-1]}), {how}; before: {disk.trace[-6:-1]}")
                raise
            shutil.rmtree(root)


def flush_and_roll(data_dir: DataDirectory) -> None:
    """Flush and checkpoint the active segment, then roll it."""
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    promise = Promise()
    promise.append(log, 3)
    promise.flush(log, active=True)
    directory.write_checkpoints()
    log.roll()
    promise.append(log, 1)
    directory.close(clean=False)


@pytest.mark.parametrize("lose", [False, True])
def test_power_cut_before_indexes_of_a_closed_segment_are_durable(lose: bool, tmp_path: Path) -> None:
    whole = tmp_path / "whole"
    whole.mkdir()
    disk = PowerCutDisk(whole)
    flush_and_roll(DataDirectory(whole, TIERED, disk=disk))
    rolled = disk.trace.index(f"create {6:020d}.log")
    for dies_at in range(rolled, disk.steps + 1):
        root = tmp_path / "life"
        root.mkdir()
        disk = PowerCutDisk(root, dies_at)
        with pytest.raises(PowerCut):
            flush_and_roll(DataDirectory(root, TIERED, disk=disk))
        if lose:
            disk.lose_unsynced()
        directory = DataDirectory(root, TIERED, disk=PowerCutDisk(root)).open()
        log = directory.logs[TP]
        assert log.log_end == 6
        for view in log.closed():
            assert view.largest_timestamp_ms == T0 + 5
        directory.close(clean=True)
        shutil.rmtree(root)


@pytest.mark.parametrize("seed", range(12))
def test_truncated_bytes_do_not_reappear_after_a_power_cut(seed: int, tmp_path: Path) -> None:
    """This holds even if only the next segment's name survived, so that this one is not scanned again."""
    data_dir, promise = DataDirectory(tmp_path, TIERED, disk=PowerCutDisk(tmp_path)), Promise()
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    promise.append(log, 3)
    promise.flush(log, active=True)
    directory.write_checkpoints()
    directory.close(clean=False)
    with (log.directory / f"{0:020d}.log").open("ab") as file:
        file.write(bytes(batch(2, size=60))[:-10])
    disk = data_dir.disk = PowerCutDisk(tmp_path)
    directory = data_dir.open()
    directory.logs[TP].roll()
    directory.close(clean=False)
    disk.lose_unsynced(Random(seed))
    directory = DataDirectory(tmp_path, TIERED).open()
    assert log_bytes(directory.logs[TP]) == b"".join(promise.acked.values())
    directory.close(clean=True)


def assert_detects_duplicate(tmp_path: Path, epoch: int) -> None:
    """Reopen the log and check that the producer's last batch is recognized as a duplicate."""
    directory = DataDirectory(tmp_path, TIERED).open()
    log = directory.logs[TP]
    log.begin(epoch, 0)
    again = log.append(batch(2, size=60, producer=(PRODUCER, 0, 4), at_ms=T0 + 4), now_ms=T0)
    assert (again.first_offset, again.duplicate) == (4, True)
    directory.close(clean=True)


@pytest.mark.parametrize("flushed", [True, False])
def test_producer_state_survives_deletion_of_all_its_segments(flushed: bool, tmp_path: Path) -> None:
    """This holds even without a flush between the roll and the power cut."""
    disk, promise = PowerCutDisk(tmp_path), Promise()
    directory = DataDirectory(tmp_path, TIERED, disk=disk).open()
    log = DataDirectory(tmp_path, TIERED, disk=disk).new_log(directory)
    promise.append(log, 3)
    promise.flush(log, active=True)
    log.roll()
    log.move_log_start(log.log_end)
    if flushed:
        promise.flush(log, active=True)
        directory.write_checkpoints()
    directory.close(clean=False)
    disk.lose_unsynced()
    assert_detects_duplicate(tmp_path, 1)


def test_segment_rolled_after_its_flush_is_not_treated_as_sealed(tmp_path: Path) -> None:
    """The recovery point equals the new segment's base, but it came from a flush while the previous segment was active.
    After a kill, nothing on disk shows that."""
    disk, promise = PowerCutDisk(tmp_path), Promise()
    data_dir = DataDirectory(tmp_path, TIERED, disk=disk)
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    promise.append(log, 3)
    promise.flush(log, active=True)
    directory.write_checkpoints()
    log.roll()
    directory.close(clean=False)
    directory = data_dir.open()
    log = directory.logs[TP]
    log.begin(1, 0)
    log.move_log_start(log.log_end)
    directory.close(clean=False)
    disk.lose_unsynced()
    assert_detects_duplicate(tmp_path, 2)


SEED = LogSeed(encode_snapshot([]), b"0\n2\n0 0\n5 70\n")


def fall_behind(data_dir: DataDirectory, promise: Promise) -> None:
    """Reset a shorter local log to the remote end offset 100."""
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    promise.append(log, 8)
    promise.flush(log, active=True)
    log.begin(6, 100, SEED)
    promise.durable_to = 100
    promise.append(log, 2)
    directory.close(clean=True)


def test_power_cut_during_reset_to_the_remote_end(tmp_path: Path) -> None:
    whole = tmp_path / "whole"
    whole.mkdir()
    disk = PowerCutDisk(whole)
    fall_behind(DataDirectory(whole, TIERED, disk=disk), Promise())
    for dies_at in range(1, disk.steps + 1):
        for lose in (False, True):
            root = tmp_path / "life"
            root.mkdir()
            disk, promise = PowerCutDisk(root, dies_at), Promise()
            with pytest.raises(PowerCut):
                fall_behind(DataDirectory(root, TIERED, disk=disk), promise)
            if lose:
                disk.lose_unsynced()
            check_above(DataDirectory(root, TIERED, disk=PowerCutDisk(root)), promise)
            shutil.rmtree(root)


def check_above(data_dir: DataDirectory, promise: Promise) -> None:
    """Check that the next startup completes the reset, and that all old batches are in the log or quarantined."""
    directory = data_dir.open()
    if TP not in directory.logs:
        assert promise.durable_to == 0
        directory.close(clean=False)
        return
    log = directory.logs[TP]
    log.begin(7, 100, SEED)
    assert log.log_end >= 100
    assert log.local_start == 100
    assert log.log_start == 0
    assert [entry.epoch for entry in log.epochs][:2] == [0, 5]
    assert log.append(batch(), now_ms=T0).first_offset >= 100
    for header, raw in log.batches(100, log.log_end - 1):
        assert raw == promise.acked[header.base_offset]
    if promise.durable_to:
        kept = b"".join(path.read_bytes() for path in data_dir.set_aside.rglob("*.log*"))
        for base, raw in promise.acked.items():
            assert base >= 100 or raw in kept
    directory.close(clean=True)


def create_and_delete(data_dir: DataDirectory) -> None:
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    Promise().append(log, 8)
    directory.remove(TP)
    data_dir.clock.advance(1)
    directory.purge()
    directory.close(clean=True)


@pytest.mark.parametrize("how", ["killed", "nothing", "some"])
def test_power_cut_while_a_partition_is_deleted(how: str, tmp_path: Path) -> None:
    whole = tmp_path / "whole"
    whole.mkdir()
    disk = PowerCutDisk(whole)
    create_and_delete(DataDirectory(whole, TIERED, disk=disk))
    renamed = next(at for at, step in enumerate(disk.trace) if step.startswith("replace t-0 "))
    removed = disk.trace.index("fsync_dir data", renamed) + 1  # steps count from 1
    for dies_at in range(1, disk.steps + 1):
        root = tmp_path / "life"
        root.mkdir()
        disk = PowerCutDisk(root, dies_at)
        with pytest.raises(PowerCut):
            create_and_delete(DataDirectory(root, TIERED, disk=disk))
        if how != "killed":
            disk.lose_unsynced(Random(dies_at) if how == "some" else None)
        data_dir = DataDirectory(root, TIERED, disk=PowerCutDisk(root))
        directory = data_dir.open()
        assert TP not in directory.logs or dies_at <= removed
        directory.purge()
        directory.close(clean=True)
        assert not [path for path in data_dir.data.iterdir() if path.name.endswith("-delete")]
        shutil.rmtree(root)


def test_disk_model_loses_unsynced_writes(tmp_path: Path) -> None:
    disk = PowerCutDisk(tmp_path)
    disk.write_new(tmp_path / "a", b"one")
    disk.fsync_file(tmp_path / "a")
    disk.fsync_dir(tmp_path)
    disk.write_new(tmp_path / "a", b"two")
    disk.write_new(tmp_path / "b", b"three")
    disk.fsync_file(tmp_path / "b")
    disk.lose_unsynced()
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == {"a": b"one"}


def test_batch_helper_sets_the_base_sequence() -> None:
    assert parse_header(batch(2, producer=(PRODUCER, 0, 4))).base_sequence == 4


def lose_newest_segments(root: Path) -> int:
    """Write a log and empty all segments but the first, keeping their snapshots. Return the end offset of the first."""
    data_dir = DataDirectory(root, TIERED, disk=PowerCutDisk(root))
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    Promise().append(log, 12)
    directory.close(clean=False)
    _, *lost = sorted(log.directory.glob("*.log"))
    assert len(lost) > 1
    for path in lost:
        path.write_bytes(b"")
    return int(lost[0].stem)


@pytest.mark.parametrize("killed_first", [False, True])
def test_producer_state_omits_lost_segments_after_a_power_cut_in_recovery(killed_first: bool, tmp_path: Path) -> None:
    for dies_at in count(1):
        root = tmp_path / str(dies_at)
        root.mkdir()
        end = lose_newest_segments(root)
        disk = PowerCutDisk(root)
        if killed_first:  # the next recovery finds the lost segments removed, but not durably
            DataDirectory(root, TIERED, disk=disk).open().close(clean=False)
        disk.power_on(dies_at)
        with suppress(PowerCut):
            directory = DataDirectory(root, TIERED, disk=disk).open()
            try:
                directory.logs[TP].begin(1, 0)
            finally:
                directory.close(clean=False)
        disk.lose_unsynced()

        directory = DataDirectory(root, TIERED, disk=PowerCutDisk(root)).open()
        log = directory.logs[TP]
        log.begin(2, 0)
        resumed = log.log_end
        assert log.gaps == ((end, resumed),)
        again = log.append(batch(2, size=60, producer=(PRODUCER, 0, end - 2)), now_ms=T0)
        assert (again.first_offset, again.duplicate) == (end - 2, True)
        resent = log.append(batch(2, size=60, producer=(PRODUCER, 0, end)), now_ms=T0)
        assert (resent.first_offset, resent.duplicate) == (resumed, False)
        directory.close(clean=False)
        if disk.steps < dies_at:
            break
    assert dies_at > 10
