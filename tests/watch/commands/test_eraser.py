"""Erasures in watch mode, next to simulated replicas."""

import asyncio
import struct
import threading
from itertools import count

import pytest

from kit.checkers.marker_search import MARKER, search_files
from kit.harnesses.watch_erasure import apply_observed, create_eraser, erase, get_head, record, search
from kit.harnesses.watch_tierer import KEYS
from kit.harnesses.watched_replica import MAX_AGE_MS, WatchedReplica, create_fleet, fail_uploads, with_watched_replica
from kit.servers.archive_daemon import tree
from tierd.base.errors import RemoteUnavailable
from tierd.base.ids import Uuid
from tierd.base.retry import GRACE_MS
from tierd.remote.format.heads import HEAD
from tierd.tiering.erase.plan import ErasedPartition, EraseTarget, Erasure


async def populate(watched):
    """Archive offsets 0 to 3, and pin a closed and an active segment with offsets 4 to 8."""
    watched.replica.append(4, value=MARKER)
    watched.replica.roll()
    await watched.commit()
    watched.replica.append(3, value=MARKER)
    watched.replica.roll()
    watched.replica.append(2, value=MARKER)
    watched.report_ends()
    await watched.harness.pin()
    assert len(search(watched)) == 3


@with_watched_replica()
async def test_erased_records_are_neither_pinned_nor_uploaded_again(watched):
    await populate(watched)
    kafka_files = tree(watched.root / "data")
    assert await erase(watched) == {("kafka", False)}
    assert (search(watched), tree(watched.root / "data")) == ([], kafka_files)
    await watched.stop()
    watched.harness = harness = watched.create_harness()
    await harness.pin()  # before the first bucket scan
    assert search(watched) == []
    await watched.restart()
    watched.replica.elect()
    watched.replica.append(2, value=b"later")
    await watched.commit()
    await watched.cycle(MAX_AGE_MS)
    assert (watched.spans, search(watched), get_head(watched).erased_to) == ([(9, 11)], [], 9)


@with_watched_replica()
async def test_leader_deletes_what_it_uploaded_before_it_saw_the_head(watched):
    await populate(watched)
    await record(watched)
    watched.replica.append(2, value=b"later")
    watched.report_ends()
    watched.clock.advance(MAX_AGE_MS)
    watched.tierer.leadership.flush({watched.part: 11})
    for _ in range(2):
        await watched.tierer.pipeline.run_once()
        await watched.wait_for_upload_attempt()
    assert len(watched.tierer.context.catalog.committed(watched.part, 8, 10)) == 1
    assert not await watched.tierer.publisher.catch_up()
    await watched.tierer.pipeline.run_once()  # it must not adopt the upload that spans the erased offset
    await apply_observed(watched)
    await watched.cycle(MAX_AGE_MS)
    assert (watched.spans, search(watched)) == ([(9, 11)], [])


@with_watched_replica()
async def test_erased_segment_that_the_leader_took_for_lost_is_not_repaired(watched):
    """Each attempt would be cancelled and repeated at once, which blocks the event loop."""
    await populate(watched)
    context = watched.tierer.context
    (row,) = context.catalog.committed(watched.part, 0, 4)
    context.losses.record_content_check(watched.part, "orders-0", row, "another node has deleted it")
    await erase(watched)
    await watched.tierer.pipeline.run_once()
    assert context.ownership.owns(watched.part)
    assert context.losses.of(watched.part) == []


@with_watched_replica()
async def test_uploads_continue_after_the_erased_offsets_if_the_head_is_rolled_back(watched):
    watched.replica.append(2, value=MARKER)
    await watched.commit()
    earlier = get_head(watched)
    await erase(watched)
    await watched.stop()
    HEAD.put(watched.store, KEYS.head(earlier.topic, earlier.topic_id, earlier.partition), earlier)
    watched.replica.append(3, value=b"later")
    watched.replica.roll()
    watched.report_ends()
    await watched.start()
    assert watched.spans == [(2, 5)]


@with_watched_replica()
async def test_upload_in_flight_leaves_no_object(watched):
    await populate(watched)
    started, proceed = threading.Event(), threading.Event()

    def stall(operation, key):
        if operation == "put" and key.endswith(".log"):
            started.set()
            assert proceed.wait(60)

    watched.store.before = stall
    await watched.tierer.pipeline.run_once()
    assert await asyncio.to_thread(started.wait, 60)
    wait = watched.tierer.scheduler.wait_for_uploads_below

    async def release_upload(part, offset):
        asyncio.get_running_loop().call_later(0.2, proceed.set)
        await wait(part, offset)

    watched.tierer.scheduler.wait_for_uploads_below = release_upload
    assert await erase(watched) == {("kafka", False)}
    await watched.wait_for_upload_attempt()
    assert search(watched) == []


@with_watched_replica()
async def test_pins_of_a_deleted_topic_are_erased_beyond_the_known_end(watched):
    await populate(watched)
    watched.store.before = fail_uploads
    watched.delete_topic()
    await watched.harness.pin()
    eraser = create_eraser(watched)
    (planned,) = (await eraser.plan(EraseTarget("orders"), None)).partitions
    assert (planned.stop, planned.erases_all) == (9, True)
    without_pins = ErasedPartition(topic_id=planned.topic_id, partition=0, stop=4, erases_all=True)
    await eraser.record(Erasure(topic="orders", before_ms=None, requested_ms=0, partitions=(without_pins,)))
    watched.store.before = lambda operation, key: None
    await apply_observed(watched)
    await watched.restart()
    assert (search(watched), watched.spans) == ([], [])


@with_watched_replica()
async def test_before_keeps_the_pin_that_later_records_need(watched):
    watched.replica.append(3, value=MARKER, timestamp_ms=1_000)
    await watched.commit(MAX_AGE_MS)
    watched.replica.append(2, timestamp_ms=5_000)
    await watched.commit()
    assert await erase(watched, 2_000) == {("kafka", False), ("pin", False), ("not_archived", False)}
    await watched.cycle(MAX_AGE_MS)
    assert (watched.spans, search(watched)) == ([(3, 5)], [])


@pytest.mark.parametrize(("first_ms", "spans"), [(5_000, [(0, 9)]), (1_000, [])])
@with_watched_replica()
async def test_before_judges_a_pin_by_its_batches_and_not_its_time_index(watched, first_ms, spans):
    watched.replica.append(timestamp_ms=first_ms)
    watched.replica.append(8, timestamp_ms=1_000)
    (watched.replica.directory / f"{0:020}.timeindex").write_bytes(struct.pack(">qi", 1_000, 8))
    watched.replica.roll()
    watched.report_ends()
    await watched.harness.pin()
    await erase(watched, 2_000)
    await watched.cycle(MAX_AGE_MS)
    assert watched.spans == spans


@with_watched_replica()
async def test_unknown_end_offset_is_a_failure(watched):
    await populate(watched)
    watched.cluster.end_offsets.clear()
    assert ("not_checked", True) in await erase(watched)
    assert search(watched) == []


@with_watched_replica()
async def test_election_before_the_erasure_is_not_reported(watched, caplog):
    await populate(watched)
    watched.replica.elect()
    watched.replica.append(value=MARKER)
    watched.report_ends()
    await erase(watched)
    watched.replica.elect()
    await watched.commit()
    assert (watched.failures, "reuse" in caplog.text) == ([], False)


@with_watched_replica()
async def test_live_topic_that_was_erased_as_deleted_is_reported(watched):
    await populate(watched)
    planned = ErasedPartition(topic_id=watched.part.topic_id, partition=0, stop=9, erases_all=True)
    await create_eraser(watched).record(Erasure(topic="orders", before_ms=None, requested_ms=0, partitions=(planned,)))
    await apply_observed(watched)
    await watched.commit()
    assert watched.failures == []
    await watched.cycle(GRACE_MS)
    (failure,) = watched.failures
    assert "was erased as a deleted topic" in failure


@with_watched_replica()
async def test_late_upload_of_a_deleted_topic_is_not_readable(watched):
    await populate(watched)
    await watched.cycle(MAX_AGE_MS)
    planned = ErasedPartition(topic_id=watched.part.topic_id, partition=0, stop=4, erases_all=True)
    await create_eraser(watched).record(Erasure(topic="orders", before_ms=None, requested_ms=0, partitions=(planned,)))
    assert watched.spans == []


@with_watched_replica()
async def test_archived_records_beyond_the_end_of_a_truncated_log_are_a_failure(watched):
    await populate(watched)
    await watched.cycle(MAX_AGE_MS)
    watched.replica.elect(truncate_to=7)
    watched.report_ends(leader=2)
    assert await erase(watched) == {("kafka", False), ("later_segments", True)}
    await watched.commit()
    assert (await erase(watched), search(watched)) == ({("kafka", False)}, [])


def test_followers_do_not_upload_their_pins_again(tmp_path):
    """Node 1 leads and erases. Node 2 has not seen the erasure when it fills gaps, and node 3 is stopped meanwhile."""

    async def main():
        nodes = leader, running, stopped = create_fleet(tmp_path, 3)
        uploads = []

        def append(value, leader_id):
            for node in nodes:
                node.replica.append(4, value=value)
                node.replica.roll()
            leader.report_ends(leader=leader_id)

        append(MARKER, 1)
        for node in nodes:
            await node.start()
        append(MARKER, 1)
        for node in nodes:
            await node.harness.pin()
            assert search_files(node.root / f"pins-{node.node}")
        await stopped.stop()
        assert await erase(leader) == {("kafka", False)}
        leader.store.before = lambda operation, key: uploads.append(key) if operation == "put" else None
        await leader.stop()
        leader.cluster.leaders[leader.replica.name] = None  # without a leader, each node uploads what only it has
        await running.harness.pin()
        await running.tierer.pipeline.gap_filler.run_once()
        await stopped.start()
        await leader.start()
        for node in nodes:
            await node.cycle(MAX_AGE_MS)
        assert [key for key in uploads if key.endswith(".log")] == []

        for node in nodes:
            node.replica.elect()
        append(b"later", 3)
        for node in (stopped, *nodes):
            await node.cycle(MAX_AGE_MS)
        assert len([key for key in uploads if key.endswith(".log")]) == 1
        for node in nodes:
            assert (node.spans, search(node)) == ([(8, 12)], [])
            await node.stop()

    asyncio.run(main())


@pytest.mark.slow
def test_restart_completes_an_erasure_after_a_failure_of_each_write(tmp_path):
    async def fails_at(step):
        watched, writes = WatchedReplica(tmp_path / str(step)), count(1)
        await watched.start()
        await populate(watched)

        def fail(operation, key):
            if operation in ("put", "delete") and next(writes) >= step:
                raise RemoteUnavailable("the bucket is down")

        watched.store.before = fail
        try:
            await erase(watched)
            return False
        except RemoteUnavailable:
            await watched.stop()
            watched.store.before = lambda operation, key: None
            await watched.start()
            await apply_observed(watched)
            return True
        finally:
            assert (search(watched) == []) == (get_head(watched).erased_to == 9) == (step > 1)
            await watched.stop()

    assert next(step for step in count(1) if not asyncio.run(fails_at(step))) > 3


@with_watched_replica()
async def test_plan_for_a_deleted_topic_leaves_out_the_live_one(watched):
    await populate(watched)
    watched.delete_topic()
    await watched.harness.pin()
    eraser, deleted_id, live_id = create_eraser(watched), watched.part.topic_id, Uuid(b"n" * 16)
    watched.cluster.topic_ids["orders"] = live_id
    watched.cluster.leaders[watched.replica.name] = 2
    plan = await eraser.plan(EraseTarget("orders", deleted_id), None)
    assert [(erased.part, erased.stop) for erased in plan.partitions] == [(watched.part, 9)]
    assert plan.topics == {deleted_id: "deleted", live_id: "live"}
    (remainder,) = plan.remainders
    assert "file.delete.delay.ms" in remainder.detail
