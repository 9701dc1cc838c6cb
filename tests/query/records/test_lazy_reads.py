"""A read that loads pages and listings on demand returns what a complete scan does, and costs what it selects."""

import gc
import json
import random
from dataclasses import replace
from itertools import pairwise

import pytest

from kit.builders.deletions import DeletionBucket
from kit.builders.plugin_bucket import EPOCH, PartitionBuilder
from kit.builders.remote_log import list_segments
from kit.builders.small_partitions import RequestLog
from kit.harnesses.cli import tierd
from kit.harnesses.key_index import keyed_log
from kit.harnesses.records import T0_MS, fill_randomly, open_reader, read_all
from kit.seeds import seeds
from tierd.base.errors import RemoteUnavailable
from tierd.query.archive_reader import ArchiveReader
from tierd.query.key_indexer import index_topic
from tierd.query.records.events import MissingRecords
from tierd.query.records.resume_epochs import ResumeEpoch
from tierd.query.records.selection import Selection
from tierd.reader.catalog.schema import CatalogSegment
from tierd.reader.inventory.partition_scanner import ScanDepth
from tierd.remote.crc import crc32c
from tierd.remote.errors import ObjectArchived
from tierd.remote.format.claims import ClaimHolder, OwnerClaim, TopicStart, put_claim
from tierd.remote.format.heads import HEAD, Gap
from tierd.remote.format.segment.manifest import SegmentExtras, to_metadata
from tierd.remote.format.views import EpochStart
from tierd.remote.object_keys import ObjectKind
from tierd.storage.format.batch import iter_batches
from tierd.storage.format.records import iter_records

LAZY = ScanDepth(partition_entries=0)
STEP_MS = 600_000
"""The time between two offsets of `add_regular`."""


@pytest.fixture(autouse=True)
def _small_pages_and_windows(monkeypatch):
    monkeypatch.setattr("tierd.remote.format.head_pages.MAX_PAGE_ENTRIES", 5)
    monkeypatch.setattr("tierd.reader.inventory.segment_list._FIRST_WINDOW_SEGMENTS", 2)
    monkeypatch.setattr("tierd.reader.inventory.segment_list._MAX_BRIDGED_SEGMENTS", 1)
    monkeypatch.setattr("tierd.reader.inventory.segment_list.PAGE_SEGMENTS", 4)
    monkeypatch.setattr("tierd.reader.inventory.archive_contents.PAGE_SEGMENTS", 4)


class LongBucket(DeletionBucket):
    def add_with_bounds(self, log, ranges, is_bounded=lambda: True, slack_ms=0, **head_fields):
        """Like `add`, with the record counts and smallest timestamps that an upload records."""

        def complete(entry):
            raw = log.log(entry.base, entry.next_base)
            batches = [(raw[at : at + header.size_bytes], header) for at, header in iter_batches(raw)]
            times = [
                record.timestamp_ms for batch in batches if not batch[1].control for record in iter_records(*batch)
            ]
            smallest_ms = min(times, default=entry.largest_timestamp_ms) if is_bounded() else None
            return replace(
                entry,
                smallest_timestamp_ms=smallest_ms and smallest_ms - slack_ms,
                records=entry.next_base - entry.base,
            )

        self.add(log, ranges, **head_fields)
        self.change_head(log, lambda head: replace(head, entries=tuple(map(complete, head.entries))))
        return self.describe(log)

    def add_regular(self, segments, **head_fields):
        log = PartitionBuilder("t")
        for offset in range(segments):
            log.data(T0_MS + offset * STEP_MS)
            log.append_ms[offset + 1] = T0_MS + offset * STEP_MS
        return self.add_with_bounds(log, list(pairwise(range(segments + 1))), slack_ms=1, **head_fields)

    def claim(self, log, epoch, first_append):
        start = TopicStart(topic=log.topic, topic_id=log.topic_id, first_append={0: first_append})
        holder = ClaimHolder(directory_id="d", machine_id="m", inode=1)
        claim = OwnerClaim(
            epoch=epoch, incarnation=log.topic_id, holder=holder, host="h", claimed_ms=0, topics=(start,)
        )
        put_claim(self.store, self.keys, claim)

    def put(self, key, raw, metadata=None):
        self.store.put(key, raw, crc32c=crc32c(raw), metadata=metadata)

    def pages(self, log):
        pages = HEAD.get(self.store, self.head_key(log))[0].pages
        return [self.keys.page("t", log.topic_id, 0, page.start, page.stop - 1, page.page_id) for page in pages]

    def segments(self, log):
        return list_segments(self.store, self.keys, self.keys.partition_folder(log.topic, log.topic_id, 0))


class RandomArchive(LongBucket):
    """One partition with transactions and unordered timestamps, and what can happen to it."""

    def __init__(self, seed):
        super().__init__()
        self.random, self.log = random.Random(seed), PartitionBuilder("t")
        disorder_ms, unbounded = self.random.choice([0, 3000, 40_000]), self.random.choice([0, 0, 0.1, 1])
        *_, self.starts = fill_randomly(self.log, self.random, 70, [0], disorder_ms=disorder_ms, value_bytes=5)
        cuts = sorted({0, *self.random.sample(self.starts, 35), self.random.choice([self.log.end, self.starts[-3]])})
        self.ranges, self.end = list(pairwise(cuts)), cuts[-1]
        for stop in cuts:  # the hour that a gap may be ahead of the next append ends within the partition
            self.log.append_ms[stop] = T0_MS + 1000 * stop - self.random.choice([0, 3_600_000] if seed % 2 else [0])
        fields = {"copied_to": self.end, "node": self.random.choice([None, 1]), "compacted_below": 0}
        self.add_with_bounds(self.log, self.ranges, lambda: self.random.random() >= unbounded, **fields)

    def _change(self, change):
        self.change_head(self.log, change)

    def _pick(self):
        found = self.segments(self.log)
        at = self.random.randrange(len(found))
        return found[at : at + self.random.choice([1, 1, 3, 7])]

    def _upload_unlisted(self, span, epoch):
        before = {item.name for item in self.segments(self.log)}
        self.log.upload(self.store, span)
        (name,) = {item.name for item in self.segments(self.log)} - before
        key = self.keys.segment(name, ObjectKind.MANIFEST)
        self.put(key, self.store.get(key), to_metadata(SegmentExtras(epoch=epoch)))

    def lose_objects(self):
        self.store.delete([self.random.choice([*item.objects.values()]).key for item in self._pick()])

    def truncate_object(self):
        key = self.random.choice([*self._pick()[0].objects.values()]).key
        self.put(key, self.store.get(key)[:-1])

    def leave_gap(self):
        self.remove_segments(self.log, *(item.name.base for item in self._pick()))

    def accept_gap(self):
        start, stop = self.random.choice(self.ranges)
        gaps = (Gap(start=start, stop=stop, reason="lost"),)
        self._change(lambda head: replace(head, gaps=gaps, entries=tuple(e for e in head.entries if e.base != start)))

    def forget_entry(self):
        base = self.random.choice(self.ranges)[0]
        self._change(lambda head: replace(head, entries=tuple(e for e in head.entries if e.base != base)))

    def empty_segment(self):
        name = self._pick()[0].name
        self.store.delete([self.keys.segment(name, kind) for kind in ObjectKind])
        empty = {"size_bytes": 0, "index_sizes": (), "largest_timestamp_ms": None, "smallest_timestamp_ms": None}

        def change(entry):
            return replace(entry, records=0, **empty) if entry.segment_id == name.segment_id else entry

        self._change(lambda head: replace(head, entries=tuple(map(change, head.entries))))

    def delete_records(self):
        log_start = self.random.randrange(self.end)
        self._change(lambda head: replace(head, log_start=log_start))
        gone = self.segments(self.log)[: self.random.randrange(4)]
        self.store.delete([info.key for item in gone if item.name.base < log_start for info in item.objects.values()])

    def overlap(self):
        at = self.random.randrange(len(self.starts) - 1)
        stop = self.random.choice(self.starts[at + 1 : at + 12])
        self._upload_unlisted((self.starts[at], stop), self.random.choice([None, EPOCH - 1, EPOCH]))

    def replace_segments(self):
        found = self._pick()
        self.store.delete([info.key for item in found for info in item.objects.values()])
        stop = next((stop for _, stop in self.ranges if stop > found[-1].name.base), self.log.end)
        self._upload_unlisted((found[0].name.base, stop), EPOCH)

    def lag(self):
        end = self.random.choice(self.ranges[-9:])[0]
        self._change(lambda head: replace(head, copied_to=end, entries=tuple(e for e in head.entries if e.base < end)))

    def restart(self):
        """The runs may have reused offsets, and the head may be one of theirs."""
        first = max([EPOCH, *(int(info.key[-15:-5]) for info in self.store.list(self.keys.owner_folder))]) + 1
        reusing = self.random.randrange(12)
        for number in range(7):
            self.claim(self.log, first + number, self.random.choice(self.starts) if number == reusing else self.log.end)
        epoch = first + self.random.randrange(-1, 7)
        self._change(lambda head: replace(head, epoch=max(head.epoch, epoch)))

    def drop_totals(self):
        head = HEAD.get(self.store, self.head_key(self.log))[0]
        pages = tuple(replace(page, totals=None) for page in head.pages)
        HEAD.put(self.store, self.head_key(self.log), replace(head, pages=pages))

    def damage(self):
        actions = [self.lose_objects, self.truncate_object, self.leave_gap, self.accept_gap, self.forget_entry]
        actions += [self.empty_segment, self.delete_records, self.overlap, self.replace_segments, self.lag]
        for action in self.random.choices([*actions, self.restart, self.drop_totals], k=self.random.randint(0, 4)):
            action()

    def select(self):
        draw, filters = self.random, {}
        if draw.random() < 0.6:
            filters["since_ms"] = T0_MS + 1000 * draw.randrange(self.end + 10)
        if draw.random() < 0.6:
            filters["until_ms"] = filters.get("since_ms", T0_MS) + 1000 * draw.choice([1, 10, 100])
            filters["max_lateness_ms"] = draw.choice([None, None, 0, 20_000])
        if draw.random() < 0.3:
            filters["from_offset"] = draw.randrange(self.end)
        if draw.random() < 0.3:
            filters["to_offset"] = filters.get("from_offset", 0) + draw.choice([1, 20, 100])
        selection = Selection(limit=draw.choice([None, None, 5]), read_committed=draw.random() < 0.8, **filters)
        return selection, {0: draw.randrange(self.end)} if draw.random() < 0.2 else {}


def observe(archive, selection, resume_at):
    reader, events, end = archive.read("t", selection, resume_at), [], None
    for event in reader.events(skip_missing=True):
        if isinstance(event, MissingRecords):
            events.append((event.start, event.stop, event.cause))
        else:
            events, end = [*events, *event.records.offsets], event.next_offset
    return events, end, reader.not_covered(), list(reader.gaps())


@pytest.fixture
def readers(tmp_path):
    def run(bucket, work):
        """Return the results of *work* after a lazy and after a complete scan."""
        results = []
        for depth in (LAZY, None):
            with open_reader(bucket.bucket, tmp_path, read_depth=depth, listing_depth=depth) as archive:
                results.append(work(archive))
        return results

    return run


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(20, in_ci=8))
def test_lazy_read_equals_complete_scan(readers, seed):
    bucket = RandomArchive(seed)
    bucket.damage()
    requests = [bucket.select() for _ in range(8)]
    lazy, complete = readers(bucket, lambda archive: [observe(archive, *request) for request in requests])
    for request, found, expected in zip(requests, lazy, complete, strict=True):
        assert found == expected, request


@pytest.mark.parametrize("seed", range(6))
def test_listing_from_heads_equals_complete_one_if_all_changes_are_recorded(readers, seed):
    bucket = RandomArchive(seed)
    log_start = bucket.random.choice([0, bucket.random.randrange(bucket.end), bucket.ranges[5][0]])
    bucket.change_head(bucket.log, lambda head: replace(head, log_start=log_start))
    for action in bucket.random.sample([bucket.leave_gap, bucket.accept_gap, bucket.empty_segment, bucket.lag], 2):
        action()
    lazy, complete = readers(bucket, lambda archive: archive.listing())
    (part,) = lazy.topics[0].partitions
    assert replace(part, is_checked=True) == complete.topics[0].partitions[0]
    assert lazy.not_covered == complete.not_covered


def test_window_widens_to_a_replacement_that_starts_before_the_selection(readers):
    bucket = LongBucket()
    log = bucket.add_regular(30)
    bucket.store.delete([info.key for item in bucket.segments(log)[5:15] for info in item.objects.values()])
    log.upload(bucket.store, (5, 15))
    lazy, complete = readers(bucket, lambda archive: observe(archive, Selection(from_offset=12, to_offset=14), {}))
    assert (lazy, lazy[0]) == (complete, [12, 13])


def test_stale_head_does_not_delete_the_records_of_a_later_run(readers):
    bucket = LongBucket()
    log = bucket.add_regular(30, log_start=20)
    bucket.claim(log, EPOCH + 1, 10)
    later = {"epochs": (EpochStart(EPOCH + 1, 10),)}
    bucket.change_head(
        log, lambda head: replace(head, entries=tuple(replace(e, **later) if e.base >= 10 else e for e in head.entries))
    )
    lazy, complete = readers(bucket, lambda archive: observe(archive, Selection(), {}))
    assert (lazy, lazy[0]) == (complete, [*range(10, 30)])


def test_read_with_deleted_records_keeps_no_rows_in_memory(tmp_path):
    def count_rows():
        gc.collect()
        return sum(type(item) is CatalogSegment for item in gc.get_objects())

    bucket = LongBucket()
    bucket.add_regular(30, log_start=10)
    with open_reader(bucket.bucket, tmp_path, include_deleted=True) as archive:
        before, reader = count_rows(), archive.read("t", Selection())
        assert count_rows() <= before
        assert [offset for block in reader.events() for offset in block.records.offsets] == [*range(30)]


def test_only_a_checked_listing_finds_an_old_lost_segment(readers):
    bucket = LongBucket()
    log = bucket.add_regular(30)
    bucket.store.delete([info.key for info in bucket.segments(log)[7].objects.values()])
    parts, _ = readers(bucket, lambda ls: [ls.listing(check=check).topics[0].partitions[0] for check in (False, True)])
    assert [(part.is_checked, len(part.gaps), part.segments) for part in parts] == [(False, 0, 30), (True, 1, 29)]


@pytest.mark.parametrize(
    ("filters", "offsets"),
    [
        ({"since_ms": T0_MS + 19 * STEP_MS, "until_ms": T0_MS + 21 * STEP_MS}, [19, 20]),
        ({"since_ms": T0_MS + 19 * STEP_MS, "until_ms": T0_MS + 20 * STEP_MS, "max_lateness_ms": 0}, [19]),
        ({"from_offset": 31, "to_offset": 33}, [31, 32]),
        ({"limit": 1}, [0]),
        ({"resume_at": {0: 61}}, [61, 62]),
    ],
)
def test_read_loads_only_the_pages_claims_and_objects_near_its_selection(readers, filters, offsets):
    bucket = LongBucket()
    log = bucket.add_regular(63, epoch=30)
    for epoch in range(32):
        bucket.claim(log, epoch, 0 if epoch <= EPOCH else log.end)
    list_objects, listed = bucket.store.list, []
    bucket.store.list = lambda *args, **kw: (listed.append(info.key) or info for info in list_objects(*args, **kw))

    def read(archive):
        requests, _ = RequestLog(bucket.store), listed.clear()
        assert [record.offset for record in read_all(archive, "t", **filters)[0]] == offsets
        pages, claims = (sum(text in key for key in requests.gets) for text in (".zst", "/owner/"))
        return pages, claims, sum(key.endswith(".log") for key in listed)

    (pages, claims, segments), complete = readers(bucket, read)
    assert complete == (12, 32, 63)
    assert (pages <= 4, claims, segments <= 18) == (True, 4, True), (pages, segments)


@pytest.mark.parametrize(("log_start", "is_lazy"), [(0, True), (10, False)])
def test_including_deleted_records_lists_a_whole_partition_only_if_it_has_any(tmp_path, log_start, is_lazy):
    bucket = LongBucket()
    bucket.add_regular(63, log_start=log_start)
    list_objects, listed = bucket.store.list, []
    bucket.store.list = lambda *args, **kw: (listed.append(info.key) or info for info in list_objects(*args, **kw))
    with open_reader(bucket.bucket, tmp_path, read_depth=LAZY, include_deleted=True) as archive:
        assert [record.offset for record in read_all(archive, "t", from_offset=8, to_offset=12)[0]] == [8, 9, 10, 11]
    assert (sum(key.endswith(".log") for key in listed) <= 18) == is_lazy


@pytest.mark.parametrize("raw", [None, b"junk"])
@pytest.mark.parametrize("page", [0, 3, 5])
def test_unreadable_page_is_rebuilt(readers, page, raw):
    bucket = LongBucket()
    key = bucket.pages(bucket.add_regular(31))[page]
    bucket.put(key, raw) if raw else bucket.store.delete([key])
    lazy, complete = readers(bucket, lambda archive: observe(archive, Selection(), {}))
    assert lazy == complete
    assert lazy[0] == [*range(31)]


@pytest.mark.parametrize("log_start", [2, 10])
def test_page_with_wrong_totals_is_rebuilt(readers, log_start):
    bucket = LongBucket()
    key = bucket.head_key(bucket.add_regular(31, log_start=log_start))
    bucket.put(key, bucket.store.get(key).replace(b'"segments":5', b'"segments":4', 1))
    lazy, complete = readers(bucket, lambda archive: archive.listing().topics[0].partitions[0])
    assert replace(lazy, is_checked=True) == complete
    assert (complete.start, complete.stop, complete.gaps) == (log_start, 31, ())


def test_planned_read_survives_another_scan_and_replaced_pages(readers):
    bucket = LongBucket()
    log, crcs = bucket.add_regular(33), iter((1, 2))

    def read(archive):
        reader, old, crc = archive.read("t", Selection()), bucket.pages(log), next(crcs)
        archive.listing(check=True)
        bucket.change_head(
            log, lambda head: replace(head, entries=tuple(replace(e, log_crc=crc) for e in head.entries))
        )
        bucket.store.delete(old)
        return [offset for event in reader.events() for offset in event.records.offsets]

    assert readers(bucket, read) == [[*range(33)]] * 2


def test_plan_that_failed_to_load_does_not_pass_for_a_shorter_one(tmp_path):
    def fail(operation, key):
        raise RemoteUnavailable("down")

    bucket = LongBucket()
    bucket.add_regular(20)
    with open_reader(bucket.bucket, tmp_path, read_depth=LAZY) as archive:
        (plan,) = archive.read("t", Selection()).plans
        bucket.store.before = fail
        for _ in range(2):
            with pytest.raises(RemoteUnavailable):
                list(plan.steps)


def test_long_plan_is_measured_without_a_listing(tmp_path, monkeypatch):
    monkeypatch.setattr("tierd.query.records.plan.KEPT_SEGMENTS", 4)
    bucket = LongBucket()
    log = bucket.add_regular(20)
    with open_reader(bucket.bucket, tmp_path, read_depth=LAZY) as archive:
        (plan,) = archive.read("t", Selection()).plans
        requests = RequestLog(bucket.store)
        assert (plan.size_bytes, requests.lists) == (len(log.log()), 0)
        assert [plan.log.offset_before(19, count) for count in (1, 8, 30)] == [18, 11, 0]


def test_short_plan_is_listed_once(tmp_path):
    bucket = LongBucket()
    bucket.add_regular(20)
    with open_reader(bucket.bucket, tmp_path, read_depth=LAZY) as archive:
        reader = archive.read("t", Selection(from_offset=3, to_offset=9))
        assert reader.total_bytes
        requests = RequestLog(bucket.store)
        assert (sum(len(event.records) for event in reader.events()), list(reader.gaps()), requests.lists) == (6, [], 0)


@pytest.mark.parametrize("last", [None, 100])
def test_segments_are_freed_after_every_use_of_a_plan(tmp_path, monkeypatch, last):
    monkeypatch.setattr("tierd.reader.inventory.segment_list.KEPT_SEGMENTS", 0)
    bucket = LongBucket()
    bucket.add_regular(40)
    with open_reader(bucket.bucket, tmp_path, read_depth=LAZY) as archive:
        reader = archive.read("t", Selection())
        if last:
            reader.keep_newest(last)
        assert (list(reader.gaps()), sum(len(event.records) for event in reader.events())) == ([], 40)
        gc.collect()
        assert not reader.plans[0].log.segments._windows


def test_error_of_a_later_window_is_not_blamed_on_an_earlier_segment(tmp_path):
    def refuse(operation, key):
        if key == page:
            raise ObjectArchived(key, "InvalidObjectState", "in Glacier")

    bucket, events = LongBucket(), []
    page, bucket.store.before = bucket.pages(bucket.add_regular(33))[3], refuse
    with open_reader(bucket.bucket, tmp_path, read_depth=LAZY) as archive, pytest.raises(ObjectArchived):
        events.extend(archive.read("t", Selection()).events(skip_missing=True))
    assert events
    assert not any(isinstance(event, MissingRecords) for event in events)


def test_epochs_of_unloaded_segments_come_from_the_head(tmp_path):
    def list_replaced(epoch):
        reader = archive.read("t", Selection(), {0: 12}, epochs={0: ResumeEpoch(11, epoch)})
        return [note.partitions for note in reader.not_covered() if note.kind == "replaced"]

    bucket = LongBucket()
    bucket.add_regular(40, lineage=(EpochStart(EPOCH - 1, 0), EpochStart(EPOCH, 10)))
    with open_reader(bucket.bucket, tmp_path, read_depth=LAZY) as archive:
        reader = archive.read("t", Selection())
        requests = RequestLog(bucket.store)
        assert reader.find_epochs({0: 10}) == {0: ResumeEpoch(9, EPOCH - 1)}
        assert reader.find_epochs({0: 12}) == {0: ResumeEpoch(11, EPOCH)}
        assert (len(requests.gets), requests.lists) == (0, 0)
        assert (list_replaced(EPOCH), list_replaced(EPOCH - 1)) == ([], [(0,)])


def test_indexed_key_reads_only_its_page(tmp_path):
    bucket, (log, ranges) = LongBucket(), keyed_log(43, 1)
    bucket.add_with_bounds(log, ranges)
    with open_reader(bucket.bucket, tmp_path, read_depth=LAZY) as archive:
        index_topic(bucket.bucket, archive, "t")
    with open_reader(bucket.bucket, tmp_path, read_depth=LAZY) as archive:
        requests = RequestLog(bucket.store)
        assert [record.offset for record in read_all(archive, "t", key=b"k17")[0]] == [17]
    assert [key for key in requests.gets if key.endswith(".zst")] == bucket.pages(log)[3:4]


@pytest.mark.parametrize("seed", range(4))
def test_newest_records_equal_those_of_a_complete_scan(readers, seed):
    def read(archive):
        for selection, count in requests:
            reader = archive.read("t", replace(selection, limit=None, max_lateness_ms=None))
            reader.keep_newest(count)
            blocks = (event for event in reader.events(skip_missing=True) if not isinstance(event, MissingRecords))
            yield [offset for block in blocks for offset in block.records.offsets]

    bucket = RandomArchive(seed)
    bucket.damage()
    requests = [(bucket.select()[0], count) for count in (1, 10, 60)]
    lazy, complete = readers(bucket, lambda archive: list(read(archive)))
    assert lazy == complete


def test_ls_says_when_it_has_not_listed_the_objects(tmp_path, capsys, monkeypatch):
    bucket = LongBucket()
    log = bucket.add_regular(12)
    bucket.store.delete([info.key for info in bucket.segments(log)[2].objects.values()])
    for info in bucket.store.list(bucket.keys.prefix):
        path = tmp_path / info.key.removeprefix(bucket.keys.prefix)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(bucket.store.get(info.key))

    def ls(*words):
        result = tierd(capsys, "ls", "--json", f"file:{tmp_path}", *words)
        return result.code, json.loads(result.out)["is_checked"], "--check lists them" in result.err

    assert ls() == (1, True, False)
    monkeypatch.setitem(ArchiveReader.__init__.__kwdefaults__, "listing_depth", LAZY)
    assert (ls(), ls("--check")) == ((0, False, True), (1, True, False))
