"""The committed offsets of a Kafka cluster's consumer groups, as `tierd watch` and `tierd import` upload them.

They have the format of the backups in `group_offset_files`, but are a separate series (LAYOUT.md, "Kafka snapshots").
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from tierd.base.errors import CorruptFile
from tierd.base.ids import Uuid
from tierd.remote.metadata.group_offset_files import GroupFile, GroupOffset, GroupOffsets, parse_groups, to_lines
from tierd.remote.metadata.json_lines import read_lines, write_lines
from tierd.remote.metadata.kafka_group_inventory import GroupInventory, encode_inventory, parse_inventory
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
    optional: dict[str, object] = {}
    if file.offsets.requested_ms is not None:
        optional["requested_ms"] = file.offsets.requested_ms
    if file.end_offsets is not None:
        optional["end_offsets"] = {str(key): row for key, row in file.end_offsets.items()}
    if file.ends_requested_ms is not None:
        optional["ends_requested_ms"] = file.ends_requested_ms
    if file.inventory is not None:
        optional["inventory"] = encode_inventory(file.inventory)
    if file.by_copy:
        optional["by_copy"] = True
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
