"""The records of `__transaction_state`, written as by Kafka 4 (value version 1). Version 0 can be read.

| part | layout |
|---|---|
| key | i16 0, transactional id with an i16 length |
| value | i16 1: i64 producer id, i16 epoch, i32 timeout, i8 state, partitions, i64 changed, i64 started, tags |
| partitions | compact array, null while EMPTY: compact topic, compact array of i32, tags |
| tags | 0: previous producer id (i64), 1: next producer id (i64), 2: client transaction version (i16) |

A null value is a tombstone. Records with other key versions are ignored.
"""

import struct
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Final

from tierd.base.errors import CorruptFile
from tierd.base.ids import TopicPartition
from tierd.broker.common.coordinator_ports import group_by_topic
from tierd.broker.transactions.metadata import State, TransactionMetadata
from tierd.wire.errors import BadFrame
from tierd.wire.primitives import I16, I32, compact_string, require_non_null, string, uvarint
from tierd.wire.record_cursor import RecordCursor

_HEAD: Final = struct.Struct(">hqhib")  # version, producer id, epoch, timeout, state
_TIMES: Final = struct.Struct(">qq")
_I64: Final = struct.Struct(">q")
_KEY: Final = 0
_NEWEST: Final = 1
_PREVIOUS_ID, _NEXT_ID, _CLIENT_VERSION = 0, 1, 2
_NO_TAGS: Final = b"\0"


def encode_key(transactional_id: str) -> bytes:
    return I16.pack(_KEY) + string(transactional_id)


def decode_key(raw: bytes, where: str) -> str | None:
    """Return the transactional id, or None for other record types. Raise CorruptFile if the key is malformed."""
    try:
        source = RecordCursor(raw, I16.size, compact=False)
        is_known = I16.unpack_from(raw, 0)[0] == _KEY
        return require_non_null(source.nullable_text(), "transactional id") if is_known else None
    except (struct.error, IndexError, UnicodeDecodeError, BadFrame) as error:
        raise CorruptFile(where, 0, f"cannot decode transaction key: {error}") from error


def encode_transaction(txn: TransactionMetadata, *, legacy: bool = False) -> bytes:
    """Encode the record value of a transaction's metadata.

    *legacy* selects version 0 unless a tagged field is needed. Kafka before 3.5 cannot load a later version.
    """
    if legacy and txn.previous_producer_id == txn.producer_id:
        txn = replace(txn, previous_producer_id=None)  # it matters only after the producer id has changed
    tags = _tags(txn)
    compact = not legacy or tags != _NO_TAGS
    head = _HEAD.pack(_NEWEST if compact else 0, txn.producer_id, txn.producer_epoch, txn.timeout_ms, txn.state)
    started = -1 if txn.started_ms is None else txn.started_ms
    times = _TIMES.pack(txn.changed_ms, started)
    return head + _partitions(txn, compact=compact) + times + (tags if compact else b"")


def _partitions(txn: TransactionMetadata, *, compact: bool) -> bytes:
    def length(count: int) -> bytes:
        return uvarint(count + 1) if compact else I32.pack(count)

    if txn.state is State.EMPTY:
        return length(-1)
    topics = group_by_topic((tp.topic, tp.partition) for tp in txn.partitions)
    encode_name, end = (compact_string, _NO_TAGS) if compact else (string, b"")
    rows = [
        encode_name(topic) + length(len(numbers)) + b"".join(map(I32.pack, numbers)) + end
        for topic, numbers in topics.items()
    ]
    return length(len(rows)) + b"".join(rows)


def _tags(txn: TransactionMetadata) -> bytes:
    tags: list[tuple[int, bytes]] = []
    if txn.previous_producer_id is not None:
        tags.append((_PREVIOUS_ID, _I64.pack(txn.previous_producer_id)))
    if txn.next_producer_id is not None:
        tags.append((_NEXT_ID, _I64.pack(txn.next_producer_id)))
    if txn.client_version:
        tags.append((_CLIENT_VERSION, I16.pack(txn.client_version)))
    return uvarint(len(tags)) + b"".join(uvarint(tag) + uvarint(len(value)) + value for tag, value in tags)


def decode_transaction(raw: bytes, where: str) -> TransactionMetadata:
    """Decode the record value of a transaction's metadata.

    Raise CorruptFile if the value is malformed or has an unknown version, so that no transaction is silently lost.
    """
    try:
        version, producer_id, epoch, timeout_ms, state = _HEAD.unpack_from(raw, 0)
        if not 0 <= version <= _NEWEST:
            raise BadFrame(f"unsupported version {version}")
        source = RecordCursor(raw, _HEAD.size, compact=version >= 1)
        partitions = frozenset(_read_partitions(source))
        changed_ms, started_ms = _TIMES.unpack(source.take(_TIMES.size))
        tags = dict(source.tags()) if source.compact else {}
        return TransactionMetadata(
            producer_id=producer_id,
            producer_epoch=epoch,
            timeout_ms=timeout_ms,
            state=State(state),
            partitions=partitions,
            changed_ms=changed_ms,
            started_ms=None if started_ms < 0 else started_ms,
            previous_producer_id=_tagged(tags, _PREVIOUS_ID, _I64),
            client_version=_tagged(tags, _CLIENT_VERSION, I16) or 0,
            next_producer_id=_tagged(tags, _NEXT_ID, _I64),
        )
    except (struct.error, IndexError, ValueError, BadFrame) as error:
        raise CorruptFile(where, 0, f"cannot decode transaction metadata: {error}") from error


def _read_partitions(source: RecordCursor) -> Iterable[TopicPartition]:
    for _ in range(source.length()):
        topic = source.nullable_text()
        for _ in range(source.length()):
            yield TopicPartition(require_non_null(topic, "topic"), source.i32())
        if source.compact:
            source.tags()


def _tagged(tags: Mapping[int, bytes], tag: int, kind: struct.Struct) -> int | None:
    value: int | None = kind.unpack(tags[tag])[0] if tag in tags else None
    return None if value == -1 else value
