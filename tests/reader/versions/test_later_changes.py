"""A copy of earlier objects repeats tierd's later changes, but not those of another client."""

import json
from dataclasses import replace

import pytest

from kit.fakes.clock import FakeClock
from kit.fakes.versioned_memory_store import VersionedMemoryStore
from tierd.base.ids import Uuid
from tierd.reader.versions.later_changes import list_later_changes
from tierd.remote.crc import crc32c
from tierd.remote.format.heads import HEAD, Expiry, Head, update_head
from tierd.remote.format.topic_files import TOPIC, TopicFile, put_topic
from tierd.remote.object_keys import Keys
from tierd.remote.stores.as_of.store import AsOfStore
from tierd.remote.stores.factory import Bucket

KEYS, ID = Keys(""), Uuid(b"t" * 16)
HEAD_KEY, TOPIC_KEY = KEYS.head("t", ID, 0), KEYS.topic_file("t", ID)
FIRST_HEAD = Head(topic="t", topic_id=ID, partition=0, epoch=0, incarnation=ID, updated_ms=0, copied_to=30)
FIRST_FILE = TopicFile(topic="t", topic_id=ID, partitions=1, config={}, created_ms=0, epoch=0)


class Archive:
    def __init__(self):
        clock = FakeClock()
        self.store = VersionedMemoryStore(clock)
        self.write_head()
        put_topic(self.store, KEYS, FIRST_FILE)
        self.time_ms = clock.now_ms()
        clock.advance(60_000)

    def write_head(self, partition=0, **fields):
        head = replace(FIRST_HEAD, partition=partition, **fields)
        update_head(self.store, KEYS, lambda _: head, topic="t", topic_id=ID, partition=partition)

    def overwrite(self, key, raw):
        self.store.put(key, raw, crc32c=crc32c(raw))

    def list_changes(self):
        bucket = Bucket(self.store, KEYS, "memory:", as_of_ms=self.time_ms)
        past = AsOfStore(self.store, KEYS, self.time_ms, url=bucket.url, transfers=bucket.transfers)
        return {change.key: change.fields for change in list_later_changes(replace(bucket, store=past))}


@pytest.mark.parametrize("damage", [(), ("garbage",), ("rollback",), ("garbage", "rollback")], ids=str)
def test_own_changes_are_found_below_the_damage(damage):
    archive = Archive()
    first = {key: archive.store.get(key) for key in (HEAD_KEY, TOPIC_KEY)}
    archive.write_head(log_start=20, expiry=Expiry(start=10, stop=20))
    put_topic(archive.store, KEYS, replace(FIRST_FILE, epoch=3, deleted_ms=5))
    for kind in damage:
        for key, raw in first.items():
            archive.overwrite(key, raw if kind == "rollback" else b"garbage")
    changes = archive.list_changes()
    assert changes[HEAD_KEY]["log_start"] == 10, "a retention limit can be taken back"
    assert (changes[TOPIC_KEY]["deleted_ms"], changes[TOPIC_KEY]["epoch"]) == (5, 0)


def test_edits_of_another_client_are_not_repeated():
    archive = Archive()
    head, _ = HEAD.get(archive.store, HEAD_KEY)
    archive.overwrite(HEAD_KEY, HEAD.encode(replace(head, log_start=20)))
    archive.overwrite(TOPIC_KEY, TOPIC.encode(replace(FIRST_FILE, deleted_ms=5)))
    assert archive.list_changes() == {}


def test_later_partition_with_deleted_records_gets_its_whole_head():
    archive = Archive()
    archive.write_head(1, log_start=10)
    key = KEYS.head("t", ID, 1)
    raw = archive.store.get(key)
    archive.store.delete([key])
    assert HEAD.parse(json.dumps(archive.list_changes()[key]).encode(), key) == HEAD.parse(raw, key)
