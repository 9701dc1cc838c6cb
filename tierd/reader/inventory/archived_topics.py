"""Lists the segment objects of a scan, and combines its results into the topics that readers see."""

import json
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import batched, groupby

from tierd.base.ids import PartitionId, Uuid
from tierd.base.offset_ranges import Span, intersect, merge_spans
from tierd.config.topic_precedence import is_internal
from tierd.config.topic_settings import MAX_PARTITIONS
from tierd.reader.catalog.segment_loader import ListedSegment, group_segments
from tierd.reader.inventory.head_summary import HeadSummary, Spilled, SpillFile
from tierd.reader.inventory.partition_scanner import PartitionInventory
from tierd.reader.inventory.recovery_time import find_recorded_end_ms
from tierd.reader.listing.folders import group_by_partition, is_small_topic, list_partitions, list_topics
from tierd.reader.listing.reported_coverage import ReportedCoverage, VanishedPartition, count_partitions
from tierd.remote.format.topic_files import TopicFile
from tierd.remote.format.views import ArchivedPartition, ArchivedTopic, RemotePartition
from tierd.remote.object_keys import Keys
from tierd.remote.store import ObjectInfo
from tierd.remote.stores.factory import Bucket
from tierd.remote.transfer.task_group import TaskGroup


# --- Combines the results of a scan into the topics that readers see, and names them. No I/O.
@dataclass(frozen=True, slots=True)
class NameCandidate:
    topic: str
    topic_id: Uuid
    newest_ms: int
    """The later of its creation time and its last append time."""
    is_retired: bool = False
    """Whether a mirror has ended this history. It is then older than one that continues, even after a wrong clock."""


def assign_names(topics: Iterable[NameCandidate]) -> dict[Uuid, str]:
    """Give each name to the newest topic that had it, and name the others `<topic>.<id>`. Internal topics also get the
    suffix, because the broker that serves the bucket needs those names for itself."""
    names: dict[Uuid, str] = {}
    taken: set[str] = set()
    for candidate in sorted(topics, key=lambda item: (item.is_retired, -item.newest_ms, item.topic_id)):
        is_free = candidate.topic not in taken and not is_internal(candidate.topic)
        names[candidate.topic_id] = candidate.topic if is_free else f"{candidate.topic}.{candidate.topic_id}"
        taken.add(candidate.topic)
    return names


@dataclass(slots=True)
class FoundTopic:
    """What the topic file, the heads, the listing and the reports show of a topic."""

    topic: str
    partitions: int = 0
    file: TopicFile | None = None
    lost_ends: dict[int, int] = field(default_factory=dict)
    """The end offsets of its vanished partitions."""
    reported_ms: int = 0
    """The latest recovery point of those, which dates a topic without any object."""


def collect_topics(
    files: Iterable[TopicFile], heads: Iterable[HeadSummary], parts: Mapping[PartitionId, SpilledListing]
) -> dict[Uuid, FoundTopic]:
    """Return all topics, including deleted ones. The partition count is the highest that any source implies."""
    found: dict[Uuid, FoundTopic] = {}
    for head in heads:
        topic = found.setdefault(head.topic_id, FoundTopic(head.topic))
        topic.partitions = max(topic.partitions, head.partition + 1)
    for part, listed in parts.items():
        topic = found.setdefault(part.topic_id, FoundTopic(listed.topic))
        topic.partitions = max(topic.partitions, part.partition + 1)
    for file in files:
        topic = found.setdefault(file.topic_id, FoundTopic(file.topic))
        topic.file, topic.partitions = file, max(topic.partitions, min(file.partitions, MAX_PARTITIONS))
    return found


def add_reported(
    topics: dict[Uuid, FoundTopic], coverage: ReportedCoverage, vanished: Mapping[PartitionId, VanishedPartition]
) -> None:
    """Add the vanished partitions, and the new ones that neither a head nor the topic file shows yet."""
    for part, item in vanished.items():
        topic = topics.setdefault(part.topic_id, FoundTopic(item.topic))
        topic.partitions = max(topic.partitions, part.partition + 1)
        topic.reported_ms = max(topic.reported_ms, coverage.recovery_points.get(part, 0))
        if item.end is not None:
            topic.lost_ends[part.partition] = item.end
    for topic_id, count in count_partitions(coverage.kafka_topics, coverage.recovery_points).items():
        if topic_id in topics:
            topics[topic_id].partitions = max(topics[topic_id].partitions, count)


def build_topics(
    topics: Mapping[Uuid, FoundTopic], inventories: Mapping[PartitionId, PartitionInventory]
) -> dict[Uuid, ArchivedTopic]:
    newest = defaultdict(int, {topic_id: item.reported_ms for topic_id, item in topics.items()})
    heads: dict[Uuid, list[HeadSummary]] = defaultdict(list)
    for part, item in inventories.items():
        newest[part.topic_id] = max(newest[part.topic_id], item.newest_ms)
        if item.head is not None:
            heads[part.topic_id].append(item.head)
    created = {topic_id: item.file.created_ms for topic_id, item in topics.items() if item.file is not None}
    retired = {topic_id for topic_id, item in topics.items() if item.file and item.file.retired_ms is not None}
    candidates = [
        NameCandidate(item.topic, topic_id, max(newest[topic_id], created.get(topic_id, 0)), topic_id in retired)
        for topic_id, item in topics.items()
    ]
    names = assign_names(candidates)
    return {
        topic_id: ArchivedTopic(
            name=names[topic_id],
            topic_id=topic_id,
            created_ms=created.get(topic_id, newest[topic_id]),
            config={} if item.file is None else dict(item.file.config),
            partitions=tuple(
                _partition_view(PartitionId(topic_id, n), inventories, item.lost_ends.get(n))
                for n in range(item.partitions)
            ),
            ended_ms=find_recorded_end_ms(item.file, heads[topic_id]),
        )
        for topic_id, item in topics.items()
    }


def add_losses(
    topics: Mapping[Uuid, ArchivedTopic], losses: Mapping[PartitionId, Sequence[Span]]
) -> dict[Uuid, ArchivedTopic]:
    """Return *topics* with those of the *losses* that are within their partition's offsets."""

    def add(view: ArchivedPartition) -> ArchivedPartition:
        if not (spans := losses.get(view.remote.id)):
            return view
        lost = merge_spans((*view.remote.lost, *intersect(spans, view.log_start, view.log_end)))
        return replace(view, remote=replace(view.remote, lost=tuple(lost)))

    affected = (topics[topic_id] for topic_id in {part.topic_id for part in losses} & topics.keys())
    changed = {topic.topic_id: replace(topic, partitions=tuple(map(add, topic.partitions))) for topic in affected}
    return {**topics, **changed}


def _partition_view(
    part: PartitionId, inventories: Mapping[PartitionId, PartitionInventory], lost_end: int | None
) -> ArchivedPartition:
    """Return the partition's view, which is empty if nothing was ever uploaded. A vanished one has *lost_end*."""
    if part in inventories:
        return inventories[part].view
    remote = RemotePartition(id=part, start=None, copied_to=lost_end, log_start=None, size_bytes=0, leader_epoch=None)
    if lost_end is not None:
        remote = replace(remote, lost=((0, lost_end),))
    return ArchivedPartition(remote=remote, log_start=0, readable_to=0, log_end=lost_end or 0, epochs=())


# --- Lists the segment objects of many partitions into a spill file, so that memory does not limit a scan. Blocking.
_MAX_CHUNK_OBJECTS = 3_000
_FEW_PARTITIONS = 16
"""This many are listed in parallel as fast as one."""


@dataclass(frozen=True, slots=True)
class _Chunk:
    """Consecutive objects of one partition's folder."""

    topic: str
    count: int
    fingerprint: int
    stored: Spilled


@dataclass(frozen=True, slots=True)
class SpilledListing:
    """A partition's objects in the spill file. They are in several folders if the topic id has several names."""

    chunks: list[_Chunk]

    @property
    def topic(self) -> str:
        return min(chunk.topic for chunk in self.chunks)

    @property
    def object_count(self) -> int:
        return sum(chunk.count for chunk in self.chunks)

    @property
    def fingerprint(self) -> int:
        """A hash that changes if any object does."""
        return hash(tuple(chunk.fingerprint for chunk in self.chunks))

    def read_segments(self, keys: Keys) -> list[ListedSegment]:
        """Return the segments in offset order, including incomplete ones. Raises OSError."""
        rows = (row for chunk in self.chunks for row in json.loads(chunk.stored.read()))
        objects = (ObjectInfo(key=key, size=size, etag=etag, modified_ms=at_ms) for key, size, etag, at_ms in rows)
        return group_segments(keys, objects)


class ObjectLister:
    """Remembers the last listing of the whole bucket, so that the next one writes only what has changed."""

    def __init__(self, bucket: Bucket, spill: SpillFile) -> None:
        self._bucket = bucket
        self._spill = spill
        self._known: dict[int, _Chunk] = {}

    def list_bucket(self, group: TaskGroup, skipped: Collection[PartitionId]) -> dict[PartitionId, SpilledListing]:
        """List all topics, except for the partitions *skipped*. Raises RemoteUnavailable."""
        keys, topics, divided = self._bucket.keys, [*list_topics(self._bucket)], {part.topic_id for part in skipped}
        folders = [keys.topic_folder(*topic) for topic in topics if topic[1] not in divided]
        listed = group.imap(lambda topic: list_partitions(self._bucket, *topic), (t for t in topics if t[1] in divided))
        folders += [key.folder(keys) for found in listed for key in found if key.part not in skipped]
        by_part = self.list_folders(group, folders)
        self._known = {chunk.fingerprint: chunk for listing in by_part.values() for chunk in listing.chunks}
        return by_part

    def find_partition_folders(self, group: TaskGroup, names: Iterable[str]) -> list[str]:
        """Return the partition folders of the topics with these names, which can be listed in parallel."""
        topics = [topic for name in names for topic in list_topics(self._bucket, name)]
        listed = group.imap(lambda topic: list_partitions(self._bucket, *topic), topics)
        return [key.folder(self._bucket.keys) for found in listed for key in found]

    def list_folders(self, group: TaskGroup, folders: Iterable[str]) -> dict[PartitionId, SpilledListing]:
        """List the given topic or partition folders in parallel. Raises RemoteUnavailable."""
        by_part: dict[PartitionId, SpilledListing] = {}
        for found in group.imap(lambda folder: list(self._list_chunks(folder)), folders):
            for part, chunk in found:
                if part.partition < MAX_PARTITIONS:  # every lower partition number must be served too
                    by_part.setdefault(part, SpilledListing([])).chunks.append(chunk)
        return by_part

    def _list_chunks(self, folder: str) -> Iterator[tuple[PartitionId, _Chunk]]:
        for _, objects in groupby(self._bucket.store.list(folder), lambda info: info.key.rpartition("/")[0]):
            for batch in batched(objects, _MAX_CHUNK_OBJECTS, strict=False):
                for key in group_by_partition(self._bucket.keys, batch):
                    fingerprint = hash(tuple([(info.key, info.size, info.etag) for info in batch]))
                    if (chunk := self._known.get(fingerprint)) is None:
                        raw = json.dumps([(info.key, info.size, info.etag, info.modified_ms) for info in batch])
                        chunk = _Chunk(key.topic, len(batch), fingerprint, self._spill.put(raw.encode()))
                    yield key.part, chunk


def join_small_topics(wanted: Collection[str], segments: Mapping[str, int]) -> Iterator[str]:
    """Yield the *wanted* partition folders, or the folder of a topic with many small partitions that are all wanted.

    *segments* has the number of segments of each folder that has a head. Any other may be large.
    """
    by_topic = defaultdict(list)
    for folder in sorted({*wanted, *segments}):
        by_topic[folder.rstrip("/").rpartition("/")[0] + "/"].append(folder)
    for topic_folder, folders in by_topic.items():
        may_join = len(folders) > _FEW_PARTITIONS and all(item in wanted and item in segments for item in folders)
        if may_join and is_small_topic(sum(segments[item] for item in folders), len(folders)):
            yield topic_folder
        else:
            yield from (item for item in folders if item in wanted)
