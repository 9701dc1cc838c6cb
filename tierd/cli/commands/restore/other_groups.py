"""What a restore does with share groups and Streams groups, and which groups the archive lacks."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from tierd.base.clock import format_utc
from tierd.base.text import counted, printable
from tierd.cli.commands.restore.group_offsets import groups_document
from tierd.remote.metadata.group_offset_files import GroupOffsets
from tierd.remote.metadata.kafka_group_inventory import GroupInventory
from tierd.tiering.metadata.resume_point import describe_unsupported_groups
from tierd.tools.restore.archived_groups import ArchivedGroups
from tierd.tools.restore.cut.consistent.recovery_point import list_names
from tierd.tools.restore.group_offsets import RestoredOffsets


@dataclass(frozen=True, slots=True, kw_only=True)
class OtherGroups:
    archived: ArchivedGroups
    shares: RestoredOffsets | None
    """The start offsets in the restored topics."""
    consumer_groups: frozenset[str]
    """Kafka cannot load a share group that has the name of one of these."""
    is_for_kafka: bool
    supports_shares: bool

    @property
    def restored(self) -> list[GroupOffsets]:
        if self.shares is None or not self.supports_shares:
            return []
        return [group for group in self.shares.groups if group.group not in self.consumer_groups]

    @property
    def _not_restored(self) -> list[str]:
        archived = set() if self.shares is None else {group.group for group in self.shares.groups}
        return sorted(archived - {group.group for group in self.restored})

    def document(self) -> dict[str, Any]:
        shares = groups_document(self.shares)
        names = {"restored": [group.group for group in self.restored], "not_restored": self._not_restored}
        return {
            "share_groups": shares and shares | names,
            "unarchived_groups": dict(self.archived.inventory.unarchived),
        }

    def lines(self) -> Iterator[str]:
        if self.shares is not None and self.restored:
            names = list_names([printable(group.group) for group in self.restored])
            subject = counted(len(self.restored), "share group continues", "share groups continue")
            yield f"{subject} at the start offsets of {format_utc(self.shares.taken_ms)}: {names}"
        yield from (f"WARNING: {line}" for line in self._warnings())

    def _warnings(self) -> Iterator[str]:
        yield from self.archived.inventory.describe_unarchived()
        if not self.is_for_kafka:
            shares = () if self.shares is None else self.shares.groups
            streams = self.archived.inventory.streams_groups & self.consumer_groups
            yield from describe_unsupported_groups(GroupInventory(share_groups=shares, streams_groups=streams))
        elif self._not_restored:
            reason = "the directory is not formatted for them (Kafka 4.2 or later, or share.version=1)"
            if self.supports_shares:
                reason = "consumer groups have their names"
            names = list_names(list(map(printable, self._not_restored)))
            yield f"share groups are not recovered, because {reason}: {names}"
