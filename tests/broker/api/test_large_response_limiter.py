"""Large responses are built a few at a time, while small Metadata requests are not limited."""

from collections.abc import Iterator
from typing import Any

import pytest

from broker.client import Client, request_frame
from broker.running import RunningBroker, running
from tierd.base.session import Session
from tierd.broker.api.dispatcher import LARGE_RESPONSE_ROWS, LargeResponseLimiter
from tierd.protocol.codes import ApiKey
from tierd.protocol.generic_codec import decode_control
from tierd.protocol.primitives import parse_request_header

CLIENTS = 12


@pytest.fixture(scope="module")
def broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningBroker]:
    with running(tmp_path_factory.mktemp("listings")) as broker, Client(broker.address) as client:
        client.create("small", 3)
        client.create("large", LARGE_RESPONSE_ROWS + 1)
        yield broker


def is_limited(broker: RunningBroker, key: ApiKey, version: int, **fields: Any) -> bool:
    frame = memoryview(request_frame(key, version, 1, **fields))[4:]
    header, position = parse_request_header(frame, Session())
    request = decode_control(key, version, frame[position:])
    return broker.call(lambda: LargeResponseLimiter(broker.partitions).semaphore_for(header, request)) is not None


def named(*names: str) -> list[dict[str, Any]]:
    return [{"name": name, "topic_id": None} for name in names]


@pytest.mark.parametrize("version", [0, 1, 9, 12, 13])
def test_only_metadata_for_many_partitions_is_limited(broker: RunningBroker, version: int) -> None:
    assert not is_limited(broker, ApiKey.METADATA, version, topics=named("small", "nowhere"))
    assert is_limited(broker, ApiKey.METADATA, version, topics=named("small", "large"))
    assert is_limited(broker, ApiKey.METADATA, version, topics=() if version == 0 else None)
    if version > 0:
        assert not is_limited(broker, ApiKey.METADATA, version, topics=())


def test_topics_requested_by_id_are_counted_too(broker: RunningBroker) -> None:
    with Client(broker.address) as client:
        topics = {row.name: row.topic_id for row in client.call(ApiKey.METADATA, 12, topics=None).topics}
    for name, limited in (("small", False), ("large", True)):
        request = [{"name": None, "topic_id": topics[name]}]
        assert is_limited(broker, ApiKey.METADATA, 12, topics=request) is limited


def test_all_concurrent_large_requests_complete(broker: RunningBroker) -> None:
    clients = [Client(broker.address) for _ in range(CLIENTS)]
    for client in clients:
        client.send(ApiKey.METADATA, 12, topics=None, allow_auto_topic_creation=False)
    for client in clients:
        with client:
            assert (
                sum(len(row.partitions) for row in client.receive(ApiKey.METADATA, 12).topics)
                == LARGE_RESPONSE_ROWS + 4
            )
