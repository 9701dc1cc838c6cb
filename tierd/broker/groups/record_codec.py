"""The value of a classic group's record in `__consumer_offsets`, written as by Kafka 4. Older versions can be read.

| part | fields |
|---|---|
| group | i16 3: type, i32 generation, protocol?, leader?, i64 state time, members |
| member | id, instance?, client, host, i32 rebalance ms, i32 session ms, bytes subscription, bytes assignment |

Strings have an i16 length, and `?` marks a nullable one. See `tierd.wire.offset_records` for the key and for offset
commits, and `consumer.records` for the other key types.
"""

import struct
from typing import Final

from tierd.base.errors import CorruptFile
from tierd.broker.groups.classic.model import GroupRecord, MemberRecord
from tierd.wire.errors import BadFrame
from tierd.wire.offset_records import VersionedInput
from tierd.wire.primitives import I16, I32, none_if_negative, string

_I64: Final = struct.Struct(">q")
_NEWEST_GROUP: Final = 4


def encode_group(group: GroupRecord, changed_ms: int) -> bytes:
    """Encode the record value of a classic group. *changed_ms* is the wall-clock time of the state change."""
    head = [
        I16.pack(3),
        string(group.protocol_type),
        I32.pack(group.generation),
        string(group.protocol),
        string(group.leader),
        _I64.pack(changed_ms),
        I32.pack(len(group.members)),
    ]
    return b"".join(head + [_encode_member(member) for member in group.members])


def _encode_member(member: MemberRecord) -> bytes:
    return b"".join(
        [
            string(member.id),
            string(member.instance_id),
            string(member.client_id),
            string(member.client_host),
            I32.pack(member.rebalance_timeout_ms),
            I32.pack(member.session_timeout_ms),
            I32.pack(len(member.subscription)),
            member.subscription,
            I32.pack(len(member.assignment)),
            member.assignment,
        ]
    )


def decode_group(raw: bytes, where: str) -> GroupRecord:
    """Decode the record value of a classic group. Raise CorruptFile if the value is malformed or has an unknown
    version."""
    try:
        source = VersionedInput(raw)
        if source.version > _NEWEST_GROUP:
            raise BadFrame(f"unsupported version {source.version}")
        protocol_type, generation = source.text(), source.i32()
        protocol, leader = source.nullable_text(), source.nullable_text()
        changed = source.i64() if source.version >= 2 else -1
        members = tuple([_decode_member(source) for _ in range(source.length())])
        return GroupRecord(protocol_type, generation, protocol, leader, members, none_if_negative(changed))
    except (struct.error, IndexError, UnicodeDecodeError, BadFrame) as error:
        raise CorruptFile(where, 0, f"cannot decode group metadata: {error}") from error


def _decode_member(source: VersionedInput) -> MemberRecord:
    member_id = source.text()
    instance_id = source.nullable_text() if source.version >= 3 else None
    client_id, client_host = source.text(), source.text()
    rebalance = source.i32() if source.version >= 1 else None
    session = source.i32()
    member = MemberRecord(
        member_id,
        instance_id,
        client_id,
        client_host,
        session if rebalance is None else rebalance,
        session,
        source.blob(),
        source.blob(),
    )
    if source.compact:
        source.tags()
    return member
