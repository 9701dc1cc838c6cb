"""A lost start of a partition is a gap, unless Kafka had deleted it before the topic was to be archived."""

import asyncio
from dataclasses import replace

import pytest

from kit.builders.kafka_replica import KafkaReplica
from kit.harnesses.truncation import read_topics, values
from kit.harnesses.watch_findings import expire, lead, list_gaps, list_unverified, settle, write
from kit.harnesses.watch_tierer import KEYS
from kit.harnesses.watched_replica import WatchedReplica, create_fleet, with_watched_replica
from tierd.base.ids import TopicPartition
from tierd.remote.format.heads import update_head
from tierd.remote.format.topic_files import update_watch_scope

SECOND = TopicPartition("orders", 1)
LATE = TopicPartition("late", 0)


def create(watched, name):
    meta = (watched.root / "data/meta.properties").read_text()
    replica = KafkaReplica(watched.root / "data", watched.clock, name)
    (watched.root / "data/meta.properties").write_text(meta)
    lead(watched, replica)
    return replica


def lose_start(watched, replica):
    """Leave offsets 4 and 5."""
    write(replica, 4, 2)
    expire(replica, 4)
    lead(watched, replica)


def mark_as_imported(watched):
    where = {"topic": "orders", "topic_id": watched.part.topic_id, "partition": 0}
    update_head(watched.store, KEYS, lambda head: replace(head, node=None, begun_at=None, lineage=()), **where)


async def report(*nodes):
    await settle(*nodes)
    return list_gaps(nodes[0]), list_unverified(nodes[0])


@pytest.mark.parametrize(("name", "is_seen"), [(SECOND, True), (SECOND, False), (LATE, False)])
@with_watched_replica()
async def test_start_that_expires_while_the_node_is_stopped_is_a_gap(watched, name, is_seen):
    replica = create(watched, name) if is_seen else None
    await watched.cycle()
    await watched.stop()
    lose_start(watched, replica or create(watched, name))
    await watched.start()
    assert await report(watched) == ([(name.topic, name.partition, 0, 4)], [])


def test_only_the_partitions_that_were_trimmed_when_archiving_began_have_no_gap(tmp_path):
    async def run():
        watched = WatchedReplica(tmp_path)
        lose_start(watched, watched.replica)
        empty = create(watched, SECOND)
        await watched.start()
        await watched.stop()
        lose_start(watched, empty)
        await watched.start()
        found = await report(watched)
        await watched.stop()
        return found

    assert asyncio.run(run()) == ([("orders", 1, 0, 4)], [])


@pytest.mark.parametrize("is_older", [True, False])
def test_node_that_joins_later_knows_which_topics_are_older_than_the_archive(tmp_path, is_older):
    async def run():
        first, second = create_fleet(tmp_path, 2)
        if is_older:
            lose_start(second, create(second, LATE))
        await first.start()
        if not is_older:
            lose_start(second, create(second, LATE))
        await second.start()
        found = await report(first, second)
        for node in (first, second):
            await node.stop()
        return found

    assert asyncio.run(run()) == ([] if is_older else [("late", 0, 0, 4)], [])


@pytest.mark.parametrize("cause", ["pattern", "pattern, never seen", "untiered"])
@with_watched_replica()
async def test_topic_that_is_included_later_has_no_gap(watched, cause):
    if cause == "untiered":
        watched.defaults["remote.storage.enable"] = "false"
    else:
        watched.options["exclude"] = ("late",)
    await watched.restart()
    replica = create(watched, LATE)
    if cause != "pattern, never seen":
        await watched.cycle()
    await watched.stop()
    lose_start(watched, replica)
    watched.options.clear()
    watched.defaults.pop("remote.storage.enable", None)
    await watched.start()
    assert await report(watched) == ([], [])
    assert sorted(head.spans for head in watched.harness.inventory.heads.values()) == [(), ((4, 6),)]


@with_watched_replica()
async def test_start_is_unverified_in_an_archive_without_a_scope(watched):
    await watched.tierer.reporter.write()
    await watched.stop()
    watched.store.delete([KEYS.watch_scope])
    lose_start(watched, create(watched, SECOND))
    await watched.start()
    assert await report(watched) == ([], [("orders", 1, 0, 4, "unknown start")])
    await watched.stop()
    lose_start(watched, create(watched, LATE))
    await watched.start()
    assert (await report(watched))[0] == [("late", 0, 0, 4)]


@with_watched_replica()
async def test_lost_start_of_a_partition_without_a_leader_is_a_gap(watched):
    await watched.stop()
    lose_start(watched, replica := create(watched, LATE))
    harness = watched.create_harness()
    await harness.pin()
    await harness.close()
    replica.delete()
    del watched.cluster.leaders[LATE]
    await watched.start()
    assert (await report(watched))[0] == [("late", 0, 0, 4)]


@pytest.mark.parametrize("is_imported", [False, True])
def test_takeover_publishes_a_gap_before_the_archive_at_once(tmp_path, is_imported):
    """A recovery point would otherwise cover offsets of which readers know nothing."""

    async def run():
        watched = WatchedReplica(tmp_path)
        lose_start(watched, watched.replica)
        await watched.start()
        await watched.stop()
        if is_imported:
            mark_as_imported(watched)
        watched.cluster.settings["is_tiered"] = True
        lead(watched, log_start=1)
        watched.harness = harness = watched.create_harness()
        await harness.tierer.join_archive()
        await asyncio.to_thread(harness.inventory.scan)
        await harness.tierer.pipeline.run_once()
        assert list_gaps(watched) == [("orders", 0, 1, 4)]
        await watched.stop()

    asyncio.run(run())


def test_leader_uploads_the_records_that_an_imported_replica_lacked(tmp_path):
    async def run():
        imported, leader = create_fleet(tmp_path, 2)
        lose_start(imported, imported.replica)
        await imported.start()
        await imported.stop()
        mark_as_imported(imported)
        write(leader.replica, 4, 2)
        leader.replica.elect()
        lead(leader)
        await leader.start()
        assert await report(leader) == ([], [])
        assert read_topics(leader) == (values(0, 6), [])
        await leader.stop()

    asyncio.run(run())


@pytest.mark.slow
@pytest.mark.parametrize("is_archived", [False, True], ids=["first start", "archive that skipped them"])
def test_offsets_in_kafkas_own_tier_are_a_gap_with_a_remedy(tmp_path, is_archived):
    async def run():
        watched = WatchedReplica(tmp_path)
        lose_start(watched, watched.replica)
        if is_archived:
            await watched.start()
            await watched.stop()
        watched.cluster.settings["is_tiered"] = True
        lead(watched, log_start=1)
        await watched.start()
        assert await report(watched) == ([("orders", 0, 1, 4)], [])
        await watched.restart()
        (failure,) = (await watched.copy(roll=True)).failures
        assert (failure.offsets, "--mode mirror" in failure.error) == ((1, 4), True)
        lead(watched, log_start=3)
        await watched.cycle()
        assert [failure.offsets for failure in watched.tierer.context.failures.current()] == [(3, 4)]
        await watched.tierer.gaps.accept("orders", 0, None, None, who="ada", why="mirrored", dry=False)
        await watched.cycle()
        assert watched.failures == []
        await watched.stop()

    asyncio.run(run())


@with_watched_replica()
async def test_compacted_topic_that_an_earlier_release_left_out_is_archived_without_a_gap(watched):
    def leave_out_compacted(scope):
        return replace(scope, nodes=tuple(replace(node, compacted=False) for node in scope.nodes))

    await watched.cycle()
    await watched.stop()
    update_watch_scope(watched.store, KEYS, leave_out_compacted)
    watched.cluster.settings["compacted"] = True
    lose_start(watched, create(watched, LATE))
    await watched.start()
    assert await report(watched) == ([], [])
    assert sorted(head.spans for head in watched.harness.inventory.heads.values()) == [(), ((4, 6),)]
