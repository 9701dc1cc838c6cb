"""The time that errors suggest for --as-of is before the damage began, and no earlier than necessary."""

import os
from dataclasses import replace

import pytest

from kit.fakes.clock import FakeClock
from kit.fakes.versioned_memory_store import VersionedMemoryStore
from tierd.base.ids import Uuid
from tierd.reader.versions.intact_time import IntactTimeSearch
from tierd.remote.crc import crc32c
from tierd.remote.format.head_pages import HeadEntry, Page
from tierd.remote.format.heads import HEAD, Gap, Head
from tierd.remote.format.purge_record import PURGE_RECORD, Damage, PurgeRecord
from tierd.remote.object_keys import Keys, ObjectKind, SegmentName, Series
from tierd.remote.stores.factory import Bucket

KEYS = Keys("p/")
TOPIC_ID = Uuid(b"t" * 16)
HEAD_KEY = KEYS.head("t", TOPIC_ID, 0)


class Partition:
    """One partition in a bucket that lists whole seconds, like AWS."""

    def __init__(self):
        self.clock = FakeClock()
        self.store = VersionedMemoryStore(self.clock, resolution_ms=1000)
        self.head = Head(topic="t", topic_id=TOPIC_ID, partition=0, epoch=0, incarnation=TOPIC_ID, updated_ms=0)
        self.keys = {}
        for base in (0, 10, 20):
            self.wait()
            self.upload(base)

    def wait(self):
        """Let a minute pass, and return the last time before the next write."""
        self.clock.advance(60_000)
        return self.clock.now_ms() // 1000 * 1000 - 1

    def put(self, key, raw=b"garbage"):
        self.store.put(key, raw, crc32c=crc32c(raw))

    def write_head(self, **fields):
        self.head = replace(self.head, updated_ms=self.head.updated_ms + 1, **fields)
        self.put(HEAD_KEY, HEAD.encode(self.head))

    def upload(self, base):
        name = SegmentName("t", TOPIC_ID, 0, base, Uuid(os.urandom(16)))
        self.keys[base] = [KEYS.segment(name, kind) for kind in ObjectKind]
        for key in self.keys[base]:
            self.put(key, b"records")
        entry = HeadEntry(
            base=base, next_base=base + 10, segment_id=name.segment_id, size_bytes=7, index_sizes=(0,) * 4
        )
        entries = {item.base: item for item in (*self.head.entries, entry)}
        self.write_head(entries=tuple(entries.values()), copied_to=max(entries) + 10)

    def delete(self, base):
        self.store.delete(self.keys[base])

    def expire(self, base):
        self.write_head(log_start=base + 10)
        self.delete(base)
        self.write_head(entries=self.head.entries[1:])

    def search(self, *topics):
        search = IntactTimeSearch(Bucket(self.store, KEYS, "memory:"), self.store, topics)
        search.run()
        return search.result


@pytest.fixture
def partition():
    return Partition()


def test_slow_damage_is_dated_by_its_first_change_and_not_by_retention(partition):
    partition.expire(0)
    assert partition.search() is None
    before = partition.wait()
    partition.put(partition.keys[20][0])
    partition.wait()
    partition.expire(10)
    partition.wait()
    partition.delete(20)
    partition.put(HEAD_KEY)
    found = partition.search()
    assert (found.time_ms, found.key, found.later_segments) == (before, partition.keys[20][0], 0)
    assert partition.search("t*") == partition.search(f"t.{TOPIC_ID}") == found
    assert partition.search("other") is None


def test_uploads_in_the_same_second_and_afterwards_are_reported(partition):
    before = partition.wait()
    partition.upload(30)
    partition.delete(0)
    partition.wait()
    partition.upload(40)
    later = partition.wait()
    partition.delete(40)
    found = partition.search()
    assert (found.time_ms, found.later_segments, found.later_time_ms) == (before, 2, later)


def test_time_precedes_damage_that_was_repaired_only_later(partition):
    before = partition.wait()
    partition.put(HEAD_KEY)
    partition.wait()
    partition.delete(0)
    partition.wait()
    partition.write_head()
    assert partition.search().time_ms == before


@pytest.mark.parametrize(
    "repair",
    [
        pytest.param(lambda partition: [partition.put(key, b"records") for key in partition.keys[0]], id="put back"),
        pytest.param(lambda partition: partition.upload(0), id="uploaded again"),
        pytest.param(lambda partition: partition.expire(0), id="expired"),
        pytest.param(lambda partition: partition.write_head(gaps=(Gap(start=0, stop=10, reason=""),)), id="accepted"),
    ],
)
def test_repaired_damage_does_not_move_the_time_back(partition, repair):
    partition.put(KEYS.numbered(Series.GROUPS, 0, 1))
    partition.wait()
    partition.put(partition.keys[0][0])
    partition.store.delete([*partition.keys[0][1:], KEYS.numbered(Series.GROUPS, 0, 1)])
    partition.wait()
    repair(partition)
    partition.put(KEYS.numbered(Series.GROUPS, 0, 2))
    partition.upload(30)
    assert partition.search() is None
    before = partition.wait()
    partition.delete(0)
    partition.delete(30)
    assert partition.search().time_ms == before


@pytest.mark.parametrize("rewritten", ["snapshot", "damaged head", "intact head"])
def test_putting_back_what_the_daemon_has_rewritten_is_no_damage(partition, rewritten):
    snapshot = KEYS.numbered(Series.GROUPS, 0, 0)
    partition.put(snapshot, b"first")
    key = snapshot if rewritten == "snapshot" else HEAD_KEY
    originals = {name: partition.store.get(name) for name in (key, *partition.keys[0])}
    partition.wait()
    partition.delete(0)
    if rewritten != "intact head":
        partition.store.delete([key])
    partition.wait()
    partition.put(snapshot, b"again" if rewritten == "snapshot" else b"first")
    partition.write_head()
    for name, raw in originals.items():
        partition.wait()
        partition.put(name, raw)
    assert partition.search() is None
    before = partition.wait()
    partition.put(key)
    partition.wait()
    partition.delete(10)
    assert partition.search().time_ms == before


def test_rollback_that_undoes_no_damage_is_damage(partition):
    partition.delete(0)
    partition.wait()
    partition.upload(0)
    old_head = partition.store.get(HEAD_KEY)
    partition.upload(30)
    before = partition.wait()
    partition.put(HEAD_KEY, old_head)
    assert partition.search().time_ms == before


@pytest.mark.parametrize("page_returns", ["never", "before the head", "after the head"])
def test_head_is_put_back_only_with_its_pages(partition, page_returns):
    page_key = KEYS.page("t", TOPIC_ID, 0, 0, 9, TOPIC_ID)
    entries = partition.head.entries
    partition.put(page_key, b"page")
    partition.write_head(entries=entries[1:], pages=(Page(start=0, stop=10, entries=1, page_id=TOPIC_ID, sha256=""),))
    old_head = partition.store.get(HEAD_KEY)
    partition.wait()
    partition.put(partition.keys[20][0])
    partition.wait()
    partition.put(partition.keys[20][0], b"records")
    partition.write_head(entries=entries, pages=())
    partition.store.delete([page_key])
    if page_returns == "before the head":
        partition.put(page_key, b"page")
    before_copy = partition.wait()
    partition.put(HEAD_KEY, old_head)
    partition.wait()
    if page_returns == "after the head":
        partition.put(page_key, b"page")
    before_delete = partition.wait()
    partition.store.delete([page_key, *partition.keys[10]])
    assert partition.search().time_ms == (before_copy if page_returns == "never" else before_delete)


@pytest.mark.parametrize("segment_returns", ["never", "before the head", "after the head"])
def test_head_is_put_back_only_with_the_segments_that_have_expired_since(partition, segment_returns):
    partition.expire(0)
    old_head = partition.store.get(HEAD_KEY)
    partition.wait()
    partition.put(partition.keys[20][0])
    partition.wait()
    partition.put(partition.keys[20][0], b"records")
    partition.expire(10)
    for key in partition.keys[10] if segment_returns == "before the head" else ():
        partition.put(key, b"records")
    before_copy = partition.wait()
    partition.put(HEAD_KEY, old_head)
    partition.wait()
    for key in partition.keys[10] if segment_returns == "after the head" else ():
        partition.put(key, b"records")
    before_delete = partition.wait()
    partition.delete(20)
    assert partition.search().time_ms == (before_copy if segment_returns == "never" else before_delete)


def test_repeated_garbage_is_not_a_repair(partition):
    partition.put(HEAD_KEY)
    partition.wait()
    partition.delete(0)
    partition.wait()
    partition.upload(0)
    before = partition.wait()
    partition.put(HEAD_KEY)
    assert partition.search().time_ms == before


def test_later_time_precedes_all_of_the_second_damage(partition):
    partition.wait()
    partition.delete(0)
    partition.upload(30)
    partition.wait()
    later = partition.wait()
    for base in (10, 20, 30):
        partition.delete(base)
        partition.clock.advance(5000)
    assert partition.search().later_time_ms == later


def test_repeated_uploads_are_not_later_records(partition):
    partition.wait()
    partition.delete(0)
    partition.delete(10)
    partition.wait()
    for base in (10, 30, 30):
        partition.upload(base)
    partition.wait()
    partition.delete(10)
    found = partition.search()
    assert (found.later_segments, found.later_time_ms) == (1, None)


@pytest.mark.parametrize("is_recorded", [False, True])
def test_purge_record_decides_for_the_time_that_it_covers(partition, is_recorded):
    time_ms = partition.wait() + 1
    partition.delete(0)
    damage = (Damage(first_ms=time_ms, last_ms=time_ms, key="", why="deleted"),) if is_recorded else ()
    record = PurgeRecord(url="memory:", searched_to_ms=partition.wait(), damage=damage)
    partition.put(KEYS.purge_record, PURGE_RECORD.encode(record))
    assert (partition.search() is not None) == is_recorded
