"""Group files: backups of committed consumer offsets in the bucket, for recovery after the local disks are lost.

A file is zstd-compressed JSON lines: a header, the groups with their offsets, and an offset count (see LAYOUT.md).
Files are immutable, and the one with the highest (epoch, sequence) is current.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

import zstandard

from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId, Uuid
from tierd.base.text import counted
from tierd.remote.metadata.json_document import VERSION, check_version
from tierd.remote.metadata.json_lines import MAX_ROWS_PER_LINE, describe_parse_error, read_lines, write_lines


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
    try:
        lines = read_lines(raw, where)
        head = next(lines)
        check_version(head["version"], where)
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
    except (ValueError, OverflowError, KeyError, TypeError, StopIteration, zstandard.ZstdError) as error:
        raise CorruptFile(where, 0, f"not a backup of group offsets: {describe_parse_error(error)}") from error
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
