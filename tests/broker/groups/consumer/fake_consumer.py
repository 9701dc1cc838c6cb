"""A simulated KIP-848 consumer."""

import importlib
import uuid
from typing import Any

from kio.index import load_request_schema

from broker.groups.harness import CoordinatorHarness, build, ms, request
from tierd.protocol.codes import ApiKey, ErrorCode

BEAT, DESCRIBE = ApiKey.CONSUMER_GROUP_HEARTBEAT, ApiKey.CONSUMER_GROUP_DESCRIBE


class Consumer:
    """A member that applies the assignments it receives. `owned` holds its partitions by topic name."""

    def __init__(self, harness: CoordinatorHarness, name: str, *topics: str, version: int = 1, **more: Any) -> None:
        self.harness, self.name, self.epoch, self.version = harness, name, 0, version
        self.owned: dict[str, set[int]] = {}
        self.topics = topics
        self.more = more

    async def heartbeat(self, *, apply: bool = True, **fields: Any) -> Any:
        """Send a heartbeat with the owned partitions. Apply the response only if *apply* is set."""
        values = {"group_id": "g", "member_id": self.name, "member_epoch": self.epoch, "rebalance_timeout": ms(60_000)}
        owned = [
            {"topic_id": uuid_of(self.harness, topic), "partitions": tuple(sorted(parts))}
            for topic, parts in self.owned.items()
        ]
        subscription_fields = {
            "instance_id": None,
            "rack_id": None,
            "subscribed_topic_names": self.topics or None,
            "subscribed_topic_regex": None,
            "server_assignor": None,
            "topic_partitions": rows(owned, self.version),
        }
        asked = build(load_request_schema(BEAT, self.version), **(values | subscription_fields | self.more | fields))
        answer = await self.harness.send(BEAT, self.version, asked, "client")
        if answer.error_code == ErrorCode.NONE and apply:
            self.epoch = answer.member_epoch
            if answer.assignment is not None:
                self.owned = named(self.harness, answer.assignment)
        return answer

    async def error(self, **fields: Any) -> int:
        return int((await self.heartbeat(apply=False, **fields)).error_code)


def rows(owned: list[dict[str, Any]], version: int) -> Any:
    module = importlib.import_module(load_request_schema(BEAT, version).__module__)
    return tuple(module.TopicPartitions(**row) for row in owned)


def uuid_of(harness: CoordinatorHarness, topic: str) -> uuid.UUID:
    return uuid.UUID(bytes=harness.topics.ids[topic].raw)


def named(harness: CoordinatorHarness, assignment: Any) -> dict[str, set[int]]:
    names = {uuid_of(harness, name): name for name in harness.topics.ids}
    return {names[row.topic_id]: set(row.partitions) for row in assignment.topic_partitions}


async def describe_group(harness: CoordinatorHarness, version: int = 1, group: str = "g") -> Any:
    message = request(DESCRIBE, version, group_ids=(group,), include_authorized_operations=False)
    answer = await harness.send(DESCRIBE, version, message)
    return answer.groups[0]
