"""In watch mode, the previews of a leader, of another node and of the bucket agree with what retention deletes."""

import asyncio
from dataclasses import replace

import pytest

from kit.builders.kafka_log_dirs import CLUSTER_ID, write_partition
from kit.fakes.kafka_cluster import FakeClusterClient
from kit.fakes.memory_store import MemoryStore
from kit.fakes.metadata_client import Cluster
from kit.harnesses.watch_tierer import WatchTiererHarness
from tierd.base.clock import SystemClock
from tierd.base.ids import TopicPartition
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load
from tierd.daemon.offline.retention import preview_bucket
from tierd.watch.commands.copy_command import preview_cluster

NAME = TopicPartition("orders", 0)


@pytest.mark.parametrize(
    ("assignment", "overrides", "log_start"),
    [
        ("retention.ms=1d", {"cleanup.policy": "delete"}, 0),
        ("topics.ord*.retention.ms=1d", {"cleanup.policy": "delete"}, 8),
        ("topics.ord*.retention.ms=1d", {"cleanup.policy": "compact"}, 0),
        ("topics.ord*.retention.ms=1d", {}, 0),
        ("topics.orders.retention.ms=1d", {"cleanup.policy": "compact"}, 8),
    ],
)
def test_previews_agree_with_retention(tmp_path, monkeypatch, assignment, overrides, log_start):
    source = Cluster(cluster_id=CLUSTER_ID, groups={}, overrides=overrides)
    monkeypatch.setattr("tierd.watch.watch_tierer.MetadataClient", lambda _: source)
    settings = load(CommandLineOptions(state=tmp_path / "s", remote="file:/bucket", sets=(assignment,)))
    write_partition(tmp_path / "data", str(NAME), (0, 4, 8, 8))
    node = WatchTiererHarness(tmp_path, MemoryStore(SystemClock()), tmp_path / "data", 1, "127.0.0.1:1", "*")
    tierer, context, cluster = node.tierer, node.tierer.context, FakeClusterClient()
    tierer.pipeline.poller.cluster = cluster
    expected = [log_start] * bool(log_start)

    async def preview(topics):
        return [row.log_start_then for row in await preview_cluster(tierer, topics, 0, None)]

    async def main():
        cluster.lead(NAME, 8)
        await tierer.join_archive()
        await tierer.pipeline.run_once()
        await tierer.copy_command.copy(wait=True, timeout_ms=None, report=lambda _: None)
        (part,) = tierer.pipeline.broker.replicas
        source.topics = {NAME.topic: part.topic_id}
        assert await tierer.kafka_metadata.step()
        topics = list(node.inventory.scan().values())
        context.options = replace(context.options, topics=settings.topic_defaults)
        from_bucket = preview_bucket(settings, node.inventory, 0, None)["partitions"]
        assert [row["log_start_then"] for row in from_bucket] == expected

        await tierer.leadership.refresh_view(part)
        await context.policies.refresh()
        assert await preview(topics) == expected
        await tierer.retention.apply_now(part)
        assert (context.catalog.partition(part).log_start or 0) == log_start

        cluster.lead(NAME, 8, node=2, epoch=1)
        await tierer.pipeline.run_once()
        assert context.views.get(part) is None
        assert await preview(topics) == expected
        options = context.options
        context.options = replace(options, watch=replace(options.watch, exclude=("orders",)))
        tierer.exclusions._inputs = None  # the patterns cannot change in a running daemon
        assert await preview(topics) == []
        await tierer.reporter.write()
        assert preview_bucket(settings, node.inventory, 0, None)["partitions"] == []
        context.options = options
        cluster.led_by = {}  # Kafka has deleted the topic
        assert await preview(topics) == []

    async def run():
        try:
            await main()
        finally:
            await node.close()

    asyncio.run(run())
