"""Every reader gets the records of a model before, during and after merging and compaction, and reports no loss."""

import asyncio
import os
import shutil
from contextlib import asynccontextmanager, closing
from dataclasses import replace
from random import Random
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from kit.checkers.restored_log import read_committed_offsets
from kit.fakes.versioned_memory_store import VersionedMemoryStore
from kit.harnesses.key_index import index_keys
from kit.harnesses.own_tierer import REMOTE
from kit.harnesses.records import open_reader
from kit.harnesses.restore import RestoreHarness
from kit.harnesses.rewriting import COMPACTED, PLAIN, run_with_log, to_state
from kit.harnesses.verify import DEEP, FRESH, VerifyHarness, flip, reasons, replaced
from tierd.base.ids import Uuid
from tierd.checks.source import record_check
from tierd.checks.source.record_check import ArchiveOnlyRecords, PartitionCheck
from tierd.config.topic_settings import DAY_MS
from tierd.query.key_indexer import index_topic
from tierd.query.records.events import MissingRecords
from tierd.query.records.not_covered import NotCoveredKind
from tierd.query.records.selection import Selection
from tierd.reader.catalog.catalog import IN_MEMORY, Catalog
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.reader.inventory.bucket_poller import BucketPoller
from tierd.reader.inventory.partition_scanner import ScanDepth
from tierd.reader.listing.page_loader import PageLoader
from tierd.reader.segments.replacements import SegmentReplaced
from tierd.reader.verify.checkpoint import Budget
from tierd.reader.verify.findings import Verdict, is_in_sample
from tierd.reader.versions.damage_search import find_damage
from tierd.reader.wal.view import _extend_head
from tierd.recovery.handover import plan_export
from tierd.recovery.importing import partition_plan
from tierd.recovery.importing.partition_plan import ArchivedLog
from tierd.recovery.restore.journal import RestoreRequest
from tierd.recovery.restore.plan import plan_topics
from tierd.recovery.restore.topic_selection import select_topics
from tierd.remote.crc import crc32c
from tierd.remote.format.heads import load_head, update_head
from tierd.remote.format.rewrites import create_rewritten_id
from tierd.remote.stores.as_of.store import AsOfStore
from tierd.storage.format.batch import ControlType, iter_batches, parse_control
from tierd.storage.format.record_columns import RecordColumns
from tierd.storage.format.records import iter_records
from tierd.tiering.fetch.remote_reader import RemoteReader

LAZY = ScanDepth(partition_entries=2)
SERVING_LAZILY = ScanDepth(partition_entries=2, is_serving=True)


def collect(events):
    records = []
    for event in events:
        assert not isinstance(event, MissingRecords), event
        records += zip(*event.records.columns[:4], strict=True)
    return records


def get_topic(log):
    return log.log.view().name.topic


def read_records(log, bucket=None, **filters):
    with open_reader(bucket or log.bucket, log.root, read_depth=LAZY) as archive:
        reader = archive.read(get_topic(log), Selection(**filters))
        reader.prepare()
        return collect(reader.events())


def index(log):
    with open_reader(log.bucket, log.root) as archive:
        return index_topic(log.bucket, archive, get_topic(log))


def check_restored(restore, expected):
    (partition,) = restore()
    assert not partition.lost
    assert read_committed_offsets(restore.target / str(partition.plan.name)) == [row[0] for row in expected]


def list_verdicts(report):
    return {item.verdict for partition in report.checkpoint.reports for item in partition.ranges}


@asynccontextmanager
async def serve_archive(log, depth):
    """Yield the reader and the poller of archive mode."""
    with closing(Catalog.open(log.root / "archive.sqlite")) as catalog:
        inventory = BucketInventory(log.bucket, catalog)
        reader = RemoteReader(log.store, catalog, log.root / "archive-cache", log.clock)
        poller = BucketPoller(inventory, 3_600_000, forget=reader.forget, depth=depth)
        catalog.watch_segments(reader.invalidate_segments)
        reader.pages = PageLoader(catalog, inventory.bucket, inventory.older)
        reader.follow_rewrites = poller.follow_rewrites
        await poller.open()
        polling = asyncio.create_task(poller.run(relies_on_leaders=True))
        try:
            yield reader, poller
        finally:
            polling.cancel()
            await asyncio.gather(polling, return_exceptions=True)
            await reader.close()


async def consume(log, reader, offset=0, *, max_bytes=400, stop=None):
    """Read like Java's read_committed consumer. Only the last batch before *stop* may be empty."""
    records, stop = [], stop or log.log.log_end
    while offset < stop:
        response = await reader.read(log.part, offset, max_bytes=max_bytes, stop=stop, committed=True)
        raw = b"".join(os.pread(span.fd, span.length, span.position) for span in response.spans)
        response.release()
        assert raw, "the consumer makes no progress"
        listed, aborted = list(response.aborted), set()
        for position, header in iter_batches(raw):
            rows = list(iter_records(raw[position : position + header.size_bytes], header))
            assert rows or (header.next_offset >= stop and len(raw) == header.size_bytes)
            aborted |= {item.producer_id for item in listed if item.first_offset <= header.last_offset}
            listed = [item for item in listed if item.first_offset > header.last_offset]
            if header.control and rows and parse_control(rows[0])[0] == ControlType.ABORT:
                aborted.discard(header.producer_id)
            elif not header.control and header.producer_id not in aborted:
                records += ((r.offset, r.timestamp_ms, r.key, r.value) for r in rows if r.offset >= offset)
            offset = header.next_offset
    return records


async def check_new_readers(log, random):
    expected = log.read_committed()
    assert set(expected) <= set(log.committed)
    assert to_state(expected) == to_state(log.committed)
    assert read_records(log) == expected
    offset, time_ms, key, _ = random.choice(log.committed)
    assert read_records(log, from_offset=offset) == [row for row in expected if row[0] >= offset]
    assert read_records(log, since_ms=time_ms) == [row for row in expected if row[1] >= time_ms]
    assert to_state(read_records(log, latest_per_key=True)) == to_state(expected)
    for _ in range(2):  # with an outdated key index, and with a current one
        assert read_records(log, key=key) == [row for row in expected if row[2] == key]
        assert not index(log).problems
    for fresh in (FRESH, DEEP):
        assert list_verdicts(report := VerifyHarness(log.bucket)(fresh)) == {Verdict.OK}, reasons(report)
    shutil.rmtree(log.root / "restored", ignore_errors=True)
    check_restored(RestoreHarness(log.bucket, log.root), expected)
    with closing(Catalog.open(IN_MEMORY)) as catalog:
        (exported,) = plan_export(BucketInventory(log.bucket, catalog), ()).partitions
        assert [row.remote for row in exported.table.rows] == log.list_segments()
    return expected


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.full) for seed in range(2, 20))])
def test_readers_agree_with_the_model(tmp_path, seed):
    random = Random(seed)

    async def scenario(log):
        log.write_randomly(random, 25)
        await log.upload(evict=True)
        states = {}
        async with serve_archive(log, SERVING_LAZILY) as (reader, poller):
            for _ in range(3):
                for step in (log.compact, lambda: log.pass_time(2 * DAY_MS)):
                    await step()
                    states[log.clock.now_ms()] = expected = await check_new_readers(log, random)
                    await poller.rescan()
                    assert await consume(log, reader, max_bytes=random.choice([1, 400, 10**6])) == expected
                    log.clock.advance(1_000)
                log.write_randomly(random, 25)
                await log.upload(evict=True)
        assert not find_damage(log.bucket, log.store)
        for time_ms, expected in states.items():
            earlier = AsOfStore(log.store, log.bucket.keys, time_ms, url="memory:", transfers=log.bucket.transfers)
            assert read_records(log, replace(log.bucket, store=earlier)) == expected

    remote = REMOTE.model_copy(update={"compression": ["none", "zstd"][seed // 2 % 2]})
    run_with_log(tmp_path, [COMPACTED, PLAIN][seed % 2], scenario, store=VersionedMemoryStore, remote=remote)


async def replace_and_delete(log):
    before = {segment.segment_id for segment in log.list_segments()}
    await log.compact()
    await log.pass_time(2 * DAY_MS)
    assert not any(str(segment_id) in key for segment_id in before for key in log.harness.objects())


async def write_segments(log, count=6, keys=(b"a", b"b")):
    for number in range(count):
        log.put(*((key, b"%d" % number) for key in keys))
        log.roll()
    await log.upload(evict=True)


@pytest.mark.parametrize("depth", [None, LAZY], ids=["listed", "lazy"])
@pytest.mark.parametrize("settings", [PLAIN, COMPACTED], ids=["merged", "compacted"])
def test_running_read_continues_in_the_replacement(tmp_path, settings, depth):
    async def scenario(log):
        log.write_randomly(Random(1), 80)
        await log.upload(evict=True)
        with open_reader(log.bucket, tmp_path, read_depth=depth) as archive:
            reader, by_time = (archive.read(get_topic(log), Selection()) for _ in range(2))
            events = reader.events()
            found = collect([next(events)])
            await replace_and_delete(log)
            found += collect(events)
            merged = list(by_time.merge_by_time(lambda _, records: [b"%d" % at for at in records.offsets]))
        assert found == sorted(set(found) & set(log.committed))
        assert set(found) >= set(log.read_committed())
        assert [int(line) for lines in merged for line in lines] == [row[0] for row in log.read_committed()]

    run_with_log(tmp_path, settings, scenario)


def test_lazy_readers_take_no_half_deleted_run_for_a_gap(tmp_path):
    async def scenario(log):
        await write_segments(log, 12)
        old, request = log.list_segments(), RestoreRequest(url="memory:")
        with open_reader(log.bucket, tmp_path, read_depth=LAZY) as archive:
            reader, contents = archive.read(get_topic(log), Selection()), archive.contents([get_topic(log)])
            await log.compact()
            log.store.delete([old[2].manifest_key])
            assert collect(reader.events()) == log.committed
            with pytest.raises(SegmentReplaced):
                plan_topics(contents, request, select_topics(contents, request, ()))

    run_with_log(tmp_path, PLAIN, scenario)


def test_running_read_notes_that_later_records_have_superseded_its_own(tmp_path):
    async def scenario(log):
        await write_segments(log)
        with open_reader(log.bucket, tmp_path) as archive:
            reader = archive.read(get_topic(log), Selection())
            await write_segments(log)
            await replace_and_delete(log)
            assert collect(reader.events()) == []
            assert NotCoveredKind.COMPACTED_STATE in [note.kind for note in reader.not_covered()]

    run_with_log(tmp_path, COMPACTED, scenario)


@pytest.mark.parametrize("damage", ["deleted", "flipped"])
def test_damage_of_a_rewritten_segment_is_reported(tmp_path, damage):
    async def scenario(log):
        await write_segments(log)
        with open_reader(log.bucket, tmp_path) as archive:
            reader = archive.read(get_topic(log), Selection())
            await replace_and_delete(log)
            (segment,) = log.list_segments()
            log.store.delete([segment.log_key]) if damage == "deleted" else replaced(log.store, segment.log_key, flip)
            assert any(isinstance(event, MissingRecords) for event in reader.events())
        assert VerifyHarness(log.bucket)(DEEP).verdict is Verdict.FAILURE
        assert RestoreHarness(log.bucket, tmp_path)()[0].has_unaccepted_loss

    run_with_log(tmp_path, COMPACTED, scenario)


@pytest.mark.parametrize("depth", [ScanDepth(partition_entries=99, is_serving=True), SERVING_LAZILY])
@pytest.mark.parametrize("is_lookup", [False, True])
def test_archive_mode_follows_a_replacement_before_its_next_poll(tmp_path, depth, is_lookup):
    async def scenario(log):
        log.write_randomly(Random(2), 80)
        await log.upload(evict=True)
        async with serve_archive(log, depth) as (reader, _):
            (await reader.read(log.part, 0, max_bytes=1, stop=1, committed=False)).release()
            await replace_and_delete(log)
            offset, time_ms, *_ = log.committed[-1]
            if is_lookup:
                assert (await reader.by_time(log.part, time_ms, start=0, stop=log.log.log_end)).offset <= offset
            assert await consume(log, reader) == log.committed

    run_with_log(tmp_path, PLAIN, scenario)


def test_scan_between_the_deletes_of_a_replaced_run_finds_no_gap(tmp_path):
    async def scenario(log):
        await write_segments(log, 2)
        await log.compact()  # the head now has its second version
        await write_segments(log)
        old, old_head = log.list_segments(), log.store.get(log.head_key)
        await log.compact()
        new_head = log.store.get(log.head_key)
        log.store.delete([old[2].manifest_key])
        replaced(log.store, log.head_key, lambda _: old_head)

        def switch_at_the_listing(operation, key):
            if operation == "list" and old[0].stem.startswith(key) and key != log.bucket.keys.prefix:
                log.store.before = lambda *_: None
                replaced(log.store, log.head_key, lambda _: new_head)

        log.store.before = switch_at_the_listing
        with open_reader(log.bucket, tmp_path) as archive:
            assert archive.topic(get_topic(log)).partitions[0].remote.lost == ()

    run_with_log(tmp_path, PLAIN, scenario)


def test_view_of_the_wal_shows_no_gap_for_a_segment_that_was_merged_with_later_uploads(tmp_path):
    async def scenario(log):
        await write_segments(log)
        await log.compact()
        head, _ = load_head(log.store, log.bucket.keys, log.head_key)
        plan = SimpleNamespace(key="t-0", part=log.part, stored=SimpleNamespace(end=4))
        with pytest.raises(SegmentReplaced):
            _extend_head(log.bucket, SimpleNamespace(claims=()), SimpleNamespace(plan=plan, segments=()), head)

    run_with_log(tmp_path, PLAIN, scenario)


def test_repeated_import_brings_no_removed_record_back(tmp_path):
    async def scenario(log):
        await write_segments(log)
        await log.compact()
        archived = ArchivedLog(0, log.harness.catalog.committed(log.part, 0, 12))
        sources = [SimpleNamespace(base=0, next_base=12)]
        with patch.object(partition_plan.Upload, "of", return_value=SimpleNamespace(size_bytes=10**6)):
            assert partition_plan._replacements(SimpleNamespace(was_cleaned=False), sources, archived, 0) == []

    run_with_log(tmp_path, COMPACTED, scenario)


def test_empty_batches_are_not_served_unless_nothing_follows(tmp_path):
    async def scenario(log):
        for producer_id in range(1, 6):
            log.put((b"a", b"old"), producer_id=producer_id)
            log.end(producer_id, commit=producer_id % 2)
            log.put((b"k%d" % producer_id, b"live"))
        log.put((b"a", b"new"))
        await log.upload(evict=True)
        for _ in range(4):  # the markers are emptied too
            await log.compact()
            await log.pass_time(2 * DAY_MS)
        stored = log.store.get(log.list_segments()[0].log_key)
        empty = [header for _, header in iter_batches(stored) if not header.count]
        assert len(empty) >= 5
        async with serve_archive(log, SERVING_LAZILY) as (reader, _):
            expected = log.read_committed()
            for offset in range(log.log.log_end):
                found = await consume(log, reader, offset, max_bytes=10**6)
                assert found == [row for row in expected if row[0] >= offset]
            assert await consume(log, reader, stop=empty[0].next_offset) == []

    run_with_log(tmp_path, COMPACTED, scenario)


def test_removed_records_are_no_loss_in_a_topic_that_was_never_compacted(tmp_path):
    """As after the erasure of a key."""

    async def scenario(log):
        log.write_randomly(Random(3), 40)
        await log.upload(evict=True)
        await log.compact()
        name = {"topic": get_topic(log), "topic_id": log.part.topic_id, "partition": 0}
        update_head(log.store, log.bucket.keys, lambda head: replace(head, compacted_below=0), **name)
        assert len(await check_new_readers(log, Random(3))) < len(log.committed)
        assert list((tmp_path / "restored").glob("cleaner-offset-checkpoint"))

    run_with_log(tmp_path, COMPACTED, scenario)


def test_comparison_with_the_source_excuses_only_records_that_a_rewrite_may_have_removed(tmp_path):
    async def scenario(log):
        await write_segments(log)
        await log.compact()
        await write_segments(log)
        name = log.log.view().name
        with open_reader(log.bucket, tmp_path) as archive:
            reader = archive.read(name.topic, Selection())
            events = list(reader.events())
        for thinned, expected in (([(0, 12)], []), ([], [0])):
            check = PartitionCheck(
                name=name,
                log=reader.plans[0].log,
                read_segments=tuple,
                spans=[(0, 24)],
                archive_only=ArchiveOnlyRecords(0),
                whole_to=None,
                read_released_to=lambda: 0,
                thinned=thinned,
            )
            columns = RecordColumns(*map(list, zip(*log.committed, strict=True)), [()] * 24)
            source = SimpleNamespace(read=lambda _, columns=columns: [columns])
            with patch.object(record_check, "to_columns", lambda columns: columns):
                record_check._compare_range(check, source, None, iter(events), lambda: None)
            assert [finding.start for finding in check.findings] == expected

    run_with_log(tmp_path, COMPACTED, scenario)


def test_second_copy_that_keeps_every_generation_reads_like_the_original(tmp_path):
    async def scenario(log):
        random, kept = Random(4), {}
        for _ in range(3):
            log.write_randomly(random, 20)
            await log.upload(evict=True)
            await log.compact()
            kept |= {key: log.store.get_with_info(key) for key in log.harness.objects() if "/tierd/" not in key}
            await log.pass_time(2 * DAY_MS)
        expected = log.read_committed()
        for key, (info, raw) in kept.items():
            log.store.put(key, raw, crc32c=crc32c(raw), metadata=info.metadata)
        assert await check_new_readers(log, random) == expected

    run_with_log(tmp_path, COMPACTED, scenario)


def test_resumed_verification_checks_the_rest_of_a_merged_segment(tmp_path):
    async def scenario(log):
        await write_segments(log)
        verify = VerifyHarness(log.bucket)
        assert not verify(DEEP, budget=Budget(requests=1)).complete
        await log.compact()
        replaced(log.store, log.list_segments()[0].log_key, flip)
        assert verify(DEEP).verdict is Verdict.FAILURE

    run_with_log(tmp_path, PLAIN, scenario)


@pytest.mark.parametrize("is_damaged", [False, True])
def test_running_verification_checks_the_replacement(tmp_path, is_damaged):
    async def scenario(log):
        await write_segments(log)
        loop = asyncio.get_running_loop()

        def switch_at_the_first_check(operation, key):
            if key.endswith(".rsm-manifest"):
                log.store.before = lambda *_: None
                asyncio.run_coroutine_threadsafe(replace_and_delete(log), loop).result()
                if is_damaged:
                    replaced(log.store, log.list_segments()[0].log_key, flip)

        log.store.before = switch_at_the_first_check
        report = await asyncio.to_thread(VerifyHarness(log.bucket), DEEP, threads=1)
        assert (Verdict.FAILURE in list_verdicts(report)) == is_damaged

    run_with_log(tmp_path, PLAIN, scenario)


def test_segments_of_one_rewrite_are_sampled_independently():
    ids = [create_rewritten_id([Uuid(bytes(16))], 10**12, is_thinned=False) for _ in range(1_000)]
    assert 300 < sum(is_in_sample(segment_id, 50, 0) for segment_id in ids) < 700


def test_running_restore_starts_again_after_a_replacement(tmp_path):
    async def scenario(log):
        await write_segments(log)
        restore = RestoreHarness(log.bucket, tmp_path)
        plan = restore.plan()
        await replace_and_delete(log)
        with pytest.raises(SegmentReplaced):
            restore.run(plan)
        check_restored(restore, log.committed)

    run_with_log(tmp_path, PLAIN, scenario)


@pytest.mark.parametrize("settings", [PLAIN, COMPACTED], ids=["merged", "compacted to the same size"])
def test_resumed_restore_replaces_the_files_of_the_old_run(tmp_path, settings):
    async def scenario(log):
        await write_segments(log)
        lost = log.list_segments()[3].log_key
        content = log.store.get(lost)
        replaced(log.store, lost, flip)
        restore = RestoreHarness(log.bucket, tmp_path)
        assert restore()[0].has_unaccepted_loss
        replaced(log.store, lost, lambda _: content)
        await log.compact()
        check_restored(restore, log.read_committed())

    run_with_log(tmp_path, settings, scenario)


def test_restore_until_a_time_ends_inside_a_merged_segment(tmp_path):
    async def scenario(log):
        await write_segments(log)
        await log.compact()
        restore = RestoreHarness(log.bucket, tmp_path)
        (partition,) = restore(until_ms=log.committed[6][1])
        assert read_committed_offsets(restore.target / str(partition.plan.name)) == list(range(6))

    run_with_log(tmp_path, PLAIN, scenario)


def test_key_index_drops_the_ranges_of_replaced_segments(tmp_path):
    async def scenario(log):
        for _ in range(3):
            await write_segments(log)
            index(log)
            await log.compact()
            report = index(log)
            assert (report.segments, report.ranges, len(index_keys(log.bucket))) == (1, 1, 1)

    run_with_log(tmp_path, COMPACTED, scenario)


def test_running_indexer_leaves_a_replaced_segment_to_its_next_run(tmp_path):
    async def scenario(log):
        await write_segments(log)
        with open_reader(log.bucket, tmp_path) as archive:
            archive.topic(get_topic(log))
            await replace_and_delete(log)
            assert not index_topic(log.bucket, archive, get_topic(log)).problems
        assert index(log).segments == 1

    run_with_log(tmp_path, PLAIN, scenario)


@pytest.mark.parametrize("missing_sources", [0, 2])
@pytest.mark.parametrize("settings", [PLAIN, COMPACTED], ids=["merged", "compacted"])
def test_copy_with_a_newer_head_reads_the_sources_of_a_merge_that_it_lacks(tmp_path, settings, missing_sources):
    async def scenario(log):
        await write_segments(log)
        old = log.list_segments()
        await log.compact()
        (new,) = log.list_segments()
        stems = tuple(segment.stem for segment in (new, *old[len(old) - missing_sources :]))
        log.store.delete([key for key in log.harness.objects() if key.startswith(stems)])
        name = {"topic": get_topic(log), "topic_id": log.part.topic_id, "partition": 0}
        update_head(log.store, log.bucket.keys, lambda head: replace(head, epoch=head.epoch + 1), **name)
        readable_end = 12 - 2 * missing_sources if settings is PLAIN else 0
        for depth in (None, LAZY):
            with open_reader(log.bucket, tmp_path, read_depth=depth) as archive:
                events = list(archive.read(get_topic(log), Selection()).events())
            missing = [event for event in events if isinstance(event, MissingRecords)]
            assert collect(event for event in events if event not in missing) == log.committed[:readable_end]
            assert [(event.start, event.stop) for event in missing] == [(readable_end, 12)] * (readable_end < 12)
        assert (VerifyHarness(log.bucket)(DEEP).verdict is Verdict.FAILURE) == (readable_end < 12)
        assert RestoreHarness(log.bucket, tmp_path)()[0].has_unaccepted_loss == (readable_end < 12)

    run_with_log(tmp_path, settings, scenario)
