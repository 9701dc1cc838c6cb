"""Combines the results of a scan into the topics that readers see, and names them. No I/O."""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from tierd.archive.inventory.head_summary import HeadSummary
from tierd.archive.inventory.object_lister import SpilledListing
from tierd.archive.inventory.partition_scanner import PartitionInventory
from tierd.archive.inventory.topic_history import find_recorded_end_ms
from tierd.archive.listing.reported_coverage import ReportedCoverage, count_partitions
from tierd.archive.listing.vanished_partitions import VanishedPartition
from tierd.base.ids import PartitionId, Uuid
from tierd.base.offset_ranges import Span, intersect, merge_spans
from tierd.config.topic_precedence import is_internal
from tierd.config.topic_settings import MAX_PARTITIONS
from tierd.remote.metadata.topic_files import TopicFile
from tierd.remote.status.views import ArchivedPartition, ArchivedTopic, RemotePartition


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
