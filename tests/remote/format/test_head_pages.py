"""Heads with many segments: updates write only the changed pages, and readers get all entries."""

from collections.abc import Iterable
from contextlib import closing
from dataclasses import replace
from hashlib import sha256
from pathlib import Path

import pytest

from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.bucket import in_folder, in_s3
from kit.servers.seaweedfs import SeaweedServer
from tierd.base.errors import CorruptFile, RemoteUnavailable
from tierd.base.ids import Uuid
from tierd.remote.format.documents import OnCorrupt
from tierd.remote.format.head_pages import HeadEntry, Page, paginate, parse_page
from tierd.remote.format.heads import ALL_OFFSETS, Head, load_head, update_head
from tierd.remote.object_keys import Keys
from tierd.remote.store import ObjectStore

ID, KEYS = Uuid(b"i" * 16), Keys("p/")
KEY = KEYS.head("t", ID, 0)


def write(store: ObjectStore, bases: Iterable[int], on_corrupt: OnCorrupt | None = None) -> Head:
    entries = tuple(HeadEntry(base=n, next_base=n + 1, segment_id=ID, size_bytes=1, index_sizes=()) for n in bases)
    head = Head(topic="t", topic_id=ID, partition=0, epoch=1, incarnation=ID, updated_ms=0, entries=entries)
    return update_head(store, KEYS, lambda _: head, topic="t", topic_id=ID, partition=0, on_rotten=on_corrupt).head


def pages(store: ObjectStore) -> list[str]:
    return [info.key for info in store.list(KEYS.pages_folder("t", ID, 0))]


def bases(store: ObjectStore, before: Head | None = None) -> list[int]:
    head, _ = load_head(store, KEYS, KEY, omits=lambda page: before is not None and page in before.pages)
    assert head is not None
    omitted = (base for page in head.omitted_pages for base in range(page.start, page.stop))
    return sorted([*omitted, *(entry.base for entry in head.entries)])


@pytest.fixture
def store() -> MemoryStore:
    memory_store = MemoryStore(FakeClock())
    write(memory_store, range(100, 2_110))
    return memory_store


@pytest.mark.parametrize(
    ("now", "written"),
    [
        (range(100, 2_111), 0),
        (range(100, 3_100), 1),
        (range(100, 2_170), 1),
        (range(150, 2_110), 2),
        (range(2_110), 2),
        (range(100, 1_500), 1),
        (range(0), 0),
    ],
    ids=["new segment", "new page", "short page", "retention", "backfill", "truncation", "empty"],
)
def test_only_the_pages_that_change_are_written_and_read(store: MemoryStore, now: range, written: int) -> None:
    before, _ = load_head(store, KEYS, KEY)
    write(store, now)
    assert len(pages(store)) == 2 + written
    assert len(store.get(KEY)) < 5_000
    assert bases(store) == list(now)
    requested: list[str] = []
    store.before = lambda _, key: requested.append(key)
    assert bases(store, before) == list(now)
    assert len(set(requested) - {KEY}) == written


@pytest.mark.slow
@pytest.mark.parametrize("has_retention", [False, True])
def test_each_upload_writes_few_entries_and_pages_stay_long(has_retention: bool) -> None:
    store = MemoryStore(FakeClock())
    head, paged_entries, ends = write(store, range(800)), 0, range(808, 1_200, 8)
    for end in ends:
        old, head = head, write(store, range(end - 800 if has_retention else 0, end))
        paged_entries += sum(page.entries for page in head.pages if page not in old.pages)
        assert len(store.get(KEY)) < 20_000
        assert len(head.pages) <= 2
    assert paged_entries / len(ends) < 250
    assert bases(store) == [entry.base for entry in head.entries]


@pytest.mark.parametrize("suffix", [".zst", ".json"])
def test_interrupted_write_leaves_the_head_unchanged(store: MemoryStore, suffix: str) -> None:
    def fail(operation: str, key: str) -> None:
        if operation == "put" and key.endswith(suffix):
            raise RemoteUnavailable("away")

    store.before = fail
    with pytest.raises(RemoteUnavailable):
        write(store, range(150, 2_110))
    assert bases(store) == list(range(100, 2_110))


@pytest.mark.parametrize("left", [None, slice(0), slice(200), slice(1, None)])
def test_head_with_a_missing_or_corrupt_page_is_rewritten(store: MemoryStore, left: slice | None) -> None:
    key = pages(store)[0]
    if left is None:
        store.delete([key])
    else:
        store.keep(key, store.get(key)[left], None)
    with pytest.raises(CorruptFile, match=r"\.zst"):
        bases(store)
    errors: list[str] = []
    write(store, range(100, 2_110), lambda _, why: errors.append(why))
    assert len(errors) == 1
    assert bases(store) == list(range(100, 2_110))


@pytest.mark.s3
def test_paged_heads_work_on_file_and_s3_stores(tmp_path: Path, weed_server: SeaweedServer) -> None:
    for remote_bucket in (in_folder(tmp_path), in_s3(weed_server, "pages")):
        with closing(remote_bucket.bucket.store) as store:
            for now in (range(100, 2_110), range(150, 3_100), range(0)):
                write(store, now)
                assert bases(store) == list(now)
            assert pages(store)


def test_no_write_lowers_the_erased_offset() -> None:
    store = MemoryStore(FakeClock())
    first = Head(topic="t", topic_id=ID, partition=0, epoch=1, node=1, incarnation=ID, updated_ms=0, begun_at=0)
    for head in (replace(first, erased_to=7), replace(first, epoch=2, log_start=3, begun_at=3)):
        stored = update_head(store, KEYS, lambda _, new=head: new, topic="t", topic_id=ID, partition=0).head
        assert (stored.erased_to, stored.log_start, stored.released_to, stored.begun_at) == (7, 7, 7, None)
    assert load_head(store, KEYS, KEY)[0] == stored


@pytest.mark.parametrize(("node", "released_to"), [(1, ALL_OFFSETS), (None, 7)])
def test_only_watch_mode_keeps_later_offsets_erased(node: int | None, released_to: int) -> None:
    store = MemoryStore(FakeClock())
    first = Head(topic="t", topic_id=ID, partition=0, epoch=1, node=1, incarnation=ID, updated_ms=0)
    for head in (replace(first, erased_to=7, erased_all=True), replace(first, epoch=2, node=node)):
        stored = update_head(store, KEYS, lambda _, new=head: new, topic="t", topic_id=ID, partition=0).head
    assert stored.released_to == released_to


def test_pages_of_releases_without_the_smallest_timestamp_are_reused() -> None:
    entry = HeadEntry(base=0, next_base=1, segment_id=ID, size_bytes=1, index_sizes=())
    stored = (
        b'{"version":1,"entries":[{"base":0,"next_base":1,"segment_id":"aWlpaWlpaWlpaWlpaWlpaQ","size_bytes":1,'
        b'"index_sizes":[],"largest_timestamp_ms":null,"largest_timestamp_offset":null,"append_ms":null,"records":null,'
        b'"log_crc":null,"indexes_crc":null,"epochs":[],"stored_bytes":null,"key_id":null}]}'
    )
    old = Page(start=0, stop=1, entries=1, page_id=ID, sha256=sha256(stored).hexdigest())
    assert list(paginate([entry], [old], lambda: ID)) == [(old, None)]
    scanned = replace(entry, smallest_timestamp_ms=-1)
    [(page, raw)] = paginate([scanned], [old], lambda: ID)
    assert raw is not None
    assert parse_page(raw, page, "page") == (scanned,)
