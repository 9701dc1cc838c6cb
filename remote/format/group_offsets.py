"""Committed offsets in the bucket: tierd's own group files, and the snapshots of a Kafka cluster's groups."""

import logging
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId, Uuid
from tierd.base.text import counted, list_some, printable
from tierd.remote.errors import NotFound
from tierd.remote.format.documents import (
    MAX_ROWS_PER_LINE,
    VERSION,
    NewerFormat,
    parsing_lines,
    read_lines,
    retry_if_corrupt,
    write_lines,
)
from tierd.remote.format.kafka_snapshots import ReadState, list_snapshots, read_snapshots
from tierd.remote.object_keys import KafkaSeries, Keys, NumberedKey, Series
from tierd.remote.store import ObjectStore

log = logging.getLogger(__name__)


# --- Group files: backups of committed consumer offsets in the bucket, for recovery after the local disks are lost.
# A file is zstd-compressed JSON lines: a header, the groups with their offsets, and an offset count (see LAYOUT.md).
# Files are immutable, and the one with the highest (epoch, sequence) is current.
@dataclass(frozen=True, slots=True)
class GroupOffset:
    """A group's committed offset in one partition, which is the next offset to read."""

    topic: str
    topic_id: Uuid | None
    """None if the client committed by topic name only."""
    partition: int
    offset: int
    leader_epoch: int | None
    metadata: str
    commit_ms: int
    expire_ms: int | None = None
    log_epoch: int | None = None
    """A leader epoch in which the log had reached the offset, or None if none is known. Unlike `leader_epoch`, which
    the client supplies and may be stale, it proves a truncation if a later epoch starts below the offset."""


@dataclass(frozen=True, slots=True)
class GroupOffsets:
    """Some or all of a group's offsets."""

    group: str
    offsets: tuple[GroupOffset, ...]


@dataclass(frozen=True, slots=True)
class GroupFile:
    """A snapshot of the committed offsets of all groups."""

    taken_ms: int
    """The broker's wall clock time of the snapshot."""
    groups: tuple[GroupOffsets, ...]
    """Sorted by group id. A large group is split into several elements."""
    log_ends: Mapping[PartitionId, int] = field(default_factory=dict)
    """In own mode, the end offset of each log at the time of the snapshot, including `__consumer_offsets`."""
    log_starts: Mapping[PartitionId, int] = field(default_factory=dict)
    """In own mode, the log start offsets above 0 of the logs that have no head."""
    revision: int | None = None
    """With a write-ahead log, the number of changes in the writer's run. See `wal.group_section`."""
    requested_ms: int | None = field(default=None, compare=False)
    """If the offsets were queried from Kafka, when that began. They may lack any later commit."""


def encode_groups(
    taken_ms: int,
    groups: Iterable[GroupOffsets],
    log_ends: Mapping[PartitionId, int] | None = None,
    log_starts: Mapping[PartitionId, int] | None = None,
    **fields: object,
) -> bytes:
    """Encode a backup of committed consumer offsets, consuming *groups* lazily. Thread-safe.

    The *fields* that are not None are added to the header.
    """
    bounds = {"log_ends": log_ends, "log_starts": log_starts}
    header = {name: _encode_offsets(offsets) for name, offsets in bounds.items() if offsets}
    present = {name: value for name, value in fields.items() if value is not None}
    return write_lines(to_lines(taken_ms, groups, **header, **present))


def _encode_offsets(offsets: Mapping[PartitionId, int]) -> dict[str, list[tuple[int, int]]]:
    by_topic: dict[Uuid, list[tuple[int, int]]] = {}
    for part, offset in offsets.items():
        by_topic.setdefault(part.topic_id, []).append((part.partition, offset))
    return {str(topic_id): rows for topic_id, rows in by_topic.items()}


def to_lines(taken_ms: int, groups: Iterable[GroupOffsets], **header: object) -> Iterator[object]:
    """Yield the lines of a group file. *header* has additional fields for the first line."""
    yield {"version": VERSION, "taken_ms": taken_ms, **header}
    count = 0
    for group in groups:
        for start in range(0, len(group.offsets), MAX_ROWS_PER_LINE):
            part = group.offsets[start : start + MAX_ROWS_PER_LINE]
            epochs = [offset.log_epoch for offset in part]
            known = {"log_epochs": epochs} if any(epoch is not None for epoch in epochs) else {}
            yield {"group": group.group, "offsets": [_to_row(offset) for offset in part], **known}
            count += len(part)
    yield {"offsets": count}


def _to_row(entry: GroupOffset) -> list[object]:
    topic_id = None if entry.topic_id is None else str(entry.topic_id)
    times = [entry.commit_ms] if entry.expire_ms is None else [entry.commit_ms, entry.expire_ms]
    return [entry.topic, topic_id, entry.partition, entry.offset, entry.leader_epoch, entry.metadata, *times]


def parse_groups(raw: bytes, where: str, *, max_groups: int | None = None) -> GroupFile:
    """Parse a backup of committed consumer offsets, or only its first *max_groups* elements.

    Raise NewerFormat, or CorruptFile if the file is invalid or truncated.
    """
    with parsing_lines(raw, where, "a backup of group offsets") as (head, lines):
        taken_ms, groups, count = int(head["taken_ms"]), list[GroupOffsets](), 0
        log_ends = _parse_offsets(head.get("log_ends") or {})
        log_starts = _parse_offsets(head.get("log_starts") or {})
        revision = int(head["revision"]) if "revision" in head else None
        requested_ms = int(head["requested_ms"]) if "requested_ms" in head else None
        for line in lines:
            if len(groups) == max_groups:
                return GroupFile(taken_ms, tuple(groups), log_ends, log_starts, revision, requested_ms)
            if "group" not in line:
                if line["offsets"] != count or next(lines, None) is not None:
                    raise CorruptFile(where, 0, f"found {counted(count, 'offset')}, expected {line['offsets']}")
                return GroupFile(taken_ms, tuple(groups), log_ends, log_starts, revision, requested_ms)
            rows = zip(line["offsets"], line.get("log_epochs") or [None] * len(line["offsets"]), strict=True)
            groups.append(GroupOffsets(str(line["group"]), tuple(_parse_row(*row) for row in rows)))
            count += len(groups[-1].offsets)
    raise CorruptFile(where, 0, "the file is truncated: its last line is missing")


def _parse_offsets(by_topic: Any) -> dict[PartitionId, int]:
    parsed = {Uuid.parse(topic_id): rows for topic_id, rows in dict(by_topic).items()}
    return {PartitionId(topic_id, int(number)): int(at) for topic_id, rows in parsed.items() for number, at in rows}


def _parse_row(row: list[Any], log_epoch: int | None) -> GroupOffset:
    topic, topic_id, partition, offset, leader_epoch, metadata, commit_ms, *rest = row
    return GroupOffset(
        str(topic),
        None if topic_id is None else Uuid.parse(topic_id),
        int(partition),
        int(offset),
        None if leader_epoch is None else int(leader_epoch),
        str(metadata),
        int(commit_ms),
        int(rest[0]) if rest else None,
        None if log_epoch is None else int(log_epoch),
    )


class StoredGroupFile(NamedTuple):
    epoch: int
    """That of the run that wrote it."""
    raw: bytes
    file: GroupFile


def read_group_files(store: ObjectStore, keys: Keys, *, logs_corrupt: bool = True) -> Iterator[StoredGroupFile]:
    """Yield the valid group files, newest first. Blocking. Raises NewerFormat, RemoteUnavailable."""

    def read(key: str, epoch: int) -> StoredGroupFile:
        raw = store.get(key)
        return StoredGroupFile(epoch, raw, parse_groups(raw, key))

    for key in sorted((info.key for info in store.list(keys.numbered_folder(Series.GROUPS))), reverse=True):
        if not isinstance(name := keys.parse(key), NumberedKey):
            continue
        try:
            yield retry_if_corrupt(partial(read, key, name.epoch))
        except NotFound:
            continue  # pruned since the listing
        except NewerFormat:
            raise
        except CorruptFile as error:
            if logs_corrupt:
                log.error("a backup of group offsets is corrupt; trying an older one: %s", error)


# --- What a groups snapshot records besides committed offsets (LAYOUT.md, "Kafka snapshots").
# It is one field of the header, which release 0.2.0 ignores. So that release never takes a share group for a consumer
# group.
_MAX_NAME_CHARS = 255


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupInventory:
    share_groups: tuple[GroupOffsets, ...] = ()
    """The start offsets, below which every record is finished. `commit_ms` is when each was first seen."""
    streams_groups: frozenset[str] = frozenset()
    """The groups of the Streams protocol. Their offsets are stored with those of the consumer groups."""
    unarchived: Mapping[str, ReadState] = field(default_factory=dict)
    """The groups whose offsets could not be read. The snapshot has their earlier offsets, if there were any."""
    listing: ReadState = ReadState.READ
    """Unless this is READ, the source may have had groups that the snapshot does not name."""

    def describe_unarchived(self) -> Iterator[str]:
        """Yield a warning for each reason that groups are missing or outdated."""
        for state in sorted(set(self.unarchived.values())):
            names = sorted(printable(name, _MAX_NAME_CHARS) for name, why in self.unarchived.items() if why is state)
            subject = f"the offsets of {counted(len(names), 'group')} are missing from the archive or outdated"
            yield f"{subject}, because {state.explanation}: {list_some(names, 20)}"
        if self.listing is not ReadState.READ:
            kinds = "Streams-protocol and share groups" if self.listing is ReadState.UNSUPPORTED_LOGIN else "groups"
            yield f"{kinds} may be missing from the archive: not all were listed, because {self.listing.explanation}"


def encode_inventory(inventory: GroupInventory) -> dict[str, object]:
    return {
        "share_groups": {group.group: list(map(_to_share_row, group.offsets)) for group in inventory.share_groups},
        "streams_groups": sorted(inventory.streams_groups),
        "unarchived": dict(sorted(inventory.unarchived.items())),
        "listing": inventory.listing,
    }


def _to_share_row(entry: GroupOffset) -> list[object]:
    return [entry.topic, str(entry.topic_id), entry.partition, entry.offset, entry.commit_ms, entry.log_epoch]


def parse_inventory(fields: Any) -> GroupInventory:
    """Raises ValueError, OverflowError, KeyError, TypeError or AttributeError for invalid *fields*."""
    shares = fields["share_groups"].items()
    return GroupInventory(
        share_groups=tuple(GroupOffsets(name, tuple(map(_parse_share_row, rows))) for name, rows in shares),
        streams_groups=frozenset(map(str, fields["streams_groups"])),
        unarchived={name: ReadState.parse(state) for name, state in fields["unarchived"].items()},
        listing=ReadState.parse(fields["listing"]),
    )


def _parse_share_row(row: list[Any]) -> GroupOffset:
    topic, topic_id, partition, offset, seen_ms, log_epoch, *_ = row
    return GroupOffset(
        topic=str(topic),
        topic_id=Uuid.parse(topic_id),
        partition=int(partition),
        offset=int(offset),
        leader_epoch=None,
        metadata="",
        commit_ms=int(seen_ms),
        log_epoch=None if log_epoch is None else int(log_epoch),
    )


# --- The committed offsets of a Kafka cluster's consumer groups, as `tierd watch` and `tierd import` upload them.
# They have the format of the group files above, but are a separate series (LAYOUT.md, "Kafka snapshots").
class LogPosition(NamedTuple):
    """How far a copy of a `__consumer_offsets` partition reaches. The newer of two copies compares greater."""

    leader_epoch: int
    end_offset: int


@dataclass(frozen=True, slots=True)
class KafkaGroupFile:
    offsets: GroupFile
    """Its topic ids are those under which the topics are archived, so a reused name can appear with several ids."""
    imported: Mapping[int, LogPosition] | None = None
    """The newest imported copy of each `__consumer_offsets` partition. None if watch mode wrote the file."""
    end_offsets: Mapping[Uuid, Sequence[int | None]] | None = None
    """By topic id, the high watermark of each partition, or None for one that did not respond. All were requested at
    once, after the groups' offsets and just before `taken_ms`. None from an import or an earlier release."""
    ends_requested_ms: int | None = None
    """When `end_offsets` were requested. They may lack what was written after that. None from release 0.2.0."""
    inventory: GroupInventory | None = None
    """None from release 0.2.0, and from an import."""
    by_copy: bool = False
    """Whether `tierd copy --wait` took it, and so has promised the records before it."""


def encode_kafka_groups(file: KafkaGroupFile) -> bytes:
    imported = None if file.imported is None else [[number, *at] for number, at in sorted(file.imported.items())]
    fields = {
        "requested_ms": file.offsets.requested_ms,
        "end_offsets": None if file.end_offsets is None else {str(key): row for key, row in file.end_offsets.items()},
        "ends_requested_ms": file.ends_requested_ms,
        "inventory": None if file.inventory is None else encode_inventory(file.inventory),
        "by_copy": file.by_copy or None,
    }
    optional = {name: value for name, value in fields.items() if value is not None}
    return write_lines(to_lines(file.offsets.taken_ms, file.offsets.groups, imported=imported, **optional))


def parse_kafka_groups(raw: bytes, where: str) -> KafkaGroupFile:
    """Raises NewerFormat, or CorruptFile if the file is invalid or truncated."""
    offsets = parse_groups(raw, where)
    header = next(read_lines(raw, where))
    imported, ends = header.get("imported"), header.get("end_offsets")
    requested_ms = header.get("ends_requested_ms")
    try:
        if requested_ms is not None:
            requested_ms = int(requested_ms)
        if imported is not None:
            imported = {int(number): LogPosition(int(epoch), int(end)) for number, epoch, end in imported}
        if ends is not None:
            ends = {Uuid.parse(key): [None if end is None else int(end) for end in row] for key, row in ends.items()}
        inventory = parse_inventory(header["inventory"]) if "inventory" in header else None
    except (ValueError, OverflowError, KeyError, TypeError, AttributeError) as error:
        reason = f"invalid field `imported`, `end_offsets`, `ends_requested_ms` or `inventory`: {error!r}"
        raise CorruptFile(where, 0, reason) from error
    return KafkaGroupFile(offsets, imported, ends, requested_ms, inventory, header.get("by_copy") is True)


def read_kafka_group_offsets(store: ObjectStore, keys: Keys, until_ms: int | None = None) -> GroupFile | None:
    """Return the newest archived offsets that were read by *until_ms*, or None if the bucket has no readable ones.

    If all are later, return the earliest complete snapshot. An offset that the snapshot lacks comes from the earliest
    later one that has it, so that the caller knows of every group. The caller must not resume a group at an offset
    whose `commit_ms` is after *until_ms*.
    Blocking. Raises NewerFormat, RemoteUnavailable.
    """
    found = None
    for file in read_snapshots(store, list_snapshots(store, keys, KafkaSeries.GROUPS), parse_kafka_groups):
        found = file.offsets if found is None else add_missing_offsets(file.offsets, found)
        # The files before an imported one lack the groups of the brokers that were imported later.
        if until_ms is None or found.taken_ms <= until_ms or file.imported is not None:
            break
    return found


def add_missing_offsets(file: GroupFile, later: GroupFile) -> GroupFile:
    def identify(group: GroupOffsets, entry: GroupOffset) -> object:
        return group.group, entry.topic_id or entry.topic, entry.partition

    known = {identify(group, entry) for group in file.groups for entry in group.offsets}
    added = [
        GroupOffsets(group.group, missing)
        for group in later.groups
        if (missing := tuple(entry for entry in group.offsets if identify(group, entry) not in known))
    ]
    groups = tuple(sorted((*file.groups, *added), key=lambda group: group.group))
    return GroupFile(file.taken_ms, groups, requested_ms=file.requested_ms)
