"""The committed offsets of a Kafka cluster's consumer groups, archived by watch mode or by an import.

They have the format of tierd's own group files, but are a separate series (LAYOUT.md, "Kafka snapshots").
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

from tierd.base.errors import CorruptFile
from tierd.remote.metadata.group_offset_files import GroupFile, GroupOffset, GroupOffsets, parse_groups, to_lines
from tierd.remote.metadata.json_lines import read_lines, write_lines
from tierd.remote.metadata.kafka_snapshots import list_snapshots, read_snapshots
from tierd.remote.object_keys import KafkaSeries, Keys
from tierd.remote.store import ObjectStore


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


def encode_kafka_groups(file: KafkaGroupFile) -> bytes:
    imported = None if file.imported is None else [[number, *at] for number, at in sorted(file.imported.items())]
    return write_lines(to_lines(file.offsets.taken_ms, file.offsets.groups, imported=imported))


def parse_kafka_groups(raw: bytes, where: str) -> KafkaGroupFile:
    """Raises NewerFormat, or CorruptFile if the file is invalid or truncated."""
    offsets = parse_groups(raw, where)
    rows = next(read_lines(raw, where)).get("imported")
    if rows is None:
        return KafkaGroupFile(offsets)
    try:
        return KafkaGroupFile(offsets, {int(number): LogPosition(int(epoch), int(end)) for number, epoch, end in rows})
    except (ValueError, OverflowError, TypeError) as error:
        raise CorruptFile(where, 0, f"invalid field `imported`: {error!r}") from error


def read_kafka_group_offsets(store: ObjectStore, keys: Keys, until_ms: int | None = None) -> GroupFile | None:
    """Return the newest archived offsets that were read by *until_ms*, or None if the bucket has no readable ones.

    If all are later, return the earliest complete snapshot. An offset that the snapshot lacks comes from the earliest
    later one that has it, so that the caller knows of every group. The caller must not resume a group at an offset
    whose `commit_ms` is after *until_ms*.
    Blocking. Raises NewerFormat, RemoteUnavailable.
    """
    found = None
    for file in read_snapshots(store, list_snapshots(store, keys, KafkaSeries.GROUPS), parse_kafka_groups):
        found = file.offsets if found is None else _add_missing_offsets(file.offsets, found)
        # The files before an imported one lack the groups of the brokers that were imported later.
        if until_ms is None or found.taken_ms <= until_ms or file.imported is not None:
            break
    return found


def _add_missing_offsets(file: GroupFile, later: GroupFile) -> GroupFile:
    def identify(group: GroupOffsets, entry: GroupOffset) -> object:
        return group.group, entry.topic_id or entry.topic, entry.partition

    known = {identify(group, entry) for group in file.groups for entry in group.offsets}
    added = [
        GroupOffsets(group.group, missing)
        for group in later.groups
        if (missing := tuple(entry for entry in group.offsets if identify(group, entry) not in known))
    ]
    return GroupFile(file.taken_ms, tuple(sorted((*file.groups, *added), key=lambda group: group.group)))
