"""The keys and offset commits of `__consumer_offsets`, written as by Kafka 4. Older versions can be read.

| record | key | value |
|---|---|---|
| commit | i16 1 (or 0), group, topic, i32 partition | i16 4: i64 offset, i32 leader epoch, metadata, i64 time, tags |
| classic group | i16 2, group | only the broker decodes it |

Strings have an i16 length, except for the compact string in a commit value. Tag 0 of a commit is the topic id. A null
value is a tombstone. Commit value version 1 ends with an expiry time and is written when an old client sets a retention
time.
"""

import struct
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from tierd.base.errors import CorruptFile
from tierd.base.ids import ID_BYTES, Uuid
from tierd.protocol.codes import BadFrame
from tierd.protocol.generic_codec import DecodeCursor
from tierd.protocol.primitives import (
    I16,
    I32,
    compact_string,
    none_if_negative,
    read_compact_string,
    read_string,
    string,
    uvarint,
)


# --- A reader for the keys and values of the records in `__consumer_offsets` and `__transaction_state`.
class RecordCursor(DecodeCursor):
    """Reads strings and arrays in Kafka's flexible encoding if *compact* is set, else with fixed-size lengths."""

    __slots__ = ("compact",)

    def __init__(self, raw: bytes, position: int, *, compact: bool) -> None:
        super().__init__(memoryview(raw), position)
        self.compact = compact

    def i64(self) -> int:
        return int.from_bytes(self.take(8), signed=True)

    def nullable_text(self) -> str | None:
        read = read_compact_string if self.compact else read_string
        value, self.position = read(self.frame, self.position)
        return value

    def text(self) -> str:
        return self.nullable_text() or ""

    def length(self) -> int:
        """Read an array length. A null array counts as empty."""
        return max(self.count(self.uvarint() - 1 if self.compact else self.i32()), 0)

    def blob(self) -> bytes:
        return bytes(self.take(self.length()))

    def tags(self) -> list[tuple[int, bytes]]:
        return [(self.uvarint(), bytes(self.take(self.uvarint()))) for _ in range(self.uvarint())]


# --- The keys and the commit values.
_I64: Final = struct.Struct(">q")
_COMMIT_KEYS: Final = (0, 1)
_GROUP_KEY: Final = 2
_NEWEST_COMMIT: Final = 4
_COMPACT_FROM: Final = 4


class CommitKey(NamedTuple):
    group: str
    topic: str
    partition: int


@dataclass(frozen=True, slots=True, kw_only=True)
class OffsetCommit:
    """A committed offset (the next offset that the group will read) and its metadata."""

    offset: int
    leader_epoch: int | None
    metadata: str
    commit_ms: int
    topic_id: Uuid | None = None
    expire_ms: int | None = None
    """Set only if the client requested its own retention time (OffsetCommit versions 2 to 4)."""
    record_offset: int = field(default=0, compare=False)
    """The offset of this commit's record in `__consumer_offsets`."""


def encode_commit_key(key: CommitKey) -> bytes:
    return I16.pack(1) + string(key.group) + string(key.topic) + I32.pack(key.partition)


def group_of(raw: bytes) -> str | None:
    """Return the group id in a record key of any type, or None if the key has none."""
    try:
        return read_string(memoryview(raw), 2)[0] or None
    except struct.error, IndexError, UnicodeDecodeError, BadFrame:
        return None


def encode_group_key(group: str) -> bytes:
    return I16.pack(_GROUP_KEY) + string(group)


def encode_commit(commit: OffsetCommit, *, legacy: bool = False) -> bytes:
    """Encode the record value of an offset commit.

    *legacy* selects version 3, which has no topic id. Kafka before 3.5 cannot load a later version.
    """
    if commit.expire_ms is not None:
        times = _I64.pack(commit.commit_ms) + _I64.pack(commit.expire_ms)
        return I16.pack(1) + _I64.pack(commit.offset) + string(commit.metadata) + times
    epoch = -1 if commit.leader_epoch is None else commit.leader_epoch
    if legacy:
        head = I16.pack(_COMPACT_FROM - 1) + _I64.pack(commit.offset) + I32.pack(epoch)
        return head + string(commit.metadata) + _I64.pack(commit.commit_ms)
    tags = b"\0" if commit.topic_id is None else b"\1\0" + uvarint(ID_BYTES) + commit.topic_id.raw
    head = I16.pack(_NEWEST_COMMIT) + _I64.pack(commit.offset) + I32.pack(epoch)
    return head + compact_string(commit.metadata) + _I64.pack(commit.commit_ms) + tags


def decode_key(raw: bytes, where: str) -> CommitKey | str | None:
    """Return a commit key, a classic group's id, or None for other record types. Raise CorruptFile if malformed."""
    try:
        source = VersionedInput(raw)
        if source.version in _COMMIT_KEYS:
            return CommitKey(source.text(), source.text(), source.i32())
        return source.text() if source.version == _GROUP_KEY else None
    except (struct.error, IndexError, UnicodeDecodeError, BadFrame) as error:
        raise CorruptFile(where, 0, f"cannot decode record key: {error}") from error


def decode_commit(raw: bytes, where: str, record_offset: int = 0) -> OffsetCommit:
    """Decode the record value of an offset commit.

    Raise CorruptFile if the value is malformed or has an unknown version, so that no offset is silently lost.
    """
    try:
        source = VersionedInput(raw)
        if source.version > _NEWEST_COMMIT:
            raise BadFrame(f"unsupported version {source.version}")
        offset = source.i64()
        epoch = source.i32() if source.version >= 3 else -1
        metadata, committed = source.text(), source.i64()
        return OffsetCommit(
            offset=offset,
            leader_epoch=None if epoch < 0 else epoch,
            metadata=metadata,
            commit_ms=committed,
            topic_id=source.read_topic_id() if source.compact else None,
            expire_ms=none_if_negative(source.i64()) if source.version == 1 else None,
            record_offset=record_offset,
        )
    except (struct.error, IndexError, UnicodeDecodeError, BadFrame) as error:
        raise CorruptFile(where, 0, f"cannot decode committed offset: {error}") from error


class VersionedInput(RecordCursor):
    """Reads a key or value that starts with its version. Values use compact encoding from version 4; keys never do."""

    __slots__ = ("version",)

    def __init__(self, raw: bytes) -> None:
        (self.version,) = I16.unpack_from(raw, 0)
        super().__init__(raw, I16.size, compact=self.version >= _COMPACT_FROM)

    def read_topic_id(self) -> Uuid | None:
        """Consume the tagged fields and return tag 0 if it holds a topic id."""
        ids = [Uuid(value) for tag, value in self.tags() if tag == 0 and len(value) == ID_BYTES]
        return ids[-1] if ids else None
