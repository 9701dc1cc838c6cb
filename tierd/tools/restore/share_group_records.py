"""Encodes the records from which Kafka 4.1 and later load share groups. No I/O.

A start offset is a snapshot in `__share_group_state`. The group's records in `__consumer_offsets` must list its
partition as initialized, or the first member would initialize it again.
"""

import struct
from collections import defaultdict
from collections.abc import Iterator
from typing import NamedTuple

from tierd.base.ids import Uuid
from tierd.remote.metadata.group_offset_files import GroupOffsets
from tierd.wire.primitives import I16, I32, compact_string, string, uvarint

SHARE_STATE_TOPIC = "__share_group_state"
SHARE_STATE_PARTITIONS = 50
"""Kafka's default. A broker uses the partition count of the existing topic."""

_SHARE_SNAPSHOT, _GROUP_METADATA, _PARTITION_METADATA = 0, 11, 15
_VERSION = I16.pack(0)
_GROUP_EPOCH = 1
_GROUP_FIELDS = struct.Struct(">iq")  # epoch, hash of the subscribed topics
_SNAPSHOT_FIELDS = struct.Struct(">iiiqqq")  # snapshot, state and leader epoch, start offset, creation and write time
_EMPTY_ARRAY = uvarint(1)
_NO_TAGS = b"\0"
_NOTHING_DELIVERED = uvarint(1) + uvarint(0) + uvarint(I32.size) + I32.pack(0)
"""The tagged field DeliveryCompleteCount, without which Kafka reports no lag."""


class CoordinatorRecord(NamedTuple):
    coordinator_key: str
    """Its hash selects the partition."""
    key: bytes
    value: bytes


def encode_group_records(group: GroupOffsets) -> Iterator[CoordinatorRecord]:
    """Yield the records for `__consumer_offsets`. *group* has all of the group's start offsets, with topic ids."""
    partitions: dict[tuple[Uuid, str], list[bytes]] = defaultdict(list)
    for entry in group.offsets:
        assert entry.topic_id is not None
        partitions[entry.topic_id, entry.topic].append(I32.pack(entry.partition))
    topics = [key.raw + compact_string(name) + _array(rows) + _NO_TAGS for (key, name), rows in partitions.items()]
    values = {
        _GROUP_METADATA: _GROUP_FIELDS.pack(_GROUP_EPOCH, 0),
        _PARTITION_METADATA: _EMPTY_ARRAY + _array(topics) + _EMPTY_ARRAY,  # initializing, initialized, deleting
    }
    for kind, fields in values.items():
        yield CoordinatorRecord(group.group, I16.pack(kind) + string(group.group), _VERSION + fields + _NO_TAGS)


def encode_state_records(group: GroupOffsets) -> Iterator[CoordinatorRecord]:
    """Yield the records for `__share_group_state`. Every record from a start offset on is delivered again."""
    for entry in group.offsets:
        assert entry.topic_id is not None
        key = I16.pack(_SHARE_SNAPSHOT) + string(group.group) + entry.topic_id.raw + I32.pack(entry.partition)
        fields = _SNAPSHOT_FIELDS.pack(0, _GROUP_EPOCH, 0, entry.offset, entry.commit_ms, entry.commit_ms)
        value = _VERSION + fields + _EMPTY_ARRAY + _NOTHING_DELIVERED
        yield CoordinatorRecord(f"{group.group}:{entry.topic_id}:{entry.partition}", key, value)


def _array(items: list[bytes]) -> bytes:
    return uvarint(len(items) + 1) + b"".join(items)
