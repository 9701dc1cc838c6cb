"""Merging and compaction in the bucket, as a reader that knows only the bucket sees them."""

import asyncio
import json
import sqlite3
from contextlib import closing, suppress
from dataclasses import replace
from random import Random

import pytest

from kit.fakes.memory_store import MemoryStore
from kit.harnesses.own_tierer import REMOTE
from kit.harnesses.rewriting import COMPACTED, PLAIN, run_with_log, to_state
from tierd.base.errors import RemoteUnavailable, TierdError
from tierd.config.topic_settings import DAY_MS, HOUR_MS
from tierd.reader.catalog.catalog import Catalog
from tierd.remote.crc import crc32c
from tierd.storage.compaction import offset_map
from tierd.storage.compaction.archive_cleaner import RewriteMismatch
from tierd.tiering.rewrite.plan import Obstacle
from tierd.tiering.startup.catalog_rebuild import rebuild_catalog


class InterceptedStore(MemoryStore):
    """Calls `before_put` with each key, and gives the objects in `properties` those fields."""

    def __init__(self, clock):
        super().__init__(clock)
        self.before_put = lambda key: None
        self.properties = {}

    def put(self, key, data, **how):
        self.before_put(key)
        return super().put(key, data, **how)

    def head(self, key):
        return replace(super().head(key), **self.properties.get(key, {}))


async def write_updates(log, rounds=4):
    for number in range(rounds):
        log.put((b"a", b"%d" % number), (b"b", b"%d" % number))
        log.roll()
    await log.upload(evict=True)


def count_logs(log):
    return sum(key.endswith(".log") for key in log.harness.objects())


@pytest.mark.parametrize("seed", range(12))
def test_compaction_keeps_the_state_and_finally_only_the_live_records(tmp_path, seed):
    random = Random(seed)

    async def scenario(log):
        if seed % 3 == 0:  # the offset map fills
            options = log.tierer.context.options
            small = options.cleaner.model_copy(update={"memory_bytes": 5 * offset_map.ENTRY_BYTES})
            log.tierer.context.options = replace(options, cleaner=small)
        for _ in range(4):
            log.write_randomly(random, 25)
            await log.upload(evict=True)
            await log.compact()
            found = log.read_committed()
            assert set(found) <= set(log.committed)
            assert to_state(found) == to_state(log.committed)
            assert len({key for *_, key, _ in found}) == len(found)
            await log.pass_time(random.choice([0, HOUR_MS, 2 * DAY_MS]))
        for _ in range(2):
            await log.pass_time(2 * DAY_MS)
            await log.compact()
        await log.pass_time(2 * DAY_MS)
        assert {key: value for *_, key, value in log.read_committed()} == to_state(log.committed)
        assert count_logs(log) == len(log.list_segments()) == 1

    run_with_log(
        tmp_path, COMPACTED, scenario, remote=REMOTE.model_copy(update={"compression": ["none", "zstd"][seed % 2]})
    )


def test_compaction_starts_by_itself_once_half_of_the_archive_is_dirty(tmp_path):
    async def scenario(log):
        log.put(*((b"%d" % number, b"value") for number in range(100)))
        await write_updates(log)
        await log.pass_time(0)
        assert len(log.read_committed()) == 108  # a recovery may not reach these records yet
        await log.pass_time(60_000)
        assert len(log.read_committed()) == 102
        await write_updates(log)
        await log.pass_time(60_000)
        assert len(log.read_committed()) == 110
        await write_updates(log, 20)
        await log.pass_time(60_000)
        assert len(log.read_committed()) == 102

    run_with_log(tmp_path, COMPACTED, scenario)


@pytest.mark.parametrize(("scratch_bytes", "downloads"), [(2**20, 1), (100, 2)])
def test_dirty_segment_is_downloaded_once_if_the_scratch_space_holds_it(
    tmp_path, monkeypatch, scratch_bytes, downloads
):
    async def scenario(log):
        await write_updates(log)
        keys, requests = [segment.log_key for segment in log.list_segments()], []
        log.store.before = lambda *request: requests.append(request)
        await log.compact()
        assert [requests.count(("get", key)) for key in keys] == [downloads] * len(keys)
        assert log.read_committed() == log.committed[-2:]

    monkeypatch.setattr("tierd.tiering.rewrite.replacement._SCRATCH_BYTES", scratch_bytes)
    run_with_log(tmp_path, COMPACTED, scenario)


def test_record_whose_marker_is_not_archived_supersedes_nothing(tmp_path):
    async def scenario(log):
        log.put((b"a", b"committed"))
        log.roll()
        log.put((b"a", b"aborted"), producer_id=1)
        log.roll()
        log.end(1, commit=False)
        log._send_view()
        await log.harness.copy()
        await log.compact()
        await log.upload()
        assert [row[3] for row in log.read_committed()] == [b"committed"]

    run_with_log(tmp_path, COMPACTED, scenario)


@pytest.mark.parametrize("place", ["local", "locked"])
def test_tombstone_stays_while_an_older_value_does(tmp_path, place):
    async def scenario(log):
        log.put((b"a", b"old"))
        log.roll()
        log.put((b"a", None), (b"b", b"1"))
        await log.upload(evict=place != "local")
        if place == "locked":
            log.store.properties[log.list_segments()[0].log_key] = {"has_legal_hold": True}
        for _ in range(3):
            result = await log.compact()
            await log.pass_time(2 * DAY_MS)
        assert (b"a", None) in [row[2:] for row in log.read_committed()]
        assert [item.obstacle for item in result.skipped] == [Obstacle.LOCKED] * (place == "locked")

        log.store.properties.clear()
        await log.upload(evict=True)
        await log.compact()
        assert [row[2:] for row in log.read_committed()] == [(b"a", None), (b"b", b"1")]
        await log.pass_time(2 * DAY_MS)
        await log.compact()
        assert [row[2:] for row in log.read_committed()] == [(b"b", b"1")]

    run_with_log(tmp_path, COMPACTED, scenario, store=InterceptedStore)


def test_upload_of_an_earlier_release_is_compacted_only_on_request(tmp_path):
    async def scenario(log):
        await write_updates(log)
        await log.harness.close()
        with closing(sqlite3.connect(tmp_path / "state" / "catalog.sqlite")) as db:
            db.executescript("ALTER TABLE partitions DROP COLUMN rewrites; PRAGMA user_version = 4;")
        await log.start(is_clean=True)
        await write_updates(log)
        await log.compact()
        assert log.read_committed() == log.committed[:8] + log.committed[-2:]
        await log.compact(includes_earlier=True)
        assert log.read_committed() == log.committed[-2:]

    run_with_log(tmp_path, COMPACTED, scenario)


@pytest.mark.parametrize("age_days", [5, pytest.param(365, marks=[pytest.mark.full, pytest.mark.timeout(900)])])
def test_quiet_partition_gets_one_segment_a_day(tmp_path, age_days):
    async def scenario(log):
        for _ in range(age_days * 8):
            log.put((None, b"value"))
            await log.upload()
            await log.pass_time(3 * HOUR_MS)
        for _ in range(2):
            await log.pass_time(DAY_MS + HOUR_MS)
        days = {timestamp_ms // DAY_MS for _, timestamp_ms, _, _ in log.committed}
        assert len(log.list_segments()) == len(days)
        assert log.read_committed() == log.committed
        await log.pass_time(DAY_MS)
        assert count_logs(log) == len(days)

    run_with_log(tmp_path, PLAIN, scenario)


def test_merge_delays_no_expiry_by_over_a_tenth_of_the_retention(tmp_path):
    async def scenario(log):
        for _ in range(24):
            log.put((None, b"value"))
            log.roll()
            log.clock.advance(HOUR_MS)
        await log.upload()
        await log.compact()
        segments = log.list_segments()
        assert len(segments) < 8
        assert all(item.largest_timestamp_ms - item.smallest_timestamp_ms <= 0.3 * DAY_MS for item in segments)

    run_with_log(tmp_path, replace(PLAIN, retention_ms=3 * DAY_MS), scenario)


@pytest.mark.parametrize("properties", [{"storage_class": "GLACIER_IR"}, {"locked_until_ms": 2**42}])
def test_cold_or_locked_segment_is_left_alone(tmp_path, properties):
    async def scenario(log):
        await write_updates(log, 5)
        middle = log.list_segments()[2]
        log.store.properties[middle.log_key] = properties
        result = await log.compact()
        assert [(item.start, item.stop) for item in result.skipped] == [(middle.base, middle.next_base)]
        assert [item.segment_id == middle.segment_id for item in log.list_segments()] == [False, True, False]

    run_with_log(tmp_path, PLAIN, scenario, store=InterceptedStore)


@pytest.mark.parametrize("next_state", ["state", "other host"])
@pytest.mark.parametrize("writes", range(6))
def test_interruption_after_any_write_leaves_the_old_run_or_the_new(tmp_path, writes, next_state):
    async def scenario(log):
        await write_updates(log)
        allowed = iter(range(writes))

        def fail_later(key):
            if next(allowed, None) is None:
                raise RemoteUnavailable("the host is gone")

        log.store.before_put = fail_later
        with suppress(TierdError):
            await log.compact()
        await log.harness.close()
        log.store.before_put = lambda key: None
        assert log.read_committed() in (log.committed, log.committed[-2:])
        await log.start(next_state, recover=next_state != "state")
        await log.pass_time(2 * DAY_MS)
        await log.compact()
        await log.pass_time(2 * DAY_MS)
        assert log.read_committed() == log.committed[-2:]

    run_with_log(tmp_path, COMPACTED, scenario, store=InterceptedStore)


@pytest.mark.parametrize("deleted", range(5))
def test_replacement_survives_a_lost_head(tmp_path, deleted):
    async def scenario(log):
        await write_updates(log)
        old = log.list_segments()
        assert json.loads(log.store.get(log.head_key))["version"] == 1
        await log.compact()
        assert json.loads(log.store.get(log.head_key))["version"] == 2
        log.store.delete([log.head_key, *(item.manifest_key for item in old[:deleted])])
        assert log.read_committed() == log.committed[-2:]

    run_with_log(tmp_path, COMPACTED, scenario)


@pytest.mark.parametrize("settings", [PLAIN, COMPACTED], ids=["merged", "compacted"])
@pytest.mark.parametrize("copy", ["replaced segments", "local log"])
def test_lost_replacement_is_repaired(tmp_path, settings, copy):
    async def scenario(log):
        log.write_randomly(Random(1), 30)
        await log.upload(evict=copy != "local log")
        await log.compact()
        expected = log.read_committed()
        if copy == "local log":
            await log.pass_time(2 * DAY_MS)
        (lost,) = log.list_segments()
        log.store.delete([lost.log_key])
        if copy == "local log":
            log.tierer.recheck_object(log.part, lost.log_key)
        else:  # the deleter notices the loss, and keeps the old segments
            log.clock.advance(2 * DAY_MS)
            await log.tierer.delete_expired()
        await log.harness.local.until(lambda: not log.tierer.context.catalog.find_committed({lost.segment_id}))
        await log.harness.copy()
        assert log.read_committed() == log.committed
        await log.compact()
        assert log.read_committed() == expected

    run_with_log(tmp_path, settings, scenario)


def test_exclusive_session_waits_for_shared_ones_and_precedes_later_ones(tmp_path):
    async def scenario(log):
        events, release = [], asyncio.Event()

        async def enter(name, *, is_shared):
            async with log.tierer.rewriter.replacer.session(is_shared=is_shared):
                events.append(f"+{name}")
                await release.wait()
                await asyncio.sleep(0)
                events.append(f"-{name}")

        tasks = [asyncio.ensure_future(enter(name, is_shared=name != "x")) for name in "abxc"]
        await asyncio.sleep(0)
        release.set()
        await asyncio.gather(*tasks)
        assert events == ["+a", "+b", "-a", "-b", "+x", "-x", "+c", "-c"]

    run_with_log(tmp_path, PLAIN, scenario)


def test_reset_of_a_local_log_quarantines_no_superseded_record(tmp_path):
    async def scenario(log):
        for value in (b"1", b"2"):
            log.put((b"a", value))
            await log.upload()
        await log.compact()
        compared = await log.tierer.compare_segments(log.harness.local.views[log.part])
        assert [segment.lacking_bytes for segment in compared] == [None] * 3

    run_with_log(tmp_path, COMPACTED, scenario)


def test_rebuild_before_the_head_is_written_keeps_the_old_run(tmp_path):
    async def scenario(log):
        await write_updates(log)
        old = log.list_segments()

        def refuse_last_head(key):
            if key == log.head_key and any("AAAgen" in name for name in log.harness.objects()):
                raise RemoteUnavailable("the host is gone")

        log.store.before_put = refuse_last_head
        with pytest.raises(RemoteUnavailable):
            await log.compact()
        await log.harness.close()
        rebuilt = tmp_path / "rebuilt.sqlite"
        rebuild_catalog(log.bucket, log.clock, old=tmp_path / "state" / "catalog.sqlite", new=rebuilt, archive_id=None)
        with closing(Catalog.open(rebuilt)) as catalog:
            assert catalog.ids_in(log.part, 0, 8) == {segment.segment_id for segment in old}

    run_with_log(tmp_path, PLAIN, scenario, store=InterceptedStore)


def test_failed_repair_keeps_the_replaced_segments(tmp_path):
    async def scenario(log):
        await write_updates(log)
        damaged, *others = log.list_segments()
        await log.compact()
        log.store.delete([log.list_segments()[0].log_key, damaged.log_key])
        await log.pass_time(2 * DAY_MS)
        await log.pass_time(2 * DAY_MS)
        assert {segment.log_key for segment in others} <= log.harness.objects()

    run_with_log(tmp_path, PLAIN, scenario)


def test_segment_that_reads_back_differently_replaces_nothing(tmp_path):
    async def scenario(log):
        await write_updates(log)
        old, get = log.list_segments(), log.store.get

        def damage_log(key, *span, **how):
            if key.endswith(".indexes") and "AAAgen" in key:
                raw = bytes(len(get(log_key := key.replace(".indexes", ".log"))))
                log.store.put(log_key, raw, crc32c=crc32c(raw))
            return get(key, *span, **how)

        log.store.get = damage_log
        with pytest.raises(RewriteMismatch):
            await log.compact()
        await log.pass_time(2 * DAY_MS)
        assert log.list_segments() == old

    run_with_log(tmp_path, replace(PLAIN, retention_ms=None), scenario)


def test_cleaner_that_drops_a_live_record_replaces_nothing(tmp_path, monkeypatch):
    monkeypatch.setattr(offset_map.OffsetMap, "latest_within", lambda *_: [0])

    async def scenario(log):
        await write_updates(log)
        with pytest.raises(RewriteMismatch):
            await log.compact()
        assert log.read_committed() == log.committed

    run_with_log(tmp_path, COMPACTED, scenario)
