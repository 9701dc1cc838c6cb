"""Restoring partition directories: exact files, reports of lost offsets, and interrupted runs."""

import errno
import itertools
import json
import re
import shutil
from pathlib import Path

import pytest

from kit.builders.aiven_buckets import KEYS, VARIANTS, recorded_bucket, recorded_ring
from kit.fakes.clock import FakeClock
from kit.fakes.failing_disk import FailingDisk
from kit.fakes.memory_store import MemoryStore
from kit.golden import golden
from kit.harnesses.own_tierer import KEYS as OURS
from kit.harnesses.own_tierer import TiererHarness, run_identity, run_with_tierer
from kit.harnesses.restore import DyingDisk, RestoreHarness, files
from kit.harnesses.verify import flip, replaced
from tierd.base.errors import DiskFull, RemoteUnavailable, StartRefused, UsageError
from tierd.base.ids import TopicPartition
from tierd.recovery.restore.journal import RestoreJournal, RestoreRequest
from tierd.recovery.restore.lost_ranges import LostRange
from tierd.remote.errors import KeyMissing
from tierd.remote.format.segment.keyring import NO_KEYS, KeyRing
from tierd.remote.stores.factory import Bucket
from tierd.storage.format import file_names
from tierd.storage.format.metadata_files import parse_checkpoint, parse_epochs, parse_partition_metadata
from tierd.storage.fs.posix_disk import PosixDisk

CHECKPOINTS = {
    file_names.CLEAN_SHUTDOWN,
    file_names.LOG_START_CHECKPOINT,
    file_names.RECOVERY_POINT_CHECKPOINT,
    file_names.REPLICATION_CHECKPOINT,
}
PLAIN = TopicPartition("plain", 0)


def recorded(tmp_path: Path, variant: str = "plain", ring: KeyRing | None = None) -> tuple[RestoreHarness, MemoryStore]:
    store, _ = recorded_bucket(variant)
    return RestoreHarness(Bucket(store, KEYS, "memory:", ring or recorded_ring()), tmp_path), store


def keys(store: MemoryStore, base: int) -> dict[str, str]:
    """Return the object keys of the segment at *base*, by suffix."""
    found = [info.key for info in store.list("tier/") if f"/{base:020d}-" in info.key]
    return {key[key.rindex(".") :]: key for key in found}


@pytest.mark.parametrize("variant", VARIANTS)
def test_restored_files_equal_the_brokers_files(tmp_path: Path, variant: str) -> None:
    restoring, store = recorded(tmp_path, variant)
    before = {info.key: info.etag for info in store.list("")}
    (restored,) = restoring()
    (plan,) = restoring.plan().partitions
    folder = restoring.target / f"{plan.name}"
    source = golden("aiven") / f"local-{variant}" / f"{plan.name}"
    created = {name for name in files(folder) if file_names.parse_segment_file(name)}
    for name in created:
        if (source / name).exists():
            assert (folder / name).read_bytes() == (source / name).read_bytes(), name
    bases = [item.base for item in plan.segments]
    had = {f"{base:020d}{suffix}" for base in bases for suffix in (".log", ".index", ".timeindex", ".txnindex")}
    had |= {f"{item.next_base:020d}.snapshot" for item in plan.segments}
    assert created == {name for name in had if (source / name).exists() or name in created}
    assert {f"{base:020d}{suffix}" for base in bases for suffix in (".log", ".index", ".timeindex")} <= created
    epochs = parse_epochs((folder / file_names.LEADER_EPOCH_CHECKPOINT).read_bytes())
    assert epochs == [
        item
        for item in parse_epochs((source / file_names.LEADER_EPOCH_CHECKPOINT).read_bytes())
        if item.start_offset < plan.log_end
    ]
    assert (restored.log_start, restored.log_end, restored.lost) == (0, plan.log_end, ())
    topic_id = parse_partition_metadata((folder / file_names.PARTITION_METADATA).read_bytes())
    assert topic_id == restored.topic_id != plan.source.topic_id
    assert {path.name for path in restoring.target.iterdir()} == CHECKPOINTS | {folder.name}
    assert {info.key: info.etag for info in store.list("")} == before
    assert (restoring.seen[-1].bytes_done, restoring.seen[-1].segments_done) == (restoring.seen[-1].bytes, len(bases))


def checkpoint(restoring: RestoreHarness, name: str) -> dict[TopicPartition, int]:
    return parse_checkpoint((restoring.target / name).read_bytes())


def test_missing_object_is_reported_and_other_segments_are_restored(tmp_path: Path) -> None:
    restoring, store = recorded(tmp_path)
    store.delete([keys(store, 60)[".log"]])
    (restored,) = restoring()
    (lost,) = restored.lost
    assert (lost.start, lost.stop, lost.accepted) == (60, 120, False)
    assert sorted(item for item in files(restoring.target / "plain-0") if item.endswith(".log")) == [
        f"{base:020d}.log" for base in (0, 120, 180)
    ]


def test_corrupt_segment_is_reported_after_a_second_download(tmp_path: Path) -> None:
    restoring, store = recorded(tmp_path)
    key = keys(store, 60)[".log"]
    replaced(store, key, lambda raw: raw[:500] + flip(raw[500:600]) + raw[600:])
    gets: list[str] = []
    store.before = lambda operation, key: gets.append(key) if operation == "get" else None
    (restored,) = restoring()
    (lost,) = restored.lost
    assert (lost.start, lost.stop) == (60, 120)
    assert "CRC" in lost.reason
    assert gets.count(key) == 2
    assert not [item for item in files(restoring.target) if item.endswith(".tmp")]


def test_offsets_of_a_lost_last_segment_are_not_reused(tmp_path: Path) -> None:
    restoring, store = recorded(tmp_path)
    store.delete([keys(store, 180)[".indexes"]])
    (restored,) = restoring()
    assert restored.log_end == 240
    assert restored.lost == (LostRange(180, 240, "no segment has these offsets"),)
    assert (restoring.target / "plain-0" / file_names.log_file(240)).read_bytes() == b""
    assert checkpoint(restoring, file_names.RECOVERY_POINT_CHECKPOINT) == {PLAIN: 240}


def test_resumed_restore_skips_finished_segments(tmp_path: Path) -> None:
    restoring, store = recorded(tmp_path)
    last = keys(store, 180)[".log"]
    gets: list[str] = []

    def cut(operation: str, key: str) -> None:
        if operation == "get" and key == last:
            raise RemoteUnavailable("the bucket is unreachable")

    store.before = cut
    with pytest.raises(RemoteUnavailable):
        restoring()
    (half,) = (path.name for path in restoring.target.iterdir())
    marked = file_names.parse_marked_directory(half)
    assert marked is not None
    assert marked.mark is file_names.DirectoryMark.DELETE, "no broker serves it"
    store.before = lambda operation, key: gets.append(key) if operation == "get" and key.endswith(".log") else None
    (restored,) = restoring()
    assert gets == [last]
    assert (restored.log_end, restored.lost) == (240, ())
    whole = files(restoring.target / "plain-0")
    assert restoring()[0].topic_id == restored.topic_id
    assert (gets, files(restoring.target / "plain-0")) == ([last], whole)


def test_restore_resumes_after_a_full_disk(tmp_path: Path) -> None:
    restoring, _ = recorded(tmp_path)
    restoring.disk = disk = FailingDisk()
    disk.fail(errno.ENOSPC, "pwrite", below=restoring.target)
    with pytest.raises(DiskFull):
        restoring()
    assert not (restoring.target / "plain-0").exists()
    disk.clear_faults()
    (restored,) = restoring()
    assert restored.lost == ()


class NearlyFullDisk(FailingDisk):
    def free_bytes(self, path: Path) -> int:
        return 20_000


def test_restore_resumes_after_an_io_error_at_any_step(tmp_path: Path) -> None:
    restoring, _ = recorded(tmp_path)
    restoring()
    whole = files(restoring.target)
    ended = 0
    for steps in itertools.count(1, 13):
        shutil.rmtree(restoring.target)
        restoring.target.mkdir()
        restoring.disk = disk = DyingDisk(steps)
        try:
            restoring()
        except OSError:
            ended += 1
        restoring.disk = PosixDisk()
        restoring()
        assert files(restoring.target) == whole
        if disk.left >= 0:
            break
    assert ended > 5


def test_directory_of_another_topic_with_the_same_name_is_refused(tmp_path: Path) -> None:
    restoring, _ = recorded(tmp_path)
    restoring()
    restoring.journal = RestoreJournal(asked=RestoreRequest(url=restoring.bucket.url))
    with pytest.raises(StartRefused, match="belongs to another topic"):
        restoring()


def test_restore_is_refused_without_enough_free_space(tmp_path: Path) -> None:
    restoring, _ = recorded(tmp_path)
    restoring.disk = NearlyFullDisk()
    with pytest.raises(DiskFull, match=r"bytes are needed and 20000 are free") as refused:
        restoring()
    assert int(re.search(r"(\d+) bytes are needed", str(refused.value))[1]) > 64 * 1024 * 1024
    assert list(restoring.target.iterdir()) == []


def test_missing_encryption_key_is_an_error_and_not_a_loss(tmp_path: Path) -> None:
    restoring, _ = recorded(tmp_path, "enc", ring=NO_KEYS)
    with pytest.raises(KeyMissing, match="key1"):
        restoring()
    assert not (restoring.target / "enc-0").exists()


def test_topic_selection_and_its_errors(tmp_path: Path) -> None:
    restoring, _ = recorded(tmp_path)
    assert [item.topic.name for item in restoring.plan("plain").topics] == ["plain"]
    with pytest.raises(UsageError, match="no topic 'plane': did you mean plain"):
        restoring.plan("plane")
    with pytest.raises(StartRefused, match="contains no topic to restore"):
        RestoreHarness(Bucket(MemoryStore(FakeClock()), KEYS, "memory:"), tmp_path).plan()


def test_restore_applies_the_log_start_and_accepted_gaps_of_the_head(tmp_path: Path) -> None:
    """The log start offset is inside a segment, and the segments before it are not restored."""

    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        source = files(view.directory)
        await harness.open(run_identity())
        await harness.copy()
        await harness.tierer.publish_head(view.id)
        rows = [row.remote for row in harness.catalog.segments(view.id)]
        gone, start = rows[2], rows[1].base + 1
        key = OURS.head(view.name.topic, view.id.topic_id, 0)
        head = json.loads(harness.store.get(key))
        gap = {"start": gone.base, "stop": gone.next_base, "reason": "a flood", "who": "me", "accepted_ms": 1}
        head |= {"log_start": start, "gaps": [gap]}
        replaced(harness.store, key, lambda _: json.dumps(head).encode())
        harness.store.delete([gone.log_key])
        restoring = RestoreHarness(Bucket(harness.store, OURS, "memory:"), tmp_path)
        (restored,) = restoring()
        name = view.name
        assert (restored.plan.name, restored.log_start, restored.log_end) == (name, start, rows[-1].next_base)
        (lost,) = restored.lost
        assert (lost.start, lost.stop, lost.accepted) == (gone.base, gone.next_base, True)
        created = files(restoring.target / str(name))
        assert {item for item in created if item.endswith(".log")} == {
            file_names.log_file(item.base) for item in rows if item not in (rows[0], gone)
        }
        segments = {item for item in created if file_names.parse_segment_file(item) and not item.endswith(".snapshot")}
        assert all(created[item] == source[item] for item in segments)
        assert checkpoint(restoring, file_names.LOG_START_CHECKPOINT) == {name: start}

    run_with_tierer(tmp_path, work)


@pytest.mark.parametrize("is_expired", [True, False])
def test_offsets_that_expire_during_the_restore_leave_no_hole(tmp_path: Path, is_expired: bool) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        await harness.open(run_identity())
        await harness.copy()
        await harness.tierer.publish_head(view.id)
        rows = [row.remote for row in harness.catalog.segments(view.id)]
        restoring = RestoreHarness(Bucket(harness.store, OURS, "memory:"), tmp_path)
        plan, start = restoring.plan(), rows[2 if is_expired else 1].base
        key = OURS.head(view.name.topic, view.id.topic_id, 0)
        replaced(harness.store, key, lambda raw: json.dumps(json.loads(raw) | {"log_start": start}).encode())
        harness.store.delete([rows[1].log_key])
        (restored,) = restoring.run(plan)
        if not is_expired:
            assert [(lost.start, lost.stop) for lost in restored.lost] == [(rows[1].base, rows[2].base)]
            return
        assert (restored.lost, restored.log_start, restored.plan.expired) == ((), start, (0, start))
        logs = sorted(path.name for path in restoring.target.glob("*/*.log"))
        assert logs == [file_names.log_file(row.base) for row in rows[2:]]

    run_with_tierer(tmp_path, work)
