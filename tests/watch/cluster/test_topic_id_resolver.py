"""Two nodes agree on the id of a new topic, although a follower gets its first batch later than the leader."""

import asyncio

import pytest

from kit.builders.kafka_log_dirs import write_partition, write_segment
from kit.builders.logs_without_topic_id import make_batch
from kit.fakes.clock import FakeClock
from kit.fakes.kafka_cluster import FakeClusterClient
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.watch_tierer import KEYS, WatchTiererHarness
from tierd.base.ids import TopicPartition
from tierd.remote.format.topic_files import read_topic_ids
from tierd.watch.cluster.topic_id_resolver import FOLLOWER_WAIT_MS

pytestmark = pytest.mark.on_disk


class Cluster:
    """Broker 1 leads t-0 and has written to it. Broker 2 leads t-1, and has not fetched t-0 yet."""

    def __init__(self, root):
        self.clock, self.client = FakeClock(), FakeClusterClient()
        self.store = MemoryStore(self.clock)
        self.client.lead(TopicPartition("t", 0), 0, node=1)
        self.client.lead(TopicPartition("t", 1), 0, node=2)
        self.nodes = {}
        for node, records in ((1, 1), (2, 0)):
            log_dir = root / f"data-{node}"
            write_partition(log_dir, "t-0", (0, records), with_id=False)
            write_partition(log_dir, "t-1", (0, 0), with_id=False)
            meta = log_dir / "meta.properties"
            meta.write_text(meta.read_text().replace("broker.id=1", f"broker.id={node}"))
            self.nodes[node] = WatchTiererHarness(root, self.store, log_dir, node, "127.0.0.1:1", "t", clock=self.clock)
            self.nodes[node].tierer.pipeline.poller.cluster = self.client

    async def resolve(self, node):
        """Return the ids under which *node* archives the topic."""
        pipeline = self.nodes[node].tierer.pipeline
        await pipeline.run_once()
        assert pipeline.ids.get_error("t") is None
        return set(pipeline.broker.assigned_ids.values())

    def list_ids(self):
        return [history.topic_id for history in read_topic_ids(self.store, KEYS, "t")[0].histories]


@pytest.fixture
def run(tmp_path):
    async def run_scenario(scenario):
        cluster = Cluster(tmp_path)
        try:
            for harness in cluster.nodes.values():
                await harness.tierer.join_archive()
            await scenario(cluster)
        finally:
            for harness in cluster.nodes.values():
                await harness.close()

    return lambda scenario: asyncio.run(run_scenario(scenario))


def test_follower_waits_for_the_batch_that_the_leader_recorded(run, tmp_path):
    async def scenario(cluster):
        (topic_id,) = await cluster.resolve(1)
        assert await cluster.resolve(2) == set()
        write_segment(tmp_path / "data-2" / "t-0", 0, range(1))
        assert await cluster.resolve(2) == {topic_id}
        assert cluster.list_ids() == [topic_id]

    run(scenario)


def test_follower_starts_a_new_history_if_the_batch_never_arrives(run):
    """The topic was created again, and the leader's tierd is down."""

    async def scenario(cluster):
        (old_id,) = await cluster.resolve(1)
        assert await cluster.resolve(2) == set()
        cluster.clock.advance(FOLLOWER_WAIT_MS - 1)
        assert await cluster.resolve(2) == set()
        cluster.clock.advance(1)
        (new_id,) = await cluster.resolve(2)
        assert cluster.list_ids() == [old_id, new_id]

    run(scenario)


@pytest.mark.parametrize("evidence", ["it is the leader", "it has another batch"])
def test_recreated_topic_is_recognized_without_waiting(run, tmp_path, evidence):
    async def scenario(cluster):
        (old_id,) = await cluster.resolve(1)
        if evidence == "it is the leader":
            cluster.client.lead(TopicPartition("t", 0), 0, node=2)
        else:
            (tmp_path / "data-2" / "t-0" / f"{0:020}.log").write_bytes(make_batch(0, "other"))
        (new_id,) = await cluster.resolve(2)
        assert cluster.list_ids() == [old_id, new_id]

    run(scenario)
