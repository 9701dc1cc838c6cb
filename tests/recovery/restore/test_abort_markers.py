"""A restore aborts the transactions whose markers are not in the bucket."""

import shutil
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from kit.builders.plugin_bucket import EPOCH, PartitionBuilder, bucket_of
from kit.builders.scripted_log import ScriptedLog
from kit.checkers.restored_log import read_committed_offsets
from kit.fakes.power_cut_disk import PowerCut, PowerCutDisk
from kit.harnesses.restore import RestoreHarness, files
from kit.harnesses.verify import flip, replaced
from recovery.restore.cut.test_until_cut_finder import check_folder, logs_of, opened, producers_of
from tierd.recovery.restore.lost_ranges import DroppedTransaction, predict_dropped
from tierd.recovery.restore.partition_directory import staging_path
from tierd.storage.format import file_names
from tierd.storage.format.batch import iter_batches
from tierd.storage.format.metadata_files import parse_checkpoint
from tierd.storage.fs.posix_disk import PosixDisk


def for_kafka(root: Path, part: PartitionBuilder, *ranges: tuple[int, int]) -> RestoreHarness:
    restoring = RestoreHarness(bucket_of([(part, list(ranges))]), root)
    restoring.journal = replace(restoring.journal, asked=replace(restoring.journal.asked, kafka=True))
    return restoring


def markers_in(folder: Path) -> list[tuple[int, int]]:
    """Return the offset and producer id of each marker."""
    return [(header.base_offset, header.producer_id) for _, header in iter_batches(logs_of(folder)) if header.control]


def interleaved() -> PartitionBuilder:
    """Producer 1 commits at 3 and 6. Producers 2 and 3 are still open at the end."""
    part = PartitionBuilder("t")
    part.data(100, producer=(2, 4))
    part.data(101, producer=(1, 0))
    part.data(102)
    part.marker(103, (1, 0))
    part.data(104)
    part.data(105, producer=(1, 0), sequence=1)
    part.marker(106, (1, 0))
    part.data(107, producer=(3, 0))
    part.data(108)
    return part


def test_open_transactions_are_aborted_after_the_last_record(tmp_path: Path) -> None:
    part = interleaved()
    restoring = for_kafka(tmp_path, part, (0, 3), (3, 9))
    (restored,) = restoring()
    folder = restoring.target / "t-0"
    assert (restored.log_end, restored.markers, restored.lost, restored.largest_producer_id) == (11, 2, (), 3)
    assert restored.dropped == (DroppedTransaction(0, 2), DroppedTransaction(7, 3))
    assert predict_dropped(restoring.bucket, restored.plan) == restored.dropped
    assert logs_of(folder).startswith(part.log())
    assert markers_in(folder)[2:] == [(9, 2), (10, 3)]
    assert {header.leader_epoch for _, header in iter_batches(logs_of(folder))} == {EPOCH}
    assert (folder / file_names.snapshot_file(11)).exists()
    check_folder(folder, 11)
    for name in (file_names.RECOVERY_POINT_CHECKPOINT, file_names.REPLICATION_CHECKPOINT):
        assert parse_checkpoint((restoring.target / name).read_bytes()) == {restored.plan.name: 11}
    with opened(restoring, "t-0") as log:
        assert (log.log_end, log.first_open) == (11, None)


def test_restore_for_tierd_only_lists_them(tmp_path: Path) -> None:
    (restored,) = RestoreHarness(bucket_of([(interleaved(), [(0, 9)])]), tmp_path)()
    assert (restored.log_end, restored.markers, len(restored.dropped)) == (9, 0, 2)


def test_transactions_that_are_open_at_a_gap_get_markers_in_it(tmp_path: Path) -> None:
    restoring = for_kafka(tmp_path, interleaved(), (0, 3), (5, 9))
    (restored,) = restoring()
    folder = restoring.target / "t-0"
    assert markers_in(folder) == [(3, 1), (6, 1), (9, 2), (10, 3)], "producer 2 is aborted only once"
    assert [(lost.start, lost.stop) for lost in restored.lost] == [(3, 5)]
    assert restored.dropped == (DroppedTransaction(0, 2, 3), DroppedTransaction(1, 1, 3), DroppedTransaction(7, 3))
    assert predict_dropped(restoring.bucket, restored.plan) == restored.dropped
    assert producers_of(logs_of(folder)).first_open is None


def test_narrow_gap_is_used_for_the_transaction_that_ended_in_it(tmp_path: Path) -> None:
    part = PartitionBuilder("t")
    part.data(100, producer=(1, 0))
    part.data(101, producer=(2, 0))
    part.marker(102, (2, 0))
    part.marker(103, (1, 0))
    restoring = for_kafka(tmp_path, part, (0, 2), (3, 4))
    (restored,) = restoring()
    assert markers_in(restoring.target / "t-0") == [(2, 2), (3, 1)]
    assert restored.dropped == (DroppedTransaction(0, 1, 2), DroppedTransaction(1, 2, 2))
    assert read_committed_offsets(restoring.target / "t-0") == []


def random_script(rng: Random) -> ScriptedLog:
    segments, active = [], set()
    for _ in range(7):
        words = []
        for letter in rng.choices("pxyz", k=rng.randint(1, 4)):
            ends = letter != "p" and letter in active and rng.random() < 0.5
            (active.remove if ends else active.add)(letter)
            words.append(letter.upper() + rng.choice("+-") if ends else letter)
        segments.append(" ".join(words))
    return ScriptedLog(" / ".join(segments))


@pytest.mark.slow
@pytest.mark.parametrize(
    "seeds", [range(30), pytest.param(range(30, 1000), marks=pytest.mark.full)], ids=["few", "many"]
)
def test_gaps_hide_only_the_records_whose_transaction_they_cut(tmp_path: Path, seeds: range) -> None:
    for rng in map(Random, seeds):
        script = random_script(rng)
        gaps = rng.sample(script.segments[1:-1], 2)
        lost = [offset for gap in gaps for offset in range(*gap)]
        part = PartitionBuilder("t", batches=list(script.encode()))
        restoring = for_kafka(tmp_path, part, *(span for span in script.segments if span not in gaps))
        (restored,) = restoring()
        expected = script.list_committed(without=[*lost, *script.list_cut(lost)])
        assert read_committed_offsets(restoring.target / "t-0") == expected, (script, gaps)
        assert predict_dropped(restoring.bucket, restored.plan) == restored.dropped, (script, gaps)
        shutil.rmtree(restoring.target)


def test_lost_last_segment_leaves_no_open_transaction(tmp_path: Path) -> None:
    restoring = for_kafka(tmp_path, interleaved(), (0, 3), (3, 9))
    plan = restoring.plan()
    replaced(restoring.bucket.store.plain, next(plan.partitions).prefixes[1].segment.log_key, flip)
    (restored,) = restoring.run(plan)
    assert markers_in(restoring.target / "t-0") == [(9, 2), (10, 1)]
    assert [(lost.start, lost.stop) for lost in restored.lost] == [(3, 9)]
    assert restored.dropped == (DroppedTransaction(0, 2, 3), DroppedTransaction(1, 1, 3))


def test_markers_of_a_gap_are_removed_if_the_next_run_finds_its_segment(tmp_path: Path) -> None:
    part = interleaved()
    restoring = for_kafka(tmp_path, part, (0, 3), (5, 7))
    (restored,) = restoring()
    staged = (restoring.target / "t-0").rename(staging_path(restoring.target, restored.plan.name, restored.topic_id))
    part.upload(restoring.bucket.store.plain, (3, 5))
    (restored,) = restoring()
    assert not staged.exists()
    assert (restored.lost, restored.dropped) == ((), (DroppedTransaction(0, 2),))
    check_folder(restoring.target / "t-0", 8)


@pytest.mark.slow
@pytest.mark.parametrize("power", [True, False])
def test_restore_resumes_after_a_crash_at_any_step(tmp_path: Path, power: bool) -> None:
    restoring = for_kafka(tmp_path, interleaved(), (0, 3), (5, 9))
    plan = restoring.plan()
    expected, complete = restoring.run(plan), files(restoring.target)
    rng, steps = Random(3), 20
    while True:
        shutil.rmtree(restoring.target)
        restoring.target.mkdir()
        steps += rng.randint(1, 3)
        restoring.disk = disk = PowerCutDisk(restoring.target, dies_at=steps)
        try:
            restoring.run(plan)
            break
        except PowerCut:
            if power:
                disk.lose_unsynced(rng if rng.random() < 0.7 else None)
        restoring.disk = PosixDisk()
        assert restoring.run(plan) == expected
        assert files(restoring.target) == complete
    assert steps > 50


def trace_restore(restoring: RestoreHarness) -> list[str]:
    """Restore with one thread, so that every run has the same steps, and return those."""
    restoring.threads = 1
    restoring.disk = disk = PowerCutDisk(restoring.target)
    restoring()
    return disk.trace


def test_segment_keeps_its_mtime_if_a_power_failure_undoes_its_markers(tmp_path: Path) -> None:
    restoring = for_kafka(tmp_path, interleaved(), (0, 3), (5, 9))
    steps, first = trace_restore(restoring), restoring.target / "t-0" / file_names.log_file(0)
    expected = files(restoring.target), first.stat().st_mtime_ns
    shutil.rmtree(restoring.target / "t-0")
    for path in restoring.target.iterdir():
        path.unlink()
    restoring.disk = disk = PowerCutDisk(restoring.target, dies_at=steps.index("truncate") + 1)
    with pytest.raises(PowerCut):
        restoring()
    disk.power_on()
    disk.fsync_dir(restoring.target)  # the partition's directory survives
    disk.lose_unsynced()
    restoring.disk = PosixDisk()
    restoring()
    assert all(progress.segments < 2 for progress in restoring.seen), "the first segment is reused"
    assert (files(restoring.target), first.stat().st_mtime_ns) == expected


def test_mtime_is_synced_with_the_markers(tmp_path: Path) -> None:
    steps = trace_restore(for_kafka(tmp_path, interleaved(), (0, 3), (5, 9)))
    assert steps[steps.index("truncate") :][:3] == ["truncate", f"set_mtime {file_names.log_file(0)}", "fsync"]


@pytest.mark.parametrize("ranges", [[(0, 9)], [(0, 3), (5, 9)], [(0, 3), (5, 7)]])
def test_directory_that_an_earlier_release_finished_gets_its_markers(
    tmp_path: Path, ranges: list[tuple[int, int]]
) -> None:
    """Such a release wrote the same directories for Kafka as for tierd."""
    restoring = for_kafka(tmp_path, interleaved(), *ranges)
    expected, complete, journal = restoring(), files(restoring.target), restoring.journal
    shutil.rmtree(restoring.target / "t-0")
    restoring.journal = replace(journal, asked=replace(journal.asked, kafka=False))
    restoring()
    restoring.journal = journal
    assert (restoring(), files(restoring.target)) == (expected, complete)
