"""Taking a retention limit back: cancelled deletes, final deletes, and expired objects that are put back."""

import asyncio
import shutil
from contextlib import closing
from dataclasses import replace
from unittest.mock import AsyncMock, patch

import pytest

from kit.fakes.clock import FakeClock
from kit.fakes.versioned_memory_store import VersionedMemoryStore
from kit.harnesses.own_tierer import KEYS, SETTINGS, TiererHarness, run_identity, run_with_tierer
from kit.harnesses.records import open_reader, read_all
from kit.harnesses.verify import VerifyHarness, topic_of, verdicts
from tierd.base.errors import DiskFull
from tierd.config.topic_settings import DAY_MS
from tierd.query.records.not_covered import NotCoveredKind, find_not_covered
from tierd.query.records.selection import Selection
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.inventory.archive_contents import ArchiveContents
from tierd.reader.verify.findings import Verdict
from tierd.remote.crc import crc32c
from tierd.remote.format.heads import HEAD, read_head
from tierd.remote.store import DeleteOutcome
from tierd.remote.stores.factory import Bucket
from tierd.tiering.erase.own_eraser import OwnEraser
from tierd.tiering.erase.plan import EraseTarget, Erasure
from tierd.tiering.startup.catalog_rebuild import rebuild_catalog


class ExpiredLog:
    """An uploaded partition, of which a limit has just expired every segment."""

    async def create(self, root, name):
        self.root, self.clock = root, FakeClock()
        self.store = VersionedMemoryStore(self.clock)
        self.bucket = Bucket(self.store, KEYS, "memory:")
        self.host = TiererHarness(root, self.store, self.clock)
        view = self.host.adopt(name)
        self.part, self.topic = view.id, topic_of(view)
        await self.host.open(run_identity(), topics=(self.topic,))
        await self.host.copy()
        self.segments = [row.remote for row in self.host.catalog.segments(self.part)]
        self.objects = {key: self.store.get_with_info(key) for key in self.host.objects()}
        self.records, self.end = self.read()[0], self.segments[-1].next_base
        await self.expire()

    async def expire(self):
        await self.limit(retention_bytes=0)
        assert (self.head.log_start, self.head.kept_from) == (self.end, None)

    async def limit(self, **limits):
        self.host.local.set(self.part, settings=replace(SETTINGS, **limits))
        await self.pass_time(0)

    async def pass_time(self, elapsed_ms=DAY_MS):
        self.clock.advance(elapsed_ms)
        tierer = self.host.tierer
        for job in (tierer.delete_expired, tierer.retention.tick, tierer.publisher.tick):
            await job()

    async def restart_without_limit(self, *, loses_state):
        view = replace(self.host.local.views[self.part], settings=SETTINGS)
        await self.host.close()
        if loses_state:
            shutil.rmtree(self.root / "state")
        self.clock.advance(2 * DAY_MS)
        self.host = TiererHarness(self.root, self.store, self.clock)
        self.host.local.views[self.part] = view
        await self.host.open(run_identity(), topics=(self.topic,), recover=loses_state)

    def put_back(self, suffix=""):
        for key, (info, raw) in self.objects.items():
            if key.endswith(suffix):
                self.store.put(key, raw, crc32c=crc32c(raw), metadata=info.metadata)

    def read(self):
        with open_reader(self.bucket, self.root, include_deleted=True) as reader:
            return read_all(reader, self.topic.topic)

    def has_unusable_objects(self):
        with open_reader(self.bucket, self.root) as reader:
            contents = ArchiveContents(reader.inventory, include_deleted=True)
            notes = find_not_covered(contents, contents.live.values(), Selection())
        return any(note.kind is NotCoveredKind.UNUSABLE_OBJECTS for note in notes)

    def records_from(self, offset):
        return [record for record in self.records if record.offset >= offset]

    @property
    def head(self):
        return read_head(self.store, KEYS, self.topic.topic, self.part.topic_id, 0).head

    def change_head(self, **fields):
        HEAD.put(self.store, KEYS.head(self.topic.topic, self.part.topic_id, 0), replace(self.head, **fields))


class LogExpiredOnFullDisk(ExpiredLog):
    """The expiry cannot be recorded until the broker has moved the log start offset, which frees space."""

    async def expire(self):
        expiries = self.host.catalog.expiries
        begin = expiries.begin

        def begin_unless_full(*arguments):
            if self.host.local.views[self.part].log_start == 0:
                raise DiskFull("no space")
            begin(*arguments)

        with patch.object(expiries, "begin", begin_unless_full):
            await super().expire()


class LogRestartedAfterFullDisk(ExpiredLog):
    """Only the catalog's disk is full. Space is freed just before the shutdown."""

    async def expire(self):
        with patch.object(self.host.catalog.expiries, "begin", side_effect=DiskFull("no space")):
            await self.limit(retention_bytes=0)
        assert self.host.local.views[self.part].log_start == self.end
        await self.restart_without_limit(loses_state=False)


class LogWithForgottenExpiry(ExpiredLog):
    """The catalog was lost before a head had the expiry, so only the local log start offset is left of it."""

    async def expire(self):
        self.host.local.set(self.part, settings=replace(SETTINGS, retention_bytes=0), log_start=self.end)
        await self.pass_time(0)


def run(root, test, name="codec-none-0", log_type=ExpiredLog):
    async def main():
        log = log_type()
        try:
            await log.create(root, name)
            await test(log)
        finally:
            await log.host.close()

    asyncio.run(main())


@pytest.mark.parametrize("loses_state", [False, True])
def test_restart_after_the_delay_cancels_the_deletes(tmp_path, loses_state):
    async def test(log):
        await log.restart_without_limit(loses_state=loses_state)
        await log.pass_time()
        await log.host.tierer.sweeper.run(dry=False)
        assert (log.head.log_start, log.head.kept_from, log.head.pending_deletes) == (log.end, 0, ())
        assert log.read() == (log.records, [])
        assert await log.host.tierer.retention.preview(DAY_MS) == ()

    run(tmp_path, test, "txn-0")


@pytest.mark.parametrize("log_type", [LogExpiredOnFullDisk, LogRestartedAfterFullDisk])
def test_limit_that_was_lowered_on_a_full_disk_can_be_taken_back(tmp_path, caplog, log_type):
    async def test(log):
        await log.limit()
        await log.pass_time()
        assert log.host.objects() == set(log.objects)
        assert log.read() == (log.records, [])

    run(tmp_path, test, log_type=log_type)
    assert "cannot record an expiry yet" in caplog.text


def test_unrecorded_move_that_the_limits_explain_can_be_taken_back(tmp_path):
    async def test(log):
        await log.limit()
        await log.pass_time()
        assert log.read() == (log.records, [])

    run(tmp_path, test, log_type=LogWithForgottenExpiry)


def test_rebuild_keeps_cancelled_deletes_and_an_unpublished_deletion(tmp_path):
    async def test(log):
        await log.limit()
        await log.host.tierer.record_deletion(log.part, 1)
        rebuild_catalog(
            log.bucket, log.clock, old=tmp_path / "state/catalog.sqlite", new=tmp_path / "new", archive_id=None
        )
        with closing(Catalog.open(tmp_path / "new")) as catalog:
            assert catalog.expiries.find_kept_from(log.part) == 1

    run(tmp_path, test)


def test_raised_size_limit_keeps_only_what_fits(tmp_path):
    async def test(log):
        active_bytes = log.host.local.views[log.part].active_bytes
        await log.limit(retention_bytes=active_bytes + log.segments[-1].size_bytes + 1)
        await log.pass_time()
        assert log.read() == (log.records_from(log.segments[-2].base), [])

    run(tmp_path, test)


def test_kept_segments_expire_again_with_a_new_delay(tmp_path):
    async def test(log):
        age_ms = log.clock.now_ms() - log.segments[0].view.age_anchor_ms
        await log.limit(retention_ms=age_ms + DAY_MS // 4)
        assert log.head.kept_from == 0
        await log.pass_time(DAY_MS // 2)
        await log.pass_time(DAY_MS - 1)
        assert (log.head.kept_from, log.host.objects()) == (None, set(log.objects))
        await log.pass_time(1)
        assert not log.host.objects()

    run(tmp_path, test)


def test_delete_records_below_the_log_start_is_final(tmp_path):
    async def test(log):
        await log.limit()
        offset = log.segments[1].base + 1
        await log.host.tierer.record_deletion(log.part, offset)
        await log.pass_time()
        assert log.segments[0].log_key not in log.host.objects()
        log.put_back()
        await log.restart_without_limit(loses_state=True)
        await log.pass_time(0)
        assert log.read() == (log.records_from(offset), [])
        assert log.has_unusable_objects()

    run(tmp_path, test)


@pytest.mark.parametrize("cause", ["moved log start", "deleted topic", "earlier release"])
def test_other_causes_are_final(tmp_path, cause):
    async def test(log):
        await log.limit()
        if cause == "moved log start":
            log.host.local.set(log.part, log_start=log.end + 1)
        elif cause == "deleted topic":
            log.host.tierer.topic_changed(replace(log.topic, deleted_ms=log.clock.now_ms()))
        else:
            log.change_head(expiry=None, kept_from=None)
            await log.restart_without_limit(loses_state=True)
        await log.pass_time(0)
        await log.pass_time()
        assert not log.host.objects()

    run(tmp_path, test)


def test_loss_of_a_kept_segment_is_reported(tmp_path):
    async def test(log):
        await log.limit()
        assert verdicts(VerifyHarness(log.bucket)()) == [(Verdict.OK, 0, log.end)]
        lost = log.segments[0]
        log.store.delete([lost.log_key, lost.indexes_key, lost.manifest_key])
        await log.restart_without_limit(loses_state=True)
        await log.pass_time()
        assert (Verdict.FAILURE, 0, lost.next_base) in verdicts(VerifyHarness(log.bucket)())
        assert [missing[:2] for missing in log.read()[1]] == [(0, lost.next_base)]

    run(tmp_path, test)


@pytest.mark.parametrize("loses_state", [False, True])
@pytest.mark.parametrize("number", [0, 1, -1])
def test_loss_of_a_kept_segment_can_be_accepted(tmp_path, number, loses_state):
    async def test(log):
        await log.limit()
        lost = log.segments[number]
        log.store.delete([lost.log_key, lost.indexes_key, lost.manifest_key])
        await log.restart_without_limit(loses_state=loses_state)
        await log.pass_time()
        gaps = log.host.tierer.gaps
        assert [(gap.start, gap.stop, gap.accepted) for gap in await gaps.list_gaps()] == [
            (lost.base, lost.next_base, False)
        ]
        await gaps.accept_topic(log.topic.topic, who="operator", why="deleted", dry=False)
        await log.pass_time()
        assert [gap.accepted for gap in await gaps.list_gaps()] == [True]
        assert Verdict.FAILURE not in [verdict for verdict, *_ in verdicts(VerifyHarness(log.bucket)())]
        assert log.read()[0] == [record for record in log.records if not lost.base <= record.offset < lost.next_base]

    run(tmp_path, test)


def test_objects_that_are_put_back_survive_the_sweep_and_are_adopted(tmp_path):
    async def test(log):
        await log.pass_time()
        await log.restart_without_limit(loses_state=False)
        log.put_back((".log", ".indexes"))
        await log.pass_time()
        await log.host.tierer.sweeper.run(dry=False)
        assert log.has_unusable_objects()
        log.put_back("manifest")
        assert (log.read(), log.has_unusable_objects()) == ((log.records, []), False)
        await log.pass_time()
        assert (log.head.kept_from, len(log.head.entries)) == (0, len(log.segments))

    run(tmp_path, test, "txn-0")


@pytest.mark.parametrize("cause", ["erased", "superseded", "other epoch"])
def test_put_back_segment_is_not_revived(tmp_path, cause):
    async def test(log):
        await log.pass_time()
        log.put_back()
        first, expiry = log.segments[0], log.head.expiry
        if cause == "erased":
            log.change_head(erased_to=first.next_base)
        elif cause == "superseded":
            log.change_head(expiry=expiry.add_superseded([first.segment_id]))
        else:
            span, *others = expiry.archived
            archived = (span._replace(stop=1, epoch=99), span._replace(start=1), *others)
            log.change_head(expiry=replace(expiry, archived=archived))
        assert log.read() == (log.records_from(first.next_base), [])
        assert log.has_unusable_objects()

    run(tmp_path, test)


def test_refused_delete_is_cancelled(tmp_path, monkeypatch):
    async def test(log):
        with monkeypatch.context() as patch:
            patch.setattr(log.store, "delete", lambda keys: [DeleteOutcome(key, "AccessDenied") for key in keys])
            await log.pass_time()
        await log.restart_without_limit(loses_state=False)
        await log.pass_time()
        assert (log.head.kept_from, log.host.objects()) == (0, set(log.objects))
        assert not log.host.tierer.context.refusals.current()

    run(tmp_path, test)


@pytest.mark.parametrize("state", ["kept", "put back", "old versions"])
def test_erasure_by_time_spares_newer_expired_segments(tmp_path, monkeypatch, state):
    # The recorded log has timestamps after the harness's time of appending.
    monkeypatch.setattr("tierd.tiering.erase.plan.latest_plausible_ms", lambda append_ms: append_ms + DAY_MS)

    async def test(log):
        if state != "kept":
            await log.pass_time()
        await log.limit()
        if state == "put back":
            log.put_back()
        tierer, topic, spared = log.host.tierer, log.topic.topic, log.segments[1]
        eraser = OwnEraser(tierer.context, tierer.publisher, tierer.scheduler, AsyncMock(), tierer.wal_eraser)
        plan = await eraser.plan(EraseTarget(topic), spared.largest_timestamp_ms, ())
        erasure = Erasure(
            topic=topic, before_ms=spared.largest_timestamp_ms, requested_ms=0, partitions=plan.partitions
        )
        await eraser.record(erasure)
        await eraser.erase(erasure, lambda _: None)
        remaining = [segment for segment in log.segments if any(log.store.list_versions(segment.log_key))]
        assert remaining == log.segments[1:]
        log.put_back()
        assert log.read() == (log.records_from(spared.base), [])

    run(tmp_path, test)


def test_head_that_is_written_just_before_a_release_is_written_again(tmp_path):
    async def work(harness):
        view = harness.adopt("codec-none-0")
        await harness.open(run_identity())
        await harness.copy()
        harness.catalog.set_log_start(view.id, view.active_base)
        await harness.tierer.publisher.flush()
        harness.catalog.release(view.id, view.active_base, harness.clock.now_ms())
        await harness.tierer.publisher.flush()
        head = read_head(harness.store, KEYS, view.name.topic, view.id.topic_id, 0).head
        assert [item.stop for item in head.pending_deletes] == [view.active_base]

    run_with_tierer(tmp_path, work)
