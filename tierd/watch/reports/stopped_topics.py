"""Finds the topics that have records in the bucket but are no longer uploaded, so that they are reported. No I/O."""

from collections.abc import Iterable
from dataclasses import dataclass, field

from tierd.base.ids import Uuid
from tierd.remote.metadata.node_reports import RecoveryPoint, StoppedTopic
from tierd.watch.pipeline import WatchPipeline
from tierd.watch.reports.topic_exclusions import TopicExclusions


@dataclass(slots=True)
class StoppedTopicTracker:
    """Remembers the topics whose uploads have stopped. Event loop only.

    An entry outlives the topic in Kafka, because the archive still lacks its last records.
    """

    pipeline: WatchPipeline
    exclusions: TopicExclusions
    _known: dict[Uuid, StoppedTopic] = field(default_factory=dict)

    def load(self, topics: Iterable[StoppedTopic]) -> None:
        """Add the entries of an earlier run."""
        self._known = {topic.topic_id: topic for topic in topics} | self._known

    def _find_reasons(self) -> dict[str, str]:
        """Return why each existing topic is not archived, by name."""
        pipeline, reasons = self.pipeline, {}
        if pipeline.poller.error is None:  # otherwise, it is unknown which topics exist
            for failure in pipeline.unarchived.list_failures():
                is_stopped = failure.offsets is None  # otherwise only these offsets are left out
                if (
                    is_stopped
                    and failure.topic is not None
                    and failure.topic in pipeline.broker.last_scan.replicas.by_topic
                ):
                    reasons[failure.topic] = failure.error
        return reasons | {item.topic: item.detail for item in self.exclusions.refresh() if item.remedy is not None}

    def collect(self, points: Iterable[RecoveryPoint], now_ms: int) -> tuple[StoppedTopic, ...]:
        """Return the archived topics that are no longer archived.

        *points* name the topics whose first uploads the last bucket scan may have missed.
        """
        reasons, broker = self._find_reasons(), self.pipeline.broker
        if not reasons and not self._known:
            return ()
        heads = self.pipeline.leadership.inventory.heads.values()
        used = [(head.updated_ms, head.topic, head.topic_id) for head in heads]
        used += ((point.time_ms, point.topic, point.topic_id) for point in points)
        archived_ids = {topic_id for _, _, topic_id in used}
        resumed_ids = {part.topic_id for part, replica in broker.replicas.items() if broker.is_in_sync(replica)}
        self._known = {key: item for key, item in self._known.items() if key in archived_ids and key not in resumed_ids}
        newest = {topic: topic_id for _, topic, topic_id in sorted(used) if topic in reasons}
        for topic, topic_id in newest.items() if self.pipeline.poller.error is None else ():
            local_ids = {part.topic_id for part in broker.last_scan.replicas.by_topic.get(topic, ())}
            is_replaced = bool(local_ids) and topic_id not in local_ids
            reason = f"it was deleted and created again: {reasons[topic]}" if is_replaced else reasons[topic]
            self._known[topic_id] = StoppedTopic(topic=topic, topic_id=topic_id, reason=reason, seen_ms=now_ms)
        return tuple(self._known.values())
