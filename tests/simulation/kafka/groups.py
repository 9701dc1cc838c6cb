"""`__consumer_offsets`: the partition of each group, and the records that its coordinator writes."""

import base64
import struct
from collections.abc import Mapping

from simulation.kafka.cluster import OFFSETS_TOPIC, Cluster, Partition, Topic, Transaction, Written

Offsets = Mapping[Partition, int | None]
"""None deletes an offset."""

_OFFSET_COMMIT, _CLASSIC_GROUP, _CONSUMER_GROUP = 1, 2, 3
"""The record types, with which the keys start."""
_DAY_MS = 86_400_000


class OffsetsTopic:
    """Creates the topic. The methods that append return no records while the coordinator is stopped."""

    def __init__(self, cluster: Cluster, partitions: int) -> None:
        self._cluster = cluster
        self._value_version = cluster.rng.choice([1, 3, 3, 4, 4])
        self.roll_bytes = cluster.rng.choice([400, 1_500])
        self.partitions = cluster.create_topic(OFFSETS_TOPIC, partitions, is_compacted=True).partitions

    def find_partition(self, group: str) -> Partition:
        return self.partitions[hash_group(group) % len(self.partitions)]

    def append_offsets(self, group: str, offsets: Offsets, transaction: Transaction | None = None) -> list[Written]:
        now_ms = self._cluster.now_ms()
        records = {}
        for partition, offset in offsets.items():
            key = encode_offset_key(group, partition.topic.name, partition.number)
            is_deleted = offset is None
            records[key] = (
                None if is_deleted else encode_offset(self._value_version, offset, now_ms, partition.topic.id)
            )
        return self._append(group, records, transaction)

    def append_group(self, group: str, generation: int | None) -> list[Written]:
        """Write the metadata of a group without members in both protocols, or with None their tombstones."""
        keys = [struct.pack(">h", kind) + _string(group) for kind in (_CLASSIC_GROUP, _CONSUMER_GROUP)]
        if generation is None:
            return self._append(group, dict.fromkeys(keys))
        values = encode_empty_group(generation, self._cluster.now_ms()), struct.pack(">hib", 0, generation, 0)
        return self._append(group, dict(zip(keys, values, strict=True)))

    def _append(
        self, group: str, records: Mapping[bytes, bytes | None], transaction: Transaction | None = None
    ) -> list[Written]:
        partition, values = self.find_partition(group), list(records.values())
        return self._cluster.produce(
            partition,
            list(records),
            transaction,
            values=values,
            timestamp_ms=self._cluster.now_ms(),
            roll_bytes=self.roll_bytes,
        )


class GroupCoordinator:
    """Commits without transactions and without waiting. As in Kafka, the first commit creates the topic."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._topic: OffsetsTopic | None = None
        cluster.after_deletion = self._delete_offsets

    def commit(self, group: str, partition: Partition, offset: int | None) -> None:
        """It has no effect while the group's coordinator is stopped."""
        self._topic = self._topic or OffsetsTopic(self._cluster, 2)
        if self._topic.append_offsets(group, {partition: offset}):
            for follower in [*self._cluster.brokers] * 2:
                self._cluster.fetch(self._topic.find_partition(group), follower, roll_bytes=self._topic.roll_bytes)
            publish_offsets(group, {partition: offset})

    def _delete_offsets(self, topic: Topic) -> None:
        for partition in topic.partitions:
            for group in list(partition.group_offsets):
                self.commit(group, partition, None)


def publish_offsets(group: str, offsets: Offsets) -> None:
    """Let OffsetFetch return *offsets*. Kafka does so once their records, and any marker, are replicated."""
    for partition, offset in offsets.items():
        if offset is None:
            partition.group_offsets.pop(group, None)
        else:
            partition.group_offsets[group] = offset


def hash_group(group: str) -> int:
    """Return Kafka's `Utils.abs` of Java's `String.hashCode`."""
    code = 0
    for (unit,) in struct.iter_unpack(">H", group.encode("utf-16-be")):
        code = (31 * code + unit) % 2**32
    return min(code, 2**32 - code) % 2**31


def encode_offset_key(group: str, topic: str, partition: int) -> bytes:
    return struct.pack(">h", _OFFSET_COMMIT) + _string(group) + _string(topic) + struct.pack(">i", partition)


def encode_offset(version: int, offset: int, commit_ms: int, topic_id: str, leader_epoch: int = -1) -> bytes:
    """Without metadata. Version 1 has an expiry time, and version 4 a tagged topic id."""
    if version == 1:
        return struct.pack(">hqhqq", version, offset, 0, commit_ms, commit_ms + 7 * _DAY_MS)
    if version == 3:
        return struct.pack(">hqihq", version, offset, leader_epoch, 0, commit_ms)
    tagged_fields = bytes([1, 0, 16]) + base64.urlsafe_b64decode(f"{topic_id}==")
    return struct.pack(">hqibq", version, offset, leader_epoch, 1, commit_ms) + tagged_fields


def encode_empty_group(generation: int, now_ms: int) -> bytes:
    return struct.pack(">h", 3) + _string("consumer") + struct.pack(">ihhqi", generation, -1, -1, now_ms, 0)


def _string(text: str) -> bytes:
    raw = text.encode()
    return struct.pack(">h", len(raw)) + raw
