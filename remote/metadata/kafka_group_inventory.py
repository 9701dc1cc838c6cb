"""What a groups snapshot records besides committed offsets (LAYOUT.md, "Kafka snapshots").

It is one field of the header, which release 0.2.0 ignores. So that release never takes a share group for a consumer
group.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from tierd.base.ids import Uuid
from tierd.base.text import counted, list_some, printable
from tierd.remote.metadata.group_offset_files import GroupOffset, GroupOffsets
from tierd.remote.metadata.kafka_read_state import ReadState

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
        "share_groups": {group.group: list(map(_to_row, group.offsets)) for group in inventory.share_groups},
        "streams_groups": sorted(inventory.streams_groups),
        "unarchived": dict(sorted(inventory.unarchived.items())),
        "listing": inventory.listing,
    }


def _to_row(entry: GroupOffset) -> list[object]:
    return [entry.topic, str(entry.topic_id), entry.partition, entry.offset, entry.commit_ms, entry.log_epoch]


def parse_inventory(fields: Any) -> GroupInventory:
    """Raises ValueError, OverflowError, KeyError, TypeError or AttributeError for invalid *fields*."""
    shares = fields["share_groups"].items()
    return GroupInventory(
        share_groups=tuple(GroupOffsets(name, tuple(map(_parse_row, rows))) for name, rows in shares),
        streams_groups=frozenset(map(str, fields["streams_groups"])),
        unarchived={name: ReadState.parse(state) for name, state in fields["unarchived"].items()},
        listing=ReadState.parse(fields["listing"]),
    )


def _parse_row(row: list[Any]) -> GroupOffset:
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
