"""Several nodes upload discarded pins to one displaced topic. Each may have only a part of that history."""

import asyncio

import pytest

from kit.builders.kafka_log_dirs import remove_segment
from kit.harnesses.truncation import read_topics, values
from kit.harnesses.watch_findings import lead, settle, write
from kit.harnesses.watch_tierer import KEYS
from kit.harnesses.watched_replica import create_fleet
from tierd.base.errors import TierdError
from tierd.remote.format.heads import read_head
from tierd.watch.commands.copy_command import vouch_for_pins

pytestmark = pytest.mark.slow


async def pin_log(node, epochs, *, released=()):
    """Pin one segment of two records for each of *epochs*, except the *released* ones. Kafka then removes the log."""
    for epoch in epochs:
        while node.replica.epochs[-1][0] < epoch:
            node.replica.elect()
        write(node.replica, 2)
    lead(node)
    harness = node.create_harness()
    await asyncio.to_thread(harness.inventory.scan)
    for _ in range(2):
        await harness.pin()
    pins = harness.tierer.pin_manager.pins
    (folder,) = (pins.segments(part).directory for part in pins.parts)
    await harness.close()
    for base in released:
        remove_segment(folder, base)
    node.replica.delete()


async def archive_other_history(leader):
    """Archive offsets 0 to 7 in leader epoch 3."""
    for _ in range(3):
        leader.replica.elect()
    write(leader.replica, 8)
    lead(leader)
    await leader.start()
    await settle(leader)
    await leader.stop()


async def vouch(node):
    await node.start()
    try:
        await settle(node)
        await vouch_for_pins(node.tierer.pipeline, "orders", is_dry_run=False)
        await settle(node, node)
    finally:
        await node.stop()


def read_displaced_head(node):
    (head,) = (head for head in node.harness.inventory.heads.values() if head.topic != "orders")
    return read_head(node.store, KEYS, head.topic, head.topic_id, head.partition).head


@pytest.mark.parametrize(
    ("epochs", "released", "lineage"),
    [
        pytest.param((0, 0, 1, 1), (2, 4), [(0, 0), (1, 4)], id="the start of an epoch"),
        pytest.param((0, 1, 1, 2), (2, 4), [(0, 0), (1, 2), (2, 6)], id="a complete epoch"),
        pytest.param((0, 1, 1, 1), (0, 2), [(0, 0), (1, 2)], id="the start of the log"),
    ],
)
def test_second_node_uploads_what_the_first_lacks(tmp_path, epochs, released, lineage):
    async def run():
        first, second, leader = create_fleet(tmp_path, 3)
        await pin_log(first, epochs, released=released)
        await pin_log(second, epochs)
        await archive_other_history(leader)
        for node in (first, second):
            await vouch(node)
        expected = [value for index, epoch in enumerate(epochs) for value in values(2 * index, 2 * index + 2, epoch)]
        assert read_topics(second) == (values(0, 8, 3), [expected])
        assert (first.pinned_logs, second.pinned_logs) == ([], [])
        head = read_displaced_head(second)
        assert [(entry.epoch, entry.start) for entry in head.lineage] == lineage

    asyncio.run(run())


@pytest.mark.parametrize(
    ("archived", "pinned"),
    [
        pytest.param((1, 1, 1, 2), (0, 0, 2, 2), id="older than an earlier segment"),
        pytest.param((0, 0, 0, 2), (0, 1, 1, 2), id="newer than a later segment"),
    ],
)
def test_pins_whose_epoch_is_out_of_order_stay_on_disk(tmp_path, archived, pinned):
    async def run():
        first, second, leader = create_fleet(tmp_path, 3)
        await pin_log(first, archived, released=(2,))
        await pin_log(second, pinned)
        await archive_other_history(leader)
        await vouch(first)
        with pytest.raises(TierdError, match="from offset 2 on contradict the leader epochs"):
            await vouch(second)
        assert [entry.base for entry in read_displaced_head(second).entries] == [0, 4, 6]
        assert second.pinned_logs

    asyncio.run(run())
