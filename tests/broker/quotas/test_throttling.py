"""Client quotas over a socket: administration, persistence and throttling."""

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from broker.client import Client, batch
from broker.running import RunningBroker, running
from tierd.config.listeners import AccessSettings
from tierd.protocol.codes import ApiKey, ErrorCode

USER, CLIENT = ("user", "ANONYMOUS"), ("client-id", "test")
SHORT = AccessSettings(quota_windows=2)
"""Quota windows that span one second in addition to the current one."""


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[RunningBroker]:
    with running(tmp_path, access=SHORT) as broker:
        yield broker


def alter(client: Client, *entity: tuple[str, str | None], **values: float | None) -> Any:
    ops = [{"key": key, "value": value or 0.0, "remove": value is None} for key, value in values.items()]
    entry = {"entity": [{"entity_type": kind, "entity_name": name} for kind, name in entity], "ops": ops}
    return client.call(ApiKey.ALTER_CLIENT_QUOTAS, 1, entries=[entry], validate_only=False).entries[0]


def described(client: Client, *wanted: tuple[str, int, str | None], strict: bool = False) -> Any:
    components = [{"entity_type": kind, "match_type": how, "match": match} for kind, how, match in wanted]
    return client.call(ApiKey.DESCRIBE_CLIENT_QUOTAS, 1, components=components, strict=strict)


def entries_of(answer: Any) -> list[tuple[dict[str, str | None], dict[str, float]]]:
    assert answer.error_code == ErrorCode.NONE
    return [
        ({one.entity_type: one.entity_name for one in entry.entity}, {one.key: one.value for one in entry.values})
        for entry in answer.entries
    ]


def test_altered_quotas_are_described_and_survive_restart(tmp_path: Path) -> None:
    with running(tmp_path, access=SHORT) as broker, Client(broker.address) as client:
        assert alter(client, USER, producer_byte_rate=1e9, request_percentage=200.5).error_code == ErrorCode.NONE
        assert alter(client, ("user", None), ("client-id", "x"), consumer_byte_rate=5e8).error_code == ErrorCode.NONE
        assert alter(client, USER, producer_byte_rate=None, consumer_byte_rate=7e8).error_code == ErrorCode.NONE
    with running(tmp_path, access=SHORT) as broker, Client(broker.address) as client:
        user = dict([USER]), {"request_percentage": 200.5, "consumer_byte_rate": 7e8}
        pair = {"user": None, "client-id": "x"}, {"consumer_byte_rate": 5e8}
        everything = entries_of(described(client))
        assert user in everything
        assert pair in everything
        assert entries_of(described(client, ("user", 0, "ANONYMOUS"))) == [user]
        assert entries_of(described(client, ("user", 1, None))) == [pair]
        assert entries_of(described(client, ("user", 2, None), strict=True)) == [user]
        assert entries_of(described(client, ("client-id", 0, "nobody"))) == []
        for gone in (("request_percentage", USER), ("consumer_byte_rate", USER)):
            alter(client, gone[1], **{gone[0]: None})
        assert entries_of(described(client)) == [pair]


@pytest.mark.parametrize(
    ("entity", "values"),
    [
        ([], {"producer_byte_rate": 1.0}),
        ([("ip", "127.0.0.1")], {"connection_creation_rate": 1.0}),
        ([USER], {"retention.ms": 1.0}),
        ([USER], {"producer_byte_rate": 0.5}),
    ],
)
def test_invalid_entries_and_filters_are_rejected(broker: RunningBroker, entity: Any, values: dict[str, float]) -> None:
    with Client(broker.address) as client:
        assert alter(client, *entity, **values).error_code == ErrorCode.INVALID_REQUEST
        assert entries_of(described(client)) == []
        wrong = described(client, ("user", 0, None))
        assert (wrong.error_code, wrong.entries) == (ErrorCode.INVALID_REQUEST, None)
        assert described(client, ("planet", 2, None)).error_code == ErrorCode.UNSUPPORTED_VERSION


def ms(time_ms: Any) -> int:
    return round(time_ms.total_seconds() * 1000)


@pytest.mark.slow
@pytest.mark.parametrize("version", [3, 8, 9])
def test_producer_over_quota_is_throttled(broker: RunningBroker, version: int) -> None:
    with Client(broker.address) as client:
        client.create("t")
        alter(client, ("user", None), producer_byte_rate=1000)
        started = time.monotonic()
        for _ in range(2):  # the second request takes the fast path
            fields = {"transactional_id": None, "acks": -1, "timeout": 5000}
            data = [{"name": "t", "partition_data": [{"index": 0, "records": batch(1, size=800)}]}]
            answer = client.call(ApiKey.PRODUCE, version, **fields, topic_data=data)
            assert answer.responses[0].partition_responses[0].error_code == ErrorCode.NONE
        throttle_ms = ms(answer.throttle_time)
        assert throttle_ms > 0
        client.list_offsets("t", -1)
        assert (time.monotonic() - started) * 1000 >= throttle_ms
        assert broker.call(lambda: broker.broker.counters.throttled) >= 1
        with Client(broker.address) as other:  # the same user
            assert ms(other.call(ApiKey.METADATA, 9, topics=()).throttle_time) == 0


@pytest.mark.slow
@pytest.mark.parametrize("acks", [0, -1])
def test_producer_cannot_evade_throttling_by_reconnecting(broker: RunningBroker, acks: int) -> None:
    with Client(broker.address) as client, Client(broker.address) as other:
        client.create("t")
        alter(client, USER, producer_byte_rate=1000)
        fields = {"transactional_id": None, "acks": acks, "timeout": 5000}
        data = [{"name": "t", "partition_data": [{"index": 0, "records": batch(1, size=1500)}]}]
        started = time.monotonic()
        client.send(ApiKey.PRODUCE, 9, **fields, topic_data=data)
        if acks:
            assert ms(client.receive(ApiKey.PRODUCE, 9).throttle_time) > 500
        while other.list_offsets("t", -1).offset < 1:  # other APIs are not throttled
            pass
        with Client(broker.address) as reconnected:
            reconnected.send(ApiKey.PRODUCE, 9, **fields, topic_data=data)
            if acks:
                reconnected.receive(ApiKey.PRODUCE, 9)
            else:
                reconnected.list_offsets("t", -1)
            assert time.monotonic() - started >= 0.5
        assert broker.log("t").log_end == 2


def test_reconnecting_consumer_is_throttled_before_its_fetch_waits(broker: RunningBroker) -> None:
    with Client(broker.address) as client, Client(broker.address) as other:
        client.create("t")
        client.produce("t", batch(1, size=1500))
        alter(client, ("client-id", None), consumer_byte_rate=1000)
        started = time.monotonic()
        client.send_fetch([("t", 0, 0, 1 << 20)], 12)  # the first batch is returned whatever its size
        assert ms(client.receive(ApiKey.FETCH, 12).throttle_time) > 400
        with Client(broker.address) as reconnected:
            reconnected.send_fetch([("t", 0, 1, 1 << 20)], 12, max_wait=30_000)
            while broker.call(lambda: broker.broker.counters.throttled) < 2:
                pass
            other.produce("t", batch(1, size=1500))
            answer = reconnected.receive(ApiKey.FETCH, 12)
            assert answer.responses[0].partitions[0].records
            assert time.monotonic() - started >= 0.4
            assert ms(answer.throttle_time) > 0, "the new records count too"


def test_producer_with_acks_0_is_throttled(broker: RunningBroker) -> None:
    with Client(broker.address) as client:
        client.create("t")
        alter(client, CLIENT, producer_byte_rate=1000)
        started = time.monotonic()
        data = [{"name": "t", "partition_data": [{"index": 0, "records": batch(1, size=1500)}]}]
        client.send(ApiKey.PRODUCE, 9, transactional_id=None, acks=0, timeout=5000, topic_data=data)
        client.list_offsets("t", -1)
        assert time.monotonic() - started >= 0.5


@pytest.mark.slow
@pytest.mark.parametrize("version", [4, 11, 12])
def test_consumer_over_quota_is_throttled_and_fetch_size_capped(broker: RunningBroker, version: int) -> None:
    with Client(broker.address) as client:
        client.create("t")
        for _ in range(8):
            client.produce("t", batch(1, size=400))
        alter(client, ("client-id", None), consumer_byte_rate=1000)
        client.send_fetch([("t", 0, 0, 1 << 20)], version)
        first = client.receive(1, version)
        records = first.responses[0].partitions[0].records
        assert 0 < len(records) <= 1000
        started = time.monotonic()
        client.send_fetch([("t", 0, 0, 1 << 20)], version)
        second = client.receive(1, version)
        throttle_ms = ms(second.throttle_time)
        assert throttle_ms > 0
        client.list_offsets("t", -1)
        assert (time.monotonic() - started) * 1000 >= throttle_ms


def test_request_percentage_quota_throttles(broker: RunningBroker) -> None:
    with Client(broker.address) as client:
        alter(client, ("user", None), request_percentage=1e-6)
        assert ms(client.call(ApiKey.METADATA, 9, topics=()).throttle_time) > 0
        alter(client, ("user", None), request_percentage=None)
        assert ms(client.call(ApiKey.METADATA, 9, topics=()).throttle_time) == 0


def test_mutation_quota_limits_topic_creation_and_deletion(broker: RunningBroker) -> None:
    def call(key: ApiKey, version: int, **fields: Any) -> Any:
        with Client(broker.address) as another:  # a new connection is not muted by the previous throttle
            return another.call(key, version, **fields)

    with Client(broker.address) as client:
        alter(client, USER, controller_mutation_rate=1)
        assert client.create("one", 6).error_code == ErrorCode.NONE  # exceeds the burst and puts the bucket in debt
    asked = {"name": "two", "num_partitions": 1, "replication_factor": 1, "assignments": (), "configs": ()}
    answer = call(ApiKey.CREATE_TOPICS, 7, topics=[asked], timeout=5000, validate_only=False)
    assert answer.topics[0].error_code == ErrorCode.THROTTLING_QUOTA_EXCEEDED
    assert ms(answer.throttle_time) > 0
    answer = call(ApiKey.DELETE_TOPICS, 4, topic_names=["one"], timeout=5000)
    assert answer.responses[0].error_code == ErrorCode.NONE  # old versions are throttled, not rejected
    assert ms(answer.throttle_time) > 0
    answer = call(ApiKey.METADATA, 12, topics=None, allow_auto_topic_creation=True)
    assert ms(answer.throttle_time) == 0
    mentioned = [{"name": f"new{number}", "topic_id": None} for number in range(3)]
    answer = call(ApiKey.METADATA, 12, topics=mentioned, allow_auto_topic_creation=True)
    assert {topic.error_code for topic in answer.topics} == {ErrorCode.NONE}
    assert ms(answer.throttle_time) > 0


def test_throttled_connection_is_released_on_disconnect(broker: RunningBroker) -> None:
    with Client(broker.address) as client:
        client.create("t")
        alter(client, USER, producer_byte_rate=1)
        client.produce("t", batch(1))
        assert broker.call(lambda: broker.broker.server.connections) == 1
    with Client(broker.address) as other:
        while broker.call(lambda: broker.broker.server.connections) > 1:
            other.call(ApiKey.API_VERSIONS, 3, client_software_name="x", client_software_version="1")


def test_shutdown_does_not_wait_for_throttled_connections(tmp_path: Path) -> None:
    with running(tmp_path, access=SHORT) as broker, Client(broker.address) as client:
        client.create("t")
        alter(client, USER, producer_byte_rate=1)
        client.produce("t", batch(1))
        started = time.monotonic()
        broker.run(broker.broker.server.stop(60))
        assert time.monotonic() - started < 30
        assert client.closed()
