"""Background repairs, and concurrent operations on the log and its files."""

import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from copy import copy
from dataclasses import replace
from itertools import count
from pathlib import Path

import pytest

from kit.builders.logs import SMALL, T0, TP, DataDirectory, batch, fill, log_bytes, slice_bytes
from kit.fakes.power_cut_disk import PowerCut, PowerCutDisk
from tierd.base.errors import CorruptFile, DiskFull
from tierd.storage.errors import OffsetOutOfRange, RepairInProgress
from tierd.storage.format.batch import iter_batches
from tierd.storage.format.file_names import TMP, Suffix, segment_file
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.storage.log.log import Log
from tierd.storage.logdir.log_directory import LogDirectory
from tierd.storage.segment.index_rebuild import RepairTask
from tierd.storage.state.segment_inventory import INVENTORY_FILE

SETTINGS = replace(SMALL, file_delete_delay_ms=0)


class Thread:
    """A fake repair thread that runs only when the test calls `work`."""

    def __init__(self, directory: LogDirectory) -> None:
        self.waiting: list[RepairTask] = []
        self._repairs = directory.repairs
        self._repairs.hand_over = self.waiting.append

    def work(self, meanwhile: Callable[[], object] = lambda: None) -> None:
        """Run the next repair. *meanwhile* runs before the event loop's step."""
        repair = self.waiting.pop(0)
        try:
            apply = repair.work()
            meanwhile()
            apply()
        except (CorruptFile, DiskFull, OSError) as error:
            self._repairs.end(repair, error)
        else:
            self._repairs.end(repair)


class Damaged:
    """A log whose second segment is 100 bytes short. `gap` covers the two records of its last batch."""

    def __init__(self, root: Path) -> None:
        self.data_dir = DataDirectory(root, SETTINGS)
        directory = self.data_dir.open()
        log = self.data_dir.new_log(directory)
        fill(log, 60)
        self.whole = log_bytes(log)
        self.ranges = [(view.base, view.next_base) for view in log.closed()]
        directory.close(clean=True)
        (log.directory / INVENTORY_FILE).unlink()  # otherwise startup finds the damage
        self.base, stop = self.ranges[1]
        self.gap = (stop - 2, stop)
        os.truncate(self.path(Suffix.LOG), self.path(Suffix.LOG).stat().st_size - 100)

    def copied(self, root: Path) -> Damaged:
        shutil.copytree(self.data_dir.root, root)
        other = copy(self)
        other.data_dir = DataDirectory(root, SETTINGS)
        return other

    def path(self, suffix: Suffix) -> Path:
        return self.data_dir.data / f"{TP}" / segment_file(self.base, suffix)

    def open(self) -> None:
        self.directory = self.data_dir.open()
        self.log = self.directory.logs[TP]
        self.log.begin(1, 0)
        self.thread = Thread(self.directory)

    def left(self) -> list[str]:
        return [path.name for path in self.path(Suffix.LOG).parent.iterdir() if path.name.endswith(TMP)]


@pytest.fixture
def damaged(tmp_path: Path) -> Damaged:
    damaged = Damaged(tmp_path)
    damaged.open()
    return damaged


def bases(log: Log) -> list[int]:
    return [header.base_offset for _, header in iter_batches(log_bytes(log))]


def without(gap: tuple[int, int], end: int) -> list[int]:
    return [offset for offset in range(0, end, 2) if not gap[0] <= offset < gap[1]]


def start_repair(damaged: Damaged, offset: int | None = None) -> None:
    """Start the repair with a read, and check that this read and the next both have to wait."""
    for _ in range(2):
        with pytest.raises(RepairInProgress):
            slice_bytes(damaged.log, damaged.base if offset is None else offset)
    assert len(damaged.thread.waiting) == 1


def finish_repairs(damaged: Damaged, meanwhile: Callable[[], object] = lambda: None) -> None:
    """Run all remaining repairs: first of the index, then of the log."""
    while damaged.thread.waiting:
        damaged.thread.work(meanwhile)
        with suppress(RepairInProgress, OffsetOutOfRange, FileNotFoundError):
            slice_bytes(damaged.log, damaged.base)


def test_appends_and_other_reads_continue_during_a_repair(damaged: Damaged) -> None:
    log = damaged.log
    start_repair(damaged)
    segments = len(log.closed())

    def meanwhile() -> None:
        fill(log, 20)
        assert len(slice_bytes(log, 0, 1 << 20)) == damaged.path(Suffix.LOG).with_name(f"{0:020d}.log").stat().st_size
        assert slice_bytes(log, damaged.ranges[2][0])
        with pytest.raises(RepairInProgress):
            slice_bytes(log, damaged.base)

    finish_repairs(damaged, meanwhile)
    assert len(log.closed()) > segments, "it has rolled"
    assert bases(log) == without(damaged.gap, log.log_end)
    assert (log.gaps, len(log.integrity.cuts), damaged.left(), log.integrity.repairing) == (
        (damaged.gap,),
        1,
        [],
        False,
    )
    assert len(damaged.data_dir.set_aside_files()) == 2
    damaged.directory.close(clean=True)
    again = damaged.data_dir.open().logs[TP]
    assert (bases(again), again.gaps, again.integrity.cuts) == (without(damaged.gap, log.log_end), (damaged.gap,), [])


def test_repair_is_discarded_if_the_segment_is_deleted(damaged: Damaged) -> None:
    start_repair(damaged)
    stop = damaged.ranges[1][1]
    finish_repairs(damaged, lambda: damaged.log.move_log_start(stop))
    assert bases(damaged.log) == list(range(stop, 120, 2))
    assert (damaged.log.integrity.cuts, damaged.left()) == ([], [])
    damaged.directory.purge()
    assert not list(damaged.path(Suffix.LOG).parent.glob(f"{damaged.base:020d}*"))


def test_repair_does_not_touch_a_recreated_partition(damaged: Damaged) -> None:
    start_repair(damaged)
    fresh: list[Log] = []

    def recreate() -> None:
        if not fresh:
            damaged.directory.remove(TP)
            fresh.append(damaged.data_dir.new_log(damaged.directory))
            fill(fresh[0], 3)

    repair = damaged.thread.waiting[0]
    finish_repairs(damaged, recreate)
    damaged.thread.waiting.append(repair)  # the thread may also start only after the deletion
    damaged.thread.work()
    assert (bases(fresh[0]), damaged.left()) == ([0, 2, 4], [])
    assert [path.name for path in damaged.path(Suffix.LOG).parent.glob("*.log")] == [f"{0:020d}.log"]


def test_repair_does_not_truncate_a_replaced_file(damaged: Damaged) -> None:
    """Compaction may replace the file during the repair."""
    start_repair(damaged)
    damaged.thread.work()
    with pytest.raises(RepairInProgress):
        slice_bytes(damaged.log, damaged.base)
    cut = damaged.thread.waiting[0]
    path = damaged.path(Suffix.LOG)
    other = path.with_suffix(".new")
    other.write_bytes(path.read_bytes() * 2)
    other.replace(path)
    size = path.stat().st_size
    damaged.thread.work()
    assert path.stat().st_size == size
    with pytest.raises(RepairInProgress):  # the new file is validated
        slice_bytes(damaged.log, damaged.base)
    assert cut.segment.size_bytes < size


def test_repair_error_is_raised_once_and_the_repair_retried(damaged: Damaged, monkeypatch: pytest.MonkeyPatch) -> None:
    start_repair(damaged)
    full = DiskFull("no space")

    def raise_disk_full(*_: object) -> None:
        raise full

    with monkeypatch.context() as patched:
        patched.setattr(PosixDisk, "write_new", raise_disk_full)
        damaged.thread.work()
    with pytest.raises(DiskFull, match="no space"):
        slice_bytes(damaged.log, damaged.base)
    start_repair(damaged)
    finish_repairs(damaged)
    assert bases(damaged.log) == without(damaged.gap, 120)
    assert damaged.log.gaps == (damaged.gap,)


def test_gap_is_recorded_before_the_index_that_reveals_it_is_replaced(tmp_path: Path) -> None:
    damaged = Damaged(tmp_path)
    path = damaged.path(Suffix.LOG)
    _, header = next(iter_batches(path.read_bytes()))
    os.truncate(path, 11 * header.size_bytes)
    for dies_at in (1, 2):  # determines how many repairs finish before the kill
        damaged.open()
        start_repair(damaged)
        for _ in range(dies_at - 1):
            damaged.thread.work()
            with suppress(RepairInProgress):
                slice_bytes(damaged.log, damaged.base)
        damaged.directory.close(clean=False)
    damaged.open()
    start_repair(damaged)
    finish_repairs(damaged)
    gap = (damaged.base + 22, damaged.ranges[1][1])
    assert (bases(damaged.log), damaged.log.gaps) == (without(gap, 120), (gap,))


@pytest.mark.parametrize("more", [3, 20])
def test_active_segment_grows_or_rolls_during_an_index_rebuild(more: int, tmp_path: Path) -> None:
    data_dir = DataDirectory(tmp_path)
    directory = data_dir.open()
    fill(data_dir.new_log(directory), 10)
    directory.close(clean=True)
    path = data_dir.data / f"{TP}" / segment_file(0, Suffix.INDEX)
    raw = bytearray(path.read_bytes())
    raw[7] ^= 1
    path.write_bytes(raw)
    directory = data_dir.open()
    log = directory.logs[TP]
    log.begin(1, 0)
    thread = Thread(directory)
    with suppress(RepairInProgress):
        for offset in range(log.log_end):
            slice_bytes(log, offset, 1)
    thread.work(lambda: fill(log, more))
    assert bool(log.closed()) == (more == 20)
    for offset in range(log.log_end):
        if log.closed():  # the rebuilt index is incomplete, so it is rebuilt again
            with suppress(RepairInProgress):
                slice_bytes(log, offset, 1)
            while thread.waiting:
                thread.work()
        (_, header), *_ = iter_batches(slice_bytes(log, offset, 1))
        assert header.base_offset == offset - offset % 2
    assert not thread.waiting
    log.roll()
    whole = log_bytes(log)
    directory.close(clean=True)
    assert log_bytes(data_dir.open().logs[TP]) == whole


def test_txn_index_is_rebuilt_in_the_background(tmp_path: Path) -> None:
    data_dir = DataDirectory(tmp_path)
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    log.append(batch(3, producer=(7, 0, 0), attributes=0x10), now_ms=T0, in_transaction=True)
    log.end_transaction(7, 0, 0, commit=False, now_ms=T0)
    log.roll()
    whole = log.aborted(0, 100)
    directory.close(clean=True)
    path = data_dir.data / f"{TP}" / segment_file(0, Suffix.TXN_INDEX)
    path.write_bytes(path.read_bytes()[:-1])
    directory = data_dir.open()
    log = directory.logs[TP]
    thread = Thread(directory)
    with pytest.raises(RepairInProgress):
        log.aborted(0, 100)
    thread.work()
    assert log.aborted(0, 100) == whole
    assert len(whole) == 1


@pytest.mark.slow
@pytest.mark.parametrize("power", [False, True])
def test_crash_at_any_repair_step_loses_and_duplicates_nothing(power: bool, tmp_path: Path) -> None:
    template = Damaged(tmp_path / "template")
    for dies_at in count(1):
        damaged = template.copied(tmp_path / f"{dies_at}")
        damaged.data_dir.disk = disk = PowerCutDisk(damaged.data_dir.root)
        damaged.open()
        disk.power_on(dies_at)
        try:
            with suppress(RepairInProgress):
                slice_bytes(damaged.log, damaged.base)
            finish_repairs(damaged)
        except PowerCut:
            pass
        over = disk.steps < dies_at
        if power:
            disk.lose_unsynced()
        damaged.data_dir.disk = PosixDisk()
        damaged.directory.close(clean=False)
        log = damaged.data_dir.open().logs[TP]
        log.begin(2, 0)
        assert bases(log) == without(damaged.gap, 120), dies_at
        assert (log.gaps, damaged.left()) == ((damaged.gap,), []), dies_at
        if over:
            assert dies_at > 10
            break
