"""Nodes on opposite sides of an unclean election hold pins for the same offsets. Only one history is archived."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from kit.harnesses.truncation import lose_disk, read_topics, values
from kit.harnesses.watch_findings import compact, expire, lead, list_gaps, list_unverified, settle, write
from kit.harnesses.watch_tierer import KEYS
from kit.harnesses.watched_replica import create_fleet
from tierd.remote.format.node_reports import put_node
from tierd.storage.format.batch import iter_batches
from tierd.watch.commands.copy_command import vouch_for_pins
from tierd.watch.reports.node_reporter import list_held_ranges

pytestmark = pytest.mark.slow


@asynccontextmanager
async def fleet(tmp_path, count):
    """Yield stopped nodes whose replicas have offsets 0 and 1, which are archived."""
    nodes = create_fleet(tmp_path, count)
    for node in nodes:
        write(node.replica, 2)
    lead(nodes[0])
    for node in nodes:
        await node.start()
    await settle(*nodes)
    for node in nodes:
        await node.stop()
    yield nodes
    for node in nodes:
        await node.stop()


async def pin_and_remove(node):
    """Leave the node with confirmed pins of its replica, which Kafka then removes. The bucket is not reached."""
    lead(node)
    harness = node.create_harness()
    await asyncio.to_thread(harness.inventory.scan)
    for _ in range(2):
        await harness.pin()
    await harness.close()
    node.replica.delete()


def list_epochs(node):
    """Return the offset and leader epoch of each archived batch."""
    return [(header.base_offset, header.leader_epoch) for _, header in iter_batches(node.archived_log)]


def list_kept(node):
    return [failure.offsets for failure in node.tierer.context.failures.current() if failure.pin_folder]


def list_held(node):
    return [(item.start, item.stop, item.stable) for item in node.tierer.reporter.build_report().held_ranges]


async def leave_gap(old, new, leader):
    """Epoch 1 begins at offset 2. The archive lacks 2 to 7, and the leader has no epochs for them."""
    write(old.replica, 3)
    await pin_and_remove(old)
    for node in (new, leader):
        node.replica.elect()
        write(node.replica, 6, 2)
    await pin_and_remove(new)
    expire(leader.replica, 8)
    lead(leader)
    await leader.start()
    assert list_gaps(leader) == [("orders", 0, 2, 8)]


@pytest.mark.parametrize(("removed", "expected"), [(3, [("orders", 0, 3, 4, "continuity")]), (6, [])])
def test_gap_is_filled_from_a_replica_that_was_compacted_around_an_election(tmp_path, removed, expected):
    """Epoch 1 begins at offset 5. The replica may have been truncated there, after its cleaner had run."""

    async def run():
        async with fleet(tmp_path, 2) as (leader, follower):
            for node in (follower, leader):
                node.cluster.settings |= {"compacted": True, "delete_retention_ms": 86_400_000}
            await leader.start()
            await settle(leader)
            assert await leader.recovery_point_ms()
            await leader.stop()
            for node in (follower, leader):
                write(node.replica, 3)
                node.replica.elect()
                write(node.replica, 3, 2)
            compact(follower.replica, 2 if removed < 5 else 5, {removed})
            await pin_and_remove(follower)
            expire(leader.replica, 8)
            lead(leader)
            await leader.start()
            known = list_unverified(leader)
            await follower.start()
            await settle(follower, leader)
            assert not list_gaps(leader)
            assert [item for item in list_unverified(leader) if item not in known] == expected

    asyncio.run(run())


@pytest.mark.parametrize("first", ["old", "new"])
def test_gap_is_filled_only_from_the_history_that_follows_it(tmp_path, first):
    async def run():
        async with fleet(tmp_path, 3) as (old, new, leader):
            await leave_gap(old, new, leader)
            for node in (old, new) if first == "old" else (new, old):
                await node.start()
                await settle(node, leader)
            await settle(old)
            assert list_epochs(leader) == [(0, 0), (1, 0), *((offset, 1) for offset in range(2, 10))]
            assert list_kept(old) == [(2, 5)]

    asyncio.run(run())


@pytest.mark.parametrize("first", ["old", "new"])
def test_truncated_history_does_not_fill_a_gap_that_ends_with_one_of_its_segments(tmp_path, first):
    """Its later pins show that it was truncated, but not where."""

    async def run():
        async with fleet(tmp_path, 3) as (old, new, leader):
            write(old.replica, 2, 2)
            await pin_and_remove(old)
            for node in (new, leader):
                node.replica.elect()
                write(node.replica, 2)
            await pin_and_remove(new)
            leader.replica.elect()
            write(leader.replica, 2)
            expire(leader.replica, 4)
            lead(leader)
            await leader.start()
            assert list_gaps(leader) == [("orders", 0, 2, 4)]
            for node in (old, new) if first == "old" else (new, old):
                await node.start()
                await settle(node, leader)
            await settle(old)
            assert list_epochs(leader) == [(0, 0), (1, 0), (2, 1), (3, 1), (4, 2), (5, 2)]
            assert ({offset for span in list_kept(old) for offset in range(*span)}, list_kept(new)) == (
                {2, 3, 4, 5},
                [],
            )

    asyncio.run(run())


def test_pins_that_may_be_of_another_history_are_reported_and_can_be_vouched_for(tmp_path):
    async def run():
        async with fleet(tmp_path, 3) as (old, new, leader):
            await leave_gap(old, new, leader)
            await old.start()
            await settle(old)
            assert (list_gaps(old), list_kept(old)) == ([("orders", 0, 2, 8)], [(2, 5)])
            assert list_held(old) == [(2, 5, False)]
            await vouch_for_pins(old.tierer.pipeline, "orders", is_dry_run=False)
            await settle(old, old)
            assert (list_gaps(old), list_kept(old), old.pinned_logs) == ([("orders", 0, 2, 8)], [], [])
            await new.start()
            await settle(new)
            assert read_topics(new) == (values(0, 2) + values(2, 10, 1), [values(2, 5)])

    asyncio.run(run())


def test_batch_that_spans_the_end_of_a_gap_causes_no_upload_twice(tmp_path):
    async def run():
        async with fleet(tmp_path, 2) as (old, leader):
            write(old.replica, 1)
            write(old.replica, 1, records=3)
            await pin_and_remove(old)
            write(leader.replica, 2, 2)  # the same epoch, as after a broker has lost unflushed records
            leader.replica.elect()
            expire(leader.replica, 4)
            lead(leader)
            await leader.start()
            await old.start()
            await settle(old)
            logs = [info.key for info in old.store.list(KEYS.prefix + "orders") if info.key.endswith(".log")]
            assert (old.spans, len(logs), list_kept(old)) == ([(0, 2), (2, 3), (4, 6)], 3, [(3, 4)])

    asyncio.run(run())


async def leave_gap_inside_batch(old, node, leader, *, is_closed):
    """The archive has the old history up to offset 3. The new one has the batch [3, 5), so offset 4 is a gap.

    Retention has hidden the election from the leader. The follower *node* still has the batch in its log.
    """
    write(old.replica, 2)
    lead(old)
    await old.start()
    await settle(old)
    await old.stop()
    for replica in (node.replica, leader.replica):
        replica.elect()
        replica.append(1)
        replica.append(1, records=2)
    leader.replica.roll()
    write(leader.replica, 2)
    expire(leader.replica, 5)
    node.replica.append(2)
    if is_closed:
        node.replica.roll()
    lead(leader)
    for started in (leader, node):
        await started.start()
    await settle(leader, node)
    assert list_gaps(node) == [("orders", 0, 4, 5)]


@pytest.mark.parametrize("is_closed", [False, True])
def test_pins_that_cannot_fill_a_gap_are_stranded_although_kafka_has_them(tmp_path, is_closed):
    async def run():
        async with fleet(tmp_path, 3) as (old, node, leader):
            await leave_gap_inside_batch(old, node, leader, is_closed=is_closed)
            assert (list_held(node), list_kept(node)) == ([(4, 5, False)], [(2, 5)])
            await vouch_for_pins(node.tierer.pipeline, "orders", is_dry_run=False)
            await settle(node, node)
            assert (list_held(node), list_kept(node), node.pinned_logs) == ([], [], [])
            for replica in (node.replica, leader.replica):
                replica.append(2)
            lead(leader)
            for _ in range(2):
                await node.harness.pin()
            assert (list_held(node), node.tierer.pipeline.gap_filler.notes()) == ([], [])
            await node.restart()  # which pins the segment again
            await settle(leader, node, node)
            assert (list_held(node), list_kept(node), node.pinned_logs) == ([], [], [])
            await leader.tierer.gaps.accept("orders", 0, None, None, who="a", why="b", dry=False)
            await settle(leader)
            assert read_topics(node, skip_missing=True) == (values(0, 4) + values(5, 9, 1), [values(2, 5, 1)])

    asyncio.run(run())


def test_nodes_that_append_to_a_deleted_topic_at_the_same_time_do_not_mix(tmp_path):
    async def run():
        async with fleet(tmp_path, 2) as (old, new):
            write(old.replica, 2)
            await pin_and_remove(old)
            new.replica.elect()
            write(new.replica, 2, 2)
            await pin_and_remove(new)
            old.cluster.leaders.clear()
            for node in (old, new):
                node.harness = node.create_harness()
                node.tierer = node.harness.tierer
                await node.tierer.join_archive()

            def fill(node):
                pins, pipeline = node.tierer.pin_manager.pins, node.tierer.pipeline
                filler = pipeline.gap_filler.filler(node.replica.name, node.part)
                return filler.fill(pins.segments(node.part).stable, beyond_end=True)

            def fill_before_the_first_upload(operation, key):
                if operation == "put" and key.endswith(".log"):
                    old.store.before = lambda operation, key: None
                    left_out.extend(fill(new))

            left_out = []
            old.store.before = fill_before_the_first_upload
            assert await asyncio.to_thread(fill, old) == []
            assert (left_out, list_epochs(old)) == ([(2, 6)], [(offset, 0) for offset in range(4)])
            assert list_unverified(old) == [("orders", 0, 2, 4, "continuity")]

    asyncio.run(run())


def test_vouched_pins_after_the_end_of_a_deleted_topic_are_released(tmp_path):
    async def run():
        async with fleet(tmp_path, 2) as (old, new):
            write(old.replica, 2, 2, 2)
            await pin_and_remove(old)
            new.replica.elect()
            write(new.replica, 2)
            await pin_and_remove(new)
            old.cluster.leaders.clear()
            for node in (new, old):
                await node.start()
                await settle(node, node)
            await vouch_for_pins(old.tierer.pipeline, "orders", is_dry_run=False)
            await settle(old, old)
            assert read_topics(old) == (values(0, 2) + values(2, 4, 1), [values(2, 8)])
            assert (list_kept(old), old.pinned_logs) == ([], [])

    asyncio.run(run())


@pytest.mark.parametrize("leader_start", [3, 5])
def test_reassigned_replica_fills_the_gap_before_a_clean_election(tmp_path, leader_start):
    async def run():
        async with fleet(tmp_path, 2) as (old, leader):
            for node in (old, leader):
                write(node.replica, 1, 2)
            await pin_and_remove(old)
            leader.replica.elect()
            write(leader.replica, 2)
            expire(leader.replica, leader_start)
            lead(leader)
            harness = old.create_harness()
            await asyncio.to_thread(harness.inventory.scan)
            await harness.pin()
            await harness.tierer.join_archive()
            await harness.tierer.reporter.write()
            await harness.close()
            await leader.start()
            assert list_gaps(leader) == [("orders", 0, 2, leader_start)]
            await old.start()
            await settle(old, leader)
            assert (leader.spans[-1][1], list_gaps(leader), list_unverified(leader), old.failures) == (7, [], [], [])

    asyncio.run(run())


@pytest.mark.parametrize("is_clean", [False, True])
def test_leader_relies_only_on_a_holder_whose_pins_connect_the_archive_with_its_log(tmp_path, is_clean):
    """The holder never fills the gap."""

    async def run():
        async with fleet(tmp_path, 2) as (holder, leader):
            write(holder.replica, 2 if is_clean else 3)
            await pin_and_remove(holder)
            write(leader.replica, 2)
            leader.replica.elect()
            write(leader.replica, 2)
            expire(leader.replica, 4)
            lead(leader)
            holder.harness = holder.create_harness()
            await asyncio.to_thread(holder.harness.inventory.scan)
            await holder.harness.pin()
            put_node(holder.store, KEYS, holder.harness.tierer.reporter.build_report())
            await leader.start()
            assert list_gaps(leader) == [("orders", 0, 2, 4)]
            assert list_unverified(leader) == ([] if is_clean else [("orders", 0, 0, 2, "continuity")])

    asyncio.run(run())


def test_pin_of_another_history_is_reported_from_its_first_offset(tmp_path):
    async def run():
        async with fleet(tmp_path, 1) as (node,):
            lose_disk(node)
            write(node.replica, 4)
            await pin_and_remove(node)
            node.cluster.leaders.clear()
            await node.start()
            await settle(node)
            assert list_kept(node) == [(0, 4)]

    asyncio.run(run())


def test_gap_is_filled_from_the_active_segment_of_a_follower(tmp_path):
    async def run():
        async with fleet(tmp_path, 2) as (leader, follower):
            follower.replica.append(5)
            write(leader.replica, 3, 2)
            expire(leader.replica, 5)
            lead(leader)
            await leader.start()
            assert list_gaps(leader) == [("orders", 0, 2, 5)]
            harness = follower.create_harness()
            await asyncio.to_thread(harness.inventory.scan)
            for _ in range(2):
                await harness.pin()
            manager = harness.tierer.pin_manager
            held, _ = list_held_ranges(manager.broker, manager.pins, manager.unconnected, harness.inventory.heads)
            await harness.close()
            assert [(item.start, item.stop) for item in held] == [(2, 5)]
            await follower.start()
            await settle(follower, leader)
            assert (read_topics(leader), list_unverified(leader)) == ((values(0, 7), []), [])

    asyncio.run(run())
