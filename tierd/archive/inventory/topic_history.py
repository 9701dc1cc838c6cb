"""Decides when the topics and partitions of an archived Kafka cluster began and ended. No I/O.

Both are known only as bounds, and only from positive evidence. A topic that is merely absent from a listing or a report
has not ended: an ACL may hide it, or its brokers may have no running tierd.

| A topic had ended by the time at which    | Evidence                                                    |
|-------------------------------------------|-------------------------------------------------------------|
| a node saw Kafka delete one of its logs   | `ended_at` in the partition's head                          |
| the cluster stated that it does not exist | `deleted_ms` in the snapshot of Kafka's settings            |
| a mirror retired it, or tierd deleted it  | `retired_ms` or `deleted_ms` in its topic file              |
| a newer topic had its name                | that topic's file, if the name's latest point is of that id |

| A partition had not begun at a time if    | Evidence                                                    |
|-------------------------------------------|-------------------------------------------------------------|
| its topic had fewer partitions then       | `partition_counts` in a node report, or a groups snapshot   |
| its topic was created later               | the topic file in watch mode, unless the logs contradict it |

A node that sees a partition begin also reports a recovery point from before that.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from tierd.base.ids import PartitionId, Uuid
from tierd.remote.metadata.displaced_topics import is_displaced
from tierd.remote.metadata.heads import HeadFields
from tierd.remote.metadata.kafka_topic_settings import KafkaTopicSettings
from tierd.remote.metadata.node_reports import PartitionCount, RecoveryPoint
from tierd.remote.metadata.topic_files import TopicFile


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoveredTopic:
    """A topic of the bucket that the recovery includes."""

    name: str
    original_name: str
    """It differs from `name` if a newer topic has taken it."""
    topic_id: Uuid
    partitions: int
    created_ms: int
    """0 if the bucket has neither its topic file, nor a segment or a recovery point."""
    has_records: bool = False
    ended_ms: int | None = None
    """See `find_recorded_end_ms`."""
    may_predate: Callable[[int], bool] = lambda _: False
    """Returns whether its logs suggest that it existed before a time: by an older segment, a deletion or an
    election."""

    @property
    def partition_ids(self) -> Iterator[PartitionId]:
        return (PartitionId(self.topic_id, number) for number in range(self.partitions))

    @property
    def is_displaced(self) -> bool:
        """Whether it only keeps records that Kafka has truncated, and never was a topic of the cluster."""
        return is_displaced(self.original_name, self.topic_id)


def find_recorded_end_ms(file: TopicFile | None, heads: Iterable[HeadFields] = ()) -> int | None:
    """Return a time by which a topic had ended, if its own objects record that."""
    times_ms = [head.ended_ms or head.updated_ms for head in heads if head.ended_at is not None]
    if file is not None:
        times_ms += (time_ms for time_ms in (file.deleted_ms, file.retired_ms) if time_ms is not None)
    return min(times_ms, default=None)


def find_end_times(
    topics: Sequence[RecoveredTopic], points: Iterable[RecoveryPoint], described: Mapping[Uuid, KafkaTopicSettings]
) -> dict[Uuid, int]:
    """Return the earliest time by which each deleted or replaced topic is known to have ended."""
    latest_points = {point.topic: point for point in sorted(points, key=lambda point: point.time_ms)}
    created_ms = {topic.topic_id: topic.created_ms for topic in topics}
    ends_ms = {}
    for topic in topics:
        times_ms = [topic.ended_ms]
        if (settings := described.get(topic.topic_id)) is not None:
            times_ms.append(settings.deleted_ms)
        latest = latest_points.get(topic.original_name)
        is_replaced = latest is not None and latest.topic_id != topic.topic_id and topic.name != topic.original_name
        if latest is not None and is_replaced:
            times_ms.append(created_ms.get(latest.topic_id, latest.time_ms))
        if known_ms := [time_ms for time_ms in times_ms if time_ms is not None]:
            ends_ms[topic.topic_id] = min(known_ms)
    return ends_ms


def find_times_before_addition(
    parts: Iterable[PartitionId], counts: Iterable[PartitionCount]
) -> dict[PartitionId, int]:
    """Return the latest time at which each of *parts* is known not to have been added to its topic yet."""
    by_topic: dict[Uuid, list[PartitionCount]] = {}
    for count in counts:
        by_topic.setdefault(count.topic_id, []).append(count)
    times_ms = {}
    for part in parts:
        earlier_ms = [count.time_ms for count in by_topic.get(part.topic_id, ()) if count.partitions <= part.partition]
        if earlier_ms:
            times_ms[part] = max(earlier_ms)
    return times_ms


def is_created_after(topic: RecoveredTopic, described: KafkaTopicSettings | None, time_ms: int) -> bool:
    """Return whether a topic of watch mode did not exist before *time_ms*.

    Its creation time is that of a replica's directory, which is too late if the partition has moved. If Kafka has no
    topic ids, it is only the time at which tierd first saw the topic. That is also all that a mirror knows.
    """
    is_creation_time_unknown = described is not None and described.kafka_topic_id is None
    if topic.created_ms < time_ms or is_creation_time_unknown:
        return False
    return not topic.may_predate(time_ms)


def find_absent_topics(
    topics: Sequence[RecoveredTopic],
    ends_ms: Mapping[Uuid, int],
    point_times: Mapping[PartitionId, int],
    time_ms: int,
) -> frozenset[Uuid]:
    """Return the topics that a recovery of the cluster as it was at *time_ms* leaves out.

    One topic of each name stays, unless all had ended by then, or have ended since they began after it. A live topic
    stays even if it is newer than that time, because its applications need it. It yields only to a predecessor that
    certainly existed at that time, or that had not ended by then and whose successor began later.
    """
    by_name: dict[str, list[RecoveredTopic]] = {}
    for topic in sorted(topics, key=lambda topic: (topic.topic_id not in ends_ms, topic.created_ms)):
        if not topic.is_displaced:
            by_name.setdefault(topic.original_name, []).append(topic)

    def may_have_existed(topic: RecoveredTopic) -> bool:
        has_ended = ends_ms.get(topic.topic_id, time_ms + 1) <= time_ms
        return not has_ended and (topic.created_ms <= time_ms or topic.may_predate(time_ms))

    def choose(histories: Sequence[RecoveredTopic]) -> RecoveredTopic | None:
        candidates = list(filter(may_have_existed, histories))
        for topic in candidates:
            is_seen_later = any(point_times.get(part, -1) >= time_ms for part in topic.partition_ids)
            if is_seen_later:
                return topic
        live = [topic for topic in histories if topic.topic_id not in ends_ms]
        return next(reversed(candidates or live), None)

    present = {topic.topic_id for topic in map(choose, by_name.values()) if topic is not None}
    return frozenset(topic.topic_id for topic in topics) - present
