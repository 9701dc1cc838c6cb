"""Reads the share groups that a recovery brings back, and the groups that the archive lacks. Blocking."""

from dataclasses import dataclass, field, replace
from itertools import groupby

from tierd.remote.metadata.group_offset_files import GroupFile, GroupOffsets
from tierd.remote.metadata.kafka_group_inventory import GroupInventory
from tierd.remote.metadata.kafka_group_offsets import add_missing_offsets, parse_kafka_groups
from tierd.remote.metadata.kafka_read_state import ReadState
from tierd.remote.metadata.kafka_snapshots import list_snapshots, read_snapshots
from tierd.remote.object_keys import KafkaSeries
from tierd.remote.store_factory import Bucket


@dataclass(frozen=True, slots=True)
class ArchivedGroups:
    inventory: GroupInventory = field(default_factory=GroupInventory)
    taken_ms: int | None = None
    """The time of the snapshot. None if no snapshot has an inventory."""

    @property
    def share_offsets(self) -> GroupFile | None:
        """The start offsets in the form of committed offsets, so that the same code can clamp and translate them."""
        if self.taken_ms is None or not self.inventory.share_groups:
            return None
        return GroupFile(self.taken_ms, self.inventory.share_groups)


def read_archived_groups(bucket: Bucket, until_ms: int | None) -> ArchivedGroups:
    """Return the newest inventory taken by *until_ms*, or else the earliest. Raises NewerFormat, RemoteUnavailable.

    As in `read_kafka_group_offsets`, a start offset that only later snapshots have is included. The caller must not
    resume a group at one whose `commit_ms` is after *until_ms*.
    """
    listed = list_snapshots(bucket.store, bucket.keys, KafkaSeries.GROUPS)
    found = ArchivedGroups()
    for file in read_snapshots(bucket.store, listed, parse_kafka_groups):
        taken_ms = file.offsets.taken_ms
        if file.inventory is not None:
            found = ArchivedGroups(_add_later_groups(file.inventory, found.inventory), taken_ms)
        if until_ms is None or taken_ms <= until_ms:
            break
    return found


def _add_later_groups(inventory: GroupInventory, later: GroupInventory) -> GroupInventory:
    parts = add_missing_offsets(GroupFile(0, inventory.share_groups), GroupFile(0, later.share_groups)).groups
    share_groups = tuple(
        GroupOffsets(name, tuple(entry for part in same for entry in part.offsets))
        for name, same in groupby(parts, lambda part: part.group)
    )
    known = {group.group for group in share_groups}
    lasting = {name: why for name, why in later.unarchived.items() if why is not ReadState.FAILED and name not in known}
    return replace(
        inventory,
        share_groups=share_groups,
        streams_groups=inventory.streams_groups | later.streams_groups,
        unarchived={**lasting, **inventory.unarchived},
    )
