"""The archived settings and group offsets of the topics that `tierd replay` reads. Blocking."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from types import MappingProxyType

from tierd.base.errors import ArchiveIncomplete
from tierd.base.text import printable
from tierd.query.archive_reader import ArchiveReader
from tierd.query.records.events import UNREADABLE
from tierd.query.records.plan import PartitionLog
from tierd.reader.segments.transactions import read_producers
from tierd.recovery.replay.group_offsets import SourceOffset, select_offsets
from tierd.recovery.replay.target_settings import ArchivedSettings, plan_target_settings
from tierd.recovery.restore.archived_metadata import ArchivedMetadata, add_deleted_offsets, read_archived_groups
from tierd.remote.format.group_offsets import GroupInventory, GroupOffset, GroupOffsets
from tierd.remote.format.views import ArchivedTopic
from tierd.remote.stores.factory import Bucket

_Commits = defaultdict[object, list[tuple[str, GroupOffset]]]
"""By topic id, or by name for a commit without one."""


class SourceMetadata:
    """What a restore to the same time would use, read once for all topics."""

    def __init__(
        self,
        archive: ArchiveReader,
        metadata: ArchivedMetadata,
        topics: Sequence[ArchivedTopic],
        groups: Collection[str] | None,
        until_ms: int | None,
    ) -> None:
        """*groups* is empty for all groups, and None for none. Raises TierdError if their offsets are corrupt."""
        bucket, ids = archive.inventory.bucket, {topic.topic_id for topic in topics}
        self._until_ms = until_ms
        self._settings = {} if metadata.settings is None else metadata.settings.by_id()
        self._bucket = bucket
        self._groups = groups
        self._all_offsets = metadata.offsets
        self._commits: _Commits = defaultdict(list)
        self._share_starts: _Commits = defaultdict(list)
        self.notes: list[str] = []
        if groups is None:
            return
        if metadata.are_offsets_unreadable:
            raise ArchiveIncomplete(
                f"the group offsets in {bucket.url} are corrupt; run `tierd verify`, or use --no-groups"
            )
        tombstones = [item for item in archive.inventory.deleted if item.topic_id in ids]
        file = add_deleted_offsets(bucket, metadata, tombstones, until_ms).offsets
        consumers = _select_groups(() if file is None else file.groups, groups)
        shares = _select_groups(self.inventory.share_groups, groups)
        for name in sorted(consumers.keys() & shares.keys()):  # a name has one type, but can be reused after a deletion
            is_share = _last_commit_ms(shares[name], until_ms) >= _last_commit_ms(consumers[name], until_ms)
            dropped = (consumers if is_share else shares).pop(name)
            if any(entry.topic_id is None or entry.topic_id in ids for entry in dropped):
                self.notes.append(
                    f"the archive has a consumer group and a share group named {printable(name)}; only the "
                    f"{'share' if is_share else 'consumer'} group gets its offsets, because it was used last"
                )
        self._commits, self._share_starts = _index_by_topic(consumers), _index_by_topic(shares)

    @cached_property
    def inventory(self) -> GroupInventory:
        return read_archived_groups(self._bucket, self._until_ms).inventory

    @property
    def selected_inventory(self) -> GroupInventory:
        """The inventory without what the archive lacks of the groups that this run does not set."""
        if self._groups is None:
            return GroupInventory()
        if not self._groups:
            return self.inventory
        unarchived = {name: state for name, state in self.inventory.unarchived.items() if name in self._groups}
        return replace(self.inventory, unarchived=unarchived)

    def list_groups(self) -> set[str]:
        """Return the names of all groups of the source, whichever this run sets."""
        consumers = () if self._all_offsets is None else self._all_offsets.groups
        names = {group.group for group in (*consumers, *self.inventory.share_groups)}
        names.update(name for commits in self._commits.values() for name, _ in commits)
        return names.union(self.inventory.streams_groups, self.inventory.unarchived)

    def is_deleted(self, topic: ArchivedTopic) -> bool:
        """Whether Kafka has reported the topic as deleted."""
        return (described := self._settings.get(topic.topic_id)) is not None and described.deleted_ms is not None

    def settings(self, topic: ArchivedTopic) -> ArchivedSettings:
        return plan_target_settings(topic.config, self._settings.get(topic.topic_id))

    def offsets(
        self, topic: ArchivedTopic, partitions: Collection[int], stops: Mapping[int, int] = MappingProxyType({})
    ) -> list[SourceOffset]:
        """Return the groups' committed offsets and the share groups' start offsets in *topic*.

        *stops* are the ends of the partitions at a consistent cut.
        """
        commits = [*self._commits[topic.name], *self._commits[topic.topic_id]]
        committed = select_offsets(commits, topic, partitions, stops, self._until_ms)
        starts = select_offsets(self._share_starts[topic.topic_id], topic, partitions, stops, self._until_ms)
        return committed + [entry._replace(is_share=True) for entry in starts]


def _select_groups(groups: Iterable[GroupOffsets], wanted: Collection[str]) -> dict[str, list[GroupOffset]]:
    selected = defaultdict[str, list[GroupOffset]](list)
    for group in groups:
        if group.offsets and (not wanted or group.group in wanted):
            selected[group.group] += group.offsets
    return selected


def _last_commit_ms(offsets: Sequence[GroupOffset], until_ms: int | None) -> int:
    """Return the time of a group's last commit up to *until_ms*, or -1."""
    return max((entry.commit_ms for entry in offsets if until_ms is None or entry.commit_ms <= until_ms), default=-1)


def _index_by_topic(groups: Mapping[str, Sequence[GroupOffset]]) -> _Commits:
    commits: _Commits = defaultdict(list)
    for group, offsets in groups.items():
        for entry in offsets:
            commits[entry.topic_id or entry.topic].append((group, entry))
    return commits


# --- Recognizes the topics that had transactions, so that their readers are used to commit markers. Blocking.
def had_transactions(bucket: Bucket, logs: Sequence[PartitionLog]) -> bool:
    """Return whether the newest segments of a topic prove that it had a transaction. It takes at most one request.

    A wrong False is harmless, since plain records suit every reader. Raises RemoteUnavailable.
    """
    last = None
    for log in sorted(logs, key=lambda log: log.log_end):
        for last in (row.remote for row in log.segments.tail.rows if row.remote.size_bytes):
            if last.layout.transaction is not None:
                return True
    try:
        producers = [] if last is None else read_producers(bucket, last)
    except UNREADABLE:
        return False
    return any(entry.coordinator_epoch is not None or entry.txn_first_offset is not None for entry in producers)
