"""A power cut at any step of two compaction runs does not change the latest value of any key."""

import shutil
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any

import pytest

from kit.builders.logs import TP, DataDirectory, by_time
from kit.fakes.power_cut_disk import PowerCut, PowerCutDisk
from kit.harnesses.compaction import COMPACTED, clean, flush
from kit.workloads.keyed_records import KeyedWorkload
from tierd.storage.format.batch import iter_batches
from tierd.storage.format.indexes import parse_index, parse_time_index, parse_txn_index
from tierd.storage.format.records import iter_records
from tierd.storage.log.log import Log

pytestmark = pytest.mark.slow

SETTINGS = replace(COMPACTED, internal_segment_bytes=2000, delete_retention_ms=100)


def prepare(data_dir: DataDirectory, seed: int) -> KeyedWorkload:
    """Durably write a log that was compacted once, so that it has delete horizons, and then appended to."""
    history = KeyedWorkload(Random(seed), keys=12)
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    history.write(log, 24)
    history.finish(log)
    assert clean(log, history.clock_ms) is not None
    history.write(log, 16)
    history.finish(log)
    flush(log)
    directory.close(clean=True)
    return history


def run_compactions(data_dir: DataDirectory, history: KeyedWorkload) -> None:
    directory = data_dir.open()
    log = directory.logs[TP]
    log.begin(5, 0)
    late = history.clock_ms + 10_000
    assert clean(log, late, disk=data_dir.disk) is not None
    directory.purge()
    directory.write_checkpoints()
    log.roll()
    log.compaction.cleaned_to = None
    assert clean(log, late + 10_000, disk=data_dir.disk) is not None
    directory.close(clean=True)


def known(log: Log) -> dict[bytes, bytes]:
    """Return the key-value state that a read_committed consumer of the whole log ends with."""
    aborted = {(one.producer_id, one.first_offset) for one in log.aborted(0, log.log_end)}
    active: set[int] = set()
    latest: dict[bytes, bytes | None] = {}
    for header, raw in log.batches():
        for one in [one for one in aborted if one[1] <= header.last_offset]:
            aborted.discard(one)
            active.add(one[0])
        if header.control:
            if header.count and next(iter_records(raw, header)).key == b"\0\0\0\0":
                active.discard(header.producer_id)
        elif not (header.transactional and header.producer_id in active):
            latest |= {record.key or b"": record.value for record in iter_records(raw, header)}
    assert not active, "an aborted transaction without a marker hides what its producer writes later"
    return {key: value for key, value in latest.items() if value is not None}


def check_indexes(directory: Path, stop: int) -> None:
    """Check that the indexes below *stop* match their logs, and that a `.txnindex` lists only its own markers."""
    for path in sorted(path for path in directory.glob("*.log") if int(path.stem) < stop):
        base, raw = int(path.stem), path.read_bytes()
        found = {position: header for position, header in iter_batches(raw)}
        for entry in parse_index(path.with_suffix(".index").read_bytes(), base, path.name):
            assert found[entry.position].last_offset == entry.offset, path.name
        times = parse_time_index(path.with_suffix(".timeindex").read_bytes(), base, path.name)
        largest = max((header.max_timestamp_ms for header in found.values()), default=None)
        assert (times[-1].timestamp_ms if times else None) == largest, path.name
        if path.with_suffix(".txnindex").exists():
            markers = {header.base_offset for header in found.values() if header.control}
            entries = parse_txn_index(path.with_suffix(".txnindex").read_bytes(), path.name)
            assert {entry.marker_offset for entry in entries} <= markers, path.name


def check(data_dir: DataDirectory, history: KeyedWorkload) -> None:
    directory = data_dir.open()
    log = directory.logs[TP]
    check_indexes(log.directory, max(history.written))
    assert not log.integrity.cuts
    assert not log.gaps
    at = 0
    for header, raw in log.batches():
        assert header.base_offset >= at
        at = header.next_offset
        for record in () if header.control else iter_records(raw, header):
            assert record == history.written[record.offset]
    assert known(log) == history.latest_values()
    for record in history.committed[::7]:
        found = by_time(log, record.timestamp_ms)
        assert found is None or found.timestamp_ms >= record.timestamp_ms
    log.begin(9, 0)
    assert (
        clean(log, history.clock_ms + 50_000, disk=data_dir.disk) is not None or log.compaction.cleaned_to is not None
    )
    assert known(log) == history.latest_values()
    directory.close(clean=True)
    assert not [path.name for path in log.directory.iterdir() if path.suffix in (".cleaned", ".swap")]


def parts(in_ci: int) -> list[Any]:
    """The twelve parts together cover every step. Most of them run only in the full suite."""
    return [*range(1, in_ci + 1), *(pytest.param(part, marks=pytest.mark.full) for part in range(in_ci + 1, 13))]


@pytest.mark.parametrize("part", parts(1))
def test_power_cut_at_every_step(part: int, tmp_path: Path) -> None:
    """Each part uses a different history."""
    before = tmp_path / "before"
    before.mkdir()
    history = prepare(DataDirectory(before, SETTINGS), part)
    whole = tmp_path / "whole"
    shutil.copytree(before, whole)
    counting = PowerCutDisk(whole)
    run_compactions(DataDirectory(whole, SETTINGS, disk=counting), history)
    check(DataDirectory(whole, SETTINGS), history)
    assert counting.steps > 60
    for dies_at in range(part, counting.steps + 1, 12):
        for how in ("killed", "nothing", "some"):
            root = tmp_path / "life"
            shutil.copytree(before, root)
            disk = PowerCutDisk(root, dies_at)
            with pytest.raises(PowerCut):
                run_compactions(DataDirectory(root, SETTINGS, disk=disk), history)
            if how != "killed":
                disk.lose_unsynced(Random(dies_at) if how == "some" else None)
            try:
                check(DataDirectory(root, SETTINGS), history)
            except BaseException as error:
                error.add_note(f"step {dies_at} ({disk.trace[-1]}), {how}; before: {disk.trace[-6:-1]}")
                raise
            shutil.rmtree(root)


def opened(root: Path, disk: PowerCutDisk) -> None:
    DataDirectory(root, SETTINGS, disk=disk).open().close(clean=False)


@pytest.mark.parametrize("part", parts(1))
def test_second_power_cut_while_startup_finishes_a_swap(part: int, tmp_path: Path) -> None:
    before, whole, root, again = (tmp_path / name for name in ("before", "whole", "life", "again"))
    before.mkdir()
    history = prepare(DataDirectory(before, SETTINGS), part)
    shutil.copytree(before, whole)
    counting = PowerCutDisk(whole)
    run_compactions(DataDirectory(whole, SETTINGS, disk=counting), history)
    renames = [step for step, what in enumerate(counting.trace, 1) if what.startswith("replace") and ".log" in what]
    assert len(renames) > 6
    for number, dies_at in enumerate(renames):
        shutil.copytree(before, root)
        with pytest.raises(PowerCut):
            run_compactions(DataDirectory(root, SETTINGS, disk=PowerCutDisk(root, dies_at)), history)
        shutil.copytree(root, again)
        counting = PowerCutDisk(again)
        opened(again, counting)
        shutil.rmtree(again)
        for second in range(1 + (part + number) % 12, counting.steps + 1, 12):
            shutil.copytree(root, again)
            disk = PowerCutDisk(again, second)
            with pytest.raises(PowerCut):
                opened(again, disk)
            disk.lose_unsynced(Random(second) if second % 2 else None)
            try:
                check(DataDirectory(again, SETTINGS), history)
            except BaseException as error:
                error.add_note(f"step {dies_at}, then {second} ({disk.trace[-1]}); before: {disk.trace[-6:-1]}")
                raise
            shutil.rmtree(again)
        shutil.rmtree(root)
