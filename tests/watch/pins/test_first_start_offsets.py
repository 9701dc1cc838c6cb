"""Watch mode starts a partition at Kafka's log start offset, and keeps what it had pinned before a deletion."""

import asyncio
from dataclasses import replace

import pytest

from kit.harnesses.watched_replica import WatchedReplica, create_fleet
from tierd.remote.format.node_reports import read_node
from tierd.storage.format.file_names import LEADER_EPOCH_CHECKPOINT


def fill(watched):
    """Write batches of three records: offsets 0 to 8 in a closed segment, and 9 to 14 in the active one."""
    watched.replica.append(3, records=3)
    watched.replica.roll()
    watched.replica.append(2, records=3)


def delete_records(watched, offset, *, confirmed=None):
    (watched.replica.directory / LEADER_EPOCH_CHECKPOINT).write_text(f"0\n1\n0 {offset}\n")
    ends = replace(watched.replica.ends(), log_start=offset if confirmed is None else confirmed)
    watched.cluster.end_offsets[watched.replica.name] = ends


async def archive(*nodes):
    """Upload everything, give all nodes time to fill gaps, and return the log start offset and the first stored one."""
    await nodes[0].copy(roll=True)
    for _ in range(3):
        for node in nodes:
            await node.cycle(400_000)
    spans, head = nodes[0].spans, nodes[0].harness.inventory.heads[nodes[0].part]
    assert [start for start, _ in spans[1:]] == [stop for _, stop in spans[:-1]]
    assert (head.gaps, [node.pinned_logs + node.failures for node in nodes]) == ((), [[]] * len(nodes))
    for node in nodes:
        await node.stop()
    return head.log_start, spans[0][0] if spans else None


@pytest.mark.slow
@pytest.mark.parametrize(("offset", "first"), [(1, 0), (3, 3), (5, 3), (9, 9), (13, 12), (15, None)])
def test_no_replica_archives_what_was_deleted_before_it_started(tmp_path, offset, first):
    async def run():
        nodes = create_fleet(tmp_path, 2)
        for node in nodes:
            fill(node)
            delete_records(node, offset)
        for node in nodes:
            await node.start()
        await nodes[1].restart()
        return await archive(*nodes)

    assert asyncio.run(run()) == (offset, first)


def test_follower_unpins_an_active_segment_that_begins_with_deleted_records(tmp_path):
    async def run():
        nodes = create_fleet(tmp_path, 2)
        for node in nodes:
            node.replica.append(3, records=3)
            delete_records(node, 3)
            await node.start()
        return await archive(*nodes)

    assert asyncio.run(run()) == (3, 3)


def test_leader_epochs_alone_are_no_evidence_of_a_deletion(tmp_path):
    async def run():
        fill(watched := WatchedReplica(tmp_path))
        delete_records(watched, 9, confirmed=0)
        await watched.start()
        return await archive(watched)

    assert asyncio.run(run()) == (0, 0)


@pytest.mark.slow
@pytest.mark.parametrize("first_start", [0, 5])
def test_records_that_were_pinned_before_a_deletion_are_kept_across_a_restart(tmp_path, first_start):
    async def run():
        fill(watched := WatchedReplica(tmp_path))
        delete_records(watched, first_start)
        harness = watched.create_harness()
        await harness.pin()
        await harness.close()
        delete_records(watched, 13)
        await watched.start()
        return await archive(watched)

    assert asyncio.run(run()) == (first_start, 3 if first_start else 0)


def test_deleted_topic_is_uploaded_from_the_batch_in_which_its_log_starts(tmp_path):
    async def run():
        fill(watched := WatchedReplica(tmp_path))
        delete_records(watched, 5)
        harness = watched.create_harness()
        await harness.pin()
        watched.delete_topic()
        await harness.pin()
        await harness.tierer.join_archive()
        await harness.run_cycle()
        watched.harness, watched.part = harness, harness.tierer.pin_manager.pins.parts[0]
        spans = watched.spans
        await harness.close()
        return harness.inventory.heads[watched.part].log_start, spans

    assert asyncio.run(run()) == (5, [(3, 9), (9, 15)])


def test_report_names_a_topic_that_is_no_longer_archived_even_after_its_deletion(tmp_path):
    async def report(watched):
        await watched.tierer.reporter.write()
        return [
            (item.topic, item.reason)
            for item in read_node(watched.store, watched.harness.bucket.keys, 1).stopped_topics
        ]

    async def run():
        fill(watched := WatchedReplica(tmp_path))
        watched.report_ends()
        await watched.start()
        reports = [await report(watched)]
        for is_enabled in (False, True, False):
            watched.defaults["remote.storage.enable"] = str(is_enabled).lower()
            await watched.restart()
            reports.append(await report(watched))
        watched.delete_topic()
        await watched.restart()
        reports.append(await report(watched))
        await watched.stop()
        return reports

    stopped = [("orders", "remote.storage.enable=false")]
    assert asyncio.run(run()) == [[], stopped, [], stopped, stopped]
