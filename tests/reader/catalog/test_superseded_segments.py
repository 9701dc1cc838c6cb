"""A superseded segment is deleted only if that loses no record, and `verify` names those that are kept."""

import asyncio
from contextlib import asynccontextmanager, closing
from dataclasses import replace

import pytest

from kit.builders.competing_segments import PART, CompetingSegments, write_log_dir
from kit.builders.remote_log import list_segments
from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.own_tierer import KEYS, SETTINGS, TiererHarness, run_identity
from kit.harnesses.records import open_reader, read_all
from kit.harnesses.verify import VerifyHarness, reasons, topic_of, verdicts
from tierd.base.errors import StartRefused
from tierd.base.ids import TopicPartition
from tierd.config.topic_settings import DAY_MS
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.segment_loader import load_row
from tierd.reader.verify.findings import Verdict
from tierd.remote.crc import crc32c
from tierd.remote.format.views import EpochStart
from tierd.remote.object_keys import ObjectKind
from tierd.remote.stores.factory import Bucket
from tierd.tiering.retention.remote_deleter import due_deletes
from tierd.watch.leader.leader_takeover import LeaderTakeover

OK, WARNING, FAILURE = Verdict
OLD, NEW = {1: 0}, {1: 0, 2: 10}


@pytest.fixture
def clock():
    return FakeClock()


@pytest.fixture
def log(clock):
    return CompetingSegments(Bucket(MemoryStore(clock), KEYS, "memory:"))


@asynccontextmanager
async def owner_of(log, root, clock, history, *, local_start=20):
    """Yield a tierer that has not been opened. Its local log has three records."""
    harness = TiererHarness(root, log.bucket.store, clock)
    source = write_log_dir(root / "source", local_start, local_start + 3, history)
    view = harness.local.adopt(source, root / "data", replace(SETTINGS, retention_ms=None))
    harness.local.views[PART] = replace(view, log_start=0)
    try:
        yield harness
    finally:
        await harness.close()


async def delete_after_two_days(harness):
    harness.clock.advance(2 * DAY_MS)
    await harness.tierer.retention.deleter.tick()


def take_over_at_offset_10(log):
    """The run of epoch 2 has continued at offset 10, although the run of epoch 1 had archived more."""
    first, excluded = log.upload(0, 10, OLD, owner_epoch=1), log.upload(10, 25, OLD, owner_epoch=1)
    log.claim(1, 0)
    log.claim(2, 10)
    log.write_head(2, [first, log.upload(10, 20, NEW, owner_epoch=2)])
    return excluded


@pytest.mark.parametrize("ranges", [[(0, 10), (5, 15), (15, 20)], [(0, 10), (5, 15)]])
def test_owner_refuses_partly_overlapping_segments_and_changes_nothing(tmp_path, clock, log, ranges):
    first, second, *_ = [log.upload(*span) for span in ranges]
    before = list(log.bucket.store.list(""))

    async def run():
        async with owner_of(log, tmp_path, clock, {3: 0}) as harness:
            with pytest.raises(StartRefused, match=r"cannot continue t-0 .* Use another prefix") as refusal:
                await harness.open(run_identity())
            assert log.key(first) in str(refusal.value)
            assert log.key(second) in str(refusal.value)
            assert harness.catalog.partitions() == []

    asyncio.run(run())
    assert list(log.bucket.store.list("")) == before


def test_owner_refuses_a_segment_that_only_the_epoch_checkpoint_excludes(tmp_path, clock, log):
    history = {1: 0, 3: 12}
    log.upload(0, 10, history)
    discarded = log.upload(10, 15, {1: 0, 2: 10})
    log.upload(15, 20, history)

    async def run():
        async with owner_of(log, tmp_path, clock, history) as harness:
            with pytest.raises(StartRefused, match="unclean leader election") as refusal:
                await harness.open(run_identity())
            assert log.key(discarded) in str(refusal.value)

    asyncio.run(run())


def test_new_leader_refuses_partly_overlapping_segments(tmp_path, log):
    log.upload(0, 10)
    log.upload(5, 15)
    with closing(Catalog.open(tmp_path / "catalog.sqlite")) as catalog:
        takeover = LeaderTakeover(log.bucket, catalog, lambda: 0, keep_ms=0)
        with pytest.raises(StartRefused, match="overlap in part"):
            takeover.load(TopicPartition("t", 0), PART, 3, [EpochStart(3, 0)])
        assert catalog.segments(PART) == []


@pytest.mark.parametrize("seed", range(4))
def test_owner_continues_after_contained_segments_and_deletes_them(tmp_path, clock, log, seed):
    log.random.seed(seed)
    contained, whole = log.upload(5, 10), log.upload(0, 20)

    async def run():
        async with owner_of(log, tmp_path, clock, {3: 0}) as harness:
            await harness.open(run_identity())
            await delete_after_two_days(harness)

    asyncio.run(run())
    assert (log.exists(contained), log.exists(whole)) == (False, True)


@pytest.mark.parametrize(("loser", "finding"), [(0, (WARNING, 0, 5)), (1, (FAILURE, 10, 15))])
def test_deletion_that_an_earlier_release_scheduled_is_not_carried_out(tmp_path, clock, log, loser, finding):
    """That release also started the log at the first segment that it had selected."""
    entries = [log.upload(0, 10), log.upload(5, 15), log.upload(15, 20)]
    needed = entries.pop(loser)
    log.claim(4, 23)
    log.write_head(4, entries, log_start=entries[0].base)

    async def run():
        async with owner_of(log, tmp_path, clock, {3: 0}) as harness:
            row = load_row(log.bucket.store, KEYS, list_segments(log.bucket.store, KEYS, "")[loser], {})
            harness.catalog.mark_delete_started(row, due_ms=clock.now_ms())
            await harness.open(run_identity(), recover=True)
            await delete_after_two_days(harness)

    asyncio.run(run())
    assert log.exists(needed)
    report = VerifyHarness(log.bucket)()
    assert finding in verdicts(report)
    assert log.key(needed) in reasons(report)


@pytest.mark.parametrize("ending", ["retention", "topic deletion"])
def test_segment_that_a_takeover_excluded_is_kept_until_its_offsets_expire(tmp_path, clock, log, ending):
    excluded, duplicate = take_over_at_offset_10(log), log.upload(0, 10, OLD, owner_epoch=1)

    async def run():
        async with owner_of(log, tmp_path, clock, NEW) as harness:
            topic = topic_of(harness.local.views[PART])
            await harness.open(run_identity(), recover=True, topics=(topic,))
            await delete_after_two_days(harness)
            assert (log.exists(excluded), log.exists(duplicate)) == (True, False)
            harness.catalog.set_log_start(PART, 24)
            await delete_after_two_days(harness)
            assert log.exists(excluded)
            if ending == "retention":
                harness.catalog.set_log_start(PART, 25)
            else:
                harness.tierer.topic_changed(replace(topic, deleted_ms=clock.now_ms()))
            await delete_after_two_days(harness)
            assert not log.exists(excluded)

    asyncio.run(run())


def test_duplicate_of_a_lost_segment_is_kept(tmp_path, clock, log):
    listed, duplicate = log.upload(0, 20, OLD, owner_epoch=1), log.upload(0, 20, OLD, owner_epoch=1)
    log.claim(2, 20)
    log.write_head(2, [listed])
    log.bucket.store.delete([log.key(listed)])

    async def run():
        async with owner_of(log, tmp_path, clock, OLD) as harness:
            await harness.open(run_identity(), recover=True)
            await delete_after_two_days(harness)

    asyncio.run(run())
    assert log.exists(duplicate)
    assert log.key(duplicate) in reasons(VerifyHarness(log.bucket)())


def test_watch_mode_deletes_what_an_election_discarded_once_the_valid_part_is_archived(tmp_path, log):
    diverged = log.upload(5, 20, OLD, owner_epoch=1)
    log.write_head(2, [log.upload(10, 12, NEW, owner_epoch=2)], node=1)
    with closing(Catalog.open(tmp_path / "catalog.sqlite")) as catalog:
        takeover = LeaderTakeover(log.bucket, catalog, lambda: 0, keep_ms=0)
        for expected in ([], [diverged.segment_id]):
            takeover.load(TopicPartition("t", 0), PART, 2, [EpochStart(1, 0), EpochStart(2, 10)])
            assert [row.remote.segment_id for row in due_deletes(catalog, 1)] == expected
            log.upload(5, 10, NEW, owner_epoch=2)
    assert log.key(diverged) not in reasons(VerifyHarness(log.bucket)())


def test_verify_names_a_segment_that_a_takeover_excluded(tmp_path, log):
    excluded = take_over_at_offset_10(log)
    report = VerifyHarness(log.bucket)()
    assert verdicts(report) == [(OK, 0, 10), (WARNING, 10, 25)]
    assert reasons(report) == (
        f"{log.key(excluded)} has records up to leader epoch 1 that readers do not get, because a later owner"
        " (epoch 2) took the partition over at offset 10. To read them, copy the segment's three objects to an empty"
        " prefix, and run"
        " `tierd cat` there"
    )
    copy = Bucket(MemoryStore(FakeClock()), KEYS, "memory:")
    for key in (log.key(excluded, kind) for kind in ObjectKind):
        raw = log.bucket.store.get(key)
        copy.store.put(key, raw, crc32c=crc32c(raw))
    with open_reader(copy, tmp_path) as reader:
        assert [record.value for record in read_all(reader, "t")[0]] == [b"%d@1" % n for n in range(10, 25)]


def test_verify_does_not_report_duplicates_late_uploads_or_expired_records(log):
    log.upload(0, 5, {0: 0}, owner_epoch=0)  # excluded, but below the log start offset
    log.upload(5, 10, OLD, owner_epoch=1)  # retried
    log.upload(8, 14, OLD, owner_epoch=1)  # uploaded again with other boundaries
    log.upload(20, 25, OLD, owner_epoch=1)  # late, but the next run has its records
    log.claim(1, 0)
    log.claim(2, 25)
    log.write_head(2, [log.upload(*span, OLD, owner_epoch=2) for span in ((5, 10), (10, 20))], log_start=5)
    assert verdicts(VerifyHarness(log.bucket)()) == [(OK, 5, 20)]
