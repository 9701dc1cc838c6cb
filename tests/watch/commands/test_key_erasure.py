"""Erasures of keys in watch mode, next to simulated replicas."""

import asyncio
import threading
from dataclasses import replace
from functools import partial

import pytest

from kit.checkers.marker_search import MARKER, search_files
from kit.harnesses.watch_erasure import create_eraser, erase, get_head
from kit.harnesses.watch_tierer import KEYS
from kit.harnesses.watched_replica import MAX_AGE_MS, create_fleet, with_watched_replica
from kit.servers.archive_daemon import tree
from tierd.base.errors import TierdError
from tierd.base.ids import Uuid
from tierd.query.archive_reader import ArchiveReader
from tierd.query.key_indexer import index_topic
from tierd.remote.crc import crc32c
from tierd.remote.format.key_erasures import EndState
from tierd.remote.format.node_reports import put_node
from tierd.remote.format.rewrites import is_thinned
from tierd.remote.object_keys import ObjectKind
from tierd.tiering.erase.plan import EraseTarget
from tierd.tiering.interface.options import ERASURE_CHECK_INTERVAL_MS
from tierd.watch.commands.key_erasure_command import KeyErasureCommand, describe_results
from tierd.watch.commands.key_erasure_worker import KeyErasureWorker

KEY, TARGET = b"customer-17", EraseTarget("orders")


def append(watched, *, roll=True):
    """Append three records, of which the second has the key."""
    watched.replica.append(key=b"other")
    watched.replica.append(key=KEY, value=MARKER)
    watched.replica.append(key=b"other")
    if roll:
        watched.replica.roll()
    watched.report_ends()


def create_worker(watched):
    return KeyErasureWorker(watched.tierer, partial(asyncio.to_thread, watched.harness.inventory.scan))


async def record(watched):
    plan = await create_eraser(watched).plan(TARGET, None)
    command = KeyErasureCommand(create_worker(watched))
    await command.require_supported()
    await command.record(TARGET, plan, [KEY])


async def predict(watched, key=KEY):
    plan = await create_eraser(watched).plan(TARGET, None)
    result = await KeyErasureCommand(create_worker(watched)).run(TARGET, plan, [key], dry=True)
    return [item.detail for item in result.remainders if item.failed]


async def work(watched, worker=None):
    """Let the node see the record and run its passes. Return the details of what remains."""
    worker = worker or create_worker(watched)
    for _ in range(2):
        watched.clock.advance(watched.tierer.context.options.remote.refresh_interval_ms + ERASURE_CHECK_INTERVAL_MS)
        await worker.run_once()
    return [item.detail for item in describe_results(read_record(watched)).remainders]


def read_record(watched):
    (erasure,) = watched.tierer.key_erasures.read_all()
    return erasure


def search(watched):
    """Return the objects and state files that have the erased value or the key."""
    keys = [info.key for info in watched.store.list("")]
    objects = [key for key in keys if MARKER in watched.store.get(key) or KEY in watched.store.get(key)]
    return objects + search_files(watched.root / f"state-{watched.node}")


def list_offsets(watched):
    watched.harness.inventory.scan()
    return list(watched.harness.records(watched.part))


def run_fleet(tmp_path, scenario):
    async def main():
        nodes = create_fleet(tmp_path, 2)
        for node in nodes:
            await node.start()
        try:
            await scenario(*nodes)
        finally:
            for node in nodes:
                await node.stop()

    asyncio.run(main())


@with_watched_replica()
async def test_archived_and_pinned_records_are_erased_and_later_ones_stay(watched):
    append(watched)
    await watched.cycle()
    append(watched)
    append(watched, roll=False)
    await watched.harness.pin()
    kafka_files = tree(watched.root / "data")
    await record(watched)
    assert await work(watched) == []
    await watched.cycle(MAX_AGE_MS)
    assert (search(watched), list_offsets(watched)) == ([], [0, 2, 3, 5, 6, 8])
    assert all(is_thinned(segment.segment_id) for segment in watched.segments)
    assert get_head(watched).has_rewritten
    assert tree(watched.root / "data") == kafka_files

    watched.replica.append(key=KEY)
    await watched.restart()
    await watched.commit(MAX_AGE_MS)
    await watched.cycle(MAX_AGE_MS)
    assert list_offsets(watched) == [0, 2, 3, 5, 6, 8, 9]


@with_watched_replica()
async def test_merge_waits_for_a_pending_erasure(watched):
    for _ in range(2):
        append(watched)
        await watched.cycle()
    await record(watched)
    merge = partial(watched.tierer.rewriter.run_now, watched.part, includes_earlier=False)
    assert ((await merge()).waiting, len(watched.segments)) == ("an erasure of keys is in progress", 2)
    assert await work(watched) == []
    assert ((await merge()).totals.segments_after, search(watched)) == (1, [])


@with_watched_replica()
async def test_erasure_is_complete_only_after_a_pass_that_deletes_late_objects(watched):
    append(watched)
    await watched.cycle()
    (old,), worker = watched.segments, create_worker(watched)
    late = watched.store.get(old.log_key)
    await record(watched)
    await work(watched, worker)
    progress = read_record(watched).ends[0].progress
    assert (progress.state, progress.segments, progress.records) == (EndState.ERASED, 1, 1)
    watched.store.put(old.log_key, late, crc32c=crc32c(late))
    watched.clock.advance(watched.tierer.context.options.settle_ms)
    await work(watched, worker)
    assert (read_record(watched).is_complete, search(watched)) == (True, [])


@with_watched_replica()
async def test_node_of_an_earlier_release_prevents_any_change(watched):
    append(watched)
    await watched.cycle()
    put_node(watched.store, KEYS, replace(watched.tierer.reporter.build_report(), node=2, reads_rewrites=True))
    before = {info.key: info.etag for info in watched.store.list("")}
    with pytest.raises(TierdError, match=r"nothing was erased, because node 2 .* cannot erase keys"):
        await record(watched)
    assert {info.key: info.etag for info in watched.store.list("")} == before


@with_watched_replica()
async def test_lost_segment_is_repaired_from_its_pin_without_the_key(watched):
    append(watched)
    await watched.harness.pin()
    await record(watched)
    await watched.tierer.pipeline.run_once()
    await watched.wait_for_upload_attempt()
    (row,) = watched.tierer.context.catalog.committed(watched.part, 0, 3)
    watched.store.delete([row.remote.log_key])
    await watched.tierer.integrity.check_range(watched.part, (0, 3))
    await watched.wait_for_upload_attempt()
    await watched.cycle()
    assert watched.segments[0].segment_id != row.remote.segment_id
    assert (search(watched), list_offsets(watched)) == ([], [0, 2])


@with_watched_replica()
async def test_upload_that_began_before_the_erasure_is_not_committed(watched):
    started, proceed = threading.Event(), threading.Event()

    def stall(operation, key):
        if operation == "put" and key.endswith(".log"):
            started.set()
            assert proceed.wait(60)

    append(watched)
    watched.store.before = stall
    await watched.tierer.pipeline.run_once()
    assert await asyncio.to_thread(started.wait, 60)
    await record(watched)
    proceed.set()
    await watched.wait_for_upload_attempt()
    await watched.cycle(MAX_AGE_MS)
    assert list_offsets(watched) == [0, 2]
    watched.clock.advance(watched.tierer.context.options.settle_ms)
    assert (await work(watched), search(watched)) == ([], [])


@with_watched_replica()
async def test_transaction_outcomes_survive_an_upload_without_the_key(watched):
    watched.replica.append(producer=7, key=KEY, value=MARKER)
    watched.replica.append(producer=7, key=b"other")
    watched.replica.end_transaction(7, abort=True)
    watched.replica.roll()
    watched.report_ends()
    await record(watched)
    await watched.cycle()
    (segment,) = watched.segments
    assert (search(watched), list_offsets(watched)) == ([], [1, 2])
    assert segment.layout.transaction is not None


def test_only_the_leader_rewrites_and_the_report_waits_for_it(tmp_path):
    async def scenario(leader, follower):
        for node in (follower, leader):
            append(node)
            await node.cycle()
        await record(follower)
        (detail,) = await work(follower)
        assert detail.startswith("its leader's tierd has not finished")
        assert len(search(leader)) == 1
        assert (await work(leader), search(leader), list_offsets(leader)) == ([], [], [0, 2])

    run_fleet(tmp_path, scenario)


def test_new_leader_finishes_the_erasure_and_uploads_its_pins_without_the_key(tmp_path):
    async def scenario(first, second):
        for node in (second, first):
            append(node)
            await node.cycle()
        append(first)
        append(second)
        await record(first)
        for node in (first, second):
            node.replica.elect()
        second.report_ends(leader=2)
        await second.cycle(MAX_AGE_MS)
        assert await work(first)  # it has not noticed the election, and must delete nothing of its successor
        assert (await work(second), list_offsets(second)) == ([], [0, 2, 3, 5])
        assert search(second) == []

    run_fleet(tmp_path, scenario)


def test_follower_fills_a_gap_without_the_key(tmp_path):
    async def scenario(leader, follower):
        append(leader)
        append(follower)
        await follower.cycle()
        await record(leader)
        follower.delete_topic()
        await follower.cycle(MAX_AGE_MS)
        await follower.cycle(MAX_AGE_MS)
        assert (search(follower), list_offsets(follower)) == ([], [0, 2])

    run_fleet(tmp_path, scenario)


def test_records_that_an_election_brings_back_above_the_end_are_left_out(tmp_path):
    async def scenario(first, second):
        for node in (first, second):
            node.replica.append(key=b"other")
        append(second)  # the first broker never gets these
        first.replica.elect()
        await first.commit()
        await record(first)
        second.replica.elect()
        second.replica.elect()
        second.report_ends(leader=2)
        await second.cycle(MAX_AGE_MS)
        await second.cycle(MAX_AGE_MS)
        assert (search(second), list_offsets(second)) == ([], [0, 1, 3])

    run_fleet(tmp_path, scenario)


@with_watched_replica()
async def test_segment_that_is_displaced_before_its_rewrite_is_reported(watched):
    append(watched, roll=False)
    await watched.cycle(MAX_AGE_MS)
    await watched.cycle(MAX_AGE_MS)
    await record(watched)
    watched.replica.elect(truncate_to=0)
    watched.replica.append(key=b"other")
    await watched.commit(MAX_AGE_MS)
    (detail,) = await work(watched)
    assert "no leader can rewrite; `tierd erase orders.displaced-" in detail
    assert await predict(watched) == [detail]
    assert ["displaced" in key for key in search(watched)] == [True]


@with_watched_replica()
async def test_sources_of_a_displaced_merge_are_not_kept_as_the_only_copy(watched):
    for _ in range(2):
        append(watched, roll=False)
        await watched.cycle(MAX_AGE_MS)
        await watched.cycle(MAX_AGE_MS)
    assert (await watched.tierer.rewriter.run_now(watched.part, includes_earlier=False)).totals.segments_before == 2
    await record(watched)
    watched.replica.elect(truncate_to=0)
    watched.replica.append(key=b"other")
    await watched.commit(MAX_AGE_MS)
    (detail,) = await work(watched)
    assert "no leader can rewrite; `tierd erase orders.displaced-" in detail
    assert ["displaced" in key for key in search(watched)] == [True]


@with_watched_replica()
async def test_upload_that_an_earlier_leader_abandoned_after_the_end_is_deleted(watched):
    append(watched)
    await watched.cycle()
    append(watched, roll=False)
    (segment,) = watched.segments
    abandoned = KEYS.segment(replace(segment.name, base=3, segment_id=Uuid(b"x" * 16)), ObjectKind.LOG)
    watched.store.put(abandoned, MARKER, crc32c=crc32c(MARKER))
    await record(watched)
    assert (await work(watched), search(watched)) == ([], [])


@with_watched_replica()
async def test_deleted_topic_with_the_key_is_reported(watched):
    append(watched)
    await watched.cycle()
    watched.delete_topic()
    await watched.cycle()
    eraser = create_eraser(watched)
    del watched.cluster.topic_ids["orders"]
    await KeyErasureCommand(create_worker(watched)).record(TARGET, await eraser.plan(TARGET, None), [KEY])
    (detail,) = await work(watched)
    assert detail.startswith("the keys are in 1 segment that no leader can rewrite")
    assert detail.endswith("erases ALL records of that topic")
    assert (await predict(watched), await predict(watched, b"absent")) == ([detail], [])


@with_watched_replica()
async def test_pins_go_to_a_displaced_topic_without_the_key(watched):
    """Kafka reuses erased offsets, so their records are archived as another topic."""
    watched.replica.append(3)
    await watched.commit(MAX_AGE_MS)
    await erase(watched)
    watched.replica.elect(truncate_to=0)
    append(watched)
    await watched.harness.pin()
    await record(watched)
    await watched.cycle(MAX_AGE_MS)
    await watched.cycle(MAX_AGE_MS)
    assert ["displaced" in info.key for info in watched.store.list("") if info.key.endswith(".log")] == [True]
    assert search(watched) == []


@with_watched_replica()
async def test_expired_segment_with_the_key_loses_its_delete_delay(watched):
    for _ in range(2):
        append(watched)
        await watched.cycle()
    context = watched.tierer.context
    context.catalog.set_log_start(watched.part, 3)
    context.catalog.release(watched.part, 3, context.now_ms())
    await record(watched)
    assert (await work(watched), search(watched), list_offsets(watched)) == ([], [], [3, 5])


@with_watched_replica()
async def test_key_index_spares_the_leader_the_download_of_other_segments(watched):
    watched.replica.append(key=b"other")
    watched.replica.roll()
    append(watched)
    await watched.cycle()
    first, second = (segment.log_key for segment in watched.segments)
    index_topic(watched.harness.bucket, ArchiveReader(watched.harness.inventory), "orders")
    reads = set()
    watched.store.before = lambda operation, key: reads.add(key) if operation.startswith(("get", "open")) else None
    await record(watched)
    assert (await work(watched), reads & {first, second}) == ([], {second})
    assert [info.key for info in watched.store.list("") if info.key.endswith(".keys")] == []
