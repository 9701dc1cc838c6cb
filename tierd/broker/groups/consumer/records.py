"""KIP-848 group records in `__consumer_offsets`: key types 3 to 8 with value version 0, as Kafka 4.3 writes them.

| type | key | value |
|---|---|---|
| 3 group metadata | group | i32 epoch, tag 0: i64 hash of the subscribed topics |
| 5 member | group, member | instance?, rack?, client, host, topics, regex?, i32 rebalance ms, assignor?, tag 0 |
| 6 target assignment metadata | group | i32 epoch, tag 0: i64 timestamp |
| 7 member's target assignment | group, member | partitions |
| 8 member's current assignment | group, member | i32 epoch, i32 previous epoch, i8 state, partitions, revoking |

A key is an i16 type followed by strings with i16 lengths. A value is an i16 version followed by compact fields.
Partitions are an array of (16-byte topic id, i32 array, tags); in type 8, tag 0 is a parallel i32 array of assignment
epochs. In type 5, tag 0 holds a classic member's metadata: i8 1, i32 session ms, an array of (name, bytes, tags), tags.
A null value is a tombstone. Types 4 (partition metadata, until Kafka 4.0) and 16 (resolved regexes) are skipped,
because their contents can be recomputed.
"""

import struct
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Final

from tierd.base.errors import CorruptFile
from tierd.base.ids import ID_BYTES, Uuid
from tierd.broker.common.ports import group_by_topic
from tierd.broker.groups.consumer.state_machine import (
    ClassicMetadata,
    ConsumerMember,
    ConsumerState,
    MemberState,
    PartitionSet,
    TopicIdPartition,
)
from tierd.protocol.codes import BadFrame
from tierd.protocol.offset_records import RecordCursor
from tierd.protocol.primitives import I16, I32, compact_string, string, uvarint

Row = tuple[bytes, bytes | None]
"""A record's key and value. A value of None is a tombstone."""

GROUP, MEMBER, ASSIGNMENT, TARGET, CURRENT = 3, 5, 6, 7, 8
_MEMBER_TYPES: Final = frozenset({MEMBER, TARGET, CURRENT})
_KNOWN_TYPES: Final = frozenset({GROUP, ASSIGNMENT, *_MEMBER_TYPES})
_I64: Final = struct.Struct(">q")
_VERSION: Final = I16.pack(0)
_NO_TAGS: Final = b"\0"
_PRESENT: Final = b"\1"


def diff_records(group_id: str, old: ConsumerState | None, new: ConsumerState | None) -> Iterator[Row]:
    """Yield the records that change the group from *old* to *new*. None means that the group does not exist."""
    before, after = old or ConsumerState(), new or ConsumerState()
    if new is not None and (old is None or (old.epoch, old.topics_hash) != (new.epoch, new.topics_hash)):
        yield _key(GROUP, group_id), _VERSION + I32.pack(new.epoch) + _tagged(_I64.pack(new.topics_hash))
    for member_id in {**before.members, **after.members} if before.members is not after.members else ():
        if before.members.get(member_id) is after.members.get(member_id):
            continue  # members are immutable, so the same object is unchanged
        yield from _member_rows(group_id, member_id, before.members.get(member_id), after.members.get(member_id))
    for member_id in {**before.target, **after.target} if before.target is not after.target else ():
        tps = after.target.get(member_id)
        if tps == before.target.get(member_id):
            continue
        yield (_key(TARGET, group_id, member_id), None if tps is None else _VERSION + encode_partitions(tps) + _NO_TAGS)
    if new is not None and (old is None or old.assignment_epoch != new.assignment_epoch):
        yield _key(ASSIGNMENT, group_id), _VERSION + I32.pack(new.assignment_epoch) + _NO_TAGS
    if new is None and old is not None:
        yield _key(ASSIGNMENT, group_id), None
        yield _key(GROUP, group_id), None


def _member_rows(
    group_id: str, member_id: str, old: ConsumerMember | None, new: ConsumerMember | None
) -> Iterator[Row]:
    if new is None:
        yield _key(CURRENT, group_id, member_id), None
        yield _key(MEMBER, group_id, member_id), None
        return
    metadata, assignment = _encode_member(new), _encode_assignment(new)
    if old is None or _encode_member(old) != metadata:
        yield _key(MEMBER, group_id, member_id), metadata
    if old is None or _encode_assignment(old) != assignment:
        yield _key(CURRENT, group_id, member_id), assignment


def _encode_member(member: ConsumerMember) -> bytes:
    topics = [compact_string(topic) for topic in sorted(member.topics)]
    return b"".join(
        [
            _VERSION,
            compact_string(member.instance_id),
            compact_string(member.rack_id),
            compact_string(member.client_id),
            compact_string(member.client_host),
            uvarint(len(topics) + 1),
            *topics,
            compact_string(member.pattern),
            I32.pack(member.rebalance_timeout_ms),
            compact_string(member.assignor),
            _NO_TAGS if member.classic is None else _tagged(_encode_classic(member.classic)),
        ]
    )


def _encode_classic(classic: ClassicMetadata) -> bytes:
    parts = [_PRESENT, I32.pack(classic.session_timeout_ms), uvarint(len(classic.protocols) + 1)]
    for name, metadata in classic.protocols:
        parts += [compact_string(name), uvarint(len(metadata) + 1), metadata, _NO_TAGS]
    return b"".join([*parts, _NO_TAGS])


def _encode_assignment(member: ConsumerMember) -> bytes:
    epochs = I32.pack(member.epoch) + I32.pack(member.previous_epoch) + bytes([member.state])
    tps = encode_partitions(member.assigned, member.since) + encode_partitions(member.revoking, member.since)
    return _VERSION + epochs + tps + _NO_TAGS


def encode_partitions(tps: PartitionSet, since: Mapping[TopicIdPartition, int] | None = None) -> bytes:
    """Encode partitions, with their assignment epochs if *since* is given."""
    topics = group_by_topic(tps)
    parts = [uvarint(len(topics) + 1)]
    for topic_id, partitions in topics.items():
        parts += [topic_id.raw, uvarint(len(partitions) + 1), *map(I32.pack, partitions)]
        if since is None:
            parts.append(_NO_TAGS)
            continue
        epochs = [I32.pack(since[topic_id, partition]) for partition in partitions]
        parts.append(_tagged(b"".join([uvarint(len(epochs) + 1), *epochs])))
    return b"".join(parts)


def _key(kind: int, *ids: str) -> bytes:
    return I16.pack(kind) + b"".join(map(string, ids))


def _tagged(raw: bytes) -> bytes:
    """Encode *raw* as the only tagged field, with tag 0."""
    return b"\1\0" + uvarint(len(raw)) + raw


class ConsumerReplay:
    """Rebuilds the KIP-848 groups of one partition from its records, which must be applied in log order."""

    def __init__(self) -> None:
        self.groups: dict[str, ConsumerState] = {}

    def apply(self, key: bytes, value: bytes | None, where: str) -> None:
        """Apply a record, ignoring unrelated key types. Raise CorruptFile if it is malformed."""
        try:
            (kind,) = I16.unpack_from(key, 0)
            if kind not in _KNOWN_TYPES:
                return
            source = RecordCursor(key, I16.size, compact=False)
            group_id = source.string()
            member_id = source.string() if kind in _MEMBER_TYPES else ""
            state = self.groups.get(group_id, ConsumerState())
            if value is None:
                self._delete(kind, group_id, member_id, state)
                return
            self.groups[group_id] = _apply_value(kind, member_id, state, _open(value))
        except (struct.error, IndexError, UnicodeDecodeError, BadFrame, ValueError) as error:
            raise CorruptFile(where, 0, f"cannot decode consumer group record: {error}") from error

    def _delete(self, kind: int, group_id: str, member_id: str, state: ConsumerState) -> None:
        if kind == GROUP:
            self.groups.pop(group_id, None)
        elif kind == TARGET and member_id in state.target:
            rest = {key: tps for key, tps in state.target.items() if key != member_id}
            self.groups[group_id] = replace(state, target=rest)
        elif kind == MEMBER and member_id in state.members:
            members = {key: member for key, member in state.members.items() if key != member_id}
            self.groups[group_id] = replace(state, members=members)


def _apply_value(kind: int, member_id: str, state: ConsumerState, source: RecordCursor) -> ConsumerState:
    if kind == GROUP:
        epoch, raw_hash = source.i32(), _tag_0(source)
        return replace(state, epoch=epoch, topics_hash=0 if raw_hash is None else _I64.unpack(raw_hash)[0])
    if kind == ASSIGNMENT:
        state = replace(state, assignment_epoch=source.i32())
    elif kind == TARGET:
        state = replace(state, target={**state.target, member_id: frozenset(_read_with_epochs(source, 0))})
    else:
        member = state.members.get(member_id, ConsumerMember(id=member_id))
        member = _read_member(source, member) if kind == MEMBER else _read_assignment(source, member)
        state = replace(state, members={**state.members, member_id: member})
    if kind not in (GROUP, MEMBER):
        _tag_0(source)
    return state


def _open(value: bytes) -> RecordCursor:
    (version,) = I16.unpack_from(value, 0)
    if version != 0:
        raise BadFrame(f"unsupported version {version}")
    return RecordCursor(value, I16.size, compact=True)


def _read_member(source: RecordCursor, member: ConsumerMember) -> ConsumerMember:
    instance_id, rack_id, client_id, client_host = (source.nullable_text() for _ in range(4))
    topics = frozenset(source.text() for _ in range(source.length()))
    pattern = source.nullable_text()
    return replace(
        member,
        instance_id=instance_id,
        rack_id=rack_id,
        client_id=client_id or "",
        client_host=client_host or "",
        topics=topics,
        pattern=pattern or None,
        rebalance_timeout_ms=source.i32(),
        assignor=source.nullable_text(),
        classic=_read_classic(_tag_0(source)),
    )


def _read_classic(raw: bytes | None) -> ClassicMetadata | None:
    if raw is None or raw[:1] != _PRESENT:
        return None
    source = RecordCursor(raw, len(_PRESENT), compact=True)
    session_timeout_ms, protocols = source.i32(), []
    for _ in range(source.length()):
        protocols.append((source.text(), bytes(source.take(max(source.uvarint() - 1, 0)))))
        _tag_0(source)
    return ClassicMetadata(session_timeout_ms, tuple(protocols))


def _read_assignment(source: RecordCursor, member: ConsumerMember) -> ConsumerMember:
    epoch, previous = source.i32(), source.i32()
    state = MemberState(source.take(1)[0])
    assigned, revoking = _read_with_epochs(source, epoch), _read_with_epochs(source, epoch)
    return replace(
        member,
        epoch=epoch,
        previous_epoch=previous,
        state=state,
        assigned=frozenset(assigned),
        revoking=frozenset(revoking),
        since={**assigned, **revoking},
    )


def _read_with_epochs(source: RecordCursor, epoch: int) -> dict[TopicIdPartition, int]:
    """Read partitions with their assignment epochs, which default to *epoch*."""
    tps: dict[TopicIdPartition, int] = {}
    for _ in range(source.length()):
        topic_id = Uuid(bytes(source.take(ID_BYTES)))
        partitions = [source.i32() for _ in range(source.length())]
        epochs = _tag_i32s(source) or [epoch] * len(partitions)
        tps |= {(topic_id, partition): since for partition, since in zip(partitions, epochs, strict=True)}
    return tps


def _tag_i32s(source: RecordCursor) -> list[int]:
    """Return the i32 array in tag 0, or an empty list if the tag is absent."""
    raw = _tag_0(source)
    if raw is None:
        return []
    inner = RecordCursor(raw, 0, compact=True)
    return [inner.i32() for _ in range(inner.length())]


def _tag_0(source: RecordCursor) -> bytes | None:
    """Consume the tagged fields and return the value of tag 0, if present."""
    return dict(source.tags()).get(0)
