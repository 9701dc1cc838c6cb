"""Heads, topic files and the archive id: compare-and-swap updates and fencing."""

from collections.abc import Callable
from dataclasses import replace

import pytest

from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from tierd.base.errors import CorruptFile, RemoteUnavailable
from tierd.base.ids import Uuid
from tierd.remote.errors import ClaimLost, PreconditionFailed, WrongBucket
from tierd.remote.format import claims, heads, topic_files
from tierd.remote.format.claims import Archive
from tierd.remote.format.documents import NewerFormat
from tierd.remote.format.head_pages import HeadEntry
from tierd.remote.format.heads import HEAD, Gap, Head, StoredHead
from tierd.remote.format.topic_files import TopicFile
from tierd.remote.format.views import EpochStart
from tierd.remote.object_keys import Keys

KEYS = Keys("tier/")
TOPIC_ID = Uuid(bytes(range(16)))


def entry(base: int, run: int = 1) -> HeadEntry:
    return HeadEntry(
        base=base,
        next_base=base + 10,
        segment_id=Uuid(bytes([run, base]) * 8),
        size_bytes=100,
        index_sizes=(8, 12, 10, 8),
        largest_timestamp_ms=5,
        log_crc=1,
        epochs=(EpochStart(3, base),),
    )


def head(epoch: int = 3) -> Head:
    return Head(
        topic="t",
        topic_id=TOPIC_ID,
        partition=1,
        epoch=epoch,
        incarnation=Uuid(bytes(16)),
        updated_ms=1,
        lineage=(EpochStart(epoch, 0),),
        gaps=(Gap(start=5, stop=6, reason="lost"),),
    )


def adding(new: HeadEntry, epoch: int = 3) -> Callable[[Head | None], Head]:
    def change(old: Head | None) -> Head:
        now = old or head()
        entries = {item.base: item for item in (*now.entries, new)}
        copied_to = max(item.next_base for item in entries.values())
        return replace(now, epoch=epoch, copied_to=copied_to, entries=tuple(entries[base] for base in sorted(entries)))

    return change


def update(store: MemoryStore, change: Callable[[Head | None], Head], known: StoredHead | None = None) -> StoredHead:
    return heads.update_head(store, KEYS, change, topic="t", topic_id=TOPIC_ID, partition=1, known=known)


@pytest.fixture
def store() -> MemoryStore:
    return MemoryStore(FakeClock())


def test_head_round_trips(store: MemoryStore) -> None:
    assert heads.read_head(store, KEYS, "t", TOPIC_ID, 1) is None
    stored = update(store, adding(entry(0)))
    assert heads.read_head(store, KEYS, "t", TOPIC_ID, 1) == stored
    assert stored.head.copied_to == 10
    assert stored.head.names(entry(0).segment_id)
    assert [key.partition for key in heads.list_heads(store, KEYS)] == [1]


def test_concurrent_updates_in_one_epoch_are_merged(store: MemoryStore) -> None:
    first = update(store, adding(entry(0)))
    update(store, adding(entry(10)), known=first)
    last = update(store, adding(entry(20)), known=first)
    assert [e.base for e in last.head.entries] == [0, 10, 20]


def test_older_epoch_cannot_overwrite_a_newer_head(store: MemoryStore) -> None:
    mine = update(store, adding(entry(0), epoch=3))
    update(store, adding(entry(10), epoch=4))
    with pytest.raises(ClaimLost, match="epoch 4"):
        update(store, adding(entry(20), epoch=3), known=mine)


def test_an_unchanged_head_is_not_written(store: MemoryStore) -> None:
    stored = update(store, adding(entry(0)))
    writes: list[str] = []
    store.before = lambda operation, key: writes.append(operation)
    assert update(store, lambda old: old or head(), known=stored) == stored
    assert writes == []


def test_refusals_while_the_head_is_unchanged_do_not_lose_the_claim(store: MemoryStore) -> None:
    update(store, adding(entry(0)))

    def refuse(operation: str, key: str) -> None:
        if operation == "put":
            raise PreconditionFailed(key, "412")

    store.before = refuse
    with pytest.raises(RemoteUnavailable, match="the ETag is unchanged"):
        update(store, adding(entry(10)))


def test_endless_contention_raises_claim_lost(store: MemoryStore) -> None:
    update(store, adding(entry(0)))
    runs = iter(range(1, 100))

    def meddle(operation: str, key: str) -> None:
        if operation == "put":
            store.keep(key, HEAD.encode(replace(head(), updated_ms=next(runs))), None)

    store.before = meddle
    with pytest.raises(ClaimLost, match="another writer"):
        update(store, adding(entry(10)))


def test_newer_version_is_rejected_and_unknown_fields_are_ignored(store: MemoryStore) -> None:
    raw = HEAD.encode(head())
    assert raw.startswith(b'{"version":1,')
    with pytest.raises(NewerFormat, match="format version 3"):
        HEAD.parse(raw.replace(b'"version":1', b'"version":3'), "x")
    assert HEAD.parse(raw.replace(b'"version":1', b'"version":1,"later":[]'), "x") == head()
    for size in range(len(raw)):
        with pytest.raises(CorruptFile):
            HEAD.parse(raw[:size], "x")


def topic_file(**changes: object) -> TopicFile:
    base = TopicFile(topic="t", topic_id=TOPIC_ID, partitions=3, config={"retention.ms": "-1"}, created_ms=1, epoch=3)
    return replace(base, **changes)  # type: ignore[arg-type]


def test_topic_file_updates_keep_partition_count_and_fence_older_epochs(store: MemoryStore) -> None:
    assert topic_files.read_topic(store, KEYS, "t", TOPIC_ID) is None
    assert topic_files.put_topic(store, KEYS, topic_file()) == topic_file()
    assert topic_files.put_topic(store, KEYS, topic_file(partitions=2, epoch=4)) == topic_file(epoch=4)
    assert [(key.topic, key.topic_id) for key in topic_files.list_topic_keys(store, KEYS)] == [("t", TOPIC_ID)]
    with pytest.raises(ClaimLost):
        topic_files.put_topic(store, KEYS, topic_file())


def test_topic_tombstone_is_permanent(store: MemoryStore) -> None:
    topic_files.put_topic(store, KEYS, topic_file())
    dead = topic_files.put_topic(store, KEYS, topic_file(deleted_ms=99))
    assert dead.deleted_ms == 99
    assert topic_files.put_topic(store, KEYS, topic_file(epoch=8)) == dead
    assert topic_files.read_topic(store, KEYS, "t", TOPIC_ID) == dead


def test_archive_id_is_created_once_and_checked(store: MemoryStore) -> None:
    first, second = Archive(archive_id=Uuid(bytes(16)), created_ms=1), Archive(archive_id=TOPIC_ID, created_ms=2)
    assert claims.read_archive(store, KEYS) is None
    assert claims.create_archive(store, KEYS, first) == first
    assert claims.create_archive(store, KEYS, second) == first
    claims.check_archive(first, first.archive_id, "file:x")
    claims.check_archive(first, None, "file:x")
    claims.check_archive(None, None, "file:x")
    for found in (first, None):
        with pytest.raises(WrongBucket, match="file:x"):
            claims.check_archive(found, second.archive_id, "file:x")


@pytest.mark.parametrize(("url", "mentions_mount"), [("file:/mnt/bucket", True), ("s3://bucket/prefix/", False)])
def test_missing_archive_suggests_mounting_only_for_a_directory(url, mentions_mount):
    with pytest.raises(WrongBucket) as refused:
        claims.check_archive(None, TOPIC_ID, url)
    assert ("is mounted" in str(refused.value)) == refused.value.may_pass == mentions_mount
