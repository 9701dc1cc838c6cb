"""A resource that a request names many times is returned once.

Otherwise a request of 100 KiB could produce a response of many MiB or GiB.
"""

from collections.abc import Iterator
from typing import Any

import pytest

from broker.client import Client, batch
from broker.running import RunningBroker, running
from tierd.protocol.codes import ApiKey

REPEATS = 3_000


@pytest.fixture(scope="module")
def broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningBroker]:
    with (
        running(tmp_path_factory.mktemp("often"), offsets_topic_partitions=1) as broker,
        Client(broker.address) as client,
    ):
        client.create("t")
        client.produce("t", batch())
        part = {"partition_index": 0, "committed_offset": 1, "committed_leader_epoch": -1, "committed_metadata": ""}
        member = {"group_id": "g", "generation_id_or_member_epoch": -1, "member_id": "", "group_instance_id": None}
        answer = client.call(ApiKey.OFFSET_COMMIT, 9, **member, topics=[{"name": "t", "partitions": [part]}])
        assert answer.topics[0].partitions[0].error_code == 0
        yield broker


TOPIC = {"resource_type": 2, "resource_name": "t", "configuration_keys": None}
NODE = {"resource_type": 4, "resource_name": "1", "configuration_keys": None}
REQUESTS: dict[str, tuple[ApiKey, int, dict[str, Any], str]] = {
    "settings": (
        ApiKey.DESCRIBE_CONFIGS,
        4,
        {"resources": [TOPIC, NODE] * REPEATS, "include_synonyms": True, "include_documentation": True},
        "results",
    ),
    "groups": (
        ApiKey.DESCRIBE_GROUPS,
        5,
        {"groups": ["g", "h"] * REPEATS, "include_authorized_operations": False},
        "groups",
    ),
    "consumer groups": (
        ApiKey.CONSUMER_GROUP_DESCRIBE,
        1,
        {"group_ids": ["g", "h"] * REPEATS, "include_authorized_operations": False},
        "groups",
    ),
    "offsets": (
        ApiKey.OFFSET_FETCH,
        9,
        {
            "groups": [
                {"group_id": name, "member_id": None, "member_epoch": -1 - number, "topics": None}
                for number in range(REPEATS)
                for name in ("g", "h")
            ],
            "require_stable": False,
        },
        "groups",
    ),
    "transactional ids": (
        ApiKey.DESCRIBE_TRANSACTIONS,
        0,
        {"transactional_ids": ["x", "y"] * REPEATS},
        "transaction_states",
    ),
}


@pytest.mark.parametrize("name", REQUESTS)
def test_repeated_resource_is_returned_once(broker: RunningBroker, name: str) -> None:
    key, version, fields, rows = REQUESTS[name]
    with Client(broker.address) as client:
        assert len(getattr(client.call(key, version, **fields), rows)) == 2


def test_repeated_partition_is_returned_once_by_describe_producers(broker: RunningBroker) -> None:
    with Client(broker.address) as client:
        request = [{"name": "t", "partition_indexes": [0, 1] * REPEATS}]
        (topic,) = client.call(ApiKey.DESCRIBE_PRODUCERS, 0, topics=request).topics
        assert [part.partition_index for part in topic.partitions] == [0, 1]
