"""The batch client against tierd's own broker, with each generation of the Fetch protocol."""

import asyncio
import socket
import struct
import uuid
from contextlib import closing
from dataclasses import replace

import confluent_kafka
import pytest
from confluent_kafka.admin import AdminClient, NewTopic

from kit.clients import transactions
from kit.fault_injection.kafka_proxy import kafka_proxy_to
from kit.harnesses.daemon_ops import until
from kit.servers import secured_daemon
from tierd.base.errors import UsageError
from tierd.base.ids import NO_ID
from tierd.kafka_client import broker_connection
from tierd.kafka_client.batch_client import BatchClient, FetchRequest, FetchSession
from tierd.kafka_client.source_cluster import (
    AuthenticationFailed,
    Broker,
    FetchPosition,
    OffsetKind,
    RequestFailed,
    SourcePartition,
)
from tierd.protocol.codes import ApiKey, ErrorCode
from tierd.protocol.generic_codec import decode_control

MIB = 1 << 20
GONE = (ErrorCode.UNKNOWN_TOPIC_ID, ErrorCode.INCONSISTENT_TOPIC_ID, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION)


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    root = tmp_path_factory.mktemp("source")
    with secured_daemon.running(root, "connections.max.reauth.ms = 1000", *transactions.SMALL) as running:
        yield running


@pytest.fixture(scope="module")
def address(secured):
    return secured.daemon.address


def limit_version(monkeypatch, api_key, highest):
    fetch_versions = broker_connection.fetch_versions

    async def limit(socket):
        return await fetch_versions(socket) | {api_key: range(highest + 1)}

    monkeypatch.setattr(broker_connection, "fetch_versions", limit)


@pytest.fixture(params=[10, 11, 12, 18])
def fetch_version(request, monkeypatch):
    limit_version(monkeypatch, ApiKey.FETCH, request.param)


@pytest.fixture
def fetches(monkeypatch):
    """The Fetch requests that were sent."""
    sent, exchange = [], broker_connection.BrokerSocket.exchange

    def record(self, request, *arguments):
        if request.api_key == ApiKey.FETCH:
            sent.append(decode_fetch(request))
        return exchange(self, request, *arguments)

    monkeypatch.setattr(broker_connection.BrokerSocket, "exchange", record)
    return sent


def decode_fetch(request):
    return decode_control(ApiKey.FETCH, 12, memoryview(b"".join(request.encode_body(12))))


class Source:
    """A new topic and a client, whose calls block."""

    def __init__(self, address, runner):
        self.address, self.run, self.topic = address, runner.run, f"client-{uuid.uuid4().hex}"
        self.admin = AdminClient({"bootstrap.servers": address})
        self.client = BatchClient({"bootstrap.servers": address, "client.rack": "zone-a"})

    def create(self, partitions=1):
        new = NewTopic(self.topic, partitions, 1)
        until("the topic is created", lambda: self.admin.create_topics([new])[self.topic].exception(60) is None)
        until("the topic is listed", lambda: self.topic in self.run(self.client.fetch_metadata()).topics)
        topic = self.run(self.client.fetch_metadata()).topics[self.topic]
        self.leader, self.epoch, _, in_sync = topic.partitions[0]
        assert in_sync == (self.leader,)
        parts = [SourcePartition(self.topic, topic.topic_id, index) for index in range(partitions)]
        until("it is served", lambda: not any(self.offset(OffsetKind.LOG_START, part).error for part in parts))
        return parts

    def write(self, *values, partition=0):
        producer = confluent_kafka.Producer({"bootstrap.servers": self.address, "linger.ms": 0})
        for value in values:
            producer.produce(self.topic, value, partition=partition)
            assert producer.flush(60) == 0

    def fetch(self, changes, max_bytes=MIB, wait_ms=0):
        return self.run(self.client.fetch(self.leader, changes, wait_ms, max_bytes)).partitions

    def offset(self, kind, part):
        return self.run(self.client.list_offsets(self.leader, kind, {part: self.epoch}))[part]

    def probe(self, part, offset, max_bytes):
        query = {part: (FetchPosition(offset, self.epoch), max_bytes)}
        return self.run(self.client.probe(self.leader, query, 0, MIB)).partitions[part]


@pytest.fixture
def runner():
    with asyncio.Runner() as runner:
        yield runner


@pytest.fixture
def source(address, runner):
    source = Source(address, runner)
    with closing(source.client):
        yield source


def base_offsets(records):
    offsets, position = [], 0
    while position < len(records):
        offset, length = struct.unpack_from(">qi", records, position)
        offsets.append(offset)
        position += 12 + length
    assert position == len(records)
    return offsets


def test_fetch_returns_aborted_batches_up_to_the_last_stable_offset(source, fetch_version):
    (part,) = source.create()
    producer = transactions.producer(source.address, source.topic)
    transactions.write(producer, source.topic, [b"aborted"], commit=False)
    producer.begin_transaction()
    producer.produce(source.topic, b"open", partition=0)
    assert producer.flush(60) == 0

    fetched = source.fetch({part: FetchPosition(0, source.epoch)})[part]

    assert fetched[:4] == (0, 3, 2, 0)
    assert base_offsets(fetched.records) == [0, 1]
    assert not fetched.records.readonly
    assert [aborted.first_offset for aborted in fetched.aborted] == [0]
    assert [source.offset(kind, part).offset for kind in OffsetKind] == [0, 0, 2, 3]
    assert base_offsets(source.probe(part, 1, MIB).records) == [1, 2]
    assert base_offsets(source.probe(part, 1, 1).records) == [1]
    assert source.probe(part, 4, 1).error == ErrorCode.OFFSET_OUT_OF_RANGE


def test_fetch_returns_whole_batches_whatever_the_size_limit(source):
    (part,) = source.create()
    source.write(*[bytes(300_000)] * 3)
    assert base_offsets(source.fetch({part: FetchPosition(0)}, max_bytes=700_000)[part].records) == [0, 1]
    assert base_offsets(source.fetch({}, max_bytes=100)[part].records) == [0]


@pytest.mark.parametrize("highest_version", [7, 11])
def test_local_start_is_the_log_start_without_tiered_storage(source, monkeypatch, highest_version):
    limit_version(monkeypatch, ApiKey.LIST_OFFSETS, highest_version)
    (part,) = source.create()
    source.write(b"a")
    assert source.offset(OffsetKind.LOCAL_START, part)[::2] == (0, 0)


def test_settings_of_an_unknown_topic_are_omitted(source):
    source.create()
    described = source.run(source.client.describe_configs(source.leader, [source.topic, "absent"], ["cleanup.policy"]))
    assert described == {source.topic: {"cleanup.policy": "delete"}}


def test_session_sends_only_changes(source, fetch_version, fetches):
    first, second, third = source.create(3)
    assert len(source.fetch(dict.fromkeys([first, second, third], FetchPosition(0)))) == 3
    assert source.fetch({}) == {}
    source.write(b"a", partition=1)
    source.write(b"b", partition=2)
    assert list(source.fetch({third: None})) == [second]
    assert source.fetch({second: FetchPosition(1)}) == {}
    assert [sum(len(topic.partitions) for topic in request.topics) for request in fetches] == [3, 0, 0, 1]
    assert {request.rack_id for request in fetches} == {"zone-a"}


@pytest.mark.parametrize("field", ["_id", "_epoch"])
def test_session_error_is_followed_by_a_full_request(source, fetches, field):
    first, second = source.create(2)
    source.fetch(dict.fromkeys([first, second], FetchPosition(0)))
    setattr(source.client._sessions[source.leader, 0], field, 12345)
    assert set(source.fetch({})) == {first, second}
    assert [request.session_epoch == 0 for request in fetches] == [True, False, True]


def test_changes_outlast_a_cancelled_fetch(source):
    first, second = source.create(2)
    source.fetch({first: FetchPosition(0)})

    async def cancel():
        task = asyncio.create_task(source.client.fetch(source.leader, {second: FetchPosition(0)}, 60_000, MIB))
        await source.client.fetch_metadata()  # not delayed by the fetch
        task.cancel()
        await asyncio.wait([task])

    source.run(cancel())
    assert set(source.fetch({})) == {first, second}


def test_nothing_comes_from_a_re_created_topic(source, fetch_version):
    (old,) = source.create()
    source.fetch({old: FetchPosition(0)})
    source.admin.delete_topics([source.topic])[source.topic].result(60)
    until("the topic is deleted", lambda: source.offset(OffsetKind.LOG_START, old).error in GONE)
    described = source.run(source.client.fetch_topics(source.leader, [source.topic])).topics
    assert described[source.topic].error == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
    assert source.topic not in source.run(source.client.fetch_metadata()).topics
    (new,) = source.create()
    source.write(b"new")

    fetched = source.fetch({})[old]
    assert fetched.error in GONE
    assert not fetched.records
    assert source.offset(OffsetKind.HIGH_WATERMARK, old) == (None, None, ErrorCode.INCONSISTENT_TOPIC_ID)
    assert source.probe(old, 0, MIB).error in GONE
    assert base_offsets(source.fetch({old: None, new: FetchPosition(0)})[new].records) == [0]


def test_unchanged_metadata_is_the_same_object(source):
    source.create()
    assert source.run(source.client.fetch_metadata()) is source.run(source.client.fetch_metadata())


def test_next_request_waits_for_the_throttle_time(source, monkeypatch):
    (part,) = source.create()
    source.fetch({part: FetchPosition(0)})
    exchange, delays = broker_connection.BrokerSocket.exchange, []

    async def throttle(*arguments):
        response = await exchange(*arguments)
        response.body[:4] = struct.pack(">i", 600_000)
        return response

    async def sleep(delay_s):
        delays.append(delay_s)

    monkeypatch.setattr(broker_connection.BrokerSocket, "exchange", throttle)
    monkeypatch.setattr(asyncio, "sleep", sleep)
    assert source.run(source.client.fetch(source.leader, {part: FetchPosition(0)}, 0, MIB)).throttle_ms == 600_000
    assert delays == []
    source.fetch({})
    assert delays == [pytest.approx(600, abs=120)]


def test_close_fails_a_fetch_in_progress(source):
    (part,) = source.create()
    source.fetch({part: FetchPosition(0)})

    async def fetch():
        asyncio.get_running_loop().call_soon(source.client.close)
        await source.client.fetch(source.leader, {}, 600_000, MIB)

    with pytest.raises(RequestFailed, match="the client has closed"):
        source.run(fetch())


def test_fetch_over_tls_continues_after_the_sasl_session(secured, source, runner):
    (part,) = source.create()
    source.write(bytes(900_000))

    async def fetch(client):
        await client.fetch_metadata()
        await client.fetch(source.leader, {part: FetchPosition(1)}, 0, MIB)
        await client.fetch(source.leader, {}, 1100, MIB)  # longer than the SASL session
        result = await client.fetch(source.leader, {part: FetchPosition(0)}, 0, MIB)
        return result.partitions[part]

    with closing(BatchClient(secured.librdkafka("BOTH", "SCRAM-SHA-256"))) as client:
        assert base_offsets(runner.run(fetch(client)).records) == [0]


def test_wrong_password_is_not_in_the_error(secured, runner):
    client = BatchClient(secured.librdkafka("SASL", "PLAIN") | {"sasl.password": "hunter2"})
    with pytest.raises(AuthenticationFailed, match=r"broker 127\.0\.0\.1:.*refused the PLAIN login") as caught:
        runner.run(client.fetch_metadata())
    assert "hunter2" not in str(caught.value)


def test_bootstrap_skips_a_server_that_is_down(address, runner):
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        down = f"127.0.0.1:{unused.getsockname()[1]}"
        with pytest.raises(RequestFailed, match=f"broker {down}: connection refused"):
            runner.run(BatchClient({"bootstrap.servers": down}).fetch_metadata())
        with closing(BatchClient({"bootstrap.servers": f"{down}, PLAINTEXT://{address},"})) as client:
            client._metadata_servers.sort(key=lambda server: server[1] != unused.getsockname()[1])
            assert runner.run(client.fetch_metadata()).brokers


@pytest.mark.parametrize(
    ("reply", "message"),
    [
        (b"HTTP/1.1 400 Bad Request\r\n\r\n", "a response of 1213486160 bytes.*check the port"),
        (b"\0\0\0\5hello", "not in the Kafka protocol"),
        (b"\0\0\0\5\0", "closed the connection"),
    ],
)
def test_server_that_is_not_kafka(runner, reply, message):
    async def respond(reader, writer):
        await reader.read(1000)
        writer.write(reply)
        writer.close()

    async def connect():
        async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
            await BatchClient({"bootstrap.servers": f"127.0.0.1:{server.sockets[0].getsockname()[1]}"}).fetch_metadata()

    with pytest.raises(RequestFailed, match=message):
        runner.run(connect())


def test_request_without_a_response_times_out_and_the_next_one_reconnects(source, monkeypatch):
    source.create()
    with monkeypatch.context() as patch:
        patch.setattr(broker_connection, "encode_frame", lambda *_: b"")
        patch.setattr(broker_connection, "_TIMEOUT_S", 0.01)
        with pytest.raises(RequestFailed, match="no complete response to MetadataRequest"):
            source.run(source.client.fetch_metadata())
    assert source.topic in source.run(source.client.fetch_metadata()).topics


@pytest.mark.parametrize("servers", [",", "kafka:port", "kafka:70000", ":9092"])
def test_invalid_bootstrap_servers(servers):
    with pytest.raises(UsageError, match="HOST:PORT"):
        BatchClient({"bootstrap.servers": servers})


def test_bootstrap_server_spellings():
    client = BatchClient({"bootstrap.servers": "a, SSL://b:1,[::1]:2,[::2],::3"})
    assert set(client._bootstrap) == {("a", 9092), ("b", 1), ("::1", 2), ("::2", 9092), ("::3", 9092)}


def test_metadata_moves_to_another_server_if_it_stays_the_same_after_a_failure(source):
    (part,) = source.create()
    client, other = source.client, ("localhost", int(source.address.rpartition(":")[2]))
    client._bootstrap.append(other)
    source.run(client.fetch_metadata())
    assert client._metadata_servers[0] != other

    with pytest.raises(RequestFailed, match="broker 99 is not in the cluster's metadata"):
        source.run(client.fetch(99, {part: FetchPosition(0)}, 0, MIB))
    source.run(client.fetch_metadata())
    assert client._metadata_servers[0] == other
    client.switch_metadata_server()  # it must not undo that move
    assert client._metadata_servers[0] == other
    source.run(client.fetch_metadata())
    client.switch_metadata_server()
    assert client._metadata_servers[0] != other


def test_listed_brokers_that_respond_are_preferred_for_metadata(source):
    client = source.client
    client._metadata = replace(client._metadata, brokers={n: Broker("127.0.0.1", n) for n in (1, 2)})
    client._metadata_servers = [("127.0.0.1", 1), ("localhost", 1), ("127.0.0.1", 2)]
    client.avoid_metadata_servers({1})
    assert client._metadata_servers[0] == ("127.0.0.1", 2)


def test_response_by_name_from_another_cluster_is_refused(source):
    (part,) = source.create()
    source.client._metadata = replace(source.client._metadata, cluster_id="earlier")
    with pytest.raises(RequestFailed, match="belongs to another cluster"):
        source.fetch({part._replace(topic_id=NO_ID): FetchPosition(0)})


def test_cluster_id_is_checked_once_per_socket_without_topic_ids(source, runner):
    (part,) = source.create()
    source.write(b"a")
    positions = {part._replace(topic_id=NO_ID): FetchPosition(0)}
    with (
        kafka_proxy_to(source.address, {ApiKey.METADATA: (0, 8)}) as proxy,
        closing(BatchClient({"bootstrap.servers": proxy.address})) as client,
    ):
        runner.run(client.fetch_metadata())
        for _ in range(3):
            assert runner.run(client.fetch(source.leader, positions, 0, MIB)).partitions
        assert proxy.requests[ApiKey.METADATA, 8] == 2

        proxy.rewriters[ApiKey.METADATA] = lambda _, response: replace(response, cluster_id="other")
        proxy.disconnect()
        for reason in ("closed|reset", "another cluster", "another cluster"):
            with pytest.raises(RequestFailed, match=reason):
                runner.run(client.fetch(source.leader, positions, 0, MIB))


def test_broker_that_has_no_topic_ids_yet_is_accepted(source, runner, monkeypatch):
    (part,) = source.create()
    limit_version(monkeypatch, ApiKey.METADATA, 8)
    with closing(BatchClient({"bootstrap.servers": source.address})) as client:
        runner.run(client.fetch_metadata())
        assert runner.run(client.list_offsets(source.leader, OffsetKind.LOG_START, {part: None}))[part].error == 0


def test_lane_has_its_own_session_and_closes_it(source, fetches):
    first, second = source.create(2)
    source.fetch({first: FetchPosition(0)})
    for _ in range(2):
        source.run(source.client.open_lane(source.leader, 1))
        result = source.run(source.client.fetch(source.leader, {second: FetchPosition(0)}, 0, MIB, lane=1))
        assert list(result.partitions) == [second]
        source.run(source.client.close_lane(source.leader, 1))
    source.fetch({})
    assert [request.session_epoch for request in fetches] == [0, 0, -1, 0, -1, 1]


def test_full_request_puts_the_partitions_that_advanced_last():
    a0, a1, b0 = (SourcePartition(topic, NO_ID, index) for topic, index in (("a", 0), ("a", 1), ("b", 0)))
    session = FetchSession()
    session.update(dict.fromkeys([a0, a1, b0], FetchPosition(0)))
    session.complete(session.next_request(), session_id=0)
    session.update({a1: FetchPosition(1)})
    request = decode_fetch(FetchRequest(session.next_request(), 0, MIB))
    order = [(topic.topic, row.partition) for topic in request.topics for row in topic.partitions]
    assert order == [("a", 0), ("b", 0), ("a", 1)]
