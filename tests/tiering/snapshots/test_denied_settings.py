"""Watch mode keeps what it knows of a topic's cleanup policy when the DescribeConfigs permission is revoked."""

import struct
from concurrent.futures import Future
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import confluent_kafka
from confluent_kafka import KafkaError, KafkaException

from kit.fakes.clock import FakeClock
from kit.harnesses.watched_replica import with_watched_replica
from tierd.base.ids import Uuid
from tierd.watch.cluster import cluster_client

OLD, NEW = Uuid(b"o" * 16), Uuid(b"n" * 16)


def test_compacted_topic_stays_compacted_but_its_successor_is_unknown(monkeypatch):
    admin = Mock()
    monkeypatch.setattr("tierd.kafka_client.admin.AdminClient", lambda _: admin)
    admin.list_topics().topics = {"t": SimpleNamespace(error=None, partitions={})}
    admin.list_topics().brokers = {}
    client = cluster_client.ClusterClient({"bootstrap.servers": "127.0.0.1:1"}, FakeClock())

    def describe(topic_id, policy):
        client_id = confluent_kafka.Uuid(*struct.unpack(">qq", topic_id.raw))
        settings = Future()
        if policy is None:
            settings.set_exception(KafkaException(KafkaError(KafkaError.TOPIC_AUTHORIZATION_FAILED)))
        else:
            settings.set_result({"cleanup.policy": Mock(value=policy), "file.delete.delay.ms": Mock(value="60000")})
        admin.describe_topics.return_value = {
            "t": Mock(result=lambda: SimpleNamespace(topic_id=client_id, partitions=[]))
        }
        admin.describe_configs = lambda resources, **_: dict.fromkeys(resources, settings)
        return client.topics({"t": topic_id}, stale={"t"})["t"].compacted

    assert [describe(OLD, "compact"), describe(OLD, None), describe(NEW, None)] == [True, True, False]


@with_watched_replica()
async def test_topic_file_keeps_its_policy(watched):
    catalog, topics = watched.tierer.context.catalog, watched.cluster.topics
    catalog.set_topic(replace(catalog.topic(watched.part.topic_id)[0], config={"cleanup.policy": "compact"}))
    watched.cluster.topics = lambda *args, **kwargs: {
        name: replace(topic, is_policy_known=False) for name, topic in topics(*args, **kwargs).items()
    }
    watched.report_ends(leader=2)
    await watched.cycle(60_000)
    await watched.commit(60_000)
    assert catalog.topic(watched.part.topic_id)[0].config == {"cleanup.policy": "compact"}
