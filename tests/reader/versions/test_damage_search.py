"""The evidence for single kinds of change. `tiering/sweep/test_purge_invariant.py` tests random histories."""

from dataclasses import replace

import pytest
from crc32c import crc32c

from kit.builders.versioned_archive import DAY_MS, HEAD_KEY, KEYS, VersionedArchive
from tierd.reader.versions import damage_search
from tierd.reader.versions.damage_search import find_damage, read_purge_record
from tierd.reader.wal.tail import WalTail
from tierd.remote.format import head_pages
from tierd.remote.format.heads import HEAD
from tierd.remote.format.node_reports import WalCoverage, read_node
from tierd.remote.format.purge_record import PURGE_RECORD, Damage, PurgeRecord
from tierd.remote.format.version_links import extend_chain
from tierd.remote.format.wal.objects import Preamble
from tierd.remote.format.wal.sections import MirrorSections, encode_mirror_sections
from tierd.tiering.fencing.claim_acquirer import store_mirror_documents


@pytest.fixture
def archive():
    return VersionedArchive()


def damaged_keys(archive):
    return [item.key for item in find_damage(archive.bucket, archive.store)]


def test_two_reads_check_all_versions_of_a_head(archive):
    for _ in range(300):
        archive.write_head()
    requests = []
    archive.store.before = lambda operation, key: requests.append(operation)
    assert not damaged_keys(archive)
    assert requests == ["list_versions", "get", "get"]


@pytest.mark.parametrize("later_writes", range(4))
def test_edited_head_is_found_in_any_piece_of_its_history(archive, monkeypatch, later_writes):
    monkeypatch.setattr(damage_search, "_HISTORY_VERSIONS", 3)
    archive.put(HEAD_KEY, HEAD.encode(replace(archive.head, log_start=5, updated_ms=2**60)))
    for _ in range(later_writes):
        archive.write_head()
    assert damaged_keys(archive) == [HEAD_KEY]


def test_later_head_that_drops_an_erasure_is_damage(archive):
    archive.write_head(erased_to=5)
    archive.put(HEAD_KEY, HEAD.encode(replace(archive.head, erased_to=0, updated_ms=2**60, link=None)))
    assert damaged_keys(archive) == [HEAD_KEY]


@pytest.mark.parametrize("kept_from", [None, 0])
def test_segment_whose_delete_was_cancelled_is_live(archive, kept_from):
    archive.write_head(log_start=10, kept_from=kept_from)
    archive.store.delete(archive.segment_keys(archive.head.entries[0]))
    assert bool(damaged_keys(archive)) is (kept_from is not None)


@pytest.mark.parametrize("has_expired_later", [False, True])
def test_later_expiry_does_not_explain_a_delete(archive, has_expired_later):
    """Otherwise the daemon has deleted the segment, and has stopped before it could write the head."""
    first, *rest = archive.head.entries
    archive.store.delete(archive.segment_keys(first))
    archive.clock.advance(DAY_MS)
    archive.write_head(log_start=first.next_base, entries=tuple(rest))
    if has_expired_later:
        archive.store.delete(archive.segment_keys(first))
    assert bool(damaged_keys(archive)) is has_expired_later


@pytest.mark.parametrize(("delay_ms", "changes"), [(20_000, 0), (600_000, 2)])
def test_reports_may_arrive_a_little_late(archive, delay_ms, changes):
    archive.write_reports()
    late = {key: archive.store.get(key) for key in (KEYS.node(1), KEYS.coverage)}
    archive.clock.advance(delay_ms)
    archive.write_reports()
    for key, raw in late.items():
        archive.put(key, raw)
    assert sum(item.changes for item in find_damage(archive.bucket, archive.store)) == changes


def test_tombstone_explains_only_later_deletes(archive):
    early, *others = archive.segment_keys(archive.head.entries[0])
    archive.store.delete([early])
    archive.clock.advance(DAY_MS)
    archive.write_topic(deleted_ms=archive.clock.now_ms())
    archive.store.delete([*others, HEAD_KEY])
    assert damaged_keys(archive) == [early]


def test_later_rollback_of_a_tombstone_does_not_make_earlier_deletes_damage(archive):
    archive.write_topic()
    (key,) = (info.key for info in archive.store.list(KEYS.topics_folder))
    live = archive.store.get(key)
    archive.write_topic(deleted_ms=archive.clock.now_ms())
    archive.store.delete([HEAD_KEY])
    archive.clock.advance(DAY_MS)
    archive.store.put(key, live, crc32c=crc32c(live))
    assert damaged_keys(archive) == [key]


def test_head_of_a_new_archive_does_not_explain_earlier_deletes(archive):
    key = archive.segment_keys(archive.head.entries[0])[0]
    archive.store.delete([key])
    archive.clock.advance(120_000)
    archive.store.delete([HEAD_KEY])
    archive.write_head(log_start=100, entries=())
    assert damaged_keys(archive) == [key, HEAD_KEY]


def test_record_that_was_copied_from_another_bucket_is_ignored(archive):
    record = archive.purge()
    assert read_purge_record(archive.bucket, archive.store)[0] == record
    assert not read_purge_record(replace(archive.bucket, url="s3://copy/p/"), archive.store)[0].searched_to_ms


def test_stored_formats():
    raw = b'{"version":1,"url":"u","searched_to_ms":3,"damage":'
    raw += b'[{"first_ms":1,"last_ms":2,"key":"k","why":"deleted","changes":4}]}'
    damage = Damage(first_ms=1, last_ms=2, key="k", why="deleted", changes=4)
    assert PURGE_RECORD.parse(raw, "") == PurgeRecord(url="u", searched_to_ms=3, damage=(damage,))
    assert extend_chain(extend_chain(None, '"a"'), '"b"').digest == "020b8891bbf34150"


def test_only_a_replaced_page_may_be_deleted(archive, monkeypatch):
    monkeypatch.setattr(head_pages, "MAX_HEAD_ENTRIES", 1)
    for _ in range(4):
        archive.append()
    assert not damaged_keys(archive)
    page = next(info.key for info in archive.store.list(KEYS.partitions_folder) if info.key != HEAD_KEY)
    archive.store.delete([page])
    assert damaged_keys(archive) == [page]


@pytest.mark.parametrize("folder", ["groups", "kafka/topics", "kafka/commits"])
def test_oldest_file_that_pruning_keeps_may_not_be_deleted(archive, folder):
    for _ in range(20):
        archive.clock.advance(DAY_MS // 7 + 600_000)
        archive.write_snapshots()
        archive.write_commit_file()
    assert not damaged_keys(archive)
    oldest = next(archive.store.list(f"{KEYS.own_folder}{folder}/")).key
    archive.store.delete([oldest])
    assert damaged_keys(archive) == [oldest]


def store_wal_points(archive):
    sections = MirrorSections(WalCoverage(node=1, written_ms=archive.clock.now_ms(), topics=()))
    store_mirror_documents(archive.bucket, WalTail(preamble=Preamble("", None, encode_mirror_sections(sections), 0)))


def test_wal_points_that_a_startup_adds_to_a_report_are_no_damage(archive):
    archive.write_reports()
    original = archive.store.get(KEYS.node(1))
    for _ in range(2):
        archive.clock.advance(1000)
        store_wal_points(archive)
    assert not damaged_keys(archive)
    archive.put(KEYS.node(1), original)
    assert damaged_keys(archive) == [KEYS.node(1)]


def test_startup_does_not_roll_back_a_report_that_arrives_late(archive):
    def write_report_first(operation, key):
        if operation == "put":
            archive.store.before = lambda *_: None
            archive.write_reports()

    archive.write_reports()
    archive.clock.advance(DAY_MS)
    archive.store.before = write_report_first
    store_wal_points(archive)
    report = read_node(archive.store, KEYS, 1)
    assert report.written_ms == report.wal.written_ms == archive.clock.now_ms()
    assert not damaged_keys(archive)
