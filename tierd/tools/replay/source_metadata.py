"""The archived settings and group offsets of the topics that `tierd replay` reads. Blocking."""

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from types import MappingProxyType

from tierd.archive.records.archive_reader import ArchiveReader
from tierd.base.errors import TierdError
from tierd.remote.metadata.group_offset_files import GroupOffset
from tierd.remote.status.views import ArchivedTopic
from tierd.tools.replay.offset_translation import SourceOffset, select_offsets
from tierd.tools.replay.target_settings import ArchivedSettings, plan_target_settings
from tierd.tools.restore.archived_metadata import ArchivedMetadata, add_deleted_offsets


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
        self._commits: dict[object, list[tuple[str, GroupOffset]]] = defaultdict(list)
        """By topic id, or by name for a commit without one."""
        if groups is None:
            return
        if metadata.are_offsets_unreadable:
            raise TierdError(f"the group offsets in {bucket.url} are corrupt; run `tierd verify`, or omit --groups")
        tombstones = [item for item in archive.inventory.deleted if item.topic_id in ids]
        file = add_deleted_offsets(bucket, metadata, tombstones, until_ms).offsets
        for group in () if file is None else file.groups:
            for entry in group.offsets if not groups or group.group in groups else ():
                self._commits[entry.topic_id or entry.topic].append((group.group, entry))

    def is_deleted(self, topic: ArchivedTopic) -> bool:
        """Whether Kafka has reported the topic as deleted."""
        return (described := self._settings.get(topic.topic_id)) is not None and described.deleted_ms is not None

    def settings(self, topic: ArchivedTopic) -> ArchivedSettings:
        return plan_target_settings(topic.config, self._settings.get(topic.topic_id))

    def offsets(
        self, topic: ArchivedTopic, partitions: Collection[int], stops: Mapping[int, int] = MappingProxyType({})
    ) -> list[SourceOffset]:
        """*stops* are the ends of the partitions at a consistent cut."""
        commits = [*self._commits[topic.name], *self._commits[topic.topic_id]]
        return select_offsets(commits, topic, partitions, stops, self._until_ms)
