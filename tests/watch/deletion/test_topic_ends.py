"""The last records of a deleted topic are archived, a gap, or an unverified range."""

import asyncio
import threading
import time
from dataclasses import replace
from unittest.mock import patch

import pytest

from kit.builders.kafka_log_dirs import write_partition
from kit.builders.kafka_replica import KafkaReplica
from kit.harnesses.truncation import archive, list_open_notices, restart_with_empty_log
from kit.harnesses.watch_findings import expire, lead, list_gaps, list_unverified, settle, write
from kit.harnesses.watch_tierer import KEYS
from kit.harnesses.watched_replica import WatchedReplica, create_fleet, with_watched_replica
from tierd.base.errors import RemoteUnavailable, UsageError
from tierd.base.ids import TopicPartition, Uuid
from tierd.reader.inventory.recovery_time import find_recorded_end_ms
from tierd.remote.format.failures import Failure, Operation
from tierd.remote.format.heads import update_head
from tierd.remote.format.kafka_snapshots import KafkaTopicSettings
from tierd.watch.cluster.cluster_client import TopicLookup
from tierd.watch.commands.copy_command import vouch_for_pins
from tierd.watch.deletion.topic_ends import TopicEnds
from tierd.watch.model.replicas import Placement
from tierd.watch.repair.gap_filler import GapFiller


async def confirm_in_sync(watched):
    await watched.tierer.pipeline.topic_ends.removed.in_sync.run_once()


async def report(*nodes):
    await settle(*nodes)
    return list_gaps(nodes[0]), list_unverified(nodes[0])


async def add_empty_partition(watched):
    replica = KafkaReplica(watched.root / "data", watched.clock, TopicPartition("orders", 1))
    lead(watched, replica)
    await settle(watched)
    return replica


@pytest.mark.parametrize("state", ["running", "bucket down"])
@with_watched_replica()
async def test_deleting_an_archived_topic_reports_nothing(watched, state):
    await archive(watched, 2)
    empty = await add_empty_partition(watched)
    await confirm_in_sync(watched)
    watched.delete_topic()
    empty.rename_for_deletion()
    await watched.harness.pin()
    if state == "running":
        await settle(watched)
    await watched.stop()
    watched.replica.delete()
    empty.delete()
    await watched.start()
    assert await report(watched) == ([], [])


@with_watched_replica()
async def test_restart_keeps_an_end_that_was_seen_during_a_bucket_outage(watched):
    await archive(watched, 2)
    await confirm_in_sync(watched)
    watched.delete_topic()
    await watched.harness.pin()
    await watched.restart()  # the files are still there, but prove nothing to a new run
    assert await report(watched) == ([], [])


@with_watched_replica()
async def test_unknown_end_begins_after_the_pinned_records(watched):
    await archive(watched, 2)
    write(watched.replica, 3)
    watched.report_ends()
    for _ in range(2):
        await watched.harness.pin()
    await watched.stop()
    watched.delete_topic()
    watched.replica.delete()
    watched.harness = harness = watched.create_harness()
    await harness.tierer.join_archive()
    await asyncio.to_thread(harness.inventory.scan)
    for _ in range(3):
        watched.clock.advance(1000)
        await harness.pin()
        await harness.tierer.pipeline.topic_ends.run_once()
    await watched.restart()
    assert await report(watched) == ([], [("orders", 0, 5, None, "unknown end")])


@pytest.mark.parametrize("has_files", [False, True])
@with_watched_replica()
async def test_end_of_a_topic_that_is_deleted_while_the_node_is_stopped_is_unknown(watched, has_files):
    """Files prove nothing: the broker may have been down too, while another one led the partition."""
    await archive(watched, 2)
    empty = await add_empty_partition(watched)
    await watched.stop()
    watched.delete_topic()
    if has_files:
        empty.rename_for_deletion()
    else:
        watched.replica.delete()
        empty.delete()
    await watched.start()
    assert await report(watched) == ([], [("orders", 0, 2, None, "unknown end"), ("orders", 1, 0, None, "unknown end")])


@pytest.mark.parametrize("case", ["missed", "just deleted", "older than the archive", "compacted", "archived"])
@with_watched_replica()
async def test_deleted_topic_that_only_the_settings_snapshot_shows_has_an_unknown_end(watched, case):
    """Its replicas were on brokers whose tierd was stopped."""
    await archive(watched, 2)
    deleted_ms = 1 if case == "older than the archive" else watched.clock.now_ms()
    topic = KafkaTopicSettings(
        topic="orders" if case == "archived" else "missed",
        topic_id=watched.part.topic_id if case == "archived" else Uuid(b"\7" * 16),
        partitions=2,
        replication_factor=1,
        overrides={"cleanup.policy": "compact" if case == "compacted" else "delete"},
        deleted_ms=deleted_ms,
    )
    await watched.cycle(0 if case == "just deleted" else 600_000)
    await watched.tierer.kafka_metadata._cluster.topics_archived([topic])
    expected = [("missed", number, 0, None, "unknown end") for number in range(2) if case in ("missed", "compacted")]
    assert await report(watched) == ([], expected)


@pytest.mark.slow
@pytest.mark.parametrize("is_leader", [False, True])
@pytest.mark.parametrize("peer", ["agrees", "agreed long ago", "disagrees", "has another leader", "is unreachable"])
@with_watched_replica()
async def test_end_is_known_only_if_another_broker_has_just_listed_the_replica_as_leader(watched, peer, is_leader):
    other = watched.node + 1
    await archive(watched, 2)
    watched.cluster.leaders[watched.replica.name] = watched.node if is_leader else other
    await watched.harness.pin()
    await confirm_in_sync(watched)
    if peer == "agreed long ago":
        watched.clock.advance(60_000)
    elif peer != "agrees":
        in_sync = frozenset({other} if peer == "disagrees" else {other, watched.node})
        view = None if peer == "is unreachable" else {"orders": {0: Placement(other, in_sync)}}
        watched.cluster.fetch_peer_placements = lambda *_: view
        await confirm_in_sync(watched)
    watched.delete_topic()
    await watched.harness.pin()
    is_known = is_leader and peer == "agrees"
    assert await report(watched) == ([], [] if is_known else [("orders", 0, 2, None, "unknown end")])


@with_watched_replica()
async def test_records_of_an_unseen_leader_epoch_leave_the_end_unknown(watched):
    await archive(watched, 2)
    await confirm_in_sync(watched)
    watched.replica.elect()
    watched.replica.append(1)
    watched.delete_topic()
    await watched.harness.pin()
    gaps, unverified = await report(watched)
    assert (gaps, min(unverified)) == ([], ("orders", 0, 2, None, "unknown end"))


@pytest.mark.parametrize("is_leader_first", [False, True])
def test_leader_proves_the_end_before_or_after_a_follower_records_it(tmp_path, is_leader_first):
    async def run():
        nodes = create_fleet(tmp_path, 2)
        for node in nodes:
            write(node.replica, 2)
            lead(nodes[0])
            await node.start()
            await confirm_in_sync(node)
        for node in nodes if is_leader_first else reversed(nodes):
            node.delete_topic()
            await node.harness.pin()
            await node.tierer.pipeline.topic_ends.run_once()
        found = await report(*nodes)
        for node in nodes:
            await node.stop()
        return found

    assert asyncio.run(run()) == ([], [])


@with_watched_replica()
async def test_topic_that_was_deleted_under_an_earlier_release_is_not_reported(watched):
    await archive(watched, 2)
    await watched.stop()
    watched.delete_topic()
    watched.replica.delete()
    watched.store.delete([KEYS.watch_scope])
    watched.clock.advance(60_000)
    await watched.start()
    assert await report(watched) == ([], [])


@with_watched_replica()
async def test_end_of_an_imported_topic_that_is_deleted_before_a_takeover_is_unknown(watched):
    await archive(watched, 2)
    await watched.stop()
    where = {"topic": "orders", "topic_id": watched.part.topic_id, "partition": 0}
    update_head(watched.store, KEYS, lambda head: replace(head, node=None, updated_ms=0), **where)
    watched.delete_topic()
    watched.replica.delete()
    await watched.start()
    assert await report(watched) == ([], [("orders", 0, 2, None, "unknown end")])


@with_watched_replica()
async def test_displaced_topic_does_not_count_as_deleted(watched):
    await archive(watched, 2)
    await restart_with_empty_log(watched)
    assert await report(watched) == ([], [])
    assert len(list_open_notices(watched)) == 1


@with_watched_replica(max_age_ms=-1)
async def test_last_records_that_no_node_uploads_are_a_gap(watched):
    watched.options["pin_by_links"] = False
    await watched.restart()
    await archive(watched, 2)
    await confirm_in_sync(watched)
    watched.replica.append(3)
    await watched.commit()
    watched.delete_topic()
    await watched.harness.pin()
    await watched.stop()
    watched.replica.delete()
    await watched.start()
    assert await report(watched) == ([("orders", 0, 2, 5)], [])
    head = watched.harness.inventory.heads[watched.part]
    assert find_recorded_end_ms(None, [head]) < head.updated_ms  # the gap was written later


async def delete_topic_with_unconfirmed_records(watched):
    await archive(watched, 2)
    await confirm_in_sync(watched)
    watched.replica.append(3)
    watched.delete_topic()
    await watched.harness.pin()
    watched.replica.delete()


@pytest.mark.parametrize("is_by_links", [True, False], ids=["links", "descriptors"])
@with_watched_replica(max_age_ms=-1)
async def test_last_leader_uploads_the_unconfirmed_records_at_once(watched, is_by_links):
    watched.options["pin_by_links"] = is_by_links
    await watched.restart()
    await delete_topic_with_unconfirmed_records(watched)
    assert watched.failures == []
    await watched.cycle()
    assert (watched.segments[-1].next_base, watched.failures) == (5, [])
    assert await report(watched) == ([], [("orders", 0, 2, None, "unknown end")])


@with_watched_replica(max_age_ms=-1)
async def test_unconfirmed_records_wait_for_their_unverified_range(watched):
    def fail_notices(operation, key):
        if operation == "put" and "/notices/" in key:
            raise RemoteUnavailable("the request has failed")

    await delete_topic_with_unconfirmed_records(watched)
    watched.store.before = fail_notices
    pipeline = watched.tierer.pipeline
    await pipeline.run_once()
    await pipeline.topic_ends.run_once()
    await asyncio.to_thread(watched.harness.inventory.scan, incremental=True)
    with pytest.raises(RemoteUnavailable):
        await pipeline.gap_filler.fill_now()
    assert sum(info.key.endswith(".log") for info in watched.store.list("")) == 1


async def strand_records_of_hidden_topic(watched):
    """The cluster does not say whether the topic exists, so only an operator can have its last records uploaded."""
    await archive(watched, 2)
    watched.replica.append(3)
    watched.cluster.look_up_topics = lambda names: TopicLookup("", {}, dict.fromkeys(names, "denied"))
    watched.delete_topic()
    await watched.cycle()


@with_watched_replica(max_age_ms=-1)
async def test_printed_command_uploads_the_pins_that_stay_stranded(watched):
    await strand_records_of_hidden_topic(watched)
    assert watched.failures == []
    await settle(watched)
    (failure,) = watched.failures
    assert "`tierd gaps vouch orders`" in failure
    (row,) = await vouch_for_pins(watched.tierer.pipeline, "orders", is_dry_run=True)
    assert (row.start, row.stop, watched.failures) == (2, 5, [failure])
    await vouch_for_pins(watched.tierer.pipeline, "orders", is_dry_run=False)
    assert (watched.segments[-1].next_base, watched.failures) == (5, [])
    with pytest.raises(UsageError, match="no stranded pins of topic 'orders'"):
        await vouch_for_pins(watched.tierer.pipeline, "orders", is_dry_run=False)


@with_watched_replica(max_age_ms=-1)
async def test_copy_reports_stranded_pins_without_a_grace_period(watched):
    await strand_records_of_hidden_topic(watched)
    assert await copy(watched) == ("pinned", [(2, 5)])


@pytest.mark.parametrize("is_running", [True, False])
@with_watched_replica()
async def test_empty_topic_gets_its_end(watched, is_running):
    """Its recovery point would otherwise hold back those of all other topics."""
    lead(watched)
    await settle(watched)
    await confirm_in_sync(watched)
    await (watched.cycle() if is_running else watched.stop())
    watched.delete_topic()
    await (watched.cycle() if is_running else watched.start())
    assert await report(watched) == ([], [] if is_running else [("orders", 0, 0, None, "unknown end")])
    assert watched.harness.inventory.topics[watched.part.topic_id].ended_ms is not None


@pytest.mark.parametrize("pending", [0, 3])
@with_watched_replica()
async def test_unarchived_records_of_a_topic_that_is_no_longer_tiered_are_unverified_after_its_deletion(
    watched, pending
):
    await archive(watched, 2)
    watched.replica.append(pending)
    await watched.commit()
    watched.defaults["remote.storage.enable"] = "false"
    await watched.restart()
    watched.cluster.in_sync = frozenset({watched.node})
    await watched.cycle()
    watched.delete_topic()
    assert await report(watched) == ([], [("orders", 0, 2, 5, "archiving stopped")] if pending else [])


async def copy(watched):
    result = await watched.copy(roll=False)
    return result.outcome, [failure.offsets for failure in result.failures]


@pytest.mark.parametrize("keeps_pins", [False, True])
@with_watched_replica()
async def test_copy_fails_from_the_loss_of_the_last_records_until_it_is_accepted(watched, keeps_pins):
    watched.options["pin_by_links"] = keeps_pins
    await watched.restart()
    await archive(watched, 2)
    await confirm_in_sync(watched)
    watched.replica.append(3)
    await watched.commit()
    watched.delete_topic()
    await watched.harness.pin()
    await watched.stop()
    watched.replica.delete()
    await watched.start()
    expected = ("done", []) if keeps_pins else ("pinned", [(2, 5)])
    assert await copy(watched) == expected, "other nodes still have time to upload them"
    assert await report(watched) == ([] if keeps_pins else [("orders", 0, 2, 5)], [])
    assert await copy(watched) == expected
    if not keeps_pins:
        await watched.tierer.gaps.accept("orders", 0, None, None, who="test", why="test", dry=False)
    assert await copy(watched) == ("done", [])


@with_watched_replica()
async def test_copy_lists_a_gap_together_with_another_failure(watched):
    await archive(watched, 2)
    await watched.stop()
    write(watched.replica, 3, 1)
    expire(watched.replica, 5)
    lead(watched)
    await watched.start()
    await settle(watched)
    other = Failure(operation=Operation.ARCHIVE, error="another failure", topic="other", partition=0)
    watched.tierer.context.failures.add_source(lambda: [other])
    assert await copy(watched) == ("pinned", [None, (2, 5)])


@with_watched_replica()
async def test_stranded_records_are_not_attributed_to_a_later_topic_of_the_name(watched):
    watched.replica.append(4)
    lead(watched)
    await watched.copy(roll=True)
    await watched.cycle()
    await watched.stop()
    old_id = watched.part.topic_id
    watched.replica.append(2)
    watched.delete_topic()
    watched.replica = KafkaReplica(watched.root / "data", watched.clock)
    (watched.replica.directory / "partition.metadata").write_text(f"version: 0\ntopic_id: {Uuid(b'n' * 16)}")
    lead(watched)
    await watched.start()
    watched.tierer.pipeline.unarchived.end_grace_periods()
    failures = watched.tierer.context.failures.current()
    assert [(failure.topic, failure.offsets) for failure in failures] == [(f"orders.{old_id}", (4, 6))]
    assert watched.tierer.reporter.build_report().stopped_topics == ()


@with_watched_replica()
async def test_deletion_before_an_unclean_election_is_handled_leaves_the_truncated_records_unverified(watched):
    watched.replica.append(5)
    lead(watched)
    await watched.copy(roll=True)
    await watched.cycle()
    await confirm_in_sync(watched)
    watched.replica.elect(truncate_to=3)
    watched.delete_topic()
    await watched.harness.pin()
    assert await report(watched) == ([], [("orders", 0, 3, 5, "continuity")])


@pytest.mark.slow
@pytest.mark.parametrize("is_deleted", [False, True])
def test_reassigned_replica_says_nothing_about_the_end(tmp_path, is_deleted):
    async def run():
        old, new = create_fleet(tmp_path, 2)
        for node in (old, new):
            write(node.replica, 2)
        lead(old)
        await old.start()
        lead(new)
        old.replica.rename_for_deletion()
        await settle(old)
        if is_deleted:
            old.cluster.leaders.clear()
        found = await report(old)
        await old.stop()
        return found

    assert asyncio.run(run()) == ([], [("orders", 0, 2, None, "unknown end")] if is_deleted else [])


def test_log_that_is_not_recognized_leaves_both_sides_unverified(tmp_path):
    async def run():
        watched = WatchedReplica(tmp_path)
        for bounds in ((0, 4, 4), (10, 12, 12)):
            write_partition(tmp_path / "data", "orders-0", bounds, with_id=False)
            watched.cluster.lead(watched.replica.name, bounds[-1])
            await watched.start()
            found = await report(watched)
            await watched.stop()
        return found

    gaps, ranges = asyncio.run(run())
    assert (gaps, sorted(ranges)) == (
        [],
        [("orders", 0, 0, 10, "unrecognized log"), ("orders", 0, 4, None, "unrecognized log")],
    )


@with_watched_replica()
async def test_end_that_another_node_has_seen_first_is_no_failure(watched):
    """The leader's node has yet to find the last records, and the deletion."""
    lead(watched)
    await settle(watched)
    head = watched.harness.inventory.heads[watched.part]
    watched.harness.inventory.heads = {watched.part: replace(head, ended_at=10)}
    assert list(watched.tierer.pipeline.topic_ends.list_failures()) == []


@with_watched_replica()
async def test_ends_and_last_records_of_long_partitions_are_stored_one_partition_at_a_time(watched):
    replicas = [watched.replica, await add_empty_partition(watched)]
    for is_last in (False, True):
        for replica in replicas:
            write(replica, 2)
            if not is_last:
                replica.roll()
            lead(watched, replica)
        await (watched.harness.pin() if is_last else settle(watched))
    await confirm_in_sync(watched)
    watched.delete_topic()
    replicas[1].rename_for_deletion()
    running, counts = set(), {}

    def record(method):
        def recorded(self, *arguments, **options):
            running.add(threading.get_ident())
            time.sleep(0.02)
            counts.setdefault(method.__name__, []).append(len(running))
            running.remove(threading.get_ident())
            return method(self, *arguments, **options)

        return recorded

    with (
        patch("tierd.reader.catalog.segment_scans._SEGMENT_BYTES", 1 << 30),
        patch.object(TopicEnds, "_record_final_log", record(TopicEnds._record_final_log)),
        patch.object(GapFiller, "fill", record(GapFiller.fill)),
    ):
        await settle(watched)
    assert list_gaps(watched) == []
    assert counts == {"_record_final_log": [1, 1], "fill": [1, 1]}
