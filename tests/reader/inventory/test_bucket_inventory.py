"""Scans of a read-only bucket: the topics they report, and the changes from one scan to the next."""

import json
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from kit.builders.watch_archive import START_MS, WatchArchive
from kit.harnesses.daemon_ops import until
from kit.harnesses.inventory import END, KEYS, PART, PLAIN, InventoryHarness, head_of
from kit.seeds import seeds
from tierd.api import open_archive
from tierd.base.errors import RemoteUnavailable
from tierd.base.ids import PartitionId, Uuid
from tierd.config.topic_settings import MAX_PARTITIONS
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.inventory.archive_contents import ArchiveContents
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.reader.inventory.bucket_poller import PendingTopicChanges
from tierd.remote import crc
from tierd.remote.errors import WrongBucket
from tierd.remote.format.claims import Archive, create_archive
from tierd.remote.format.heads import HEAD, Gap, Head, update_head
from tierd.remote.format.segment.manifest import SegmentExtras, to_metadata
from tierd.remote.format.topic_files import TOPIC, TopicFile, put_topic
from tierd.remote.format.views import EpochStart
from tierd.remote.stores.factory import Bucket
from tierd.remote.wrappers.read_only import ReadOnlyStore, WriteRefused
from tierd.storage.format.snapshot_file import encode_snapshot, parse_snapshot


@pytest.fixture
def harness(tmp_path: Path) -> Iterator[InventoryHarness]:
    made = InventoryHarness(tmp_path)
    yield made
    made.catalog.close()


def test_aiven_bucket_has_the_offsets_and_epochs_that_kafka_reports(harness: InventoryHarness) -> None:
    topic = harness.topic()
    assert (topic.name, topic.topic_id, dict(topic.config)) == ("plain", PLAIN, {})
    (part,) = topic.partitions
    assert (part.log_start, part.readable_to, part.log_end) == (0, END, END)
    assert part.epochs == (EpochStart(0, 0), EpochStart(2, 120))
    assert (part.remote.copied_to, part.remote.lost, part.remote.leader_epoch) == (END, (), 2)
    assert part.remote.size_bytes == sum(info.size for info in harness.store.list("tier/") if info.key.endswith(".log"))


def test_transaction_open_at_the_remote_end_is_reported(tmp_path: Path) -> None:
    first, second = (InventoryHarness(make_directory(tmp_path / name), "txn") for name in ("ended", "open"))
    assert first.partition().open_from is None
    last = first.catalog.segments(first.partition().remote.id)[-1].remote
    where, raw = last.layout.producer_snapshot, first.store.get(last.indexes_key)
    producer, *others = parse_snapshot(raw[where.start : where.stop])
    changed = encode_snapshot([replace(producer, txn_first_offset=150), *others])
    second.put(last.indexes_key, raw[: where.start] + changed + raw[where.stop :])
    assert second.partition().open_from == 150
    second.inventory = second.new_inventory()
    assert second.partition().open_from == 150, "it must come from the catalog"
    first.catalog.close()
    second.catalog.close()


def make_directory(folder: Path) -> Path:
    folder.mkdir()
    return folder


def test_unchanged_objects_are_not_read_again(harness: InventoryHarness) -> None:
    first = harness.scan()
    assert harness.gets
    again = harness.scan()
    assert (again.topics, again.removed) == (first.topics, ())
    assert [key for key in harness.gets if not key.endswith("archive.json")] == []
    harness.inventory = harness.new_inventory()
    assert harness.scan().topics == first.topics
    assert [key for key in harness.gets if not key.endswith("archive.json")] == [], "the catalog has it"


def test_reader_does_not_change_what_a_later_scan_finds(harness: InventoryHarness) -> None:
    deleted = Uuid(b"d" * 16)
    tombstone = TopicFile(topic="old", topic_id=deleted, partitions=1, created_ms=1, config={}, epoch=1, deleted_ms=2)
    put_topic(harness.store, KEYS, tombstone)
    ArchiveContents(harness.inventory)
    assert deleted in harness.inventory.deleted_topics
    harness.scan()
    assert harness.inventory.deleted_topics == {}


def test_bucket_with_only_recoverable_topics_can_be_scanned_again(tmp_path: Path) -> None:
    archive = WatchArchive(tmp_path / "bucket")
    log = archive.add_topic("t")
    log.data(START_MS)
    archive.upload()
    archive.put_head(log)
    tombstone = TopicFile(
        topic="t", topic_id=log.topic_id, partitions=1, created_ms=1, config={}, epoch=9, deleted_ms=2
    )
    put_topic(archive.store, archive.keys, tombstone)
    with open_archive(archive.url) as opened:
        scans = [ArchiveContents(opened.reader.inventory) for _ in range(2)]
    assert [list(contents.recoverable) for contents in scans] == [["t"], ["t"]]


def test_deletion_of_the_last_topic_is_not_a_missing_bucket(harness: InventoryHarness) -> None:
    harness.scan()
    tombstone = TopicFile(topic="plain", topic_id=PLAIN, partitions=1, created_ms=1, config={}, epoch=1, deleted_ms=2)
    put_topic(harness.store, KEYS, tombstone)
    assert harness.scan().topics == {}
    assert not harness.catalog.partitions()


def test_added_and_deleted_segments_are_detected(harness: InventoryHarness) -> None:
    kept = harness.remove_objects(*harness.keys(180))
    assert harness.partition().log_end == 180
    harness.restore_objects(kept)
    found = harness.scan()
    assert found.topics[PLAIN].partitions[0].log_end == END
    assert found.removed == ()
    oldest = harness.catalog.covering(PART, 0)
    assert oldest is not None
    harness.remove_objects(*harness.keys(0))
    found = harness.scan()
    assert found.removed == (oldest.segment_id,)
    assert found.topics[PLAIN].partitions[0].log_start == 60
    assert harness.catalog.covering(PART, 0) is None


def test_rewritten_manifest_is_not_a_gap(harness: InventoryHarness) -> None:
    """Key rotation rewrites manifests."""
    harness.scan()
    *_, manifest = harness.keys(60)
    harness.put(manifest, json.dumps(json.loads(harness.store.get(manifest)), indent=1).encode())
    assert harness.partition().remote.lost == ()
    assert manifest in harness.gets
    harness.inventory = harness.new_inventory()
    assert harness.partition().remote.lost == ()
    assert manifest not in harness.gets


def test_manifest_without_its_log_is_a_gap(harness: InventoryHarness) -> None:
    _, log, _ = harness.keys(60)
    kept = harness.remove_objects(log)
    part = harness.partition()
    assert (part.log_start, part.log_end, part.remote.lost) == (0, END, ((60, 120),))
    assert harness.catalog.covering(PART, 60) is None
    harness.restore_objects(kept)
    assert harness.partition().remote.lost == ()
    assert harness.catalog.covering(PART, 60) is not None


def test_known_segment_that_loses_its_log_becomes_a_gap(harness: InventoryHarness) -> None:
    assert harness.partition().remote.lost == ()
    _, log, _ = harness.keys(60)
    kept = harness.remove_objects(log)
    found = harness.scan()
    assert found.topics[PLAIN].partitions[0].remote.lost == ((60, 120),)
    assert len(found.removed) == 1
    harness.restore_objects(kept)
    assert harness.partition().remote.lost == ()


def test_gap_at_the_end_keeps_the_log_end_offset(harness: InventoryHarness) -> None:
    indexes, log, _ = harness.keys(180)
    harness.remove_objects(indexes, log)
    part = harness.partition()
    assert (part.readable_to, part.log_end, part.remote.lost) == (180, END, ((180, END),))


def test_segment_without_a_manifest_is_ignored(harness: InventoryHarness) -> None:
    *_, manifest = harness.keys(180)
    harness.remove_objects(manifest)
    part = harness.partition()
    assert (part.log_end, part.remote.lost) == (180, ())


def test_newest_of_two_topic_ids_gets_the_name(harness: InventoryHarness) -> None:
    other = Uuid(bytes(16 - 1) + b"\x07")
    harness.copy_as(other, written_ms=1)
    assert {topic.name: topic.topic_id for topic in harness.scan().topics.values()} == {
        "plain": PLAIN,
        f"plain.{other}": other,
    }
    harness.copy_as(other, written_ms=1 << 45)
    harness.catalog.mark_delete_started(*harness.catalog.segments(PartitionId(other, 0)))
    harness.catalog.mark_delete_finished(*harness.catalog.segments(PartitionId(other, 0)))
    names = {topic.name for topic in harness.new_inventory().scan().values()}
    assert names == {"plain", f"plain.{PLAIN}"}


def test_scan_that_fails_partway_still_reports_its_changes(harness: InventoryHarness) -> None:
    harness.scan()
    _, log, _ = harness.keys(60)
    harness.remove_objects(log)
    other = Uuid(bytes(15) + b"\x07")
    harness.copy_as(other, written_ms=1)

    def refuse(operation: str, key: str) -> None:
        if operation == "get_with_info" and str(other) in key:
            until("the other partition is scanned", lambda: harness.catalog.covering(PART, 60) is None)
            raise RemoteUnavailable("unavailable")

    harness.store.before = refuse
    with pytest.raises(RemoteUnavailable):
        harness.inventory.scan()
    assert len(harness.inventory.take_removed()) == 1
    harness.store.before = lambda operation, key: None
    found = harness.scan()
    assert len(found.topics) == 2
    assert found.removed == ()


def test_bucket_that_becomes_empty_is_treated_as_unavailable(harness: InventoryHarness) -> None:
    harness.scan()
    harness.remove_objects(*[info.key for info in harness.store.list("tier/")])
    with pytest.raises(RemoteUnavailable):
        harness.scan()
    assert harness.catalog.covering(PART, 0) is not None


def test_changed_archive_id_is_refused(harness: InventoryHarness) -> None:
    create_archive(harness.store, KEYS, Archive(archive_id=Uuid(bytes(16)), created_ms=0))
    harness.scan()
    harness.remove_objects(KEYS.archive)
    create_archive(harness.store, KEYS, Archive(archive_id=PLAIN, created_ms=0))
    with pytest.raises(WrongBucket):
        harness.scan()


def test_heads_topic_files_and_tombstones_are_applied(harness: InventoryHarness) -> None:
    harness.scan()
    head = replace(head_of(harness), log_start=70, copied_to=300)
    update_head(harness.store, KEYS, lambda _: head, topic="plain", topic_id=PLAIN, partition=0)
    file = TopicFile(
        topic="plain", topic_id=PLAIN, partitions=3, config={"retention.ms": "1000"}, created_ms=5, epoch=3
    )
    put_topic(harness.store, KEYS, file)
    topic = harness.topic()
    assert (topic.created_ms, dict(topic.config), len(topic.partitions)) == (5, {"retention.ms": "1000"}, 3)
    part = topic.partitions[0]
    assert (part.log_start, part.readable_to, part.log_end, part.remote.lost) == (70, END, 300, ((END, 300),))
    empty = topic.partitions[2]
    assert (empty.log_start, empty.log_end, empty.remote.copied_to) == (0, 0, None)
    gone = TopicFile(topic="plain", topic_id=PLAIN, partitions=3, config={}, created_ms=5, deleted_ms=9, epoch=3)
    put_topic(harness.store, KEYS, gone)
    harness.copy_as(Uuid(bytes(15) + b"\x07"), written_ms=1)
    found = harness.scan()
    assert [topic.name for topic in found.topics.values()] == ["plain"]
    assert PLAIN not in found.topics


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(4, in_ci=2))
def test_incremental_scans_match_a_fresh_scan(harness: InventoryHarness, tmp_path: Path, seed: int) -> None:
    """Objects disappear and return in random order. The result must not depend on earlier scans."""
    rng, removed = Random(seed), dict[str, bytes]()
    if seed % 2:
        harness.scan()
        update_head(harness.store, KEYS, lambda _: head_of(harness), topic="plain", topic_id=PLAIN, partition=0)
    keys = [info.key for info in harness.store.list("tier/")]
    for step in range(25):
        chosen = rng.sample(keys, rng.randint(1, 4))
        back = {key: removed.pop(key) for key in chosen if key in removed}
        harness.restore_objects(back)
        removed |= harness.remove_objects(*(key for key in chosen if key not in back))
        if len(removed) == len(keys):
            harness.restore_objects(removed)
            removed.clear()
        fresh = Catalog.open(tmp_path / f"{step}.sqlite")
        expected = BucketInventory(Bucket(ReadOnlyStore(harness.store), KEYS, "memory:"), fresh).scan()
        if not expected:  # an empty bucket keeps the previous result
            fresh.close()
            continue
        assert harness.scan().topics == expected
        offsets = range(0, END, 20)
        assert [harness.catalog.covering(PART, at) for at in offsets] == [fresh.covering(PART, at) for at in offsets]
        fresh.close()


def test_segment_that_a_later_leader_drops_from_the_head_is_hidden(harness: InventoryHarness) -> None:
    """An unclean election discarded the end of the log, and the new leader's head lists only the rest."""
    harness.scan()
    for key in [info.key for info in harness.store.list("tier/") if info.key.endswith(".rsm-manifest")]:
        raw = harness.store.get(key)
        harness.store.put(key, raw, crc32c=crc.crc32c(raw), metadata=to_metadata(SegmentExtras(epoch=3)))
    old = head_of(harness)
    where = {"topic": "plain", "topic_id": PLAIN, "partition": 0}
    update_head(harness.store, KEYS, lambda _: old, **where)  # type: ignore[arg-type]
    assert harness.partition().readable_to == END
    last = old.entries[-1]
    left = replace(old, epoch=4, node=2, copied_to=last.base, entries=old.entries[:-1])
    update_head(harness.store, KEYS, lambda _: left, **where)  # type: ignore[arg-type]
    assert harness.partition().readable_to == last.base


def test_huge_partition_numbers_and_misplaced_metadata_are_ignored(harness: InventoryHarness) -> None:
    """One object must not create millions of partitions, and a copied head must not apply to another partition."""
    for key in harness.keys(0):
        harness.put(key.replace("/0/", "/4000000000/"), harness.store.get(key))
    head = Head(topic="plain", topic_id=PLAIN, partition=5, epoch=3, incarnation=PLAIN, updated_ms=0, copied_to=999)
    harness.put(KEYS.head("plain", PLAIN, 1), HEAD.encode(head))
    file = TopicFile(topic="plain", topic_id=PLAIN, partitions=4_000_000, config={}, created_ms=5, epoch=3)
    harness.put(KEYS.topic_file("other", PLAIN), TOPIC.encode(file))
    assert len(harness.topic().partitions) == 1
    put_topic(harness.store, KEYS, file)
    assert len(harness.topic().partitions) == MAX_PARTITIONS


def test_corrupt_head_falls_back_to_the_segments(harness: InventoryHarness) -> None:
    harness.put(KEYS.head("plain", PLAIN, 0), b"{")
    assert harness.partition().log_end == END


def test_first_change_batch_has_all_renames_and_removals(harness: InventoryHarness) -> None:
    """Other changes are sent in small batches, each change exactly once."""
    topic, pending = harness.topic(), PendingTopicChanges()
    ids = [Uuid(number.to_bytes(16, "big")) for number in range(120)]
    pending.changed = {item: replace(topic, topic_id=item) for item in ids}
    pending.renamed, pending.removed = {ids[0], ids[-1]}, {PLAIN}
    seen = []
    while pending.changed:
        topics, gone = pending.pop_batch()
        assert gone == (() if seen else (PLAIN,))
        assert seen or [item.topic_id for item in topics[:2]] == [ids[0], ids[-1]]
        assert len(topics) <= 52
        seen += [item.topic_id for item in topics]
    assert sorted(seen) == ids
    assert pending.pop_batch() == ((), ())


def test_read_only_store_refuses_every_write(harness: InventoryHarness) -> None:
    store = ReadOnlyStore(harness.store)
    for write in (
        lambda: store.put("k", b"", crc32c=0),
        lambda: store.begin_upload("k"),
        lambda: store.delete(["k"]),
        lambda: store.abort_upload("k", "1"),
    ):
        with pytest.raises(WriteRefused):
            write()
    assert store.head(harness.keys(0)[0]).size


def test_scan_by_heads_skips_partitions_with_an_unchanged_head(harness: InventoryHarness) -> None:
    harness.scan()
    head, key = head_of(harness), KEYS.head("plain", PLAIN, 0)
    harness.put(key, HEAD.encode(head))
    before, requested = harness.inventory.scan(incremental=True), list[str]()
    harness.store.before = lambda _, key: requested.append(key)
    assert harness.inventory.scan(incremental=True) == before
    assert all(key.startswith(KEYS.own_folder) for key in requested)
    harness.put(key, HEAD.encode(replace(head, log_start=60)))
    assert harness.inventory.scan(incremental=True)[PLAIN].partitions[0].log_start == 60


@pytest.mark.parametrize("is_in_head", [False, True])
def test_segment_in_an_accepted_gap_is_served_only_if_the_head_lists_it(harness, is_in_head):
    harness.scan()
    head = head_of(harness)
    lost = head.entries[1]
    gap = Gap(start=lost.base, stop=lost.next_base, reason="bit rot")
    entries = tuple(entry for entry in head.entries if is_in_head or entry is not lost)
    accepted = replace(head, gaps=(gap,), entries=entries)
    update_head(harness.store, KEYS, lambda _: accepted, topic="plain", topic_id=PLAIN, partition=0)
    partition = harness.partition()
    assert partition.remote.lost == (() if is_in_head else ((lost.base, lost.next_base),))
    assert (harness.catalog.covering(PART, lost.base) is not None) is is_in_head
    assert partition.readable_to == END
