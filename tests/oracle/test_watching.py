"""Tierers beside the three brokers of a real Kafka cluster: one bucket has every record once, whoever leads."""

import asyncio
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import pytest
from confluent_kafka import KafkaError, Producer

from kit.cluster import Cluster, running
from kit.kafka import START_S
from kit.neighbour import KEYS, Neighbour
from kit.tiers import until
from tierd.base.clock import SystemClock
from tierd.base.ids import PartitionId
from tierd.remote.memory_store import MemoryStore
from tierd.remote.metadata.heads import read_head

pytestmark = pytest.mark.kafka
SMALL = {"internal_segment_bytes": 20_000, "file_delete_delay_ms": 2_000}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    settings = {"log.retention.check.interval.ms": "1000", "log.initial.task.delay.ms": "1000"}
    with running(tmp_path_factory.mktemp("cluster"), settings) as cluster:
        yield cluster


Neighbours = dict[int, Neighbour]


@asynccontextmanager
async def neighbours(root: Path, cluster: Cluster, topic: str) -> AsyncIterator[Neighbours]:
    store = MemoryStore(SystemClock())
    found = {
        node: Neighbour(root, store, kafka.data, node, cluster.bootstrap, topic)
        for node, kafka in cluster.nodes.items()
    }
    for one in found.values():
        await one.tierer.join_archive()
    try:
        yield found
    finally:
        for one in found.values():
            await one.close()


async def rounds(found: Neighbours) -> None:
    for one in found.values():
        await one.round()


async def again_until(step: Callable[[], Awaitable[object]], done: Callable[[], object]) -> None:
    """What the cluster has decided reaches its brokers one after the other."""
    async with asyncio.timeout(START_S):
        await step()
        while not done():
            await step()


async def archive(found: Neighbours) -> None:
    """Until nobody has anything pinned, and all have seen the heads."""
    await again_until(
        lambda: rounds(found), lambda: not any(one.tierer.pin_manager.pins.parts for one in found.values())
    )
    await rounds(found)


async def pin(one: Neighbour) -> None:
    """Until all that has closed is known to be stable."""
    await again_until(one.pin, lambda: not one.tierer.pin_manager.pins.unconfirmed_ends)


def forget(cluster: Cluster, topic: str, below: int) -> None:
    """Kafka's retention deletes these offsets everywhere."""

    def is_gone() -> bool:
        running = (node for node in cluster.nodes.values() if node.is_running)
        logs = (path for node in running for path in (node.data / f"{topic}-0").glob("*.log*"))
        return all(int(path.name[:20]) >= below for path in logs)

    cluster.alter(topic, retention_bytes=30_000)
    until("Kafka has deleted them", is_gone, timeout_s=START_S)
    cluster.alter(topic, retention_bytes=-1)


def must_have(one: Neighbour, part: PartitionId, sent: list[bytes]) -> None:
    """All but what is in the active segment."""
    kept = one.records(part)
    assert kept == dict(enumerate(sent[: len(kept)]))
    assert len(kept) >= len(sent) - 20


def fill(cluster: Cluster, topic: str, first: int, count: int) -> list[bytes]:
    producer = Producer({"bootstrap.servers": cluster.bootstrap, "acks": "all", "batch.size": 4_000})
    values = [b"%08d" % at + b"x" * 1000 for at in range(first, first + count)]
    for value in values:
        producer.produce(topic, value, partition=0, on_delivery=_acknowledged)
    assert producer.flush(START_S) == 0
    return values


def _acknowledged(error: KafkaError | None, message: object) -> None:
    assert error is None, error


def test_leaders_move_and_the_bucket_has_every_record_once(tmp_path: Path, cluster: Cluster) -> None:
    part = PartitionId(cluster.create("moving", **SMALL), 0)

    async def run() -> None:
        sent: list[bytes] = []
        async with neighbours(tmp_path, cluster, "moving") as found:
            for leader in (1, 2, 3, 1):
                cluster.lead("moving", 0, leader)
                sent += fill(cluster, "moving", len(sent), 100)
                await archive(found)
            for one in found.values():
                must_have(one, part, sent)
            stored = read_head(found[1].bucket.store, KEYS, "moving", part.topic_id, 0)
            assert stored is not None
            assert (stored.head.node, stored.head.epoch) == (1, cluster.partitions("moving")[0].leader_epoch)

    asyncio.run(run())


def test_a_bucket_that_hangs_keeps_nothing_from_being_pinned(tmp_path: Path, cluster: Cluster) -> None:
    part = PartitionId(cluster.create("brief", **SMALL), 0)
    hangs, back = threading.Event(), threading.Event()

    def hang(operation: str, key: str) -> None:
        hangs.set()
        back.wait()

    async def run() -> None:
        async with neighbours(tmp_path, cluster, "brief") as found:
            leader = found[cluster.partitions("brief")[0].leader]
            leader.store.before = hang
            following = asyncio.create_task(leader.tierer.run_pipeline())
            try:
                assert await asyncio.to_thread(hangs.wait, START_S)
                sent = await asyncio.to_thread(fill, cluster, "brief", 0, 200)
                await asyncio.to_thread(forget, cluster, "brief", 100)
            finally:
                back.set()
            await archive(found)
            following.cancel()
            await asyncio.wait({following})
            must_have(leader, part, sent)

    asyncio.run(run())


def test_what_the_leaders_tierd_has_missed_comes_from_a_followers(tmp_path: Path, cluster: Cluster) -> None:
    part = PartitionId(cluster.create("missed", **SMALL), 0)
    cluster.lead("missed", 0, 1)

    async def run() -> None:
        async with neighbours(tmp_path, cluster, "missed") as found:
            sent = fill(cluster, "missed", 0, 60)
            await archive(found)
            for leader in (2, 1):  # of the epoch in between no head ever hears
                cluster.lead("missed", 0, leader)
                sent += fill(cluster, "missed", len(sent), 100)
            await pin(found[2])
            await pin(found[3])
            forget(cluster, "missed", 180)
            await again_until(found[1].round, lambda: found[1].survey.scan()[part.topic_id].partitions[0].awaited)
            await archive(found)
            sent += fill(cluster, "missed", len(sent), 60)  # the leader's next head keeps what was filled in
            await archive(found)
            must_have(found[1], part, sent)
            assert await found[1].tierer.gaps.list_gaps() == ()

    asyncio.run(run())


def test_a_partition_that_moved_away_in_an_outage_is_archived_from_its_start(tmp_path: Path, cluster: Cluster) -> None:
    part = PartitionId(cluster.create("moved", min_insync_replicas=1, **SMALL), 0)
    cluster.reassign("moved", 0, [1])

    async def run() -> None:
        async with neighbours(tmp_path, cluster, "moved") as found:
            sent = fill(cluster, "moved", 0, 200)
            await pin(found[1])
            forget(cluster, "moved", 100)
            cluster.reassign("moved", 0, [2])
            sent += fill(cluster, "moved", len(sent), 60)
            await archive({2: found[2]})
            assert found[2].survey.heads[part].log_start >= 100
            await archive(found)
            must_have(found[3], part, sent)
            assert found[3].survey.heads[part].log_start == 0

    asyncio.run(run())


def test_a_topic_that_is_made_again_in_an_outage_is_another(tmp_path: Path, cluster: Cluster) -> None:
    old = PartitionId(cluster.create("again", **SMALL), 0)

    async def run() -> None:
        async with neighbours(tmp_path, cluster, "again") as found:
            before = fill(cluster, "again", 0, 100)
            for one in found.values():
                await pin(one)
            cluster.delete("again")
            until("it is gone", lambda: not any((one.data / "again-0").exists() for one in cluster.nodes.values()))
            new = PartitionId(cluster.create("again", **SMALL), 0)
            after = fill(cluster, "again", 1000, 100)
            await archive(found)
            must_have(found[2], old, before)
            must_have(found[2], new, after)

    asyncio.run(run())


def test_what_the_limit_of_pins_gives_up_is_a_gap_on_record(tmp_path: Path, cluster: Cluster) -> None:
    part = PartitionId(cluster.create("limited", **SMALL), 0)

    async def run() -> None:
        async with neighbours(tmp_path, cluster, "limited") as found:
            leader = found[cluster.partitions("limited")[0].leader]
            leader.tierer.pin_manager.max_bytes = 50_000
            fill(cluster, "limited", 0, 200)
            await pin(leader)
            forget(cluster, "limited", 120)
            await pin(leader)
            assert 0 < leader.tierer.pin_manager.sole_copy_bytes <= 50_000
            await again_until(leader.round, lambda: not leader.tierer.pin_manager.dropped)
            await archive(found)
            (gap,) = await leader.tierer.gaps.list_gaps()
            assert (gap.start, gap.accepted, gap.who) == (0, True, "watch.pin.max.bytes")
            assert min(leader.records(part)) == gap.stop
            leader.tierer.pin_manager.max_bytes = None
            leader.tierer.reconfigure(replace(leader.tierer.context.options, disk_drop_bytes=2**60))
            fill(cluster, "limited", 200, 100)
            await pin(leader)
            forget(cluster, "limited", 220)
            await pin(leader)
            assert [one.who for one in leader.tierer.pin_manager.dropped.of(part)] == ["tierd.disk.drop.bytes"]

    asyncio.run(run())


def test_what_all_have_missed_shows_at_once_and_is_accepted_anywhere(tmp_path: Path, cluster: Cluster) -> None:
    part = PartitionId(cluster.create("quiet", **SMALL), 0)
    cluster.lead("quiet", 0, 1)

    async def run() -> None:
        async with neighbours(tmp_path, cluster, "quiet") as found:
            fill(cluster, "quiet", 0, 60)
            await archive(found)
            cluster.alter("quiet", retention_ms=1)
            forget(cluster, "quiet", 60)
            await again_until(lambda: rounds(found), lambda: found[2].survey.heads[part].copied_to == 60)
            (gap,) = await found[2].tierer.gaps.list_gaps()
            assert (gap.start, gap.stop, gap.accepted) == (len(found[2].records(part)), 60, False)
            accepted = await found[2].tierer.gaps.accept("quiet", 0, None, None, who="me", why="gone", dry=False)
            assert await found[1].tierer.gaps.list_gaps() == accepted

    asyncio.run(run())


def led_by_one_of_two(cluster: Cluster, topic: str) -> PartitionId:
    """A new topic on brokers 1 and 2, of which the first leads and may acknowledge alone."""
    part = PartitionId(cluster.create(topic, min_insync_replicas=1, **SMALL), 0)
    cluster.reassign(topic, 0, [1, 2])
    cluster.lead(topic, 0, 1)
    return part


@pytest.mark.full
def test_what_an_unclean_election_drops_leaves_the_archive(tmp_path: Path, cluster: Cluster) -> None:
    part = led_by_one_of_two(cluster, "unclean")

    async def run() -> None:
        async with neighbours(tmp_path, cluster, "unclean") as found:
            sent = fill(cluster, "unclean", 0, 70)
            cluster.nodes[2].stop()
            dropped = fill(cluster, "unclean", 5_000, 100)
            await archive(found)
            must_have(found[3], part, sent + dropped)
            cluster.nodes[1].kill()
            cluster.nodes[2].start()
            assert cluster.elect_unclean("unclean", 0).leader == 2
            sent += fill(cluster, "unclean", len(sent), 200)
            await archive(found)
            must_have(found[3], part, sent)
            cluster.nodes[1].start()
            until("it has cut its log", lambda: cluster.is_whole("unclean"), timeout_s=START_S)
            cluster.lead("unclean", 0, 1)
            sent += fill(cluster, "unclean", len(sent), 60)
            await archive(found)
            must_have(found[3], part, sent)

    asyncio.run(run())


@pytest.mark.full
def test_pins_that_kafka_has_deleted_follow_an_unclean_election(tmp_path: Path, cluster: Cluster) -> None:
    part = led_by_one_of_two(cluster, "undone")

    async def run() -> None:
        async with neighbours(tmp_path, cluster, "undone") as found:
            sent = fill(cluster, "undone", 0, 61)
            cluster.nodes[2].stop()
            fill(cluster, "undone", 5_000, 150)
            await pin(found[1])
            forget(cluster, "undone", 130)
            cluster.nodes[1].kill()
            cluster.nodes[2].start()
            assert cluster.elect_unclean("undone", 0).leader == 2
            sent += fill(cluster, "undone", len(sent), 200)
            cluster.nodes[1].start()
            until("it has begun anew", lambda: cluster.is_whole("undone"), timeout_s=START_S)
            cluster.lead("undone", 0, 1)
            await archive({1: found[1]})
            must_have(found[1], part, sent)

    asyncio.run(run())
