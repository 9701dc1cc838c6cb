"""Replays requests that eight clients and tools sent to a real Kafka, and compares the shape of the responses.

Each request is sent alone on a new connection. The groups, transactions and fetch sessions that it refers to do not
exist, so the response may have one of the `MISSING_STATE` errors, below which nothing is compared. Otherwise the
response must decode and have the same error codes, null values and empty arrays.
"""

import dataclasses
import re
from collections.abc import Iterator
from typing import Any

import pytest
from kio.index import load_response_schema

from broker.client import Client, batch
from broker.running import RunningBroker, running
from protocol.frames import Recorded, recorded
from tierd.protocol.codes import ApiKey, has_flexible_header
from tierd.protocol.codes import ErrorCode as E
from tierd.protocol.generic_codec import DecodeCursor, field_specs, get_reader

RESPONSES = {frame.name.removesuffix(".response"): frame for frame in recorded("response", served=False)}
FIRST, LAST = (ApiKey.CREATE_TOPICS, ApiKey.CREATE_PARTITIONS), (ApiKey.DELETE_RECORDS, ApiKey.DELETE_TOPICS)

MISSING_STATE = {
    ApiKey.FETCH: {E.FETCH_SESSION_ID_NOT_FOUND, E.OFFSET_OUT_OF_RANGE},
    ApiKey.OFFSET_COMMIT: {E.UNKNOWN_MEMBER_ID, E.ILLEGAL_GENERATION, E.GROUP_ID_NOT_FOUND},
    ApiKey.JOIN_GROUP: {E.UNKNOWN_MEMBER_ID},
    ApiKey.HEARTBEAT: {E.UNKNOWN_MEMBER_ID},
    ApiKey.LEAVE_GROUP: {E.UNKNOWN_MEMBER_ID},
    ApiKey.SYNC_GROUP: {E.UNKNOWN_MEMBER_ID},
    ApiKey.CONSUMER_GROUP_HEARTBEAT: {E.UNKNOWN_MEMBER_ID, E.FENCED_MEMBER_EPOCH},
    ApiKey.ADD_PARTITIONS_TO_TXN: {E.INVALID_PRODUCER_ID_MAPPING},
    ApiKey.ADD_OFFSETS_TO_TXN: {E.INVALID_PRODUCER_ID_MAPPING},
    ApiKey.END_TXN: {E.INVALID_PRODUCER_ID_MAPPING},
    ApiKey.TXN_OFFSET_COMMIT: {E.INVALID_PRODUCER_ID_MAPPING, E.UNKNOWN_MEMBER_ID},
    ApiKey.DESCRIBE_TRANSACTIONS: {E.TRANSACTIONAL_ID_NOT_FOUND},
    ApiKey.DELETE_RECORDS: {E.OFFSET_OUT_OF_RANGE},
    ApiKey.PRODUCE: {E.UNKNOWN_PRODUCER_ID, E.OUT_OF_ORDER_SEQUENCE_NUMBER, E.INVALID_PRODUCER_ID_MAPPING},
}
STATE = {
    ("FETCH", ".responses[].partitions[].aborted_transactions"): "nothing was aborted here",
    ("LIST_TRANSACTIONS", ".transaction_states"): "there are none here",
    ("DESCRIBE_PRODUCERS", ".topics[].partitions[].active_producers"): "there are none here",
    ("CONSUMER_GROUP_HEARTBEAT", ".assignment.topic_partitions"): "the member had topics of its own",
    (
        "API_VERSIONS",
        ".supported_features",
    ): "version 3 lists only features that cannot be disabled, and there are none",
}
"""Fields that differ because the broker's state does."""
KAFKA_STARTING = {
    E.COORDINATOR_LOAD_IN_PROGRESS,
    E.COORDINATOR_NOT_AVAILABLE,
    E.NOT_COORDINATOR,
    E.CONCURRENT_TRANSACTIONS,
}
"""Errors that the recorded Kafka returned because it had just started."""
TOPIC_NOT_CREATED = {E.UNKNOWN_TOPIC_OR_PARTITION}
"""The error that it returned for a topic that it had not created yet."""


def answer(api_key: int, version: int, raw: bytes) -> Any:
    schema = load_response_schema(api_key, version)
    head = 5 if has_flexible_header(api_key, version) else 4
    return get_reader(schema)(DecodeCursor(memoryview(raw), head))


def recorded_topics() -> dict[str, tuple[bytes | None, int]]:
    """Return the id and partition count of each topic in the recorded responses."""
    found: dict[str, tuple[bytes | None, int]] = {}
    for frame in RESPONSES.values():
        if frame.api_key in (ApiKey.METADATA, ApiKey.DESCRIBE_TOPIC_PARTITIONS):
            for topic in answer(frame.api_key, frame.version, frame.raw).topics:
                if topic.name and topic.partitions:
                    topic_id = getattr(topic, "topic_id", None)
                    before = found.get(topic.name, (None, 0))
                    found[topic.name] = topic_id.bytes if topic_id else before[0], max(before[1], len(topic.partitions))
    return found


TOPICS = recorded_topics()


def created() -> set[str]:
    """Return the topics that the recorded requests create."""
    frames = [frame for frame in RESPONSES.values() if frame.api_key == ApiKey.CREATE_TOPICS]
    return {topic.name for frame in frames for topic in answer(frame.api_key, frame.version, frame.raw).topics}


@pytest.fixture(scope="module")
def broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningBroker]:
    with running(tmp_path_factory.mktemp("shapes"), node_id=1) as started, Client(started.address) as client:
        for name, (_, partitions) in TOPICS.items():
            if not name.startswith("__") and name not in created():
                assert client.create(name, partitions).error_code == E.NONE
                client.produce(name, batch())
        yield started


def in_order() -> list[Recorded]:
    rank = {key: at for at, key in enumerate(FIRST, -len(FIRST))} | {key: at for at, key in enumerate(LAST, 1)}
    return sorted(recorded("request"), key=lambda frame: (rank.get(ApiKey(frame.api_key), 0), frame.name))


def with_our_ids(broker: RunningBroker, raw: bytes) -> bytes:
    for name, (theirs, _) in TOPICS.items():
        topic = broker.partitions.topic(name)
        if theirs is not None and topic is not None:
            raw = raw.replace(theirs, topic.id.raw)
    return raw


@pytest.mark.slow
@pytest.mark.parametrize("frame", in_order(), ids=lambda frame: frame.name.removesuffix(".request"))
def test_response_has_the_same_shape_as_kafkas(broker: RunningBroker, frame: Recorded) -> None:
    raw = with_our_ids(broker, frame.raw)
    with Client(broker.address) as client:
        client.send_raw(len(raw).to_bytes(4, "big") + raw)
        response = client.frame()
    theirs = RESPONSES[frame.name.removesuffix(".request")]
    assert response[:4] == theirs.raw[:4], "the correlation id"
    ours = answer(frame.api_key, frame.version, response)
    assert list(differences(ApiKey(frame.api_key), ours, answer(frame.api_key, frame.version, theirs.raw), "")) == []


def differences(key: ApiKey, ours: Any, theirs: Any, path: str) -> Iterator[str]:
    if (key.name, path) in STATE or (ours is None and theirs is None):
        return
    if ours is None or theirs is None:
        yield f"{path}: {ours} instead of {theirs}"
    elif isinstance(theirs, tuple):
        if bool(ours) is not bool(theirs):
            yield f"{path}: {len(ours)} rows instead of {len(theirs)}"
        for mine, other in zip(ours[:1], theirs[:1], strict=False):
            yield from differences(key, mine, other, f"{path}[]")
    elif dataclasses.is_dataclass(theirs):
        yield from _entity_differences(key, ours, theirs, path)


def _entity_differences(key: ApiKey, ours: Any, theirs: Any, path: str) -> Iterator[str]:
    assert type(ours) is type(theirs)
    names = [shape.name for shape in field_specs(type(theirs))]
    for name in names:
        if re.search("error_code$", name):
            code, other = E(int(getattr(ours, name))), E(int(getattr(theirs, name)))
            if (
                code in MISSING_STATE.get(key, ())
                or other in KAFKA_STARTING
                or (key is ApiKey.METADATA and other in TOPIC_NOT_CREATED)
            ):
                return
            if code is not other:
                yield f"{path}.{name}: {code.name} instead of {other.name}"
    for name in names:
        yield from differences(key, getattr(ours, name), getattr(theirs, name), f"{path}.{name}")


def test_topic_settings_match_kafkas(broker: RunningBroker) -> None:
    described = next(
        frame for name, frame in RESPONSES.items() if name.endswith(".topics-describe.0") and name[:2] == "32"
    )
    (theirs,) = answer(described.api_key, described.version, described.raw).results
    with Client(broker.address) as client:
        request = [{"resource_type": 2, "resource_name": "multi", "configuration_keys": None}]
        (ours,) = client.call(ApiKey.DESCRIBE_CONFIGS, 4, resources=request).results
    kinds = {row.name: row.config_type for row in ours.configs}
    other = {row.name for row in theirs.configs if kinds.get(row.name) != row.config_type}
    assert not other
