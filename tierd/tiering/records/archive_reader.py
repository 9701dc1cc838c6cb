"""The entry point for reading records from a bucket: finds topics and plans reads. Blocking."""

from collections.abc import Mapping
from difflib import get_close_matches
from types import MappingProxyType

from tierd.base.errors import StartRefused, UsageError
from tierd.base.ids import PartitionId
from tierd.base.text import counted
from tierd.remote.object_keys import HeadKey, SegmentName
from tierd.remote.status.views import ArchivedTopic
from tierd.tiering.catalog.remote_segment import RemoteSegment
from tierd.tiering.catalog.segment_lifecycle import CopyState
from tierd.tiering.catalog.segment_loader import row_from_head
from tierd.tiering.inventory.bucket_inventory import BucketInventory
from tierd.tiering.inventory.topic_names import list_topic_names, stored_names
from tierd.tiering.records.plan import PartitionLog
from tierd.tiering.records.reader import RecordReader
from tierd.tiering.records.selection import Selection
from tierd.tiering.verify.missing_offsets import LossEvidence


class ArchiveReader:
    """Finds topics and plans reads. It keeps its last scan, and scans again only for a topic that this did not cover.

    Use it from one thread.
    """

    def __init__(self, inventory: BucketInventory) -> None:
        self.inventory = inventory
        self._topics: dict[str, ArchivedTopic] | None = None
        self._names: frozenset[str] | None = None
        """The names to which the last scan was limited."""

    def topics(self) -> Mapping[str, ArchivedTopic]:
        """Return all topics by name. Raises StartRefused if the bucket has no archive, and RemoteUnavailable."""
        topics = self._scan(None)
        if not topics:
            self._require_archive()
        return topics

    def topic(self, name: str) -> ArchivedTopic:
        """Scan only the topics that *name* can refer to. Raises UsageError if there is none, or like `topics`."""
        if (topic := self._scan(stored_names(name)).get(name)) is not None:
            return topic
        others = {*list_topic_names(self.inventory.bucket), *(self._topics or ())}
        if not others:
            self._require_archive()
        close = get_close_matches(name, others - {name}, n=1)
        hint = f"did you mean {close[0]}?" if close else "`tierd ls` lists its topics"
        raise UsageError(f"{self.inventory.bucket.url} has no topic {name!r}; {hint}")

    def _scan(self, names: frozenset[str] | None) -> dict[str, ArchivedTopic]:
        is_covered = self._names is None or (names is not None and names <= self._names)
        if self._topics is None or not is_covered:
            self._topics = None  # a failed scan has changed the inventory
            self._topics = {topic.name: topic for topic in self.inventory.scan(names=names).values()}
            self._names = names
        return self._topics

    def _require_archive(self) -> None:
        if not self.inventory.has_owner:
            raise StartRefused(f"{self.inventory.bucket.url} contains no archive; check the URL and its prefix")

    def read(
        self, name: str, selection: Selection, resume_at: Mapping[int, int] = MappingProxyType({})
    ) -> RecordReader:
        """Plan a read. Raises UsageError for an unknown partition, and otherwise like `topic`."""
        topic = self.topic(name)
        count = len(topic.partitions)
        numbers = range(count) if selection.partitions is None else sorted(set(selection.partitions))
        if numbers and numbers[-1] >= count:
            partitions = f"{counted(count, 'partition')}, numbered from 0"
            raise UsageError(f"topic {name!r} has no partition {numbers[-1]}: the archive has {partitions}")
        logs = [self._partition_log(topic, number) for number in numbers]
        return RecordReader(self.inventory.bucket, logs, selection, resume_at)

    def _partition_log(self, topic: ArchivedTopic, number: int) -> PartitionLog:
        inventory, view, part = self.inventory, topic.partitions[number], PartitionId(topic.topic_id, number)
        rows = inventory.catalog.segments(part, CopyState.COPY_FINISHED)
        return PartitionLog(
            topic=topic.name,
            partition=number,
            log_start=view.log_start,
            log_end=view.log_end,
            last_stable=view.last_stable,
            rows=[row for row in rows if row.remote.next_base > view.log_start],
            lost_segments=self._lost_segments(part, view.remote.lost),
            evidence=LossEvidence.of(inventory.heads.get(part), topic.config),
            corrupt_head=next((key for key in inventory.unreadable if self._is_head_of(key, part)), None),
        )

    def _lost_segments(self, part: PartitionId, lost: tuple[tuple[int, int], ...]) -> list[RemoteSegment]:
        if not lost or (head := self.inventory.heads.get(part)) is None:
            return []
        return [
            row_from_head(
                self.inventory.bucket.keys,
                SegmentName(head.topic, head.topic_id, head.partition, entry.base, entry.segment_id),
                entry,
            ).remote
            for entry in head.read_newest_first()
            if any(start < entry.next_base and entry.base < stop for start, stop in lost)
        ]

    def _is_head_of(self, key: str, part: PartitionId) -> bool:
        parsed = self.inventory.bucket.keys.parse(key)
        return isinstance(parsed, HeadKey) and PartitionId(parsed.topic_id, parsed.partition) == part
