"""Which topic settings win if the registry and the bucket differ."""

import asyncio
from dataclasses import replace

import pytest

from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.own_tierer import TiererHarness, run_identity
from tierd.base.ids import Uuid
from tierd.reader.catalog.catalog import ARCHIVE_ID
from tierd.reader.catalog.remote_segment import TopicState
from tierd.remote.format.topic_files import read_topic
from tierd.remote.format.views import Claim, ClaimState
from tierd.tiering.fencing.claim_acquirer import ClaimAcquirer, ClaimResult
from tierd.tiering.startup.run_record import new_run, save_run

TOPIC = TopicState(topic="t", topic_id=Uuid(b"t" * 16), partitions=1, config={}, created_ms=0, adopted=False)
SHORT, LONG, COMPACT = {"retention.ms": "1000"}, {"retention.ms": "2000"}, {"cleanup.policy": "compact"}


@pytest.mark.parametrize(
    ("in_bucket", "in_registry", "catalog", "expected"),
    [
        (LONG, SHORT, "lost", LONG),
        (LONG, SHORT, "kept", LONG),
        ({}, {"retention.bytes": "1"}, "lost", {}),
        ({}, COMPACT, "lost", {}),
        (SHORT, LONG, "lost", LONG),
        (SHORT, {}, "kept", {}),
        (LONG, SHORT, "has the change", LONG),
    ],
)
def test_settings_that_keep_more_win_without_a_revision(tmp_path, in_bucket, in_registry, catalog, expected):
    async def scenario():
        clock = FakeClock()
        store, registered = MemoryStore(clock), replace(TOPIC, config=in_registry)
        first = TiererHarness(tmp_path, store, clock)
        report = await first.open(run_identity(), topics=(replace(TOPIC, config=in_bucket),))
        await first.copy()
        await first.close()
        second = TiererHarness(tmp_path, store, clock, state="new" if catalog == "lost" else "state")
        try:
            second.catalog.put(ARCHIVE_ID, str(report.archive_id))
            if catalog == "has the change":
                second.catalog.set_topic(registered)
            await second.open(run_identity(), topics=(registered,), registry_epoch=report.claim.epoch)
            await second.copy()
        finally:
            await second.close()
        return read_topic(store, first.keys, TOPIC.topic, TOPIC.topic_id).config

    assert asyncio.run(scenario()) == expected


@pytest.mark.parametrize("is_registry_newer", [False, True])
@pytest.mark.parametrize("catalog", ["lost", "kept"])
def test_higher_revision_wins_although_it_keeps_less(tmp_path, is_registry_newer, catalog):
    older = replace(TOPIC, config=LONG, revisions={"retention.ms": 1})
    newer = replace(TOPIC, config=SHORT, revisions={"retention.ms": 2})
    in_bucket, in_registry = (older, newer) if is_registry_newer else (newer, older)

    async def scenario():
        clock = FakeClock()
        store = MemoryStore(clock)
        first = TiererHarness(tmp_path, store, clock)
        report = await first.open(run_identity(), topics=(in_bucket,))
        await first.copy()
        await first.close()
        second = TiererHarness(tmp_path, store, clock, state="new" if catalog == "lost" else "state")
        try:
            second.catalog.put(ARCHIVE_ID, str(report.archive_id))
            await second.open(run_identity(), topics=(in_registry,), registry_epoch=report.claim.epoch)
            await second.copy()
        finally:
            await second.close()
        return read_topic(store, first.keys, TOPIC.topic, TOPIC.topic_id), second.local.newer

    file, reported = asyncio.run(scenario())
    assert (file.config, file.revisions) == (SHORT, newer.revisions)
    assert reported == ({} if is_registry_newer else {TOPIC.topic_id: SHORT})


@pytest.mark.parametrize("restarted", ["daemon", "tierer"])
@pytest.mark.parametrize("changed", [None, {"retention.ms": "1500"}])
def test_longer_retention_also_wins_after_a_start_without_the_bucket(tmp_path, monkeypatch, restarted, changed):
    """A client's change in the meantime is later than both, so it applies."""

    async def stay_pending(acquirer):
        run = new_run(acquirer._reconciler.catalog, acquirer._request, (), reserves_fence=True)
        save_run(acquirer._reconciler.catalog, run)
        return ClaimResult(Claim(state=ClaimState.PENDING, epoch=run.epoch), run, None)

    async def scenario():
        clock, identity = FakeClock(), run_identity()
        store, registered = MemoryStore(clock), replace(TOPIC, config=SHORT)
        first = TiererHarness(tmp_path, store, clock)
        report = await first.open(run_identity(), topics=(replace(TOPIC, config=LONG),))
        await first.copy()
        await first.close()
        second, epoch = TiererHarness(tmp_path, store, clock), report.claim.epoch
        with monkeypatch.context() as patch:
            patch.setattr(ClaimAcquirer, "acquire", stay_pending)
            pending = (await second.open(identity, topics=(registered,), registry_epoch=epoch)).claim
        if changed is not None:
            second.catalog.set_topic(registered := replace(TOPIC, config=changed, revisions={"retention.ms": 1}))
        await second.close()
        third = TiererHarness(tmp_path, store, clock)
        try:
            if restarted == "daemon":
                await third.open(run_identity(), topics=(registered,), registry_epoch=pending.epoch)
            else:
                await third.open(identity, topics=(registered,), registry_epoch=epoch, claimed=pending)
            await third.copy()
        finally:
            await third.close()
        return read_topic(store, first.keys, TOPIC.topic, TOPIC.topic_id).config

    assert asyncio.run(scenario()) == (changed or LONG)


@pytest.mark.parametrize("catalog", ["lost", "kept"])
@pytest.mark.parametrize("from_kafka", [False, True])
@pytest.mark.parametrize("set_since", [{}, LONG])
def test_topic_that_the_backup_lacks_keeps_its_topic_file(tmp_path, catalog, from_kafka, set_since):
    """Settings that a client has set since the adoption are added. A topic from Kafka stays adopted."""
    created = replace(TOPIC, config=COMPACT | SHORT, partitions=3, adopted=from_kafka)
    found = replace(TOPIC, config=set_since, created_ms=5, adopted=True)

    async def scenario():
        clock = FakeClock()
        store = MemoryStore(clock)
        first = TiererHarness(tmp_path, store, clock)
        report = await first.open(run_identity(), topics=(created,))
        await first.copy()
        await first.close()
        second = TiererHarness(tmp_path, store, clock, state="new" if catalog == "lost" else "state")
        try:
            second.catalog.put(ARCHIVE_ID, str(report.archive_id))
            await second.open(run_identity(), topics=(found,), registry_epoch=report.claim.epoch)
            await second.copy()
        finally:
            await second.close()
        return read_topic(store, first.keys, TOPIC.topic, TOPIC.topic_id), second.local.newer[TOPIC.topic_id]

    file, reported = asyncio.run(scenario())
    assert file.config == reported == created.config | set_since
    assert (file.adopted, file.created_ms, file.partitions) == (from_kafka, 0, 3)
