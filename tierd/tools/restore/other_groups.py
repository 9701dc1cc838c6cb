"""The share groups that a restore recovers, and those that its target cannot load."""

from dataclasses import dataclass

from tierd.remote.metadata.group_offset_files import GroupOffsets
from tierd.tools.restore.archived_groups import ArchivedGroups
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
    def not_restored(self) -> list[str]:
        archived = set() if self.shares is None else {group.group for group in self.shares.groups}
        return sorted(archived - {group.group for group in self.restored})
