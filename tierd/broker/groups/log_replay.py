"""Rebuilds groups and offsets by replaying one partition of `__consumer_offsets`. Does no I/O; runs in a thread."""

from collections.abc import Iterator
from dataclasses import dataclass, field

from tierd.base.errors import CorruptFile
from tierd.broker.groups.classic.model import GroupRecord
from tierd.broker.groups.consumer.records import ConsumerReplay
from tierd.broker.groups.pending_offsets import PendingOffsets, supersedes
from tierd.broker.groups.record_codec import decode_group
from tierd.broker.topics.internal_topic_loader import CorruptRecords, iter_checked_records
from tierd.storage.format.batch import ControlType, parse_control
from tierd.storage.format.batch_header import BatchHeader
from tierd.storage.format.records import Record
from tierd.wire.offset_records import CommitKey, OffsetCommit, decode_commit, decode_key, group_of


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
