"""Point-in-time restores: the end offset, transaction consistency, and the truncated segment's files."""

import random
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from kit.builders.aiven_buckets import KEYS, recorded_bucket, recorded_ring
from kit.builders.logs import DataDirectory
from kit.builders.plugin_bucket import EPOCH, PartitionBuilder, bucket_of
from kit.golden import golden
from kit.harnesses.restore import RestoreHarness
from kit.harnesses.verify import flip, replaced
from tierd.base.ids import TopicPartition
from tierd.recovery.restore.cut.transaction_scan import CutPointUnreadable
from tierd.recovery.restore.cut.until import UntilCutFinder
from tierd.remote.stores.factory import Bucket
from tierd.storage.format import file_names
from tierd.storage.format.batch import iter_batches
from tierd.storage.format.batch_header import BatchHeader
from tierd.storage.format.indexes import parse_txn_index
from tierd.storage.format.metadata_files import EpochEntry, parse_checkpoint, parse_epochs
from tierd.storage.format.snapshot_file import parse_snapshot
from tierd.storage.log.log import Log
from tierd.storage.recovery.segment_recovery import find_aborted
from tierd.storage.state.producer_state import ProducerStateManager, apply_batch


def recorded(root: Path, variant: str) -> RestoreHarness:
    store, _ = recorded_bucket(variant)
    return RestoreHarness(Bucket(store, KEYS, "memory:", recorded_ring()), root)


def batches(variant: str) -> list[tuple[BatchHeader, bytes]]:
    (folder,) = (golden("aiven") / f"local-{variant}").glob("*txn*-0")
    whole = b"".join(path.read_bytes() for path in sorted(folder.glob("*.log")))
    return [(header, whole[at : at + header.size_bytes]) for at, header in iter_batches(whole)]


def producers_of(log: bytes) -> ProducerStateManager:
    producers = ProducerStateManager()
    for at, header in iter_batches(log):
        apply_batch(producers, header, log[at : at + header.size_bytes], 0)
    return producers


def stable_cut(log: list[tuple[BatchHeader, bytes]], cut: int) -> int:
    """Move *cut* back until no transaction is open."""
    while True:
        producers = producers_of(b"".join(raw for header, raw in log if header.next_offset <= cut))
        if producers.first_open is None:
            return cut
        cut = producers.first_open[0]


def logs_of(folder: Path) -> bytes:
    return b"".join(path.read_bytes() for path in sorted(folder.glob("*.log")))


def check_folder(folder: Path, cut: int) -> None:
    """Check that the snapshot, transaction indexes and leader epochs match the log."""
    log = logs_of(folder)
    snapshot = folder / file_names.snapshot_file(cut)
    if snapshot.exists():
        snapshot_entries = sorted(parse_snapshot(snapshot.read_bytes()), key=lambda entry: entry.producer_id)
        assert snapshot_entries == sorted(producers_of(log).entries(), key=lambda entry: entry.producer_id)
        assert all(entry.txn_first_offset is None for entry in snapshot_entries)
    for path in folder.glob("*.log"):
        index = path.with_suffix(".txnindex")
        listed = parse_txn_index(index.read_bytes()) if index.exists() else []
        assert listed == find_aborted(folder, int(path.stem), path.stat().st_size)
    assert all(
        entry.start_offset < cut for entry in parse_epochs((folder / file_names.LEADER_EPOCH_CHECKPOINT).read_bytes())
    )


@contextmanager
def opened(restoring: RestoreHarness, name: str) -> Iterator[Log]:
    """Open the restored partition with tierd's storage engine, which needs no recovery."""
    data_dir = DataDirectory(restoring.root / "opened")
    shutil.copytree(restoring.target, data_dir.data)
    directory = data_dir.open()
    try:
        yield directory.logs[TopicPartition(name[:-2], 0)]
    finally:
        directory.close(clean=True)
        shutil.rmtree(data_dir.root)


@pytest.mark.parametrize("variant", ["txn", "txn-enc"])
def test_cut_at_any_offset_leaves_no_open_transaction(tmp_path: Path, variant: str) -> None:
    log = batches(variant)
    (plan,) = recorded(tmp_path, variant).plan().partitions
    offsets = sorted({*random.Random(6).sample(range(plan.log_end), 5), 0, plan.log_end})
    for number, offset in enumerate(offsets):
        (tmp_path / f"{number}").mkdir()
        restoring = recorded(tmp_path / f"{number}", variant)
        (restored,) = restoring(ends={str(plan.name): offset})
        batch_start = max((header.base_offset for header, _ in log if header.base_offset <= offset), default=0)
        expected = stable_cut(log, batch_start if offset < plan.log_end else offset)
        folder = restoring.target / str(plan.name)
        assert (restored.log_end, restored.lost) == (expected, ()), offset
        assert logs_of(folder) == b"".join(raw for header, raw in log if header.next_offset <= expected)
        check_folder(folder, expected)
        end = parse_checkpoint((restoring.target / file_names.RECOVERY_POINT_CHECKPOINT).read_bytes())
        assert end == {plan.name: expected}


def test_cut_is_before_the_first_batch_that_reaches_the_time(tmp_path: Path) -> None:
    """Later batches with earlier timestamps do not matter."""
    part = PartitionBuilder("t")
    for timestamp_ms in (100, 200, 150, 300, 250, 120, 400):
        part.data(timestamp_ms, 2)
    bucket = bucket_of([(part, [(0, 6), (6, 14)])])
    for until_ms, end in ((0, 0), (100, 0), (101, 2), (200, 2), (201, 6), (300, 6), (301, 12), (400, 12), (401, 14)):
        (plan,) = RestoreHarness(bucket, tmp_path).plan(until_ms=until_ms).partitions
        assert (plan.log_end, plan.source_end, plan.is_end_lowered) == (end, 14, False), until_ms
    (restored,) = RestoreHarness(bucket, tmp_path)(until_ms=301)
    assert (restored.log_start, restored.log_end) == (0, 12)
    assert logs_of(tmp_path / "restored" / "t-0") == part.log(0, 12)
    epochs = parse_epochs((tmp_path / "restored" / "t-0" / file_names.LEADER_EPOCH_CHECKPOINT).read_bytes())
    assert epochs == [EpochEntry(EPOCH, 0)]


def test_cut_before_the_log_start_gives_an_empty_log_at_the_log_start(tmp_path: Path) -> None:
    part = PartitionBuilder("t")
    for timestamp_ms in (100, 200, 300):
        part.data(timestamp_ms, 5)
    restoring = RestoreHarness(bucket_of([(part, [(5, 15)])]), tmp_path)
    (restored,) = restoring(until_ms=50)
    assert (restored.log_start, restored.log_end, restored.lost, restored.size_bytes) == (5, 5, (), 0)
    with opened(restoring, "t-0") as log:
        assert (log.log_start, log.log_end) == (5, 5)


def test_storage_engine_opens_a_cut_log(tmp_path: Path) -> None:
    restoring = recorded(tmp_path, "plain")
    restoring(ends={"plain-0": 100})
    with opened(restoring, "plain-0") as log:
        assert log.log_end == 100
        assert log.log_start == 0


def two_logs() -> tuple[PartitionBuilder, PartitionBuilder]:
    """Two logs with a shared transaction, whose record in the second log is long before its marker."""
    one, two = PartitionBuilder("one"), PartitionBuilder("two")
    minute, producer = 60_000, (7, 2)
    one.data(minute)
    two.data(minute)
    two.data(2 * minute, producer=producer)
    for _ in range(4):
        two.data(3 * minute)
    one.data(9 * minute)
    one.data(4 * minute, producer=producer)
    two.marker(5 * minute, producer)
    one.marker(5 * minute, producer)
    two.data(6 * minute)
    one.data(6 * minute)
    return one, two


def test_transaction_cut_in_one_partition_is_cut_in_all(tmp_path: Path) -> None:
    """A late timestamp ends the first log before the transaction, while the second log has all of it."""
    one, two = two_logs()
    bucket = bucket_of([(one, [(0, 1), (1, 2), (2, one.end)]), (two, [(0, 3), (3, 6), (6, two.end)])])
    plan = {str(one.name): one for one in RestoreHarness(bucket, tmp_path).plan(until_ms=8 * 60_000).partitions}
    assert {name: (one.log_end, one.is_end_lowered) for name, one in plan.items()} == {
        "one-0": (1, False),
        "two-0": (1, True),
    }
    restored = {str(one.plan.name): one for one in RestoreHarness(bucket, tmp_path)(until_ms=8 * 60_000)}
    assert {name: one.log_end for name, one in restored.items()} == {"one-0": 1, "two-0": 1}
    assert logs_of(tmp_path / "restored" / "two-0") == two.log(0, 1)
    check_folder(tmp_path / "restored" / "two-0", 1)


def test_hanging_transaction_is_removed_only_by_a_point_in_time_restore(tmp_path: Path) -> None:
    part = PartitionBuilder("t")
    part.data(1)
    part.data(2, producer=(5, 0))
    part.data(3)
    bucket = bucket_of([(part, [(0, part.end)])])
    (plan,) = RestoreHarness(bucket, tmp_path).plan(until_ms=1_000).partitions
    assert (plan.log_end, plan.is_end_lowered) == (1, True)
    (plan,) = RestoreHarness(bucket, tmp_path).plan().partitions
    assert plan.log_end == 3, "a full restore keeps it"


def test_unrelated_transactions_are_kept(tmp_path: Path) -> None:
    """An earlier transaction of the same producer and one of another producer are unaffected."""
    one, two = PartitionBuilder("one"), PartitionBuilder("two")
    for number, part in enumerate((one, two)):
        part.data(1_000, producer=(7, 0))
        part.marker(1_001 + number, (7, 0))
        part.data(70_000, producer=(8, 0))
        part.marker(70_001 + number, (8, 0))
    one.data(500_000, producer=(7, 0))
    one.data(400_000)
    one.marker(400_001, (7, 0))
    bucket = bucket_of([(one, [(0, 4), (4, one.end)]), (two, [(0, 2), (2, two.end)])])
    ends = {str(one.name): one.log_end for one in RestoreHarness(bucket, tmp_path).plan(until_ms=450_000).partitions}
    assert ends == {"one-0": 4, "two-0": 4}


@pytest.mark.parametrize("is_rolled", [False, True])
@pytest.mark.parametrize(
    ("began_ms", "end"), [(1_000_000, 2), (1_100_000, 5), (1_000, 5)], ids=["same", "later", "old event time"]
)
def test_marker_that_an_outage_has_delayed_belongs_to_its_transaction(tmp_path: Path, is_rolled, began_ms, end) -> None:
    """The second partition is offline for ten minutes. The client does not bump its epoch."""
    one, two = PartitionBuilder("one"), PartitionBuilder("two")
    for part, timestamp_ms in ((one, 1_000_000), (two, began_ms)):
        part.data(900_000, producer=(7, 0))
        part.marker(900_001, (7, 0))
        part.data(timestamp_ms, producer=(7, 0), sequence=1)
    one.marker(1_000_010, (7, 0))
    one.data(1_000_020)
    two.marker(1_600_000, (7, 0))
    bucket = bucket_of([(one, [(0, 2), (2, 5)]), (two, [(0, 3), (3, 4)] if is_rolled else [(0, 4)])])
    ends = {str(one.name): one.log_end for one in RestoreHarness(bucket, tmp_path).plan(until_ms=1_300_000).partitions}
    assert ends == {"one-0": end, "two-0": 2}


def test_offset_inside_a_segment_keeps_its_records_if_later_segments_are_read(tmp_path: Path) -> None:
    """The second segment of `one` is read because it may end a transaction that `two` keeps."""
    one, two = PartitionBuilder("one"), PartitionBuilder("two")
    for timestamp_ms in (1, 2, 3):
        one.data(timestamp_ms)
    one.data(4, producer=(7, 0))
    one.marker(5, (7, 0))
    two.data(1)
    RestoreHarness(bucket_of([(one, [(0, 3), (3, 5)]), (two, [(0, 1)])]), tmp_path)(ends={"one-0": 2})
    assert logs_of(tmp_path / "restored" / "one-0") == one.log(0, 2)


def test_cut_in_a_corrupt_segment_is_refused(tmp_path: Path) -> None:
    store, rows = recorded_bucket("plain")
    replaced(store, next(one.log_key for one in rows.segments if one.base == 60), flip)
    restoring = RestoreHarness(Bucket(store, KEYS, "memory:"), tmp_path)
    with pytest.raises(CutPointUnreadable, match="cannot find the restore point of plain-0"):
        restoring.plan(ends={"plain-0": 90})
    assert [one.log_end for one in restoring.plan(ends={"plain-0": 150}).partitions] == [150]


def test_cut_that_moves_back_into_a_corrupt_segment_is_refused(tmp_path: Path) -> None:
    """The segment is read for the transactions of the other partition before the cut moves into it."""
    one, two = PartitionBuilder("one"), PartitionBuilder("two")
    for part in (one, two):
        part.data(1)
        part.data(2, producer=(5, 0))
    restoring = RestoreHarness(bucket := bucket_of([(one, [(0, 2)]), (two, [(0, 2)])]), tmp_path)
    replaced(bucket.store, next(restoring.plan().partitions).prefixes[0].segment.log_key, flip)
    with pytest.raises(CutPointUnreadable, match="cannot find the restore point of one-0"):
        restoring.plan(until_ms=1_000)


def test_overlapping_segments_are_restored_as_one_log(tmp_path: Path) -> None:
    part = PartitionBuilder("t")
    for number in range(20):
        part.data(100 + number, 2, producer=(3, 1) if number in (4, 5) else None, sequence=2 * (number - 4))
        if number == 7:
            part.marker(100 + number, (3, 1), abort=True)
    bucket = bucket_of([(part, [(0, 14), (8, 14), (10, 23), (19, 31), (31, part.end)])])
    restoring = RestoreHarness(bucket, tmp_path)
    (restored,) = restoring()
    folder = restoring.target / "t-0"
    assert (restored.log_start, restored.log_end, restored.lost) == (0, part.end, ())
    assert logs_of(folder) == part.log()
    assert sorted(int(path.stem) for path in folder.glob("*.log")) == [0, 10, 19, 31]
    check_folder(folder, part.end)
    for base in (10, 19):
        snapshot_entries = parse_snapshot((folder / file_names.snapshot_file(base)).read_bytes())
        assert [entry.producer_id for entry in snapshot_entries] == [3]
    with opened(restoring, "t-0") as log:
        assert log.log_end == part.end
    (plan,) = restoring.plan(until_ms=104).partitions
    assert plan.log_end == 8


@pytest.mark.parametrize("overlapping", [False, True])
def test_many_small_segments_are_read_in_few_rounds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, overlapping: bool
) -> None:
    """An offset gives no time at which to stop reading, and overlapping transactions move the cut to the start."""
    one, two = PartitionBuilder("one"), PartitionBuilder("two")
    for part in (one, two):
        for step in range(64):
            part.data(step * 600_000, producer=(step % 2, step))
            ended = step - overlapping
            part.marker(step * 600_000 + 1, (ended % 2, ended + 1))
    bucket = bucket_of([(part, [(base, base + 2) for base in range(0, 128, 2)]) for part in (one, two)])
    rounds, find_needed = [], UntilCutFinder._needed
    monkeypatch.setattr(UntilCutFinder, "_needed", lambda *args: rounds.append(1) or find_needed(*args))
    plans = RestoreHarness(bucket, tmp_path).plan(ends={"one-0": 64}).partitions
    assert [plan.log_end for plan in plans] == [0 if overlapping else 64] * 2
    assert len(rounds) < 20
