"""Sends fixed sequences of classic and consumer protocol requests to one group, and records the responses.

It works with any broker. Only partition counts are recorded, because the choice of partitions is up to the broker.
"""

import datetime
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from broker.client import Client
from tierd.broker.groups.classic_model import encode_assignment, read_assignment
from tierd.protocol.codes import ApiKey, ErrorCode
from tierd.protocol.primitives import I16, I32, string

Reads = dict[str, tuple[int, ...]]


def subscription(*topics: str, owned: Mapping[str, Iterable[int]]) -> bytes:
    """Version 1."""
    reads = encode_assignment(0, [(name, n) for name, parts in owned.items() for n in parts])
    names = b"".join(map(string, topics))
    return b"".join([I16.pack(1), I32.pack(len(topics)), names, I32.pack(-1), reads[I16.size : -I32.size]])


class MixedGroup:
    """A group whose members are addressed by name. The broker assigns the ids of classic members."""

    def __init__(self, client: Client, group: str, topic: str, partitions: int) -> None:
        self.transcript: list[tuple[Any, ...]] = []
        self._client, self._group, self._topic = client, group, topic
        self._all = tuple(range(partitions))
        self._ids: dict[str, str] = {}
        self._generations: dict[str, int] = {}
        self._reads: dict[str, Reads] = {}
        self._epochs: dict[str, int] = {}
        self._assignments: dict[str, Sequence[Any]] = {}

    def _record(self, *fields: Any) -> None:
        self.transcript.append(fields)

    # the consumer protocol

    def consumer_heartbeat(
        self, name: str, epoch: int | None = None, instance: str | None = None, *, rejoin: bool = False
    ) -> None:
        """Send a heartbeat that acknowledges the last assignment, or that rejoins if *rejoin* is set."""
        epoch = self._epochs.get(name, 0) if epoch is None else epoch
        starts = epoch == 0 or rejoin
        asked = {
            "group_id": self._group, "member_id": name, "member_epoch": epoch, "instance_id": instance,
            "rack_id": None, "rebalance_timeout": datetime.timedelta(milliseconds=60_000 if starts else -1),
            "subscribed_topic_names": (self._topic,) if starts else None, "subscribed_topic_regex": None,
            "server_assignor": None,
            "topic_partitions": [] if starts else [
                {"topic_id": row.topic_id, "partitions": row.partitions} for row in self._assignments.get(name, ())
            ],
        }  # fmt: skip
        answer = self._client.call(ApiKey.CONSUMER_GROUP_HEARTBEAT, 1, **asked)
        given = None
        if answer.error_code == 0 and epoch >= 0:
            self._epochs[name] = answer.member_epoch
            if answer.assignment is not None:
                self._assignments[name] = answer.assignment.topic_partitions
                given = sum(len(row.partitions) for row in answer.assignment.topic_partitions)
        self._record("beat", name, epoch, ErrorCode(answer.error_code).name, answer.member_epoch, given)

    # the classic protocol

    def join(self, name: str, *, eager: bool = True, instance: str | None = None, **fields: Any) -> None:
        """Send JoinGroup, and repeat it after MEMBER_ID_REQUIRED."""
        if eager:
            self._reads[name] = {}
        metadata = subscription(self._topic, owned=self._reads.get(name, {}))
        request = {
            "group_id": self._group, "member_id": self._ids.get(name, ""), "group_instance_id": instance,
            "session_timeout": datetime.timedelta(seconds=30), "rebalance_timeout": datetime.timedelta(seconds=60),
            "protocol_type": "consumer", "protocols": [{"name": "range", "metadata": metadata}], "reason": None,
        } | fields  # fmt: skip
        response = self._client.call(ApiKey.JOIN_GROUP, 9, **request)
        error = ErrorCode(response.error_code)
        leads = bool(response.member_id) and response.leader == response.member_id
        self._record(
            "join", name, error.name, response.generation_id, response.protocol_name, leads, len(response.members)
        )
        if error is ErrorCode.MEMBER_ID_REQUIRED:
            self._ids[name] = response.member_id
            self.join(name, eager=eager, instance=instance, **fields)
        if error is ErrorCode.NONE:
            self._ids[name], self._generations[name] = response.member_id, response.generation_id

    def sync(self, name: str, *, take_all: bool = False, epoch_delta: int = 0, **fields: Any) -> None:
        everything = [(self._topic, n) for n in self._all] if take_all else []
        rows = [{"member_id": self._ids[name], "assignment": encode_assignment(1, everything)}] if take_all else []
        asked = {
            "group_id": self._group, "member_id": self._ids[name],
            "generation_id": self._generations[name] + epoch_delta,
            "group_instance_id": None, "protocol_type": "consumer", "protocol_name": "range", "assignments": rows,
        } | fields  # fmt: skip
        answer = self._client.call(ApiKey.SYNC_GROUP, 5, **asked)
        if not answer.error_code:
            self._reads[name] = dict(read_assignment(answer.assignment))
        reads = {topic: len(parts) for topic, parts in self._reads.get(name, {}).items()}
        self._record("sync", name, ErrorCode(answer.error_code).name, reads)

    def heartbeat(self, name: str, *, epoch_delta: int = 0, instance: str | None = None) -> None:
        answer = self._client.call(
            ApiKey.HEARTBEAT, 4, group_id=self._group, generation_id=self._generations[name] + epoch_delta,
            member_id=self._ids[name], group_instance_id=instance,
        )  # fmt: skip
        self._record("heartbeat", name, epoch_delta, ErrorCode(answer.error_code).name)

    def leave(self, name: str) -> None:
        members = [{"member_id": self._ids.get(name, name), "group_instance_id": None, "reason": None}]
        answer = self._client.call(ApiKey.LEAVE_GROUP, 5, group_id=self._group, members=members)
        self._record("leave", name, answer.error_code, [member.error_code for member in answer.members])

    # both protocols

    def commit(self, name: str, version: int = 9, *, epoch_delta: int = 0) -> None:
        epoch = self._generations[name] if name in self._generations else self._epochs[name]
        partition = {
            "partition_index": 0, "committed_offset": 1, "committed_leader_epoch": -1, "committed_metadata": "",
        }  # fmt: skip
        answer = self._client.call(
            ApiKey.OFFSET_COMMIT, version, group_id=self._group, member_id=self._ids.get(name, name),
            generation_id_or_member_epoch=epoch + epoch_delta, group_instance_id=None,
            topics=[{"name": self._topic, "partitions": [partition]}],
        )  # fmt: skip
        error = ErrorCode(answer.topics[0].partitions[0].error_code)
        self._record("commit", name, version, epoch_delta, error.name)

    def describe(self) -> None:
        asked = {"group_ids": [self._group], "include_authorized_operations": False}
        group = self._client.call(ApiKey.CONSUMER_GROUP_DESCRIBE, 1, **asked).groups[0]
        fields = [ErrorCode(group.error_code).name, group.group_state, group.group_epoch, group.assignment_epoch]
        self._record("look", *fields, sorted(self._members(group)))

    def _members(self, group: Any) -> Iterator[tuple[Any, ...]]:
        names = {member_id: name for name, member_id in self._ids.items()}
        for member in group.members:
            assignments = (member.assignment, member.target_assignment)
            counts = [sum(len(row.partitions) for row in assignment.topic_partitions) for assignment in assignments]
            name = names.get(member.member_id, member.member_id)
            yield name, member.member_type, member.member_epoch, counts, sorted(member.subscribed_topic_names)


def upgrade_and_downgrade(group: MixedGroup, *, eager: bool) -> None:
    """Members of both protocols join a classic member and leave again, which upgrades and downgrades the group."""
    group.join("c")
    group.sync("c", take_all=True)
    group.commit("c")
    group.consumer_heartbeat("a")
    group.describe()
    group.heartbeat("c")
    group.sync("c")
    for _ in range(2):
        group.join("c", eager=eager)
        group.sync("c")
        group.heartbeat("c")
        group.consumer_heartbeat("a")
    group.describe()
    for version in (8, 9):
        group.commit("c", version)
        group.commit("c", version, epoch_delta=-1)
    group.commit("a")
    group.heartbeat("c", epoch_delta=1)
    group.sync("c", epoch_delta=1)
    group.sync("c", protocol_name="other")
    group.join("d", protocol_type="connect")
    group.join("d", protocols=[{"name": "mine", "metadata": subscription("t", owned={})}])
    group.join("d", eager=eager)
    group.sync("d")
    for _ in range(3):
        group.heartbeat("c")
        group.join("c", eager=eager)
        group.sync("c")
        group.consumer_heartbeat("a")
        group.heartbeat("d")
        group.join("d", eager=eager)
        group.sync("d")
    group.describe()
    group.leave("d")
    group.leave("nobody")
    group.consumer_heartbeat("a")
    group.heartbeat("c")
    group.join("c", eager=eager)
    group.sync("c")
    group.consumer_heartbeat("a", -1)
    group.describe()
    group.heartbeat("c")
    group.sync("c")
    group.join("c", eager=eager)
    group.sync("c", take_all=True)
    group.heartbeat("c")
    group.commit("c")
    group.consumer_heartbeat("a", 5)


def static(group: MixedGroup) -> None:
    """A static member changes its protocol, and changes it back."""
    group.join("s", instance="i")
    group.sync("s", take_all=True, group_instance_id="i")
    group.consumer_heartbeat("a", instance="i")
    group.describe()
    group.heartbeat("s", instance="i")
    group.join("s2", instance="i")
    group.sync("s2", take_all=True, group_instance_id="i")
    group.heartbeat("s2", instance="i")
    group.describe()
    group.consumer_heartbeat("a", 2, instance="i")


def non_consumer_group(group: MixedGroup) -> None:
    """A group whose protocol type is not "consumer" cannot be upgraded."""
    group.join("c", protocol_type="connect")
    group.consumer_heartbeat("a")
    group.describe()
