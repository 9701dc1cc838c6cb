"""Subscriptions and assignments that classic members of protocol type "consumer" embed in JoinGroup and SyncGroup.

| field | subscription | assignment |
|---|---|---|
| i16 version | 0 to 3 | 0 to 3 |
| i32 count of | topics (string) | topics (string, i32 count of i32 partitions) |
| user data | nullable bytes, i32 length | the same |
| from version 1 | owned partitions, encoded as in an assignment | |
| later versions | more fields, which are ignored | |
"""

import struct
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from tierd.base.errors import TierdError
from tierd.broker.common.coordinator_ports import group_by_topic
from tierd.wire.errors import BadFrame
from tierd.wire.primitives import I16, I32, string
from tierd.wire.record_cursor import RecordCursor

CONSUMER: Final = "consumer"
"""The only protocol type whose metadata is parsed. That of others, such as Connect, is opaque."""
_OWNED_FROM: Final = 1
_NEWEST: Final = 3
_NO_BYTES: Final = I32.pack(-1)

PartitionsByTopic = Mapping[str, tuple[int, ...]]


class ConsumerProtocolError(TierdError):
    """A member's subscription or assignment cannot be parsed."""


class Subscription(NamedTuple):
    version: int
    topics: frozenset[str]
    owned: PartitionsByTopic
    """Partitions that the member still owns. Empty in version 0, where members revoke all of them before joining."""


def read_subscription(raw: bytes) -> Subscription:
    """Parse a subscription. Raise ConsumerProtocolError if it is malformed."""
    try:
        source = RecordCursor(raw, 0, compact=False)
        version = source.i16()
        topics = frozenset(source.string() for _ in range(source.length()))
        source.take(max(source.i32(), 0))
        owned = _read_partitions(source) if version >= _OWNED_FROM else {}
    except (struct.error, IndexError, UnicodeDecodeError, BadFrame) as error:
        raise ConsumerProtocolError(f"cannot parse subscription of {len(raw)} bytes: {error}") from error
    return Subscription(version, topics, owned)


def read_assignment(raw: bytes) -> PartitionsByTopic:
    """Parse an assignment; no bytes means no partitions. Raise ConsumerProtocolError if it is malformed."""
    if not raw:
        return {}
    try:
        return _read_partitions(RecordCursor(raw, I16.size, compact=False))
    except (struct.error, IndexError, UnicodeDecodeError, BadFrame) as error:
        raise ConsumerProtocolError(f"cannot parse assignment of {len(raw)} bytes: {error}") from error


def encode_assignment(version: int, assigned: Iterable[tuple[str, int]]) -> bytes:
    """Encode (topic, partition) pairs for a member whose subscription has the given *version*."""
    rows = [
        b"".join([string(topic), I32.pack(len(partitions)), *map(I32.pack, partitions)])
        for topic, partitions in group_by_topic(assigned).items()
    ]
    return b"".join([I16.pack(max(0, min(version, _NEWEST))), I32.pack(len(rows)), *rows, _NO_BYTES])


def _read_partitions(source: RecordCursor) -> PartitionsByTopic:
    return {source.string(): tuple(source.i32() for _ in range(source.length())) for _ in range(source.length())}
