"""How `--until` and `--consistent` treat the transactional batches that compaction has emptied."""

from dataclasses import replace
from pathlib import Path

from kit.builders.plugin_bucket import PartitionBuilder, bucket_of
from kit.harnesses.restore import RestoreHarness
from recovery.restore.cut.test_consistent_cut_finder import ends_at
from tierd.storage.compaction.batch_cleaner import _encode
from tierd.storage.format.batch_header import HEADER_BYTES, parse_header

PRODUCER = (7, 0)


def empty_last_batch(log: PartitionBuilder) -> None:
    header = replace(parse_header(log.batches[-1]), size_bytes=HEADER_BYTES, base_timestamp_ms=-1, count=0)
    log.batches[-1] = _encode(header, b"")


def test_until_does_not_move_back_for_an_emptied_batch(tmp_path: Path) -> None:
    log = PartitionBuilder("t")
    log.data(100, producer=PRODUCER)
    empty_last_batch(log)
    log.data(200)
    log.data(300)
    log.marker(400, PRODUCER)
    (plan,) = RestoreHarness(bucket_of([(log, [(0, 4)])]), tmp_path).plan(until_ms=250).partitions
    assert plan.log_end == 2


def test_until_moves_back_to_an_emptied_batch_that_a_snapshot_names(tmp_path: Path) -> None:
    log = PartitionBuilder("t", append_ms={2: 100, 4: 400})
    log.data(50)
    log.data(100, producer=PRODUCER)
    empty_last_batch(log)
    log.data(300)
    log.marker(400, PRODUCER)
    (plan,) = RestoreHarness(bucket_of([(log, [(0, 2), (2, 4)])]), tmp_path).plan(until_ms=250).partitions
    assert (plan.log_end, [prefix.size_bytes for prefix in plan.prefixes]) == (1, [len(log.log(0, 1))])


def test_consistent_counts_the_marker_of_an_emptied_batch(tmp_path: Path) -> None:
    """The marker in `two` is not archived, so the one in `one` must be cut off."""
    one, two = PartitionBuilder("one"), PartitionBuilder("two")
    for log in (one, two):
        log.data(100, producer=PRODUCER)
    empty_last_batch(one)
    one.marker(110, (7, 1))
    assert ends_at(bucket_of([(one, [(0, 2)]), (two, [(0, 1)])]), tmp_path, 200) == [0, 0]


def test_emptied_marker_ends_no_transaction(tmp_path: Path) -> None:
    log = PartitionBuilder("t", append_ms={3: 300})
    log.data(100, producer=PRODUCER)
    log.marker(200, PRODUCER)
    empty_last_batch(log)
    log.data(300)
    (plan,) = RestoreHarness(bucket_of([(log, [(0, 3)])]), tmp_path).plan(until_ms=250).partitions
    assert plan.log_end == 0
