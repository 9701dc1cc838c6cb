"""With watch-mode tierers on three real Kafka brokers, the bucket gets every record once, whichever broker leads."""

import asyncio
import re
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import pytest
from confluent_kafka import KafkaError, Producer

from kit.fakes.memory_store import MemoryStore
from kit.harnesses.daemon_ops import until
from kit.harnesses.watch_tierer import KEYS, WatchTiererHarness
from kit.servers.kafka import START_S
from kit.servers.kafka_cluster import Cluster, running
from kit.workloads.replay_kills import (
    check_replay_of_release_is_resumed,
    check_replay_survives_a_failover,
    check_replay_survives_ten_kills,
)
from tierd.base.clock import SystemClock
from tierd.base.ids import PartitionId
from tierd.remote.format.heads import read_head

pytestmark = pytest.mark.kafka
SMALL = {"internal_segment_bytes": 20_000, "file_delete_delay_ms": 2_000}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    settings = {"log.retention.check.interval.ms": "1000", "log.initial.task.delay.ms": "1000"}
    with running(tmp_path_factory.mktemp("cluster"), settings) as cluster:
        yield cluster


Instances = dict[int, WatchTiererHarness]


@asynccontextmanager
async def running_instances(root: Path, cluster: Cluster, topic: str) -> AsyncIterator[Instances]:
    store = MemoryStore(SystemClock())
    instances = {
        node: WatchTiererHarness(root, store, kafka.data, node, cluster.bootstrap, topic)
        for node, kafka in cluster.nodes.items()
    }
    for instance in instances.values():
        await instance.tierer.join_archive()
    try:
        yield instances
    finally:
        for instance in instances.values():
            await instance.close()


async def rounds(instances: Instances) -> None:
    for instance in instances.values():
        await instance.run_cycle()


async def repeat_until(step: Callable[[], Awaitable[object]], done: Callable[[], object]) -> None:
    """Cluster metadata reaches the brokers at different times."""
    async with asyncio.timeout(START_S):
        await step()
        while not done():
            await step()


async def archive(instances: Instances) -> None:
    """Run until all have seen the heads, and none has other pins than those that an election has discarded."""
    stores = [instance.tierer.pin_manager.pins for instance in instances.values()]
    await repeat_until(
        lambda: rounds(instances), lambda: all(pins.origin_of(part) for pins in stores for part in pins.parts)
    )
    await rounds(instances)


def read_stranded(instance: WatchTiererHarness) -> list[bytes]:
    """Return the values in the pins that *instance* reports as stranded."""
    values = []
    for records in instance.tierer.pin_manager.pins.stranded():
        for path in sorted(records.folder.glob("*.log")):
            values += re.findall(rb"\d{8}x{1000}", path.read_bytes())
    return values


async def pin(instance: WatchTiererHarness) -> None:
    """Run until all closed segments are stable."""
    await repeat_until(instance.pin, lambda: not instance.tierer.pin_manager.pins.unconfirmed_ends)


def expire(cluster: Cluster, topic: str, below: int) -> None:
    """Make Kafka's retention delete the offsets before *below* on all brokers."""

    def is_gone() -> bool:
        running = (node for node in cluster.nodes.values() if node.is_running)
        logs = (path for node in running for path in (node.data / f"{topic}-0").glob("*.log*"))
        return all(int(path.name[:20]) >= below for path in logs)

    cluster.alter(topic, retention_bytes=30_000)
    until("Kafka has deleted them", is_gone, timeout_s=START_S)
    cluster.alter(topic, retention_bytes=-1)


def assert_archived(instance: WatchTiererHarness, part: PartitionId, sent: list[bytes]) -> None:
    """The bucket must have everything except the active segment."""
    kept = instance.records(part)
    assert kept == dict(enumerate(sent[: len(kept)]))
    assert len(kept) >= len(sent) - 20


def fill(cluster: Cluster, topic: str, first: int, count: int) -> list[bytes]:
    """Only one request is in flight, because the retry of a batch for a new leader would follow later ones."""
    settings = {"bootstrap.servers": cluster.bootstrap, "acks": "all", "batch.size": 4_000, "max.in.flight": 1}
    producer = Producer(settings)
    values = [b"%08d" % at + b"x" * 1000 for at in range(first, first + count)]
    for value in values:
        producer.produce(topic, value, partition=0, on_delivery=_acknowledged)
    assert producer.flush(START_S) == 0
    return values


def _acknowledged(error: KafkaError | None, message: object) -> None:
    assert error is None, error


def test_every_record_is_archived_once_across_leader_changes(tmp_path: Path, cluster: Cluster) -> None:
    part = PartitionId(cluster.create("moving", **SMALL), 0)

    async def run() -> None:
        sent: list[bytes] = []
        async with running_instances(tmp_path, cluster, "moving") as instances:
            for leader in (1, 2, 3, 1):
                cluster.move_leader("moving", 0, leader)
                sent += fill(cluster, "moving", len(sent), 100)
                await archive(instances)
            for instance in instances.values():
                assert_archived(instance, part, sent)
            stored = read_head(instances[1].bucket.store, KEYS, "moving", part.topic_id, 0)
            assert stored is not None
            assert (stored.head.node, stored.head.epoch) == (1, cluster.partitions("moving")[0].leader_epoch)

    asyncio.run(run())


def test_unresponsive_bucket_does_not_block_pinning(tmp_path: Path, cluster: Cluster) -> None:
    part = PartitionId(cluster.create("brief", **SMALL), 0)
    hangs, back = threading.Event(), threading.Event()

    def hang(operation: str, key: str) -> None:
        hangs.set()
        back.wait()

    async def run() -> None:
        async with running_instances(tmp_path, cluster, "brief") as instances:
            leader = instances[cluster.partitions("brief")[0].leader]
            leader.store.before = hang
            following = asyncio.create_task(leader.tierer.run_pipeline())
            try:
                assert await asyncio.to_thread(hangs.wait, START_S)
                sent = await asyncio.to_thread(fill, cluster, "brief", 0, 200)
                await asyncio.to_thread(expire, cluster, "brief", 100)
            finally:
                back.set()
            await archive(instances)
            following.cancel()
            await asyncio.wait({following})
            assert_archived(leader, part, sent)

    asyncio.run(run())


def test_follower_fills_the_gap_that_the_leaders_tierd_missed(tmp_path: Path, cluster: Cluster) -> None:
    part = PartitionId(cluster.create("missed", **SMALL), 0)
    cluster.move_leader("missed", 0, 1)

    async def run() -> None:
        async with running_instances(tmp_path, cluster, "missed") as instances:
            sent = fill(cluster, "missed", 0, 60)
            await archive(instances)
            for leader in (2, 1):  # no head records the intermediate epoch
                cluster.move_leader("missed", 0, leader)
                sent += fill(cluster, "missed", len(sent), 100)
            await pin(instances[2])
            await pin(instances[3])
            expire(cluster, "missed", 180)
            await repeat_until(
                instances[1].run_cycle, lambda: instances[1].inventory.scan()[part.topic_id].partitions[0].awaited
            )
            await archive(instances)
            sent += fill(cluster, "missed", len(sent), 60)  # the leader's next head keeps the filled segments
            await archive(instances)
            assert_archived(instances[1], part, sent)
            assert await instances[1].tierer.gaps.list_gaps() == ()

    asyncio.run(run())


def test_partition_reassigned_during_an_outage_is_archived_from_its_start(tmp_path: Path, cluster: Cluster) -> None:
    part = PartitionId(cluster.create("moved", min_insync_replicas=1, **SMALL), 0)
    cluster.reassign("moved", 0, [1])

    async def run() -> None:
        async with running_instances(tmp_path, cluster, "moved") as instances:
            sent = fill(cluster, "moved", 0, 200)
            await pin(instances[1])
            expire(cluster, "moved", 100)
            cluster.reassign("moved", 0, [2])
            sent += fill(cluster, "moved", len(sent), 60)
            await archive({2: instances[2]})
            assert instances[2].inventory.heads[part].log_start >= 100
            await archive(instances)
            assert_archived(instances[3], part, sent)
            assert instances[3].inventory.heads[part].log_start == 0

    asyncio.run(run())


def test_topic_recreated_during_an_outage_is_archived_separately(tmp_path: Path, cluster: Cluster) -> None:
    old = PartitionId(cluster.create("again", **SMALL), 0)

    async def run() -> None:
        async with running_instances(tmp_path, cluster, "again") as instances:
            before = fill(cluster, "again", 0, 100)
            for instance in instances.values():
                await pin(instance)
            cluster.delete("again")
            until(
                "it is gone",
                lambda: not any((instance.data / "again-0").exists() for instance in cluster.nodes.values()),
            )
            new = PartitionId(cluster.create("again", **SMALL), 0)
            after = fill(cluster, "again", 1000, 100)
            await archive(instances)
            assert_archived(instances[2], old, before)
            assert_archived(instances[2], new, after)

    asyncio.run(run())


def test_pins_dropped_at_the_limit_are_recorded_as_a_gap(tmp_path: Path, cluster: Cluster) -> None:
    part = PartitionId(cluster.create("limited", **SMALL), 0)

    async def run() -> None:
        async with running_instances(tmp_path, cluster, "limited") as instances:
            leader = instances[cluster.partitions("limited")[0].leader]
            leader.tierer.pin_manager.max_bytes = 50_000
            fill(cluster, "limited", 0, 200)
            await pin(leader)
            expire(cluster, "limited", 120)
            await pin(leader)
            assert 0 < leader.tierer.pin_manager.sole_copy_bytes <= 50_000
            await repeat_until(leader.run_cycle, lambda: not leader.tierer.pin_manager.dropped)
            await archive(instances)
            (gap,) = await leader.tierer.gaps.list_gaps()
            assert (gap.start, gap.accepted, gap.who) == (0, True, "watch.pin.max.bytes")
            assert min(leader.records(part)) == gap.stop
            leader.tierer.pin_manager.max_bytes = None
            leader.tierer.reconfigure(replace(leader.tierer.context.options, disk_drop_bytes=2**60))
            fill(cluster, "limited", 200, 100)
            await pin(leader)
            expire(cluster, "limited", 220)
            await pin(leader)
            assert [instance.who for instance in leader.tierer.pin_manager.dropped.of(part)] == [
                "tierd.disk.drop.bytes"
            ]

    asyncio.run(run())


def test_gap_that_all_instances_missed_is_listed_and_can_be_accepted_anywhere(tmp_path: Path, cluster: Cluster) -> None:
    part = PartitionId(cluster.create("quiet", **SMALL), 0)
    cluster.move_leader("quiet", 0, 1)

    async def run() -> None:
        async with running_instances(tmp_path, cluster, "quiet") as instances:
            sent = fill(cluster, "quiet", 0, 60)
            await archive(instances)
            fill(cluster, "quiet", 60, 60)
            cluster.alter("quiet", retention_ms=1)
            expire(cluster, "quiet", 120)
            await repeat_until(lambda: rounds(instances), lambda: instances[2].inventory.heads[part].copied_to == 120)
            await repeat_until(lambda: rounds(instances), lambda: len(instances[2].records(part)) >= 60)
            assert instances[2].records(part) == dict(enumerate(sent))  # the confirmed part of the active segment
            async with asyncio.timeout(START_S):
                while (await instances[1].tierer.gaps.list_gaps())[0].start < 60:  # the leader has yet to see it
                    await rounds(instances)
            (gap,) = await instances[2].tierer.gaps.list_gaps()
            assert (gap.start, gap.stop, gap.accepted) == (60, 120, False)
            accepted = await instances[2].tierer.gaps.accept("quiet", 0, None, None, who="me", why="gone", dry=False)
            assert await instances[1].tierer.gaps.list_gaps() == accepted

    asyncio.run(run())


def led_by_one_of_two(cluster: Cluster, topic: str) -> PartitionId:
    """Create a topic on brokers 1 and 2. Broker 1 leads and may acknowledge alone."""
    part = PartitionId(cluster.create(topic, min_insync_replicas=1, **SMALL), 0)
    cluster.reassign(topic, 0, [1, 2])
    cluster.move_leader(topic, 0, 1)
    return part


@pytest.mark.full
def test_replay_survives_ten_kills(tmp_path: Path, cluster: Cluster) -> None:
    """It is in this module to share the cluster."""
    check_replay_survives_ten_kills(tmp_path, cluster.bootstrap)


def test_killed_replay_of_an_earlier_release_is_resumed(tmp_path: Path, cluster: Cluster) -> None:
    check_replay_of_release_is_resumed(tmp_path, cluster.bootstrap, "d57b784e")


@pytest.mark.full
def test_replay_survives_a_failover(tmp_path: Path, cluster: Cluster) -> None:
    check_replay_survives_a_failover(tmp_path, cluster)


@pytest.mark.full
def test_records_discarded_by_an_unclean_election_are_removed_from_the_archive(
    tmp_path: Path, cluster: Cluster
) -> None:
    part = led_by_one_of_two(cluster, "unclean")

    async def run() -> None:
        async with running_instances(tmp_path, cluster, "unclean") as instances:
            sent = fill(cluster, "unclean", 0, 70)
            cluster.nodes[2].stop()
            dropped = fill(cluster, "unclean", 5_000, 100)
            await archive(instances)
            assert_archived(instances[3], part, sent + dropped)
            archived = instances[3].records(part)
            cluster.nodes[1].kill()
            cluster.nodes[2].start()
            assert cluster.elect_unclean("unclean", 0).leader == 2
            sent += fill(cluster, "unclean", len(sent), 200)
            await archive(instances)
            assert_archived(instances[3], part, sent)
            cluster.nodes[1].start()
            until("it has cut its log", lambda: cluster.is_fully_replicated("unclean"), timeout_s=START_S)
            cluster.move_leader("unclean", 0, 1)
            sent += fill(cluster, "unclean", len(sent), 60)
            await archive(instances)
            assert_archived(instances[3], part, sent)
            stranded = read_stranded(instances[1])
            assert stranded
            assert stranded == dropped[len(archived) - 70 :]

    asyncio.run(run())


@pytest.mark.full
def test_sole_copies_are_stranded_after_an_unclean_election(tmp_path: Path, cluster: Cluster) -> None:
    part = led_by_one_of_two(cluster, "undone")

    async def run() -> None:
        async with running_instances(tmp_path, cluster, "undone") as instances:
            sent = fill(cluster, "undone", 0, 61)
            cluster.nodes[2].stop()
            dropped = fill(cluster, "undone", 5_000, 150)
            await pin(instances[1])
            expire(cluster, "undone", 130)
            cluster.nodes[1].kill()
            cluster.nodes[2].start()
            assert cluster.elect_unclean("undone", 0).leader == 2
            sent += fill(cluster, "undone", len(sent), 200)
            cluster.nodes[1].start()
            until("broker 1 has restarted its log", lambda: cluster.is_fully_replicated("undone"), timeout_s=START_S)
            cluster.move_leader("undone", 0, 1)
            await archive({1: instances[1]})
            assert_archived(instances[1], part, sent)
            assert read_stranded(instances[1])[-len(dropped) :] == dropped

    asyncio.run(run())
