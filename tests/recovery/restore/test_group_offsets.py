"""Selecting a group offsets backup, and clamping its offsets to the restored partitions."""

from dataclasses import replace
from pathlib import Path

import pytest
import zstandard

from kit.builders.plugin_bucket import EPOCH, PartitionBuilder, bucket_of
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.restore import RestoreHarness
from tierd.base.ids import TopicPartition, Uuid
from tierd.recovery.restore.archived_metadata import find_offsets_backup
from tierd.recovery.restore.coordinator_logs import clamp_offsets, make_partition
from tierd.remote import crc
from tierd.remote.format.documents import NewerFormat
from tierd.remote.format.group_offsets import GroupFile, GroupOffset, GroupOffsets, encode_groups
from tierd.remote.format.views import EpochStart
from tierd.remote.object_keys import Series
from tierd.remote.stores.factory import Bucket
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.records import Record
from tierd.storage.fs.posix_disk import PosixDisk

COMMITTED = GroupOffset("t", None, 0, 3, EPOCH, "why", 1_000)
NEW = Uuid(b"\x09" * 16)


def put_backup(bucket: Bucket, epoch: int, sequence: int, raw: bytes) -> None:
    assert isinstance(bucket.store, MemoryStore)
    bucket.store.put(bucket.keys.numbered(Series.GROUPS, epoch, sequence), raw, crc32c=crc.crc32c(raw))


def test_newest_valid_backup_before_the_time_is_selected() -> None:
    bucket = bucket_of([])
    assert find_offsets_backup(bucket, None) is None
    for sequence, taken_ms in enumerate((100, 200, 300)):
        put_backup(bucket, 1, sequence, encode_groups(taken_ms, [GroupOffsets("g", (COMMITTED,))]))
    put_backup(bucket, 2, 0, b"broken")
    found = {until_ms: find_offsets_backup(bucket, until_ms) for until_ms in (None, 1_000, 299, 200, 50)}
    assert found[None].groups[0].offsets[0].log_epoch == EPOCH  # the later of the client's and the writer's
    assert {until_ms: backup and backup.taken_ms for until_ms, backup in found.items()} == {
        None: 300,
        1_000: 300,
        299: 200,
        200: 200,
        50: 100,
    }


def test_one_corrupt_response_does_not_select_an_older_backup(monkeypatch) -> None:
    bucket = bucket_of([])
    for sequence, taken_ms in enumerate((100, 200)):
        put_backup(bucket, 1, sequence, encode_groups(taken_ms, [GroupOffsets("g", (COMMITTED,))]))
    get, corrupt = bucket.store.get, [b"broken"]
    monkeypatch.setattr(bucket.store, "get", lambda key: corrupt.pop() if corrupt else get(key))
    assert find_offsets_backup(bucket, None).taken_ms == 200


def test_offsets_are_clamped_to_the_restored_log_end(tmp_path: Path) -> None:
    part = PartitionBuilder("t")
    for number in range(4):
        part.data(number, 5)
    plan = RestoreHarness(bucket_of([(part, [(0, 20)])]), tmp_path).plan(ends={"t-0": 10})
    rows = (
        COMMITTED,
        replace(COMMITTED, topic_id=part.topic_id, topic="renamed", offset=10, expire_ms=5_000),
        replace(COMMITTED, offset=11),
        replace(COMMITTED, topic_id=NEW),
        replace(COMMITTED, partition=1),
        replace(COMMITTED, topic="other"),
    )
    file = GroupFile(7, (GroupOffsets("g", rows), GroupOffsets("h", rows[-1:])))
    found = clamp_offsets(file, plan, {part.topic_id: NEW}, 9_000)
    assert (len(found.lowered), found.dropped, found.offsets, found.taken_ms) == (1, 4, 3, 7)
    (group,) = found.groups
    moved = replace(COMMITTED, topic_id=NEW, commit_ms=9_000)
    assert group.offsets == (
        moved,
        replace(moved, offset=10, expire_ms=13_000),
        replace(moved, offset=10, leader_epoch=None),
    )


@pytest.mark.parametrize(
    ("committed", "restored", "unverified"),
    [
        pytest.param((2, 3, 3), (5, None), [], id="expired"),
        pytest.param((2, 1, None), (5, None), [], id="expired with its epoch"),
        pytest.param((9, 3, 3), (9, 3), [], id="valid"),
        pytest.param((10, 3, 5), (10, 3), [], id="at the end of its epoch"),
        pytest.param((12, 3, 3), (10, None), [], id="truncated"),
        pytest.param((12, None, 3), (10, None), [], id="truncated, and committed without an epoch"),
        pytest.param((12, 3, 5), (12, None), [(10, 12)], id="stale epoch, or first archived after a truncation"),
        pytest.param((12, 3, None), (12, None), [(10, 12)], id="no proof"),
        pytest.param((25, 3, None), (20, None), [(10, 20)], id="no proof, and past the log end"),
        pytest.param((12, 5, 5), (12, 5), [], id="latest epoch"),
        pytest.param((20, 9, 9), (20, None), [], id="unarchived epoch"),
    ],
)
def test_group_resumes_inside_the_log_and_its_leader_epochs(
    tmp_path: Path, committed: tuple, restored: tuple[int, int | None], unverified: list
) -> None:
    part = PartitionBuilder("t")
    for number in range(4):
        part.data(number, 5)
    plan = RestoreHarness(bucket_of([(part, [(5, 20)])]), tmp_path).plan()
    plan = plan.with_partitions(replace(item, epochs=(EpochStart(3, 5), EpochStart(5, 10))) for item in plan.partitions)
    file = GroupFile(
        7,
        (
            GroupOffsets(
                "g", (replace(COMMITTED, offset=committed[0], leader_epoch=committed[1], log_epoch=committed[2]),)
            ),
        ),
    )
    clamped = clamp_offsets(file, plan, {part.topic_id: NEW}, 9_000)
    (group,) = clamped.groups
    assert [(entry.offset, entry.leader_epoch) for entry in group.offsets] == [restored]
    assert [(item.epoch_end, item.offset) for item in clamped.unverified] == unverified


@pytest.mark.parametrize(("cut_ms", "offset"), [(999, 5), (1_000, 12)])
def test_commit_after_the_cut_is_reset_to_the_log_start(tmp_path: Path, cut_ms: int, offset: int) -> None:
    part = PartitionBuilder("t")
    for number in range(4):
        part.data(number, 5)
    plan = RestoreHarness(bucket_of([(part, [(5, 20)])]), tmp_path).plan()
    file = GroupFile(2_000, (GroupOffsets("g", (replace(COMMITTED, offset=12),)),))
    (group,) = clamp_offsets(file, plan, {part.topic_id: NEW}, 9_000, cut_ms).groups
    assert [entry.offset for entry in group.offsets] == [offset]


def test_backup_in_a_newer_format_is_an_error() -> None:
    bucket = bucket_of([])
    put_backup(bucket, 1, 0, encode_groups(100, []))
    put_backup(bucket, 1, 1, zstandard.compress(b'{"version":9,"taken_ms":1}\n{"offsets":0}\n'))
    with pytest.raises(NewerFormat):
        find_offsets_backup(bucket, None)


def test_generated_partition_of_an_earlier_run_is_replaced(tmp_path: Path) -> None:
    name, batches = TopicPartition("__consumer_offsets", 4), [encode_batch([Record(0, 5, b"k", b"v")])]
    assert make_partition(PosixDisk(), tmp_path, name, NEW, batches) == 1
    more = [*batches, encode_batch([Record(1, 5, b"k", b"v")])]
    assert make_partition(PosixDisk(), tmp_path, name, NEW, more) == 2
    assert (tmp_path / str(name) / "00000000000000000000.log").read_bytes() == b"".join(more)
    assert [path.name for path in tmp_path.iterdir()] == [str(name)]
