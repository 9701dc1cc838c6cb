"""The as-of store on a bucket in memory: which version it selects, what it refuses, and which erasures it applies."""

from dataclasses import replace

import pytest
import zstandard

from kit.builders.small_partitions import RequestLog
from kit.fakes.clock import FakeClock
from kit.fakes.versioned_memory_store import VersionedMemoryStore
from tierd.base.errors import CorruptFile, UsageError
from tierd.base.ids import Uuid
from tierd.remote.errors import AccessRefused, HistoryUnavailable, NotFound, ObjectArchived
from tierd.remote.features.server import backend_of
from tierd.remote.features.versioning import as_versioned_store
from tierd.remote.format.claims import Archive, create_archive
from tierd.remote.format.head_pages import HeadEntry
from tierd.remote.format.heads import HEAD, Expiry, Head, list_heads, load_head, read_head, read_page, update_head
from tierd.remote.format.notices import NOTICE, Displacement, Notice
from tierd.remote.format.purge_record import PURGE_RECORD, Damage, PurgeRecord
from tierd.remote.format.topic_files import TopicFile, list_topic_keys, put_topic, read_topic
from tierd.remote.format.wal.objects import WAL_RECORD, WalHeader, WalRecord, encode_preamble
from tierd.remote.object_keys import KafkaSeries, Keys, ObjectKind, SegmentName, Series, WalPosition
from tierd.remote.stores.as_of import head_view, version_index
from tierd.remote.stores.as_of.store import AsOfStore
from tierd.remote.stores.factory import Bucket
from tierd.remote.transfer.scheduler import TransferScheduler
from tierd.remote.wrappers.read_only import ReadOnlyStore, WriteRefused
from tierd.tiering.snapshots.backups import BackupWriter

KEYS, ID = Keys("p/"), Uuid(b"t" * 16)
HEAD_KEY, TOPIC_KEY = KEYS.head("t", ID, 0), KEYS.topic_file("t", ID)
EMPTY = Head(topic="t", topic_id=ID, partition=0, epoch=0, incarnation=ID, updated_ms=0)
PAGED = tuple(HeadEntry(base=n, next_base=n + 1, segment_id=ID, size_bytes=0, index_sizes=()) for n in range(70))
HOUR_MS = 3_600_000


def segment_key(base):
    return KEYS.segment(SegmentName("t", ID, 0, base, ID), ObjectKind.LOG)


class History:
    """Writes the versions of an archive with the topic t."""

    def __init__(self):
        self.clock = FakeClock()
        self.store = VersionedMemoryStore(self.clock)
        create_archive(self.store, KEYS, Archive(archive_id=ID, created_ms=self.clock.now_ms()))

    def mark(self, pause_ms=1000):
        """Return a time between the writes so far and the next ones."""
        self.clock.advance(pause_ms)
        return self.clock.now_ms() - 1

    def as_of(self, time_ms):
        return AsOfStore(self.store, KEYS, time_ms, url="memory:", transfers=TransferScheduler())

    def head_at(self, time_ms):
        """Read the head as a reader does, which lists it first."""
        store = self.as_of(time_ms)
        return read_head(store, KEYS, "t", ID, 0).head if list_heads(store, KEYS) else None

    def put(self, key, raw=b"garbage"):
        self.store.keep(key, raw, None)

    def write_head(self, topic="t", **fields):
        def change(old):
            return replace(old or EMPTY, topic=topic, updated_ms=self.clock.now_ms(), **fields)

        update_head(self.store, KEYS, change, topic=topic, topic_id=ID, partition=0)

    def write_unlinked_head(self, **fields):
        """Write a head as release 0.2.0 does."""
        self.put(HEAD_KEY, HEAD.encode(replace(EMPTY, updated_ms=self.clock.now_ms(), **fields)))

    def write_topic(self, epoch=0):
        new = TopicFile(topic="t", topic_id=ID, partitions=1, config={}, created_ms=self.clock.now_ms(), epoch=0)
        put_topic(self.store, KEYS, replace(read_topic(self.store, KEYS, "t", ID) or new, epoch=epoch))

    def purge(self, key, *positions):
        """Delete versions by their position, from 0 for the oldest."""
        versions = self.store.history[key][::-1]
        self.store.delete_versions([(key, versions[position].listed.version_id) for position in positions])

    def roll_back(self, key, position):
        old = self.store.history[key][::-1][position].content
        self.store.keep(key, old.data, old.info.metadata)


@pytest.fixture
def history():
    return History()


def is_gone():
    return pytest.raises(HistoryUnavailable, match="is gone")


def test_nothing_writes_through_the_store(history):
    store = ReadOnlyStore(history.as_of(history.mark()))
    assert as_versioned_store(store.plain) is None
    with pytest.raises(WriteRefused):
        backend_of(store).delete([KEYS.archive])


def test_times_without_an_archive_are_refused(history):
    created_ms = history.clock.now_ms()
    history.mark()
    history.store.delete([KEYS.archive])
    history.as_of(created_ms).check()
    for time_ms in (created_ms - 1, history.mark()):
        with pytest.raises(HistoryUnavailable, match="no archive at that time"):
            history.head_at(time_ms)
    with pytest.raises(UsageError, match="in the future"):
        history.head_at(created_ms + HOUR_MS)


@pytest.mark.parametrize(
    ("denied", "permission"), [("list_versions", "ListBucketVersions"), ("get", "GetObjectVersion")]
)
def test_denial_names_the_permission(history, denied, permission):
    def deny(operation, key):
        if operation == denied:
            error = AccessRefused("AccessDenied")
            error.denied = True
            raise error

    history.store.before = deny
    with pytest.raises(AccessRefused, match=permission):
        history.as_of(history.mark()).get(KEYS.archive)


def test_reads_beyond_the_cache_share_listings(history, monkeypatch):
    monkeypatch.setattr(version_index, "MAX_CACHED_VERSIONS", 100)
    for base in range(450):
        history.put(segment_key(base), b"%d" % base)
    store = history.as_of(history.mark())
    listed = list(store.list(KEYS.topic_folder("t", ID)))
    requests = RequestLog(history.store)
    assert [int(store.get(info.key)) for info in listed] == list(range(450))
    assert requests.lists == 5


def test_version_that_is_purged_after_its_listing(history):
    history.put(segment_key(0))
    history.write_head()
    store = history.as_of(history.mark())
    for info in list(store.list(KEYS.prefix)):
        history.purge(info.key, 0)
    with pytest.raises(NotFound):
        store.get(segment_key(0))
    with is_gone():
        store.get(HEAD_KEY)


@pytest.mark.parametrize("read", [AsOfStore.get, AsOfStore.get_with_info, AsOfStore.head])
def test_replaced_null_version_is_not_served(history, read):
    history.store.is_suspended = True
    history.put(segment_key(0), b"then")
    store = history.as_of(history.mark())
    read(store, segment_key(0))
    history.put(segment_key(0), b"later")
    with pytest.raises(NotFound):
        read(store, segment_key(0))


def test_head_that_suspended_versioning_destroyed_is_refused(history):
    history.write_head(copied_to=1)
    history.store.is_suspended = True
    history.write_head(copied_to=2)
    then = history.mark()
    assert history.head_at(then).copied_to == 2
    history.store.delete([HEAD_KEY])
    with is_gone():
        history.head_at(then)


@pytest.mark.parametrize("key", [HEAD_KEY, TOPIC_KEY, KEYS.archive, KEYS.owner(0)])
@pytest.mark.parametrize("is_deleted", [True, False])
def test_damaged_metadata_whose_version_has_expired_is_refused(history, key, is_deleted):
    history.put(KEYS.owner(0))
    history.write_topic()
    history.write_head()
    then = history.mark()
    history.store.delete([key]) if is_deleted else history.put(key)
    assert key in [info.key for info in history.as_of(then).list(KEYS.own_folder)]
    history.purge(key, 0)
    with is_gone():
        list(history.as_of(then).list(KEYS.own_folder))


@pytest.mark.parametrize("key", [HEAD_KEY, TOPIC_KEY])
@pytest.mark.parametrize("purged", [(1,), (0, 1)])
def test_only_the_times_of_purged_versions_are_refused(history, key, purged):
    before_topic, times = history.mark(), []
    for epoch in range(3):
        history.write_topic(epoch)
        history.write_head(epoch=epoch)
        times.append(history.mark())
    expected = history.store.get(key)
    history.roll_back(key, 1)  # it names a predecessor that may be gone
    history.purge(key, *purged)
    with is_gone():
        history.as_of(times[1]).get(key)
    assert history.as_of(times[2]).get(key) == expected
    assert history.head_at(before_topic) is None
    assert list_topic_keys(history.as_of(before_topic), KEYS) == []


@pytest.mark.parametrize("is_deleted", [True, False])
def test_time_of_a_purged_head_that_was_put_back_is_refused(history, is_deleted):
    history.write_head(log_start=3)
    history.mark()
    history.store.delete([HEAD_KEY]) if is_deleted else history.put(HEAD_KEY)
    history.mark()
    history.roll_back(HEAD_KEY, 0)
    then = history.mark()
    history.write_head(copied_to=9)  # it names the ETag of the first version
    assert history.head_at(then).log_start == 3
    history.purge(HEAD_KEY, 2)
    with is_gone():
        history.head_at(then)


@pytest.mark.parametrize("write", [History.write_head, History.write_unlinked_head])
def test_head_that_lagged_is_told_from_one_that_is_purged(history, write):
    history.write_topic()
    history.put(segment_key(0))
    lagging = history.mark()
    write(history, copied_to=1)
    then = history.mark(HOUR_MS)
    write(history, copied_to=2)
    assert history.head_at(lagging) is None
    history.purge(HEAD_KEY, 0)
    with is_gone():
        history.head_at(then)


def test_deleted_topic_whose_heads_are_purged_does_not_look_empty(history):
    history.write_topic()
    history.write_head(copied_to=10)
    then, file = history.mark(), read_topic(history.store, KEYS, "t", ID)
    put_topic(history.store, KEYS, replace(file, deleted_ms=then + 1, deleted_offsets={0: (0, 10)}))
    assert read_topic(history.as_of(then), KEYS, "t", ID) == file
    history.purge(HEAD_KEY, 0)
    with is_gone():
        history.as_of(then).get(TOPIC_KEY)


def delete_topic(history, deleted_offsets):
    """Write the tombstone and delete the head, whether or not it exists. Return a time in between."""
    file = read_topic(history.store, KEYS, "t", ID)
    put_topic(history.store, KEYS, replace(file, deleted_ms=history.clock.now_ms(), deleted_offsets=deleted_offsets))
    between = history.mark()
    history.store.delete([HEAD_KEY])
    return between


@pytest.mark.parametrize("variant", ["empty", "repeated delete", "interrupted upload", "earlier purge"])
def test_deleted_partition_that_never_had_a_head_is_readable(history, variant):
    history.write_topic()
    times = [history.mark()]
    if variant == "interrupted upload":
        history.put(segment_key(0))
        times.append(history.mark())
        history.store.delete([manifest_key(0), segment_key(0)])
    times.append(delete_topic(history, {}))
    if variant == "repeated delete":
        history.store.delete([HEAD_KEY])
    elif variant == "earlier purge":
        PURGE_RECORD.put(history.store, KEYS.purge_record, PurgeRecord(url="memory:", searched_to_ms=times[0]))
    for time_ms in times:
        assert [info.key for info in history.as_of(time_ms).list(KEYS.own_folder)] == [KEYS.archive, TOPIC_KEY]
        assert read_head(history.as_of(time_ms), KEYS, "t", ID, 0) is None


def test_topic_whose_first_file_is_its_tombstone_is_readable(history):
    file = TopicFile(topic="t", topic_id=ID, partitions=1, config={}, created_ms=0, epoch=0)
    put_topic(history.store, KEYS, replace(file, deleted_ms=history.clock.now_ms(), deleted_offsets={}))
    then = history.mark()
    history.store.delete([HEAD_KEY])
    assert history.head_at(then) is None


@pytest.mark.parametrize(
    "evidence",
    ["offsets", "unknown offsets", "manifest", "segment markers", "purge", "expired topic file", "null marker"],
)
def test_marker_of_a_deleted_partition_whose_head_may_be_purged_is_refused(history, evidence):
    """A tombstone of release 0.4.0 also omits a partition whose records had all expired."""
    history.write_topic()
    history.store.is_suspended = evidence == "null marker"
    history.write_head(copied_to=10)
    history.store.is_suspended = False
    then = history.mark()
    if evidence == "manifest":
        history.put(manifest_key(0))
    elif evidence == "segment markers":
        history.store.delete([manifest_key(0), segment_key(0)])
    history.mark()
    delete_topic(history, {"offsets": {0: (0, 10)}, "unknown offsets": None}.get(evidence, {}))
    if evidence == "null marker":
        history.store.is_suspended = True
        history.store.delete([HEAD_KEY])
    else:
        history.purge(HEAD_KEY, 0)
    if evidence == "purge":  # it stopped before the marker and the topic file
        record_purge(history, history.mark(HOUR_MS))
    elif evidence == "expired topic file":
        history.purge(TOPIC_KEY, 0)
    with is_gone():
        history.head_at(then)


def test_later_tombstone_does_not_explain_a_deleted_head(history):
    history.write_topic()
    history.write_head(copied_to=10)
    then = history.mark()
    history.store.delete([HEAD_KEY])
    history.purge(HEAD_KEY, 0)
    history.mark()
    delete_topic(history, {})
    with is_gone():
        history.head_at(then)


def test_window_that_a_purge_kept_is_readable_until_it_expires(history):
    history.put(segment_key(0))
    history.write_unlinked_head(copied_to=1)
    kept = history.mark()
    history.put(segment_key(0), b"overwritten")
    later = history.mark(HOUR_MS)
    history.write_unlinked_head(copied_to=9)
    history.put(KEYS.kafka_snapshot(KafkaSeries.GROUPS, 50))
    damage = Damage(first_ms=kept + 1, last_ms=kept + 1, key=segment_key(0), why="overwritten")
    record = PurgeRecord(url="memory:", searched_to_ms=history.mark(HOUR_MS), damage=(damage,))
    PURGE_RECORD.put(history.store, KEYS.purge_record, record)
    assert len(list(history.as_of(kept).list(KEYS.prefix))) == 3
    with is_gone():
        history.head_at(later)
    history.purge(segment_key(0), 0)
    with is_gone():
        list(history.as_of(kept).list(KEYS.prefix))


@pytest.mark.parametrize("key", [HEAD_KEY, TOPIC_KEY])
def test_copy_without_a_link_is_no_evidence_of_a_purge(history, key):
    """Under Object Lock, a purge passes the time and deletes nothing. An upload loses a topic file's link."""
    history.write_topic()
    history.write_unlinked_head()
    raw, damage_ms = history.store.get(key), history.mark()
    then = history.mark(HOUR_MS)
    history.put(key, raw)
    record_purge(history, damage_ms)
    assert history.as_of(then).get(key) == raw


def test_version_without_a_link_is_no_evidence_if_no_purge_has_reached_its_predecessor(history):
    history.write_unlinked_head(copied_to=1)
    damage_ms = history.mark()
    then = history.mark(HOUR_MS)
    record_purge(history, damage_ms)
    history.write_unlinked_head(copied_to=9)
    assert history.head_at(then).copied_to == 1


def test_purged_page_is_refused(history):
    history.write_head(entries=PAGED)
    (page,) = history.store.list(KEYS.pages_folder("t", ID, 0))
    then = history.mark()
    assert history.head_at(then).entries == PAGED
    history.purge(page.key, 0)
    with is_gone():
        history.head_at(then)


def test_older_snapshot_does_not_stand_in_for_a_purged_one(history):
    folder, times = KEYS.kafka_folder(KafkaSeries.GROUPS), [history.mark()]
    for sequence in range(4):
        history.put(KEYS.kafka_snapshot(KafkaSeries.GROUPS, sequence), zstandard.compress(b""))
        times.append(history.mark())
    history.purge(KEYS.kafka_snapshot(KafkaSeries.GROUPS, 1), 0)
    assert [len(list(history.as_of(times[n]).list(folder))) for n in (0, 3, 4)] == [0, 2, 3]
    history.put(last := KEYS.kafka_snapshot(KafkaSeries.GROUPS, 3))
    history.purge(last, 0)
    for time_ms in (times[2], times[4]):
        with is_gone():
            list(history.as_of(time_ms).list(folder))


def test_purged_last_group_file_of_an_epoch_is_noticed(history):
    writer = BackupWriter(Bucket(history.store, KEYS, "memory:"), Series.GROUPS, history.clock.now_ms, None)
    for epoch in (0, 0, 1):
        then = history.mark()
        writer.write(zstandard.compress(b""), epoch)
    assert len(list(history.as_of(then).list(KEYS.numbered_folder(Series.GROUPS)))) == 2
    history.purge(KEYS.numbered(Series.GROUPS, 0, 1), 0)
    with is_gone():
        list(history.as_of(then).list(KEYS.numbered_folder(Series.GROUPS)))


DAMAGE = {
    "none": lambda history: None,
    "deleted": lambda history: history.store.delete([HEAD_KEY]),
    "garbage": lambda history: history.put(HEAD_KEY),
    "other partition": lambda history: history.write_unlinked_head(partition=1, erased_to=99),
    "rolled back": lambda history: history.roll_back(HEAD_KEY, 0),
    "rolled back and continued": lambda history: (history.roll_back(HEAD_KEY, 0), history.write_head(copied_to=11)),
}


@pytest.mark.parametrize("damage", DAMAGE)
@pytest.mark.parametrize("write", [History.write_head, History.write_unlinked_head])
def test_erasure_applies_to_every_time(history, write, damage):
    before_segments = history.mark()
    history.put(segment_key(0))
    times = [history.mark()]
    for fields in ({}, {"erased_to": 5, "log_start": 5, "erased_epoch": 3}):
        write(history, copied_to=10, **fields)
        times.append(history.mark())
    DAMAGE[damage](history)
    if damage in ("garbage", "other partition"):
        with pytest.raises(HistoryUnavailable, match="cannot hide"):
            history.head_at(history.mark())
    else:
        times.append(history.mark())
    assert {(head.erased_to, head.log_start, head.erased_epoch) for head in map(history.head_at, times)} == {(5, 5, 3)}
    assert history.head_at(before_segments) is None


def test_erasure_applies_to_a_time_when_only_the_wal_had_the_records(history):
    before_topic = history.mark()
    history.write_topic()
    before_segments = history.mark()
    history.write_head(copied_to=10, erased_to=5, log_start=5)
    assert history.head_at(before_segments).erased_to == 5
    assert history.head_at(before_topic) is None


@pytest.mark.parametrize(("erased_to", "kept_from"), [(3, 3), (6, None), (8, None)])
def test_erased_offsets_are_no_longer_kept(history, erased_to, kept_from):
    history.write_head(copied_to=10, log_start=6, expiry=Expiry(stop=6), kept_from=0)
    time_ms = history.mark()
    history.write_head(erased_to=erased_to)
    head = history.head_at(time_ms)
    assert (head.kept_from, head.expiry.start) == (kept_from, erased_to)


def damage_page(history, is_deleted):
    (page,) = history.store.list(KEYS.pages_folder("t", ID, 0))
    history.store.delete([page.key]) if is_deleted else history.put(page.key)


@pytest.mark.parametrize("is_deleted", [True, False])
@pytest.mark.parametrize("on_corrupt", [None, lambda raw, why: None])
def test_corrupt_page_does_not_reveal_erased_records(history, is_deleted, on_corrupt):
    history.write_head(entries=PAGED)
    damage_page(history, is_deleted)
    then = history.mark()
    history.write_unlinked_head(erased_to=5)
    with pytest.raises(HistoryUnavailable, match="cannot hide"):
        load_head(history.as_of(then), KEYS, HEAD_KEY, on_corrupt)


@pytest.mark.parametrize("is_deleted", [True, False])
def test_corrupt_page_does_not_stop_a_reader_that_keeps_the_head(history, is_deleted):
    history.write_head(entries=PAGED)
    damage_page(history, is_deleted)
    store = history.as_of(history.mark())
    history.write_unlinked_head(erased_to=5)
    head = read_head(store, KEYS, "t", ID, 0, omits=lambda page: True).head
    assert head.erased_to == 5
    with pytest.raises(CorruptFile):  # a reader then tries to rebuild it from the manifests
        read_page(store, KEYS, head, head.omitted_pages[0])


def test_archived_head_version_is_not_skipped(history):
    def refuse(operation, key):
        if (operation, key) == ("get_with_info", HEAD_KEY):
            raise ObjectArchived(key, "InvalidObjectState", "")

    history.write_head()
    history.store.before = refuse
    with pytest.raises(HistoryUnavailable, match="archive storage class"):
        head_view.find_erasure(history.store, TransferScheduler(), HEAD_KEY)


def test_open_store_sees_a_new_erasure_at_its_next_listing(history):
    history.write_head(copied_to=10)
    store = history.as_of(history.mark())
    etag = store.head(HEAD_KEY).etag
    history.write_head(erased_to=5)
    assert next(store.list(HEAD_KEY)).etag != etag
    assert HEAD.get(store, HEAD_KEY)[0].erased_to == 5


def test_records_after_the_recovery_of_an_erased_topic_stay_visible(history):
    history.write_head(node=1, copied_to=10)
    then = history.mark()
    history.write_head(erased_to=10, erased_all=True)
    assert history.head_at(then).erased_all
    history.write_unlinked_head(erased_to=10, log_start=10, copied_to=20)
    assert not history.head_at(history.mark()).erased_all


def test_records_that_were_displaced_and_then_erased_stay_hidden(history):
    history.write_head(node=1, copied_to=100)
    then = history.mark()
    history.write_head("displaced", epoch=1, log_start=50, copied_to=100)
    moved = Displacement(topic="displaced", topic_id=ID, last_segment_id=ID)
    notice = Notice(
        topic="t", topic_id=ID, partition=0, notice_id=ID, start=50, stop=100, noticed_ms=then + 1, displaced=moved
    )
    NOTICE.put(history.store, KEYS.notice(notice.key), notice, if_none_match=True)
    history.write_head(epoch=1, copied_to=90)
    truncated = history.mark()
    history.write_head("displaced", erased_to=80)
    with pytest.raises(HistoryUnavailable, match="offsets 50 to 79 were displaced"):
        history.head_at(then)
    history.write_head(erased_to=60)
    assert [history.head_at(time_ms).erased_to for time_ms in (then, truncated)] == [80, 60]


@pytest.mark.parametrize(("limit", "max_reads"), [(10_000, 8), (50, 15)])
def test_linked_head_versions_need_few_reads(history, monkeypatch, limit, max_reads):
    monkeypatch.setattr(version_index, "MAX_STATE_VERSIONS", limit)
    monkeypatch.setattr(head_view, "_BATCH_VERSIONS", limit)
    history.write_head(copied_to=10)
    then = history.mark()
    for offset in range(200):
        history.write_head(copied_to=11 + offset, erased_to=5)
    requests = RequestLog(history.store)
    assert history.head_at(then).erased_to == 5
    assert requests.gets[HEAD_KEY] <= max_reads


ENTRIES = tuple(replace(entry, size_bytes=7) for entry in PAGED)


def manifest_key(base):
    return KEYS.segment(SegmentName("t", ID, 0, base, ID), ObjectKind.MANIFEST)


def record_purge(history, damage_ms):
    damage = Damage(first_ms=damage_ms, last_ms=damage_ms, key="k", why="deleted")
    record = PurgeRecord(url="memory:", searched_to_ms=history.mark(HOUR_MS), damage=(damage,))
    PURGE_RECORD.put(history.store, KEYS.purge_record, record)


def write_lagging_head(*, has_head=True, later_heads=(4,), entries=ENTRIES):
    """Return a history, and a time at which three segments were committed and the head listed one."""
    history = History()
    if has_head:
        history.write_head(entries=entries[:1], copied_to=1)
    for base in range(3):
        history.put(manifest_key(base))
    then = history.mark()
    history.put(manifest_key(3))
    for count in later_heads:
        history.write_head(entries=entries[:count], copied_to=count)
    return history, then


@pytest.mark.parametrize("has_head", [True, False])
@pytest.mark.parametrize("later_heads", [(4,), (1, 2, 4), (70,)])
@pytest.mark.parametrize("remainder", ["nothing", "marker", "copy"])
def test_head_lists_a_purged_segment_that_may_have_been_committed(has_head, later_heads, remainder):
    history, then = write_lagging_head(has_head=has_head, later_heads=later_heads)
    assert history.head_at(then).copied_to == 1 if has_head else history.head_at(then) is None
    history.mark()
    if remainder == "marker":
        history.store.delete([manifest_key(2)])
    elif remainder == "copy":
        history.put(manifest_key(2))
    history.purge(manifest_key(2), 0)
    head = history.head_at(then)
    assert (head.log_start, head.copied_to, head.entries) == (0, 3, ENTRIES[:3])


@pytest.mark.parametrize("evidence", ["kept window", "erasure", "append time"])
def test_purged_segment_that_is_later_or_erased_is_not_listed(evidence):
    last = replace(ENTRIES[3], append_ms=2**60 if evidence == "append time" else None)
    history, then = write_lagging_head(entries=(*ENTRIES[:3], last))
    history.purge(manifest_key(3), 0)
    if evidence == "kept window":
        record_purge(history, then + 1)
    elif evidence == "erasure":
        history.write_head(erased_to=4)
    assert last not in history.head_at(then).entries


def test_time_is_refused_if_the_page_of_the_next_head_is_purged():
    history, then = write_lagging_head(later_heads=(70,))
    record_purge(history, then - 1)
    assert history.head_at(then).copied_to == 1
    history.purge(next(history.store.list(KEYS.pages_folder("t", ID, 0))).key, 0)
    with is_gone():
        history.head_at(then)


def test_time_is_refused_if_the_heads_with_the_next_segments_are_purged():
    history, then = write_lagging_head(later_heads=(1, 4))
    history.write_head(entries=(), log_start=4)
    record_purge(history, then - 1)
    history.purge(HEAD_KEY, 2)
    with is_gone():
        history.head_at(then)


@pytest.mark.parametrize("purged", [(3,), (3, 5)])
def test_time_is_refused_if_its_last_wal_object_may_be_purged(purged):
    history, previous, times = History(), None, []
    for position in (WalPosition(1, 1), WalPosition(1, 3), WalPosition(1, 5)):
        header = WalHeader(position=position, previous=previous, cut_ms=0, data_bytes=0)
        history.put(KEYS.wal_object(position), encode_preamble(header, {}))
        if position.sequence != 3:
            WAL_RECORD.put(history.store, KEYS.wal_record, WalRecord(first=position, last=position))
        previous = position
        times.append(history.mark())
    record_purge(history, times[0])
    expected = history.as_of(times[1]).get(KEYS.wal_record)
    for sequence in purged:
        history.purge(KEYS.wal_object(WalPosition(1, sequence)), 0)
    assert history.as_of(times[0]).get(KEYS.wal_record) == expected
    with is_gone():
        history.as_of(times[1]).get(KEYS.wal_record)
