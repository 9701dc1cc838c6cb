"""Corrupt closed segments below the recovery point are detected on first use."""

import inspect
import os
import struct
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest

from kit.builders.logs import SMALL, T0, TP, DataDirectory, batch, fill, log_bytes, slice_bytes
from kit.fakes.power_cut_disk import PowerCut, PowerCutDisk
from tierd.storage.format.batch import iter_batches
from tierd.storage.format.file_names import CLEAN_SHUTDOWN, RECOVERY_POINT_CHECKPOINT, Suffix, segment_file
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.storage.state.segment_inventory import INVENTORY_FILE

TIERED = replace(SMALL, remote_storage_enable=True, file_delete_delay_ms=0)


def stopped(root: Path) -> tuple[DataDirectory, bytes, list[tuple[int, int]]]:
    """Shut a log down cleanly. Return its bytes and the offset range of each closed segment."""
    data_dir = DataDirectory(root, TIERED)
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    fill(log, 60)
    whole = log_bytes(log)
    ranges = [(view.base, view.next_base) for view in log.closed()]
    directory.close(clean=True)
    (log.directory / INVENTORY_FILE).unlink()  # as in a directory that Kafka wrote
    assert len(ranges) > 3
    return data_dir, whole, ranges


def log_file(data_dir: DataDirectory, base: int) -> Path:
    return data_dir.data / f"{TP}" / segment_file(base, Suffix.LOG)


def torn(root: Path) -> tuple[DataDirectory, bytes, tuple[int, int], int]:
    """Truncate the second segment by 100 bytes, which destroys its last batch of two records."""
    place, whole, ranges = stopped(root)
    path = log_file(place, ranges[1][0])
    os.truncate(path, path.stat().st_size - 100)
    return place, whole, (ranges[1][1] - 2, ranges[1][1]), ranges[1][0]


def test_torn_segment_is_truncated_and_the_gap_recorded(tmp_path: Path) -> None:
    place, _, gap, base = torn(tmp_path)
    directory = place.open()
    log = directory.logs[TP]
    assert log.gaps == ()
    sent = log_bytes(log)
    assert log.gaps == (gap,)
    offsets = [header.base_offset for _, header in iter_batches(sent)]
    assert offsets == [offset for offset in range(0, 120, 2) if offset != gap[0]]
    assert [(cut.base, cut.next_offset) for cut in log.integrity.cuts] == [(base, gap[0])]
    assert len(place.set_aside_files()) == 2
    directory.close(clean=True)
    again = place.open().logs[TP]
    assert (log_bytes(again), again.gaps, again.integrity.cuts) == (sent, (gap,), [])


def test_torn_segment_is_read_from_the_bucket_if_it_has_it(tmp_path: Path) -> None:
    place, whole, gap, _ = torn(tmp_path)
    log = place.open().logs[TP]
    log.begin(1, 0)
    log.integrity.on_loss = lambda: log.integrity.judge_gaps(0, gap[1])  # type: ignore[func-returns-value, assignment]
    assert slice_bytes(log, gap[0]) == b""
    assert (log.local_start, log.log_start, log.gaps) == (gap[1], 0, ())
    assert whole.endswith(log_bytes(log))


@pytest.mark.parametrize("indexed", [True, False])
def test_segment_contained_in_another_is_quarantined(indexed: bool, tmp_path: Path) -> None:
    place, whole, ranges = stopped(tmp_path)
    base = ranges[1][0]
    raw = log_file(place, base).read_bytes()
    position, header = list(iter_batches(raw))[2]
    copy = log_file(place, header.base_offset)
    copy.write_bytes(raw[position:])
    log = place.open().logs[TP]
    if not indexed:
        log_file(place, base).with_suffix(".index").unlink()
    assert log_bytes(log) == whole
    assert log.gaps == ()
    assert copy.name in place.set_aside_files()


def test_overlap_with_the_next_segment_is_truncated(tmp_path: Path) -> None:
    place, whole, ranges = stopped(tmp_path)
    first, second = (log_file(place, ranges[i][0]) for i in (1, 2))
    _, header = next(iter(iter_batches(second.read_bytes())))
    with first.open("ab") as file:
        file.write(second.read_bytes()[: header.size_bytes])
    log = place.open().logs[TP]
    assert log_bytes(log) == whole
    assert (log.gaps, len(log.integrity.cuts)) == ((), 1)


def ends_with_a_batch(path: Path) -> int:
    """Truncate at a batch boundary, so that the rest is intact."""
    position, header = list(iter_batches(path.read_bytes()))[-2]
    os.truncate(path, position)
    return header.base_offset


def emptied(path: Path) -> int:
    os.truncate(path, 0)
    return int(path.stem)


def gone(path: Path) -> int:
    path.unlink()
    return int(path.stem)


def overwritten(path: Path) -> int:
    """Replace the contents with those of a later, non-adjacent segment."""
    path.write_bytes(sorted(path.parent.glob("*.log"))[4].read_bytes())
    return int(path.stem)


@pytest.mark.parametrize("clean", [True, False])
@pytest.mark.parametrize("damage", [ends_with_a_batch, emptied, gone, overwritten])
def test_loss_revealed_only_by_the_indexes_is_recorded(
    damage: Callable[[Path], int], clean: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    place, _, ranges = stopped(tmp_path)
    start = damage(log_file(place, ranges[1][0]))
    if not clean:
        (place.data / CLEAN_SHUTDOWN).unlink()
    directory = place.open()
    log = directory.logs[TP]
    log.begin(1, 0)
    kept = [offset for offset in range(0, 120, 2) if not start <= offset < ranges[1][1]]
    assert [header.base_offset for _, header in iter_batches(log_bytes(log))] == kept
    assert (log.gaps, log.log_start) == (((start, ranges[1][1]),), 0)
    assert ("a segment is missing" in caplog.text) == (damage is gone)
    directory.close(clean=True)
    again = place.open().logs[TP]
    assert [header.base_offset for _, header in iter_batches(log_bytes(again))] == kept
    assert again.gaps == log.gaps


@pytest.mark.parametrize("steps", range(8))
def test_indexes_left_by_compaction_do_not_indicate_a_loss(steps: int, tmp_path: Path) -> None:
    """One crash interrupts renaming the old files, and a second one interrupts removing them."""
    place, _, ranges = stopped(tmp_path)
    path = log_file(place, ranges[2][0])
    deleted = path.with_name(f"{path.name}.deleted")
    path.replace(deleted)
    before = log_file(place, ranges[1][0])
    before.with_name(f"{before.name}.deleted").write_bytes(before.read_bytes())
    place.disk = disk = PowerCutDisk(tmp_path)
    disk.dies_at = disk.steps + steps
    with suppress(PowerCut):
        place.open().close(clean=False)
    place.disk = PosixDisk()
    log = place.open().logs[TP]
    assert log_bytes(log)
    assert log.gaps == ()
    assert not list(path.parent.glob(f"{path.stem}.*index*"))


@pytest.mark.parametrize("at", [1, -1])
def test_misplaced_segment_is_a_gap_after_recovery(at: int, tmp_path: Path) -> None:
    """A closed segment has the active one's contents. If it is the last closed one, the two are swapped."""
    place, _, ranges = stopped(tmp_path)
    start, stop = ranges[at]
    (place.data / CLEAN_SHUTDOWN).unlink()
    (place.data / RECOVERY_POINT_CHECKPOINT).unlink()
    active = log_file(place, ranges[-1][1])
    raw, lost = active.read_bytes(), log_file(place, start).read_bytes()
    log_file(place, start).write_bytes(raw)
    if at < 0:
        active.write_bytes(lost)
    log = place.open().logs[TP]
    log.begin(1, 0)
    kept = [offset for offset in range(0, 120 if at > 0 else start, 2) if not start <= offset < stop]
    kept.append(log.append(batch(2), now_ms=T0).first_offset)
    assert [header.base_offset for _, header in iter_batches(log_bytes(log))] == kept
    assert (log.gaps, log.log_end) == (((start, stop),), (120 if at > 0 else stop) + 2)


def test_hole_between_intact_segments_is_not_a_gap(tmp_path: Path) -> None:
    """Compaction leaves such holes, and an adopted topic may have been compacted earlier."""
    place, _, ranges = stopped(tmp_path)
    for path in (place.data / f"{TP}").glob(f"{ranges[2][0]:020d}.*"):
        path.unlink()
    log = place.open().logs[TP]
    assert [header.base_offset for _, header in iter_batches(log_bytes(log))] == [
        offset for offset in range(0, 120, 2) if not ranges[2][0] <= offset < ranges[2][1]
    ]
    assert (log.gaps, log.local_start) == ((), 0)


def test_intact_segments_are_unchanged(tmp_path: Path) -> None:
    place, whole, _ = stopped(tmp_path)
    log = place.open().logs[TP]
    assert log_bytes(log) == whole
    assert (log.gaps, log.integrity.cuts, place.set_aside_files()) == ((), [], [])


def test_directory_with_the_name_of_an_index_is_renamed(tmp_path: Path) -> None:
    place, whole, ranges = stopped(tmp_path)
    index = log_file(place, ranges[1][0]).with_suffix(".index")
    index.unlink()
    index.mkdir()
    assert log_bytes(place.open().logs[TP]) == whole
    assert index.is_file()
    assert (index.parent / f"{index.name}.no-file").is_dir()


def test_log_start_beyond_the_log_end_resets_the_log(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    place, _, _ = stopped(tmp_path)
    (place.data / "log-start-offset-checkpoint").write_text("0\n1\nt 0 1000\n")
    log = place.open().logs[TP]
    log.begin(1, 0)
    assert (log.log_start, log.log_end) == (1000, 1000)
    assert "log start offset is above the log end offset" in caplog.text
    assert place.set_aside_files()


_DEEP = 100
"""The stack frames allowed beyond the current depth, which suffices for code without recursion."""


class WithoutSync(PosixDisk):
    """Skips fsync, to speed up a test with many small files and no power cut."""

    def fsync_file(self, path: Path) -> None: ...

    def fsync_dir(self, path: Path) -> None: ...


@pytest.fixture
def shallow() -> Iterator[None]:
    limit = sys.getrecursionlimit()
    sys.setrecursionlimit(len(inspect.stack(0)) + _DEEP)
    yield
    sys.setrecursionlimit(limit)


def test_long_run_of_emptied_segments_needs_no_recursion(tmp_path: Path, shallow: None) -> None:
    """Only their indexes show that they had records."""
    data_dir = DataDirectory(tmp_path, TIERED, disk=WithoutSync())
    directory = data_dir.open()
    fill(data_dir.new_log(directory), 2)
    directory.close(clean=True)
    bases = range(4, 4 + 2 * (_DEEP + 20), 2)
    for base in bases:
        log_file(data_dir, base).touch()
        log_file(data_dir, base).with_suffix(".index").write_bytes(struct.pack(">II", 1, 0))
        log_file(data_dir, base).with_suffix(".timeindex").write_bytes(struct.pack(">qI", T0, 1))
    directory = data_dir.open()
    log = directory.logs[TP]
    log.begin(1, 0)
    log.append(batch(), now_ms=T0)
    assert slice_bytes(log, bases[-2])
    assert (log.log_end, log.gaps) == (bases[-1] + 1, ((4, bases[-1]),))
    directory.close(clean=True)
