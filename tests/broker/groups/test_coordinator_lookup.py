"""Coordinator lookup and stored member metadata, tested over a socket with real clients."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from confluent_kafka.admin import AdminClient

from broker.client import Client
from broker.running import RunningBroker, running
from kit.clients import traffic
from tierd.broker.groups.classic_model import GroupRecord
from tierd.broker.groups.log_replay import decode_group
from tierd.config.topic_names import OFFSETS_TOPIC
from tierd.protocol.codes import ApiKey, ErrorCode
from tierd.protocol.offset_records import decode_key
from tierd.storage.format.records import iter_records


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[RunningBroker]:
    with running(tmp_path, offsets_topic_partitions=1) as started:
        yield started


def stored_groups(broker: RunningBroker) -> list[GroupRecord]:
    log = broker.log(OFFSETS_TOPIC)
    records = [
        record for header, raw in broker.call(lambda: list(log.batches())) for record in iter_records(raw, header)
    ]
    return [
        decode_group(bytes(record.value), "group")
        for record in records
        if record.value is not None and isinstance(decode_key(bytes(record.key or b""), "key"), str)
    ]


def test_stored_member_has_its_client_host(broker: RunningBroker) -> None:
    address = "{}:{}".format(*broker.address)
    traffic.produce_confluent(address, "t", traffic.stream("t", 0, 10, 10))
    traffic.group_confluent(address, "t", "g", 10)
    members = [member for group in stored_groups(broker) for member in group.members]
    assert {member.client_host for member in members} == {"/127.0.0.1"}


@pytest.mark.parametrize("version", [1, 3, 4, 6])
def test_find_coordinator_returns_this_node_for_transactions(broker: RunningBroker, version: int) -> None:
    with Client(broker.address) as client:
        asked = {"key": "x", "key_type": 1, "coordinator_keys": ("x",)}
        answer = client.call(int(ApiKey.FIND_COORDINATOR), version, **asked)
    found = answer.coordinators[0] if version >= 4 else answer
    assert (found.error_code, found.host, found.port) == (ErrorCode.NONE, *broker.address)


def test_confluent_can_list_all_topics(broker: RunningBroker) -> None:
    with Client(broker.address) as client:
        client.create("t", 3)
    admin = AdminClient({"bootstrap.servers": "{}:{}".format(*broker.address)})
    assert {name: len(topic.partitions) for name, topic in admin.list_topics(timeout=10).topics.items()} == {"t": 3}
