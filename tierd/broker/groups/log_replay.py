"""Rebuilds groups and offsets by replaying one partition of `__consumer_offsets`. Does no I/O; runs in a thread."""

import struct
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from tierd.base.errors import CorruptFile
from tierd.broker.groups.classic_model import GroupRecord, MemberRecord
from tierd.broker.groups.consumer.records import ConsumerReplay
from tierd.broker.groups.shard import PendingOffsets, supersedes
from tierd.broker.topics.internal_topic import CorruptRecords, iter_checked_records
from tierd.protocol.codes import BadFrame
from tierd.protocol.offset_records import CommitKey, OffsetCommit, VersionedInput, decode_commit, decode_key, group_of
from tierd.protocol.primitives import I16, I32, none_if_negative, string
from tierd.storage.format.batch import ControlType, parse_control
from tierd.storage.format.batch_header import BatchHeader
from tierd.storage.format.records import Record
from tierd.storage.log.log import Log
from tierd.storage.state.producer_state import CompletedTxn


@dataclass(slots=True)
class GroupReplay:
    """Rebuilds the groups and offsets of one `__consumer_offsets` partition from its records.

    Call `feed` with complete batches in log order. The fields then hold the partition's current state.
    """

    where: str
    groups: dict[str, GroupRecord] = field(default_factory=dict)
    commits: dict[CommitKey, OffsetCommit] = field(default_factory=dict)
    consumers: ConsumerReplay = field(default_factory=ConsumerReplay)
    pending: PendingOffsets = field(default_factory=PendingOffsets)
    _damaged: dict[bytes, tuple[str | None, str]] = field(default_factory=dict)
    """The group id and the error for each key whose latest record cannot be decoded."""

    def drop_damaged(self) -> dict[str, str]:
        """Remove the groups that have an undecodable record, and return the error of each by group id."""
        damaged = {group: problem for group, problem in self._damaged.values() if group is not None}
        for group in damaged:
            self.groups.pop(group, None)
            self.consumers.groups.pop(group, None)
        if damaged:
            self.commits = {key: commit for key, commit in self.commits.items() if key.group not in damaged}
        return damaged

    @property
    def first_damage(self) -> str | None:
        """The position and the error of the first record that could not be decoded."""
        return next((problem for _, problem in self._damaged.values()), None)

    @property
    def errors(self) -> Iterator[str]:
        """One message for each record that could not be decoded."""
        for group, problem in self._damaged.values():
            effect = "the record is skipped" if group is None else f"only group {group!r} is unavailable"
            yield f"{problem}; {effect}"

    def feed(self, chunk: bytes | memoryview) -> None:
        """Apply the batches in *chunk*. Raise an error if a batch or a transaction marker is corrupt."""
        for header, record in iter_checked_records(chunk, self.where):
            if header.control:
                self._apply_marker(header, record)
            elif record.key is not None:
                self._apply_record(header, record, bytes(record.key))

    def _apply_marker(self, header: BatchHeader, record: Record) -> None:
        try:
            kind = parse_control(record)[0]
        except CorruptFile as error:
            raise CorruptRecords(self.where, record.offset, error.reason) from error
        offsets = self.pending.take(header.producer_id)
        if kind == ControlType.COMMIT:
            winners = {key: commit for key, commit in offsets.items() if supersedes(self.commits.get(key), commit)}
            self.commits.update(winners)

    def _apply_record(self, header: BatchHeader, record: Record, raw_key: bytes) -> None:
        self._damaged.pop(raw_key, None)
        try:
            self._decode(header, record, raw_key)
        except CorruptFile as error:
            self._damaged[raw_key] = (group_of(raw_key), f"offset {record.offset}: {error.reason}")

    def _decode(self, header: BatchHeader, record: Record, raw_key: bytes) -> None:
        key = decode_key(raw_key, self.where)
        if key is None:
            self.consumers.apply(raw_key, record.value, self.where)
        if isinstance(key, CommitKey):
            self._apply_commit(header, record, key)
        elif key is not None:
            if record.value is None:
                self.groups.pop(key, None)
            else:
                self.groups[key] = decode_group(record.value, self.where)

    def _apply_commit(self, header: BatchHeader, record: Record, key: CommitKey) -> None:
        if record.value is None:
            self.commits.pop(key, None)
            self.pending.drop(key)
            return
        commit = decode_commit(record.value, self.where, record.offset)
        if header.transactional:
            self.pending.put(header.producer_id, [(key, commit)])
        else:
            self.commits[key] = commit


# --- The value of a classic group's record in `__consumer_offsets`, written as by Kafka 4. Older versions can be read.
# | part | fields |
# |---|---|
# | group | i16 3: type, i32 generation, protocol?, leader?, i64 state time, members |
# | member | id, instance?, client, host, i32 rebalance ms, i32 session ms, bytes subscription, bytes assignment |
#
# Strings have an i16 length, and `?` marks a nullable one. See `tierd.protocol.offset_records` for the key and for
# offset commits, and `consumer.records` for the other key types.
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


# --- Reads how transactions have moved the offsets in a partition of `__consumer_offsets`. Event loop thread only.
class OffsetAdvance(NamedTuple):
    """Transactions of one producer have moved a committed offset from *start* to *stop*."""

    key: CommitKey
    producer_id: int
    is_selected: bool
    start: int
    stop: int


async def read_offset_advances(offsets_log: Log, selected: Iterable[CompletedTxn]) -> list[OffsetAdvance]:
    """Return, for each offset and producer, one advance for the *selected* transactions and one for all others.

    Raise TierdError or OSError.
    """
    from tierd.broker.transactions.recovery import read_batches

    markers = {txn.marker_offset for txn in selected}
    replay = GroupReplay(str(offsets_log.name))
    advances: dict[tuple[CommitKey, int, bool], OffsetAdvance] = {}
    async for header, batch in read_batches(offsets_log, offsets_log.log_start):
        if header.control:
            is_selected = header.base_offset in markers
            for key, start, stop in _list_pending(replay, header.producer_id):
                identity = key, header.producer_id, is_selected
                first = advances.get(identity, OffsetAdvance(*identity, start, stop))
                advances[identity] = first._replace(stop=stop)
        replay.feed(batch)
    return list(advances.values())


def _list_pending(replay: GroupReplay, producer_id: int) -> Iterator[tuple[CommitKey, int, int]]:
    """Yield the key, the committed offset and the new offset of each commit in the producer's open transaction."""
    for key, pending in replay.pending.of_producer(producer_id).items():
        committed = replay.commits.get(key)
        yield key, 0 if committed is None else committed.offset, pending.offset
