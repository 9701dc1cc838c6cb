"""A topic file with a higher epoch fences a leader only if the head of partition 0 shows a successor."""

from dataclasses import replace

import pytest

from kit.harnesses.watch_tierer import KEYS
from kit.harnesses.watched_replica import with_watched_replica
from tierd.base.ids import TopicPartition
from tierd.remote.format.heads import HEAD, read_head
from tierd.remote.format.topic_files import put_topic, read_topic

HIGHER_EPOCH = 7


async def raise_topic_file_epoch(watched):
    """Let the leader write the topic file, then store it with a higher epoch. Return the leader's version."""
    watched.replica.append(2)
    await watched.commit()
    file = read_topic(watched.store, KEYS, "orders", watched.part.topic_id)
    put_topic(watched.store, KEYS, replace(file, epoch=HIGHER_EPOCH))
    return file


async def add_partition(watched):
    watched.cluster.lead(TopicPartition("orders", 1), 0, node=2)
    watched.clock.advance(30_000)
    await watched.tierer.pipeline.run_once()
    await watched.copy(roll=False)


@with_watched_replica()
async def test_leader_updates_an_imported_topic_file(watched):
    file = await raise_topic_file_epoch(watched)
    await add_partition(watched)
    assert read_topic(watched.store, KEYS, "orders", file.topic_id) == replace(file, partitions=2)


@pytest.mark.parametrize("node", [1, 2], ids=["same broker", "another broker"])
@with_watched_replica()
async def test_former_leader_keeps_the_topic_file_of_its_successor(watched, node):
    file = await raise_topic_file_epoch(watched)
    stored = read_head(watched.store, KEYS, "orders", file.topic_id, 0)
    head = replace(stored.head, epoch=HIGHER_EPOCH, node=node)
    HEAD.put(watched.store, KEYS.head(head.topic, head.topic_id, head.partition), head, if_match=stored.etag)
    await add_partition(watched)
    assert read_topic(watched.store, KEYS, "orders", file.topic_id) == replace(file, epoch=HIGHER_EPOCH)
    assert not watched.tierer.leadership.ownership.terms
