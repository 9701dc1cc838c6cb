"""What Kafka's retention, cleaner or truncation hides from a leader is recorded. Ordinary operation records nothing."""

import asyncio
import os
import shutil
from dataclasses import replace

import pytest

from kit.harnesses.truncation import archive, lose_disk, read_topics, values
from kit.harnesses.watch_findings import compact, expire, lead, list_gaps, list_unverified, settle, write
from kit.harnesses.watched_replica import WatchedReplica, create_fleet, with_watched_replica
from tierd.remote.format.kafka_snapshots import KafkaTopicFile, KafkaTopicSettings, encode_kafka_topics, put_snapshot
from tierd.remote.object_keys import KafkaSeries
from tierd.storage.format import file_names
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.batch_header import DELETE_HORIZON
from tierd.storage.format.records import Record

RETENTION_MS = 3_600_000


async def restart(watched):
    lead(watched)
    await watched.start()
    await settle(watched)
    return list_unverified(watched)


async def pin_without_bucket(watched):
    lead(watched)
    harness = watched.create_harness()
    for _ in range(2):
        await harness.pin()
    await harness.close()


async def truncate_archived(watched):
    """Archive offsets 0 to 5, stop, and have an election replace those from 3 on, up to 10."""
    await archive(watched, 2)
    watched.replica.append(4)
    lead(watched)
    await watched.copy(roll=True)
    await watched.cycle()
    await watched.stop()
    watched.replica.elect(truncate_to=3)
    write(watched.replica, 2, 1, 2, 2)


# --- elections that retention has passed -----------------------------------------------------------------------------
@pytest.mark.slow
@pytest.mark.parametrize(("log_start", "stop"), [(5, 5), (6, 6), (8, 6)])
@with_watched_replica()
async def test_records_before_a_hidden_election_are_unverified(watched, log_start, stop):
    await truncate_archived(watched)
    expire(watched.replica, log_start)
    assert await restart(watched) == [("orders", 0, 0, stop, "continuity")]


@with_watched_replica()
async def test_pins_before_a_gap_that_begin_with_a_new_epoch_at_the_archived_end_may_hide_an_election(watched):
    await truncate_archived(watched)
    expire(watched.replica, 6)
    await pin_without_bucket(watched)
    write(watched.replica, 2, 2)
    expire(watched.replica, 12)
    assert await restart(watched) == [("orders", 0, 0, 6, "continuity")]


@with_watched_replica()
async def test_pins_reveal_an_election_that_retention_has_passed(watched):
    await truncate_archived(watched)
    await pin_without_bucket(watched)
    expire(watched.replica, 8)
    assert (await restart(watched), list_gaps(watched)) == ([], [])
    assert read_topics(watched) == (values(0, 3) + values(3, 10, 1), [values(3, 6)])


@pytest.mark.parametrize("is_closed", [False, True])
@with_watched_replica()
async def test_pins_of_a_lost_log_give_way_to_files_that_are_marked_for_deletion(watched, is_closed):
    await archive(watched, 2)
    await watched.stop()
    watched.replica.append(2)
    if is_closed:
        watched.replica.roll()
    await pin_without_bucket(watched)
    lose_disk(watched)
    write(watched.replica, 2, 2, 2)
    closed = sorted(watched.replica.directory.glob("*.log"))[:-1]
    kept = {path.with_suffix(".log.deleted"): path.read_bytes() for path in closed}
    expire(watched.replica, 6)
    for path, raw in kept.items():
        path.write_bytes(raw)
    assert await restart(watched) == []
    assert read_topics(watched) == (values(0, 6, 1), [values(0, 2)])
    assert [failure[:23] for failure in watched.failures] == ["offsets 0 to 3 are kept"]


@pytest.mark.parametrize("is_closed", [False, True])
@pytest.mark.parametrize("fetched", [0, 1])
@with_watched_replica()
async def test_deleted_first_file_of_a_new_replica_does_not_replace_a_longer_pin(watched, is_closed, fetched):
    """A new replica begins with a segment 0, which it deletes when it finds the leader's log start offset."""
    await watched.stop()
    watched.replica.append(3)
    if is_closed:
        watched.replica.roll()
    await pin_without_bucket(watched)
    write(watched.replica, 2, 2)
    expire(watched.replica, 7)
    deleted = watched.replica.directory / f"{file_names.log_file(0)}.deleted"
    deleted.write_bytes(b"".join(watched.replica.batches[:fetched]))
    await restart(watched)
    assert watched.archived_log.startswith(b"".join(watched.replica.batches[:3]))


@with_watched_replica()
async def test_truncation_that_reaches_a_gap_may_have_begun_before_it(watched):
    await archive(watched, 2)
    await watched.stop()
    write(watched.replica, 4, 2)
    expire(watched.replica, 6)
    assert await restart(watched) == []
    await watched.stop()
    lose_disk(watched)
    write(watched.replica, 4, 1)
    expire(watched.replica, 4)
    assert await restart(watched) == [("orders", 0, 0, 4, "continuity")]


@pytest.mark.parametrize(("is_elected", "log_start", "gaps"), [(True, 2, 0), (False, 4, 0), (False, 6, 1)])
@with_watched_replica()
async def test_clean_election_and_retention_leave_nothing_unverified(watched, is_elected, log_start, gaps):
    await archive(watched, 2, 2)
    await watched.stop()
    if is_elected:
        watched.replica.elect()
    write(watched.replica, 2, 2)
    expire(watched.replica, log_start)
    assert (await restart(watched), len(list_gaps(watched))) == ([], gaps)


@with_watched_replica()
async def test_election_of_an_idle_partition_whose_records_have_expired_leaves_nothing_unverified(watched):
    await archive(watched, 2, 2)
    await watched.stop()
    expire(watched.replica, 4)
    watched.replica.elect()
    assert await restart(watched) == []
    await watched.stop()
    write(watched.replica, 2)
    assert (await restart(watched), list_gaps(watched)) == ([], [])


@pytest.mark.parametrize(("rolled_after_ms", "expected"), [(0, []), (1_000, [("orders", 0, 0, 4, "continuity")])])
@with_watched_replica()
async def test_log_that_ended_with_the_archive_before_an_outage_was_not_truncated(watched, rolled_after_ms, expected):
    await archive(watched, 2, 2)
    await watched.cycle(60_000)
    await watched.cycle(60_000)
    rolled_ms = await watched.recovery_point_ms() + rolled_after_ms
    await watched.stop()
    os.utime(watched.replica.directory / file_names.snapshot_file(4), ns=(rolled_ms * 1_000_000,) * 2)
    watched.replica.elect()
    expire(watched.replica, 4)
    write(watched.replica, 2)
    assert await restart(watched) == expected


@with_watched_replica()
async def test_gap_after_an_election_that_a_leader_has_compared_leaves_nothing_unverified(watched):
    await archive(watched, 2)
    watched.replica.elect()
    watched.replica.append(1)
    await watched.commit()
    await watched.stop()
    shutil.rmtree(watched.root / "pins-1")
    write(watched.replica, 1, 2)
    expire(watched.replica, 4)
    assert (await restart(watched), list_gaps(watched)) == ([], [("orders", 0, 2, 4)])


async def expire_archive(watched):
    context = watched.tierer.context
    topics = replace(context.options.topics, topics={"orders": {"retention.ms": "1000"}})
    context.options = replace(context.options, topics=topics)
    await watched.cycle(60_000)
    await watched.tierer.retention.tick()
    await watched.tierer.publisher.flush()
    assert read_topics(watched) == ([], [])


@pytest.mark.parametrize("log_start", [2, 4])
@pytest.mark.parametrize("is_deleted", [False, True])
@with_watched_replica()
async def test_hidden_election_after_the_whole_archive_has_expired_is_recorded(watched, log_start, is_deleted):
    await archive(watched, 2)
    await expire_archive(watched)
    await watched.stop()
    lose_disk(watched)
    write(watched.replica, 2, 2, 2)
    expire(watched.replica, log_start)
    if is_deleted:
        watched.delete_topic()
    await watched.start()
    if not is_deleted:
        lead(watched)
    await settle(watched)
    assert ("orders", 0, 0, 2, "continuity") in list_unverified(watched)


@with_watched_replica()
async def test_clean_election_after_both_sides_have_expired_leaves_nothing_unverified(watched):
    await archive(watched, 2)
    expire(watched.replica, 2)
    os.utime(watched.replica.directory / file_names.snapshot_file(2), (watched.clock.now_ms() / 1000,) * 2)
    await expire_archive(watched)
    await watched.stop()
    watched.replica.elect()
    expire(watched.replica, 2)
    write(watched.replica, 2)
    assert await restart(watched) == []


@pytest.mark.slow
@pytest.mark.parametrize("is_truncated", [False, True])
@pytest.mark.parametrize("state", ["archived", "expired", "pinned"])
@with_watched_replica()
async def test_producer_snapshot_reveals_a_log_that_has_regrown_to_its_old_end(watched, state, is_truncated):
    def write_transaction():
        watched.replica.append(1, producer=7)
        watched.replica.end_transaction(7)
        watched.replica.roll()

    write_transaction()
    if state != "pinned":
        await watched.commit()
    if state == "expired":
        await expire_archive(watched)
    await watched.stop()
    if state == "pinned":
        await pin_without_bucket(watched)
    watched.clock.advance(60_000)
    if is_truncated:
        lose_disk(watched)
        write_transaction()
    else:
        watched.replica.elect()
    expire(watched.replica, 2)
    assert await restart(watched) == ([("orders", 0, 0, 2, "continuity")] if is_truncated else [])


# --- truncation of a tail that is not archived -----------------------------------------------------------------------
@pytest.mark.parametrize("state", ["running", "stopped", "stopped, with descriptors"])
@with_watched_replica(max_age_ms=-1)
async def test_confirmed_records_that_are_truncated_in_place_are_recorded(watched, state):
    watched.options["pin_by_links"] = "descriptors" not in state
    await watched.restart()
    await archive(watched, 2)
    watched.replica.append(4)
    await watched.commit()
    if state != "running":
        await watched.stop()
    watched.replica.elect(truncate_to=3)
    watched.replica.append(1)
    lead(watched)
    await (watched.cycle() if state == "running" else watched.start())
    await settle(watched)
    assert list_unverified(watched) == [("orders", 0, 3, 6, "truncated")]


@pytest.mark.parametrize("removal", ["retention", "deletion"])
@with_watched_replica(max_age_ms=-1)
async def test_truncation_in_place_is_recorded_after_kafka_has_removed_the_segment(watched, removal):
    await archive(watched, 2)
    watched.replica.append(4)
    await watched.commit()
    watched.replica.elect(truncate_to=3)
    if removal == "retention":
        write(watched.replica, 5)
        expire(watched.replica, 8)
        lead(watched)
    else:
        watched.delete_topic()
    await settle(watched)
    assert ("orders", 0, 3, 6, "truncated") in list_unverified(watched)


@with_watched_replica(max_age_ms=-1)
async def test_truncation_of_records_that_were_not_acknowledged_is_not_recorded(watched):
    watched.replica.append(6)
    watched.report_ends(3)
    await watched.cycle()
    watched.replica.elect(truncate_to=3)
    watched.replica.append(1)
    await watched.commit()
    await settle(watched)
    assert list_unverified(watched) == []


@pytest.mark.parametrize("is_uploaded", [True, False])
def test_old_leader_that_has_not_scanned_the_bucket_records_only_what_is_not_displaced(tmp_path, is_uploaded):
    async def run():
        old, new = nodes = create_fleet(tmp_path, 2)
        for node in nodes:
            write(node.replica, 2)
        old.replica.append(4)
        lead(old)
        await old.start()
        if is_uploaded:
            await old.copy(roll=True)
        await old.stop()
        for node in nodes:
            node.replica.elect(truncate_to=2)
            node.replica.append(1)
        lead(new)
        await new.start()
        await settle(new)
        old.harness = old.create_harness()
        old.tierer = old.harness.tierer
        await old.tierer.join_archive()
        await old.tierer.pipeline.update_pins()
        await settle(old)
        found = list_unverified(old), read_topics(new)[1]
        for node in nodes:
            await node.stop()
        return found

    assert asyncio.run(run()) == (([], [values(2, 6)]) if is_uploaded else ([("orders", 0, 2, 6, "truncated")], []))


# --- tombstones ------------------------------------------------------------------------------------------------------
def set_compacted(watched):
    watched.cluster.settings |= {"compacted": True, "delete_retention_ms": RETENTION_MS}


@pytest.mark.parametrize(
    ("outage_ms", "removed", "expected"),
    [(2 * RETENTION_MS, {3, 5}, [("orders", 0, 3, 6, "tombstones")]), (2 * RETENTION_MS, (), []), (60_000, {3, 5}, [])],
    ids=["long outage", "nothing removed", "short outage of an idle partition"],
)
@with_watched_replica()
async def test_compaction_during_an_outage(watched, outage_ms, removed, expected):
    set_compacted(watched)
    await watched.restart()
    await archive(watched, 2)
    await watched.cycle(10 * RETENTION_MS)
    await watched.recovery_point_ms()
    await watched.stop()
    write(watched.replica, 5)
    compact(watched.replica, 2, removed)
    watched.clock.advance(outage_ms)
    assert await restart(watched) == expected


@pytest.mark.parametrize(
    ("retention_ms", "is_recorded"), [(1000, True), (RETENTION_MS // 2, False), (RETENTION_MS, False)]
)
@with_watched_replica()
async def test_delete_horizon_reveals_the_retention_during_an_outage(watched, retention_ms, is_recorded):
    set_compacted(watched)
    await watched.restart()
    await archive(watched, 2)
    await watched.stop()
    write(watched.replica, 5)
    compact(watched.replica, 2, {3, 6})
    now_ms = watched.clock.now_ms()
    # The timestamp of the first record becomes the base timestamp, which holds the horizon.
    tombstone = Record(6, now_ms + retention_ms, b"key", None)
    with (watched.replica.directory / file_names.log_file(2)).open("ab") as file:
        file.write(encode_batch([tombstone], attributes=DELETE_HORIZON, log_append_time_ms=now_ms))
    watched.clock.advance(60_000)
    assert await restart(watched) == ([("orders", 0, 3, 4, "tombstones")] if is_recorded else [])


@pytest.mark.parametrize("earlier_ms", [1000, RETENTION_MS // 2])
@with_watched_replica()
async def test_retention_from_before_an_outage_applies_although_it_was_raised(watched, earlier_ms):
    set_compacted(watched)
    await watched.restart()
    await archive(watched, 2)
    await watched.stop()
    overrides = {"delete.retention.ms": str(earlier_ms)}
    topic = KafkaTopicSettings(
        topic="orders", topic_id=watched.part.topic_id, partitions=1, replication_factor=1, overrides=overrides
    )
    raw = encode_kafka_topics(KafkaTopicFile(watched.clock.now_ms(), (topic,)))
    put_snapshot(watched.store, watched.harness.bucket.keys, KafkaSeries.TOPICS, 0, raw)
    write(watched.replica, 5)
    compact(watched.replica, 2, {3})
    watched.clock.advance(60_000)
    assert await restart(watched) == ([("orders", 0, 3, 4, "tombstones")] if earlier_ms < 60_000 else [])


@with_watched_replica()
async def test_compaction_of_a_topic_that_is_no_longer_compacted_is_recorded(watched):
    await archive(watched, 2)
    await watched.stop()
    write(watched.replica, 5)
    compact(watched.replica, 2, {3})
    (watched.root / "data/cleaner-offset-checkpoint").write_text("0\n1\norders 0 7\n")
    assert await restart(watched) == [("orders", 0, 3, 4, "tombstones")]


@with_watched_replica()
async def test_compaction_of_pinned_segments_during_a_bucket_outage_is_not_recorded(watched):
    set_compacted(watched)
    await watched.restart()
    await archive(watched, 2)
    await watched.stop()
    write(watched.replica, 5)
    await pin_without_bucket(watched)
    compact(watched.replica, 2, {3})
    watched.clock.advance(2 * RETENTION_MS)
    assert (await restart(watched), read_topics(watched)[0]) == ([], values(0, 7))


def test_first_upload_of_an_old_compacted_log_is_not_recorded(tmp_path):
    async def run():
        set_compacted(watched := WatchedReplica(tmp_path))
        write(watched.replica, 3, 3)
        compact(watched.replica, 0, {1})
        compact(watched.replica, 3, {4})
        watched.clock.advance(10 * RETENTION_MS)
        found = await restart(watched)
        await watched.stop()
        return found

    assert asyncio.run(run()) == []
