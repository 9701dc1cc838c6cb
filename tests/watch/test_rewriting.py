"""Merging and compaction by the leader's node."""

import asyncio
import os
from dataclasses import replace

import pytest

from kit.builders.kafka_log_dirs import write_partition
from kit.fakes.clock import FakeClock
from kit.fakes.kafka_cluster import FakeClusterClient
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.watch_tierer import KEYS, WatchTiererHarness
from tierd.base.clock import SystemClock
from tierd.base.errors import TierdError
from tierd.base.ids import TopicPartition
from tierd.config.topic_settings import DAY_MS, HOUR_MS
from tierd.remote.format.heads import read_head
from tierd.remote.format.node_reports import put_node
from tierd.remote.format.rewrites import is_rewritten

NAME = TopicPartition("orders", 0)
BOUNDS = (0, 4, 8, 12, 12)


class Node:
    """The node of broker 1, which leads a partition with three archived segments."""

    def __init__(self, root, defaults):
        self.root, self.defaults = root, defaults
        self.clock = FakeClock(SystemClock().now_ms())
        self.store = MemoryStore(self.clock)
        self.cluster = FakeClusterClient()
        self.cluster.lead(NAME, BOUNDS[-1])
        self.directory = write_partition(root / "data", str(NAME), BOUNDS)
        for path in self.directory.glob("*.log"):
            os.utime(path, ns=(self.clock.now_ms() * 10**6,) * 2)

    async def start(self):
        self.harness = WatchTiererHarness(
            self.root, self.store, self.root / "data", 1, "127.0.0.1:1", "*", clock=self.clock, defaults=self.defaults
        )
        self.tierer = self.harness.tierer
        self.tierer.pipeline.poller.cluster = self.cluster
        await self.tierer.join_archive()
        self.tierer.rewriter.start()
        await self.harness.run_cycle()
        (self.part,) = self.tierer.pipeline.broker.replicas

    async def reload(self):
        self.tierer.context.ownership.mark_fenced(self.part, "test")
        await self.harness.run_cycle()

    async def merge(self):
        return await self.tierer.rewriter.run_now(self.part, includes_earlier=False)

    async def pass_time(self, duration_ms):
        for _ in range(duration_ms // HOUR_MS):
            self.clock.advance(HOUR_MS)
            await self.tierer.rewriter.tick()
            await self.tierer.delete_expired()

    def read_head(self):
        return read_head(self.store, KEYS, NAME.topic, self.part.topic_id, NAME.partition).head

    def list_spans(self):
        return [(entry.base, entry.next_base) for entry in self.read_head().entries]

    def count_logs(self):
        return sum(info.key.endswith(".log") for info in self.store.list(KEYS.prefix))

    def report_old_release(self, node, age_ms):
        report = self.tierer.reporter.build_report()
        written_ms = self.clock.now_ms() - age_ms
        put_node(self.store, KEYS, replace(report, node=node, written_ms=written_ms, reads_rewrites=False))


@pytest.fixture
def run(tmp_path):
    async def run_node(scenario, defaults):
        node = Node(tmp_path, defaults)
        await node.start()
        try:
            await scenario(node)
        finally:
            await node.harness.close()

    return lambda scenario, defaults=None: asyncio.run(run_node(scenario, defaults))


def test_leader_merges_daily_and_leaves_kafkas_files_alone(run):
    async def scenario(node):
        files = {path: path.read_bytes() for path in node.directory.iterdir()}
        records = node.harness.records(node.part)
        await node.pass_time(2 * DAY_MS)
        await node.harness.run_cycle()
        assert node.list_spans() == [(0, 12)]
        assert node.harness.records(node.part) == records
        assert {path: path.read_bytes() for path in node.directory.iterdir()} == files
        assert node.tierer.pin_manager.pins.segments(node.part) is None

    run(scenario)


@pytest.mark.parametrize(("delay", "kept_hours"), [("0", 24), (str(3 * DAY_MS), 72)])
def test_reloads_neither_shorten_nor_extend_the_delete_delay(run, delay, kept_hours):
    async def scenario(node):
        await node.merge()
        for _ in range(kept_hours // 12):
            assert node.count_logs() == 4
            await node.pass_time(11 * HOUR_MS)
            await node.reload()
            assert node.count_logs() == 4
            await node.pass_time(HOUR_MS)
        await node.pass_time(HOUR_MS)
        assert node.count_logs() == 1

    run(scenario, {"tierd.delete.delay.ms": delay})


@pytest.mark.parametrize(
    ("number", "age_ms", "is_blocked"),
    [(2, 0, True), (2, 30 * DAY_MS, True), (3, DAY_MS, True), (3, 8 * DAY_MS, False)],
)
def test_node_of_an_earlier_release_blocks_until_it_is_retired(run, number, age_ms, is_blocked):
    """Broker 2 is in the cluster, and broker 3 is not."""

    async def scenario(node):
        node.report_old_release(number, age_ms)
        result = await node.merge()
        assert (f"node {number} " in (result.waiting or "")) == is_blocked
        assert node.read_head().has_rewritten != is_blocked

    run(scenario)


def test_own_report_does_not_block(run):
    async def scenario(node):
        assert await node.tierer.reporter.write()
        assert (await node.merge()).totals.segments_before == 3

    run(scenario)


def test_partition_is_not_loaded_again_under_a_running_rewrite(run):
    async def scenario(node):
        replacer, commit = node.tierer.rewriter.replacer, node.tierer.rewriter.replacer.commit

        async def fence_and_commit(*arguments, **options):
            await node.reload()
            assert not node.tierer.context.ownership.owns(node.part)
            await commit(*arguments, **options)

        replacer.commit = fence_and_commit
        with pytest.raises(TierdError):
            await node.merge()
        await node.harness.run_cycle()
        assert node.tierer.context.ownership.owns(node.part)
        assert not any(is_rewritten(entry.segment_id) for entry in node.read_head().entries)
        assert list(node.harness.records(node.part)) == list(range(12))

    run(scenario)


@pytest.mark.parametrize(
    ("setting", "in_kafka", "compacts"),
    [
        ("true", {"compacted": True}, True),
        ("false", {"compacted": True}, False),
        ("true", {"compacted": False}, False),
        ("true", {"is_policy_known": False}, False),
    ],
)
def test_archive_is_compacted_only_on_request_and_if_kafka_compacts(run, setting, in_kafka, compacts):
    async def scenario(node):
        node.cluster.settings = in_kafka
        await node.harness.run_cycle()
        assert node.tierer.rewriter.compacts(node.tierer.context.views[node.part]) == compacts

    run(scenario, {"tierd.archive.compact": setting})
