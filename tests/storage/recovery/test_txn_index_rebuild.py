"""A corrupt `.txnindex` is rebuilt from the log, so that consumers see the same aborts."""

import json
import os
import random
from collections.abc import Callable
from pathlib import Path

import pytest

from kit.builders.logs import T0, TP, OpenLog, batch, slice_bytes
from kit.harnesses.compaction import flush
from tierd.base.errors import CorruptFile
from tierd.storage.format.indexes import TXN_ENTRY_BYTES, parse_txn_index
from tierd.storage.log.log import Log
from tierd.storage.recovery.segment_recovery import find_aborted
from tierd.storage.state.quarantine import TXN_INVENTORY_DIRECTORY
from tierd.storage.view import AbortedTxn


def write_transactions(log: Log, *, segments: int = 4) -> None:
    """Write transactions of three producers. Two in three are aborted, and some span segments."""
    sequences, epochs = {7: 0, 8: 0, 9: 0}, dict.fromkeys((7, 8, 9), 0)
    ended = 0
    for turn in range(10_000):
        producer = (7, 8, 7, 9)[turn % 4]
        raw = batch(2, size=60, producer=(producer, epochs[producer], sequences[producer]), attributes=0x10)
        log.append(raw, now_ms=T0, in_transaction=True)
        sequences[producer] += 2
        if turn % 5 == 4 or producer == 9:
            epochs[producer], sequences[producer] = epochs[producer] + 1, 0
            log.end_transaction(producer, epochs[producer], 0, commit=ended % 3 == 0, now_ms=T0, raised=True)
            ended += 1
        if len(log.closed()) == segments:
            return


def everything(log: Log) -> list[tuple[AbortedTxn, ...]]:
    return [log.aborted(at, at + 20) for at in range(0, log.log_end, 7)]


def flip(at: int) -> Callable[[Path], None]:
    def damage(path: Path) -> None:
        raw = bytearray(path.read_bytes())
        raw[at] ^= 0x07
        path.write_bytes(raw)

    return damage


DAMAGE: dict[str, Callable[[Path], object]] = {
    "random": lambda path: path.write_bytes(random.Random(5).randbytes(path.stat().st_size)),
    "torn": lambda path: os.truncate(path, path.stat().st_size - 10),
    "an entry less": lambda path: os.truncate(path, path.stat().st_size - TXN_ENTRY_BYTES),
    "producer": flip(2 + 7),
    "first offset": flip(2 + 8 + 7),
    "version": flip(1),
    "marker": flip(2 + 8 + 8 + 6),
    "last marker": flip(-14),
    "last stable": flip(-6),
    "empty": lambda path: os.truncate(path, 0),
}


@pytest.fixture
def damaged(opened: OpenLog) -> OpenLog:
    write_transactions(opened.log)
    return opened


@pytest.mark.parametrize("kind", DAMAGE)
def test_corrupt_index_is_rebuilt_on_first_use(damaged: OpenLog, kind: str) -> None:
    log = damaged.log
    before, end = everything(log), log.log_end
    victim = sorted(log.directory.glob("*.txnindex"))[2]
    good = victim.read_bytes()
    damaged.directory.close(clean=True)
    DAMAGE[kind](victim)
    bad = victim.read_bytes()
    damaged.directory = damaged.data_dir.open()
    log = damaged.directory.logs[TP]
    assert everything(log) == before
    assert victim.read_bytes() == good
    assert log.log_end == end
    aside = [path.read_bytes() for path in damaged.data_dir.set_aside.rglob(f"{victim.name}*")]
    assert aside == ([bad] if bad else [])


@pytest.mark.parametrize("less_bytes", [3, TXN_ENTRY_BYTES])
def test_truncated_index_of_the_active_segment_is_rebuilt(damaged: OpenLog, less_bytes: int) -> None:
    log = damaged.log
    before = everything(log)
    damaged.directory.close(clean=True)
    victim = max(log.directory.glob("*.txnindex"))
    good = victim.read_bytes()
    os.truncate(victim, len(good) - less_bytes)
    damaged.directory = damaged.data_dir.open()
    assert everything(damaged.directory.logs[TP]) == before
    assert victim.read_bytes() == good


def test_rebuild_without_snapshots_replays_earlier_segments(damaged: OpenLog) -> None:
    log = damaged.log
    for path in log.directory.glob("*.snapshot"):
        path.unlink()
    indexes = sorted(log.directory.glob("*.txnindex"))
    assert len(indexes) > 2
    for path in indexes[:-1]:
        base = int(path.stem)
        found = find_aborted(log.directory, base, path.with_suffix(".log").stat().st_size)
        assert found == parse_txn_index(path.read_bytes())
    spans = [
        entry for path in indexes for entry in parse_txn_index(path.read_bytes()) if entry.first_offset < int(path.stem)
    ]
    assert spans


def test_rebuild_fails_if_the_open_transactions_are_unknown(damaged: OpenLog) -> None:
    log = damaged.log
    gone, base = log.closed()[0], log.closed()[1].base
    for path in [*log.directory.glob("*.snapshot"), *log.directory.glob(f"{gone.base:020d}.*")]:
        path.unlink()
    with pytest.raises(CorruptFile, match="no producer snapshot"):
        find_aborted(log.directory, base, log.closed()[1].size_bytes)


def test_index_is_cached_after_the_first_read(damaged: OpenLog) -> None:
    log = damaged.reopen()
    before = everything(log)
    for path in log.directory.glob("*.txnindex"):
        path.unlink()
    assert everything(log) == before
    assert slice_bytes(log, 0, committed=True)


def test_index_deleted_at_runtime_is_rebuilt(damaged: OpenLog) -> None:
    log = damaged.reopen()
    victim = sorted(log.directory.glob("*.txnindex"))[1]
    good = victim.read_bytes()
    victim.unlink()
    everything(log)
    assert victim.read_bytes() == good
    assert len(good) % TXN_ENTRY_BYTES == 0


@pytest.mark.parametrize("clean", [True, False])
@pytest.mark.parametrize("which", [0, 1, 2, -1])
def test_index_missing_at_startup_is_rebuilt(damaged: OpenLog, which: int, clean: bool) -> None:
    log = damaged.log
    before = everything(log)
    flush(log)
    damaged.directory.close(clean=clean)
    victim = sorted(log.directory.glob("*.txnindex"))[which]
    good = victim.read_bytes()
    victim.unlink()
    log = damaged.reopen()
    assert everything(log) == before
    assert victim.read_bytes() == good


@pytest.mark.parametrize("clean", [True, False])
def test_inventory_detects_a_missing_entry(damaged: OpenLog, clean: bool) -> None:
    log = damaged.log
    before = everything(log)
    flush(log)
    damaged.directory.close(clean=clean)
    victim = sorted(log.directory.glob("*.txnindex"))[1]
    good = victim.read_bytes()
    os.truncate(victim, len(good) - TXN_ENTRY_BYTES)
    for again in (False, True):  # the second startup detects it although the index was not used after the first
        damaged.directory = damaged.data_dir.open()
        if again:
            assert everything(damaged.directory.logs[TP]) == before
        damaged.directory.close(clean=True)
    assert victim.read_bytes() == good


def test_inventory_entry_is_ignored_if_the_segment_has_changed(damaged: OpenLog) -> None:
    """Kafka has compacted the segment meanwhile."""
    log = damaged.log
    base = log.closed()[1].base
    damaged.directory.close(clean=True)
    [path] = (damaged.data_dir.set_aside.parent / TXN_INVENTORY_DIRECTORY / str(TP)).iterdir()
    rows = json.loads(path.read_bytes())
    path.write_text(json.dumps([[one, size + 1, index + 340, 7] for one, size, index, _ in rows if one == base]))
    log = damaged.reopen()
    everything(log)
    assert damaged.data_dir.set_aside_files() == []


def test_older_inventory_format_is_accepted(damaged: OpenLog) -> None:
    log = damaged.log
    before = everything(log)
    damaged.directory.close(clean=True)
    [path] = (damaged.data_dir.set_aside.parent / TXN_INVENTORY_DIRECTORY / str(TP)).iterdir()
    path.write_text(json.dumps([row[0] for row in json.loads(path.read_bytes())]))
    min(log.directory.glob("*.txnindex")).unlink()
    assert everything(damaged.reopen()) == before
    damaged.directory.close(clean=True)
    assert {len(row) for row in json.loads(path.read_bytes())} == {4}


def test_inventory_tracks_the_segments_and_is_deleted_with_the_log(damaged: OpenLog) -> None:
    log, folder = damaged.log, damaged.data_dir.set_aside.parent / TXN_INVENTORY_DIRECTORY / str(TP)
    flush(log)
    [path] = folder.iterdir()

    def on_disk() -> list[int]:
        return sorted(int(one.stem) for one in log.directory.glob("*.txnindex"))

    def listed() -> list[int]:
        return [base for base, *_ in json.loads(path.read_bytes())]

    assert listed() == on_disk() == [segment.base for segment in log.closed()]
    log.move_log_start(log.closed()[1].base)
    damaged.directory.close(clean=True)
    assert listed() == on_disk()
    path.write_text("[1, {}]")
    assert everything(damaged.reopen())
    damaged.directory.close(clean=True)
    assert listed() == on_disk()
    damaged.reopen()
    damaged.directory.remove(TP)
    assert not path.exists()
