"""Archived records that a truncation in Kafka displaces are kept, reported, expired and erased."""

import asyncio
import shutil
from contextlib import closing, suppress
from dataclasses import replace
from itertools import count

import pytest

from kit.builders.kafka_log_dirs import remove_segment
from kit.harnesses.records import open_reader
from kit.harnesses.truncation import (
    archive,
    list_open_notices,
    lose_disk,
    read_topics,
    restart_with_empty_log,
    values,
    verify_deep,
)
from kit.harnesses.watch_findings import expire, lead, write
from kit.harnesses.watched_replica import MAX_AGE_MS, WatchedReplica, fail_uploads, with_watched_replica
from tierd.base.errors import RemoteUnavailable, UsageError
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.config.topic_settings import DAY_MS, HOUR_MS
from tierd.query.records.selection import Selection
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.inventory.open_notices import OpenNotices, load_open_notices
from tierd.remote.errors import ObjectArchived
from tierd.remote.format.heads import HEAD, update_head, with_erased_to
from tierd.remote.format.topic_files import displaced_name, displaced_prefix, hash_id, is_displaced, is_displaced_from
from tierd.tiering.erase.plan import EraseTarget
from tierd.tiering.erase.topic_objects import find_displaced_topics
from tierd.watch.deletion.deleted_topics import DeletedTopicRetention
from tierd.watch.leader import displaced_records
from tierd.watch.model import head_coverage


def list_logs(watched, prefix):
    return [info.key for info in watched.store.list(f"p/{prefix}") if info.key.endswith(".log")]


def fail_split_upload(operation, key):
    if operation == "put" and key.startswith("p/orders-"):
        raise RemoteUnavailable("the bucket is down")


def list_ranges(watched):
    return [(notice.start, notice.stop) for notice in list_open_notices(watched)]


def set_limits(watched, **limits):
    table = {name.replace("_", "."): str(value) for name, value in limits.items()}
    context = watched.tierer.context
    context.options = replace(context.options, topics=replace(context.options.topics, topics={"orders": table}))


async def expire_displaced(watched):
    tierer = watched.tierer
    set_limits(watched, retention_ms=DAY_MS)
    await asyncio.to_thread(watched.harness.inventory.scan)
    await tierer.notices.tick()
    with closing(Catalog.open(watched.root / "leaderless.sqlite")) as catalog:
        await DeletedTopicRetention(
            tierer.context,
            catalog,
            watched.harness.inventory,
            tierer.pipeline.broker,
            watched.cluster.look_up_topics,
            lambda: None,
            lambda: tierer.notices.notices,
            includes_deleted=False,
        ).run_once()


@pytest.mark.parametrize("origin", ["orders", "x" * 208, "x" * 249])
def test_displaced_name_fits_every_server_and_identifies_its_origin(origin):
    topic_id = hash_id(b"")
    name = displaced_name(origin, topic_id)
    assert len(name) <= 227
    assert name.startswith(displaced_prefix(origin))
    assert (is_displaced(name, topic_id), is_displaced(name, Uuid(bytes(16)))) == (True, False)
    assert (is_displaced_from(origin, name, topic_id), is_displaced_from(origin[:-1] + "y", name, topic_id)) == (
        True,
        False,
    )


@pytest.mark.parametrize("is_running", [True, False])
@with_watched_replica()
async def test_archive_of_a_lost_log_is_kept(watched, is_running):
    await archive(watched, 4, 4)
    if is_running:
        lose_disk(watched)
        await watched.cycle()
    else:
        await restart_with_empty_log(watched)
    assert read_topics(watched) == ([], [values(0, 8)])
    assert watched.tierer.notices.open.notices == list_open_notices(watched)
    await archive(watched, 3)
    assert read_topics(watched) == (values(0, 3, 1), [values(0, 8)])
    assert (list_ranges(watched), await verify_deep(watched)) == ([(0, 8)], ("OK", []))


@pytest.mark.slow
@pytest.mark.parametrize(("later_records", "stranded"), [(0, []), (3, [(0, 7)])])
@with_watched_replica()
async def test_pins_of_a_lost_log_stay_unless_the_displaced_topic_has_their_records(watched, later_records, stranded):
    watched.replica.append(4)
    watched.report_ends()
    await watched.cycle()
    await watched.copy(roll=True)  # the pin is released only after the next bucket scan
    if later_records:
        watched.replica.append(later_records)
        watched.report_ends()
        await watched.harness.pin()
    await restart_with_empty_log(watched)
    await watched.cycle()
    await watched.cycle()
    assert read_topics(watched) == ([], [values(0, 4)])
    assert [(found.start, found.stop) for found in watched.tierer.pin_manager.pins.stranded()] == stranded
    assert len(watched.failures) == len(stranded)


def test_empty_partition_other_than_the_first_is_noticed(tmp_path):
    async def main():
        watched = WatchedReplica(tmp_path)
        watched.replica.delete()
        watched.replica.name = TopicPartition("orders", 1)
        watched.cluster.leaders.clear()
        lose_disk(watched)
        await watched.start()
        await archive(watched, 4)
        await watched.stop()
        lose_disk(watched)
        watched.harness = watched.create_harness()
        await watched.harness.tierer.join_archive()
        await watched.harness.tierer.pipeline.run_once()  # before the first scan of the bucket
        await watched.cycle()
        await watched.stop()
        assert read_topics(watched) == ([], [values(0, 4, 1)])

    asyncio.run(main())


@with_watched_replica()
async def test_only_the_truncated_part_of_a_segment_is_displaced(watched):
    await archive(watched, 4)
    watched.replica.append(5)
    await watched.commit()
    await watched.cycle(MAX_AGE_MS)
    watched.replica.elect(truncate_to=6)
    await archive(watched, 1)
    assert read_topics(watched) == (values(0, 6) + values(6, 7, 1), [values(6, 9)])
    assert (list_ranges(watched), await verify_deep(watched)) == ([(6, 9)], ("OK", []))
    (notice,) = list_open_notices(watched)
    with open_reader(watched.harness.bucket, watched.root) as reader:
        notes = [
            note.topic for note in reader.read("orders", Selection()).not_covered() if note.kind == "earlier_topic"
        ]
        assert notes == [notice.kept_as]
        assert not reader.read(notice.kept_as, Selection()).not_covered()


@pytest.mark.parametrize("is_truncated_again", [False, True])
@with_watched_replica()
async def test_valid_part_of_a_split_segment_outlives_the_leader_that_dropped_it(watched, is_truncated_again):
    await archive(watched, 2)
    watched.replica.append(5)
    await watched.commit()
    await watched.cycle(MAX_AGE_MS)
    watched.replica.elect(truncate_to=4)
    watched.report_ends()
    watched.store.before = fail_split_upload
    await watched.tierer.pipeline.run_once()
    await watched.stop()
    watched.store.before = lambda operation, key: None
    assert read_topics(watched) == (values(0, 2), [values(4, 7)])
    if is_truncated_again:
        lose_disk(watched)
    await watched.start()
    expected = ([], [values(0, 7), values(4, 7)]) if is_truncated_again else (values(0, 4), [values(4, 7)])
    assert read_topics(watched) == expected


@with_watched_replica()
async def test_split_segment_is_kept_whole_if_kafka_no_longer_shows_where_it_truncated(watched):
    await archive(watched, 6)
    await watched.stop()
    lose_disk(watched)
    watched.replica.append(8)
    (watched.replica.directory / "leader-epoch-checkpoint").write_text("0\n1\n1 3\n")  # after DeleteRecords
    watched.report_ends()
    await watched.start()
    await watched.copy(roll=True)
    assert read_topics(watched) == (values(0, 8, 1), [values(0, 6)])


@with_watched_replica()
async def test_each_truncation_is_kept_apart(watched):
    for size in (4, 2):
        await archive(watched, size)
        await restart_with_empty_log(watched)
    assert read_topics(watched) == ([], [values(0, 4), values(0, 2, 1)])
    assert sorted(list_ranges(watched)) == [(0, 2), (0, 4)]


@with_watched_replica()
async def test_election_that_displaces_nothing_archived_raises_no_alarm(watched):
    await archive(watched, 4)
    watched.replica.elect()
    watched.replica.append(3)
    watched.report_ends(4)
    await watched.cycle()
    watched.replica.elect(truncate_to=4)
    await archive(watched, 1)
    assert read_topics(watched) == (values(0, 4) + values(4, 5, 2), [])
    assert not [info.key for info in watched.store.list("") if "displaced" in info.key or "notices" in info.key]


@pytest.mark.slow
def test_copy_survives_a_crash_with_a_lost_state_directory_at_each_write(tmp_path, monkeypatch):
    monkeypatch.setattr(head_coverage, "_MAX_SEGMENTS", 1)

    async def crash_at(step):
        watched, writes = WatchedReplica(tmp_path / str(step)), count()
        await watched.start()
        await archive(watched, 2, 2)
        await watched.stop()
        lose_disk(watched)

        def fail(operation, key):
            if operation == "put" and "/nodes/" not in key and next(writes) >= step:
                raise RemoteUnavailable("crashed")

        watched.store.before = fail
        with suppress(AssertionError):
            await watched.start()
        await watched.stop()
        watched.store.before = lambda operation, key: None
        shutil.rmtree(watched.root / "state-1")
        if step % 2:  # the next leader completes the copy
            watched.replica.elect()
            watched.report_ends()
        await watched.start()
        await watched.stop()
        assert (read_topics(watched), list_ranges(watched)) == (([], [values(0, 4)]), [(0, 4)]), step
        assert await verify_deep(watched) == ("OK", [])
        return next(writes) > step

    last = next(step for step in count() if not asyncio.run(crash_at(step)))
    assert last > 11


@with_watched_replica()
async def test_copy_is_completed_after_kafka_has_deleted_the_start_of_the_new_log(watched):
    await archive(watched, 2, 2)
    watched.store.before = fail_uploads
    await restart_with_empty_log(watched)
    await watched.stop()
    watched.store.before = lambda operation, key: None
    watched.replica.append(2)
    watched.replica.roll()
    remove_segment(watched.replica.directory, 0)
    (watched.replica.directory / "leader-epoch-checkpoint").write_text("0\n1\n1 2\n")
    watched.report_ends()
    await watched.start()
    assert (watched.spans, list_ranges(watched)) == ([], [(0, 4)])
    assert await verify_deep(watched) == ("FAILURE", [(0, 2)]), "only the new records that Kafka deleted are missing"


@with_watched_replica()
async def test_large_archive_is_copied_in_parts_while_status_explains_the_wait(watched, monkeypatch):
    monkeypatch.setattr(displaced_records, "_MAX_AWAITED_BYTES", 0)
    monkeypatch.setattr(displaced_records, "PART_BYTES", 5 << 20)
    await archive(watched, 2, value=b"." * (3 << 20))
    before, _ = read_topics(watched)
    copies = []
    watched.tierer.leadership.displaced.spawn = copies.append
    lose_disk(watched)
    await watched.cycle()
    assert "displaced offsets 0 to 1" in watched.failures[0]
    assert (read_topics(watched), len(copies)) == ((before, []), 1)
    await copies[0]
    await watched.cycle()
    assert (read_topics(watched), watched.failures) == (([], [before]), [])


@with_watched_replica()
async def test_archive_stays_while_a_segment_is_in_cold_storage(watched):
    await archive(watched, 2, 2)
    cold = list_logs(watched, "orders-")[1]

    def refuse(operation, key):
        if (operation, key) == ("get", cold):
            raise ObjectArchived(key, "InvalidObjectState", "in Glacier")

    watched.store.before = refuse
    lose_disk(watched)
    await watched.cycle()
    assert "--thaw" in watched.failures[0]
    watched.store.before = lambda operation, key: None
    assert read_topics(watched)[0] == values(0, 4)
    await watched.cycle()
    assert read_topics(watched) == ([], [values(0, 4)])


@with_watched_replica()
async def test_damaged_segments_are_kept_as_they_are_and_still_fail_verification(watched):
    await archive(watched, 2, 2, 2)
    missing, corrupt, _ = list_logs(watched, "orders-")
    watched.store.delete([missing])
    watched.store.keep(corrupt, watched.store.get(corrupt)[:-1] + b"\xff", watched.store.head(corrupt).metadata)
    await restart_with_empty_log(watched)
    assert await verify_deep(watched) == ("FAILURE", [(0, 2), (2, 3), (3, 4)])
    assert len(list_logs(watched, "orders.displaced")) == 2


@with_watched_replica()
async def test_expired_records_stay_hidden(watched):
    set_limits(watched, retention_ms=HOUR_MS)
    await archive(watched, 2)
    watched.clock.advance(HOUR_MS // 2)
    await archive(watched, 2)
    watched.clock.advance(HOUR_MS // 2 + 1)
    await watched.tierer.retention.tick()
    await watched.tierer.publisher.flush()
    assert (read_topics(watched)[0], len(list_logs(watched, "orders-"))) == (values(2, 4), 2)
    await restart_with_empty_log(watched)
    assert read_topics(watched, include_deleted=True) == ([], [values(2, 4)])


@with_watched_replica()
async def test_displaced_records_expire_by_their_own_age(watched):
    await archive(watched, 2)
    watched.clock.advance(HOUR_MS)
    await archive(watched, 2)
    watched.clock.advance(22 * HOUR_MS)
    await restart_with_empty_log(watched)
    await expire_displaced(watched)
    assert read_topics(watched)[1] == [values(0, 4)]
    watched.clock.advance(HOUR_MS + 1)
    await expire_displaced(watched)
    assert (read_topics(watched)[1], list_ranges(watched)) == ([values(2, 4)], [(2, 4)])
    watched.clock.advance(HOUR_MS)
    await expire_displaced(watched)
    assert (len(list_logs(watched, "orders.displaced")), list_ranges(watched)) == (2, [])
    watched.clock.advance(DAY_MS)
    await expire_displaced(watched)
    assert list_logs(watched, "orders.displaced") == []


@with_watched_replica()
async def test_originals_are_deleted_a_day_after_their_copy(watched):
    await archive(watched, 2, 2)
    await restart_with_empty_log(watched)
    await watched.restart()
    for after_ms, originals in ((DAY_MS - 1, 2), (1, 0)):
        watched.clock.advance(after_ms)
        await watched.tierer.delete_expired()
        assert len(list_logs(watched, "orders-")) == originals
    assert read_topics(watched) == ([], [values(0, 4)])


@with_watched_replica()
async def test_erasure_of_the_origin_during_the_copy_also_covers_the_copy(watched):
    await archive(watched, 2, 2)
    key = watched.harness.bucket.keys.head("orders", watched.part.topic_id, 0)

    def erase(operation, written):
        if operation == "put" and "displaced" in written and written.endswith(".log"):
            watched.store.keep(key, HEAD.encode(with_erased_to(HEAD.get(watched.store, key)[0], 2)), None)

    watched.store.after = erase
    await restart_with_empty_log(watched)
    assert (read_topics(watched, include_deleted=True)[1], len(list_logs(watched, "orders.displaced"))) == (
        [values(2, 4)],
        1,
    )


@with_watched_replica()
async def test_erasure_finds_only_the_displaced_records_of_its_target(watched):
    await archive(watched, 2)
    await restart_with_empty_log(watched)
    (notice,) = list_open_notices(watched)
    targets = [("orders",), ("orders", watched.part.topic_id), ("orders", hash_id(b"")), ("order",)]
    found = [find_displaced_topics(watched.harness.bucket, EraseTarget(*target)) for target in targets]
    assert [[item.topic for item in items] for items in found] == [[notice.kept_as], [notice.kept_as], [], []]


@with_watched_replica()
async def test_notice_is_reported_until_it_is_acknowledged_even_for_a_deleted_topic(watched):
    await archive(watched, 2)
    await restart_with_empty_log(watched)
    watched.delete_topic()
    await watched.stop()
    shutil.rmtree(watched.root / "state-1")
    await watched.start()
    notices, catalog = watched.tierer.notices, watched.harness.inventory_catalog
    await notices.tick()
    reported = list_open_notices(watched)
    assert await notices.acknowledge("orders", who="ada", why="replayed", dry=True) == OpenNotices(reported)
    assert notices.open.notices == load_open_notices(catalog).notices == list_open_notices(watched) != ()
    assert await notices.acknowledge("orders", who="ada", why="replayed", dry=False) == OpenNotices(reported)
    assert notices.open.notices == load_open_notices(catalog).notices == list_open_notices(watched) == ()
    assert [(item.acknowledged.who, item.acknowledged.why) for item in notices.notices] == [("ada", "replayed")]
    assert read_topics(watched)[1] == [values(0, 2)]
    with pytest.raises(UsageError, match="nothing to acknowledge"):
        await notices.acknowledge("orders", who="ada", why="again", dry=False)


@with_watched_replica()
async def test_notice_names_the_id_once_a_replay_has_taken_the_name(watched):
    await archive(watched, 2)
    await restart_with_empty_log(watched)
    (notice,) = list_open_notices(watched)
    keys, kept = watched.harness.bucket.keys, PartitionId(Uuid.parse(notice.notice_id), 0)
    head, _ = HEAD.get(watched.store, keys.head(notice.kept_as, kept.topic_id, 0))
    replayed = replace(head, topic_id=hash_id(b""), entries=(), copied_to=None)
    HEAD.put(watched.store, keys.head(notice.kept_as, replayed.topic_id, 0), replayed)
    assert [item.kept_as for item in list_open_notices(watched)] == [f"{notice.kept_as}.{kept.topic_id}"]


@with_watched_replica()
async def test_gap_of_a_displaced_topic_is_accepted_for_status_as_for_verify(watched):
    """No command could end the report of an open gap there."""
    await archive(watched, 2)
    await watched.stop()
    write(watched.replica, 3, 2)
    expire(watched.replica, 5)
    lead(watched)
    await watched.start()
    await restart_with_empty_log(watched)
    inventory = watched.harness.inventory
    await asyncio.to_thread(inventory.scan)
    (displaced,) = (part for part, head in inventory.heads.items() if is_displaced(head.topic, head.topic_id))
    remote = inventory._partitions[displaced].inventory.view.remote
    assert remote.lost == remote.accepted == ((2, 5),)


@pytest.mark.parametrize(("position", "is_replaced"), [(8, True), (4, False)])
@with_watched_replica()
async def test_resumed_read_finds_its_last_offset_displaced_after_it_was_deleted(watched, position, is_replaced):
    await archive(watched, 4, 4)
    with open_reader(watched.harness.bucket, watched.root) as reader:
        epochs = reader.read("orders", Selection()).find_epochs({0: position})
    watched.replica.elect(truncate_to=4)
    await archive(watched, 4, 2)
    bucket = watched.harness.bucket
    place = {"topic": "orders", "topic_id": watched.part.topic_id, "partition": 0}
    update_head(bucket.store, bucket.keys, lambda head: replace(head, log_start=position), **place)
    with open_reader(bucket, watched.root) as reader:
        notes = reader.read("orders", Selection(), {0: position}, epochs=epochs).not_covered()
    assert any(note.kind == "replaced" for note in notes) == is_replaced
