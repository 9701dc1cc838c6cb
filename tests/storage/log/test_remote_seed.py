"""Using the bucket to resolve local gaps and to restore lost producer state and leader epochs."""

from dataclasses import replace
from pathlib import Path

import pytest

from kit.builders.logs import SMALL, T0, TP, DataDirectory, batch, log_bytes
from tierd.storage.format.file_names import LEADER_EPOCH_CHECKPOINT, Suffix, segment_file
from tierd.storage.format.metadata_files import encode_epochs
from tierd.storage.format.snapshot_file import ProducerEntry, encode_snapshot, parse_snapshot
from tierd.storage.log.log import Log
from tierd.storage.log.remote_seed import restore_from_seed
from tierd.storage.logdir.log_directory import LogDirectory
from tierd.storage.view import LogSeed

TIERED = replace(SMALL, remote_storage_enable=True, file_delete_delay_ms=0)


def fill(log: Log, batches: int, producer: int = 5, first: int = 0) -> None:
    for i in range(batches):
        log.append(batch(3, size=100, producer=(producer, 0, first + i * 3)), now_ms=T0 + i)


def torn_in_the_middle(root: Path) -> tuple[DataDirectory, LogDirectory, tuple[int, int]]:
    """Reopen a log whose second segment is corrupt from its third batch on. Also return the lost offsets."""
    data_dir = DataDirectory(root, TIERED)
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    fill(log, 40)
    second = log.closed()[1]
    directory.starts.persist(TP, 0)
    directory.close(clean=False)
    path = data_dir.data / f"{TP}" / segment_file(second.base, Suffix.LOG)
    raw = bytearray(path.read_bytes())
    size = 12 + int.from_bytes(raw[8:12], "big")
    raw[2 * size + 100] ^= 1
    path.write_bytes(raw)
    return data_dir, data_dir.open(), (second.base + 6, second.next_base)


def test_gap_covered_by_the_bucket_moves_the_local_start(tmp_path: Path) -> None:
    place, directory, gap = torn_in_the_middle(tmp_path)
    log = directory.logs[TP]
    assert log.gaps == (gap,)
    whole = log_bytes(log)
    assert log.integrity.judge_gaps(0, gap[1]) == (gap,)
    assert (log.local_start, log.log_start, log.gaps) == (gap[1], 0, ())
    assert (place.data / "log-start-offset-checkpoint").read_text() == "0\n1\nt 0 0\n"
    log.begin(1, 0)
    assert whole.endswith(log_bytes(log))
    directory.close(clean=True)
    again = place.open().logs[TP]
    assert (again.local_start, again.log_start, again.gaps) == (gap[1], 0, ())


@pytest.mark.parametrize(("start", "short_by"), [(0, 1), (3, 0)], ids=["ends too soon", "begins too late"])
def test_gap_not_covered_by_the_bucket_remains(start: int, short_by: int, tmp_path: Path) -> None:
    _, directory, gap = torn_in_the_middle(tmp_path)
    log = directory.logs[TP]
    before = log_bytes(log)
    assert log.integrity.judge_gaps(start, gap[1] - short_by) == ()
    assert (log.local_start, log.gaps) == (0, (gap,))
    log.begin(1, 0)
    assert log_bytes(log) == before


def test_gap_recorded_as_lost_stays_lost(tmp_path: Path) -> None:
    """The truncated segment is uploaded later. Its range covers the gap, but it lacks the records."""
    place, directory, gap = torn_in_the_middle(tmp_path)
    directory.logs[TP].integrity.judge_gaps(0, 0)
    directory.close(clean=True)
    log = place.open().logs[TP]
    assert log.integrity.judge_gaps(0, log.log_end) == ()
    assert log.gaps == (gap,)
    log.move_log_start(gap[1])
    assert log.gaps == ()


def test_unresolved_gap_survives_a_crash(tmp_path: Path) -> None:
    place, directory, gap = torn_in_the_middle(tmp_path)
    directory.close(clean=False)
    assert place.open().logs[TP].integrity.judge_gaps(0, gap[1]) == (gap,)


def evicted(root: Path) -> tuple[DataDirectory, LogSeed, int]:
    """Return a log without snapshots and epoch checkpoint. Producer 5 wrote only the evicted segments, in epochs 0 and
    3, and producer 6 wrote the rest."""
    data_dir = DataDirectory(root, TIERED)
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    fill(log, 20)
    log.begin(3, 0)
    fill(log, 20, producer=5, first=60)
    log.roll()
    at = log.log_end
    fill(log, 30, producer=6)
    log.roll()
    fill(log, 2, producer=6, first=90)
    job = log.durability.unflushed()
    assert job is not None
    job.run()
    log.durability.flushed(job)
    folder = data_dir.data / f"{TP}"
    seed = LogSeed((folder / segment_file(at, Suffix.SNAPSHOT)).read_bytes(), encode_epochs(list(log.epochs)))
    assert log.evict(at) == at
    directory.purge()
    directory.close(clean=True)
    for path in folder.glob("*.snapshot"):
        path.unlink()
    (folder / LEADER_EPOCH_CHECKPOINT).unlink()
    return data_dir, seed, at


def test_seed_restores_producer_state_and_leader_epochs(tmp_path: Path) -> None:
    place, seed, at = evicted(tmp_path)
    directory = place.open()
    log = directory.logs[TP]
    assert log.forgetful
    assert log.epoch_at(0) is None
    restore_from_seed(log, seed, at)
    assert not log.forgetful
    assert [(entry.epoch, entry.start_offset) for entry in log.epochs] == [(0, 0), (3, 60)]
    log.begin(4, 0)
    for producer, last in ((5, 117), (6, 93)):
        assert log.append(batch(3, size=100, producer=(producer, 0, last)), now_ms=T0).duplicate
    known = {
        path.name: {entry.producer_id for entry in parse_snapshot(path.read_bytes())}
        for path in log.directory.glob("*.snapshot")
    }
    assert known[segment_file(at, Suffix.SNAPSHOT)] == {5}
    assert all(producers == {5, 6} for name, producers in known.items() if name > segment_file(at, Suffix.SNAPSHOT))
    directory.close(clean=True)
    again = place.open().logs[TP]
    assert not again.forgetful
    again.begin(5, 0)
    assert again.append(batch(3, size=100, producer=(5, 0, 117)), now_ms=T0).duplicate


def test_seed_inside_the_local_log_replays_only_later_batches(tmp_path: Path) -> None:
    """The remote end offset is inside the local log, and batches that the seed covers are not applied twice."""
    place, _, at = evicted(tmp_path)
    log = place.open().logs[TP]
    second = log.closed()[1].base
    entry = ProducerEntry(
        producer_id=6,
        epoch=0,
        last_sequence=second - at - 1,
        last_offset=second - 1,
        offset_delta=2,
        timestamp_ms=T0,
        coordinator_epoch=None,
        txn_first_offset=None,
    )
    restore_from_seed(log, LogSeed(encode_snapshot([entry]), b"0\n2\n0 0\n3 60\n"), second)
    log.begin(4, 0)
    assert log.append(batch(3, size=100, producer=(6, 0, 93)), now_ms=T0).duplicate
    snapshots = sorted(path.name for path in log.directory.glob("*.snapshot"))
    assert snapshots[0] == segment_file(second, Suffix.SNAPSHOT)


def test_eviction_keeps_the_producer_state(tmp_path: Path) -> None:
    data_dir = DataDirectory(tmp_path, TIERED)
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    fill(log, 40)
    job = log.durability.unflushed()
    assert job is not None
    job.run()
    log.durability.flushed(job)
    log.evict(log.closed()[-1].base)
    directory.close(clean=False)
    assert not data_dir.open().logs[TP].forgetful
