"""KafkaAdmin against brokers that fail in scripted ways."""

import asyncio
import gc
import threading
from concurrent.futures import Future

import pytest
from confluent_kafka import IsolationLevel, KafkaError
from confluent_kafka.admin import AdminClient, ClusterMetadata, OffsetSpec, TopicMetadata

from kit.fakes.unstable_cluster import DESCRIBE_CONFIGS, log_end, log_start, unstable_cluster
from kit.fault_injection.kafka_proxy import LIST_OFFSETS
from kit.harnesses.daemon_ops import until
from kit.servers.daemon import running
from tierd.base.ids import TopicPartition
from tierd.kafka_client.admin import create_admin
from tierd.kafka_client.broker_connection import BrokerConnection
from tierd.kafka_client.offset_query_client import OffsetQueryClient

pytestmark = pytest.mark.e2e

WAIT_S = 30
TOPIC = "topic-1"
PARTITIONS = [TopicPartition(TOPIC, number) for number in range(3)]
"""Partition N is led by broker N."""
ONLY_LIBRDKAFKA = {"sasl.kerberos.service.name": "kafka", "ssl.sigalgs.list": "ECDSA+SHA256"}
either_client = pytest.mark.parametrize("properties", [{}, ONLY_LIBRDKAFKA], ids=["tierd", "librdkafka"])


@pytest.fixture(scope="module")
def daemon(tmp_path_factory):
    with running(tmp_path_factory.mktemp("admin") / "data") as daemon:
        yield daemon


@pytest.fixture
def cluster(daemon):
    with unstable_cluster(daemon.address, topics=2, partitions=len(PARTITIONS)) as cluster:
        yield cluster


def connect(cluster, properties=None, timeout_s=WAIT_S):
    return create_admin({"bootstrap.servers": cluster.bootstrap, **(properties or {})}, timeout_s)


def outcomes(results):
    return [result.code() if isinstance(result, KafkaError) else result.offset for result in results.values()]


def drop_connection(_):
    raise ConnectionError


@either_client
def test_failed_leader_gives_an_error_and_not_an_offset(cluster, properties, caplog):
    cluster.proxies[1].responders[LIST_OFFSETS] = drop_connection
    admin = connect(cluster, properties)
    results = admin.list_offsets(PARTITIONS, OffsetSpec.earliest)
    assert outcomes(results) == [log_start(TOPIC, 0), KafkaError._TRANSPORT, log_start(TOPIC, 2)]
    assert (admin._offset_client is None) == bool(properties)
    admin.list_offsets(PARTITIONS[:1])
    assert caplog.text.count("listing offsets with librdkafka") == bool(properties)


def test_offsets_are_not_listed_with_librdkafka(cluster, monkeypatch):
    monkeypatch.delattr(AdminClient, "list_offsets")
    results = connect(cluster).list_offsets(PARTITIONS)
    assert outcomes(results) == [log_end(TOPIC, name.partition) for name in PARTITIONS]
    assert {result.leader_epoch for result in results.values()} == {0}


def test_unresponsive_leader_does_not_hide_the_others(cluster):
    released = threading.Event()
    cluster.proxies[1].responders[LIST_OFFSETS] = lambda request: drop_connection(released.wait(WAIT_S))
    admin = connect(cluster, timeout_s=1)
    expected = [log_end(TOPIC, 0), KafkaError._TIMED_OUT, log_end(TOPIC, 2)]
    until("the other leaders respond", lambda: outcomes(admin.list_offsets(PARTITIONS)) == expected)
    released.set()


def test_denied_topic_is_not_reported_as_unknown():
    metadata = ClusterMetadata()
    metadata.topics[TOPIC] = TopicMetadata()
    metadata.topics[TOPIC].error = KafkaError(KafkaError.TOPIC_AUTHORIZATION_FAILED)
    client = OffsetQueryClient({"bootstrap.servers": "127.0.0.1:1"}, WAIT_S)
    client.update_leaders(metadata, has_all_topics=False)
    results = client.list_offsets(PARTITIONS[:1], -1, IsolationLevel.READ_UNCOMMITTED)
    assert outcomes(results) == [KafkaError.TOPIC_AUTHORIZATION_FAILED]


def test_metadata_request_refreshes_the_leaders(cluster):
    admin = connect(cluster)
    names = [*PARTITIONS, TopicPartition(TOPIC, 9)]
    assert outcomes(admin.list_offsets(names))[-1] == KafkaError.UNKNOWN_TOPIC_OR_PART
    cluster.elect(TOPIC, 0, 2)
    cluster.elect(TOPIC, 1, None)
    assert outcomes(admin.list_offsets(PARTITIONS[:2])) == [KafkaError.NOT_LEADER_FOR_PARTITION] * 2
    admin.fetch_metadata(TOPIC)
    results = admin.list_offsets(PARTITIONS[:2])
    assert outcomes(results) == [log_end(TOPIC, 0), KafkaError.LEADER_NOT_AVAILABLE]
    assert results[PARTITIONS[0]].leader_epoch == 1


def test_unreachable_cluster_is_not_reported_as_an_unknown_topic():
    admin = create_admin({"bootstrap.servers": ""}, 0.1)
    assert outcomes(admin.list_offsets(PARTITIONS[:1])) == [KafkaError._TRANSPORT]


def test_address_that_drops_packets_is_not_tried_first_again(cluster, monkeypatch):
    async def connect_to_the_second(loop, factory, address, *words, **named):
        if address == "127.0.0.2":
            await asyncio.Event().wait()
        return await create_connection(loop, factory, address, *words, **named)

    create_connection = asyncio.BaseEventLoop.create_connection
    monkeypatch.setattr(asyncio.BaseEventLoop, "create_connection", connect_to_the_second)
    monkeypatch.setattr(BrokerConnection, "_prepare", lambda _: (["127.0.0.2", "127.0.0.1"], None))
    admin = connect(cluster, timeout_s=1)
    until("the leader responds", lambda: outcomes(admin.list_offsets(PARTITIONS[:1])) == [log_end(TOPIC, 0)])


@pytest.mark.parametrize("is_refused", [False, True])
def test_close_ends_the_thread_of_the_offset_queries(cluster, monkeypatch, is_refused):
    async def refuse(*_):
        raise ConnectionRefusedError

    if is_refused:
        monkeypatch.setattr(BrokerConnection, "_open_address", refuse)
    before = set(threading.enumerate())
    admin = connect(cluster)
    admin.list_offsets(PARTITIONS)
    (thread,) = (thread for thread in set(threading.enumerate()) - before if thread.name == "kafka-offsets")
    admin.close()
    gc.collect()
    thread.join(WAIT_S)
    assert not thread.is_alive()


@pytest.mark.parametrize(
    ("api", "request_it"),
    [
        (LIST_OFFSETS, lambda admin: admin.list_offsets(PARTITIONS[:1])[PARTITIONS[0]]),
        (DESCRIBE_CONFIGS, lambda admin: admin.describe_configs([TOPIC])[TOPIC]),
    ],
    ids=["ListOffsets", "DescribeConfigs"],
)
def test_request_ends_although_another_thread_reconnects(cluster, api, request_it):
    admin = connect(cluster, ONLY_LIBRDKAFKA)
    received, reconnected, result = threading.Event(), threading.Event(), Future()

    def respond_after_reconnect(respond):
        def hook(request):
            received.set()
            reconnected.wait(WAIT_S)
            return respond(request)

        return hook

    for proxy in cluster.proxies:
        proxy.responders[api] = respond_after_reconnect(proxy.responders[api])
    threading.Thread(target=lambda: result.set_result(request_it(admin)), daemon=True).start()
    assert received.wait(WAIT_S)
    admin.reconnect([])
    gc.collect()
    reconnected.set()
    assert not isinstance(result.result(WAIT_S), KafkaError)
