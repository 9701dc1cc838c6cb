"""Decides at which offset the archive of a partition without a head begins (remote/LAYOUT.md, "Watch scope").

That is offset 0, unless Kafka had trimmed the partition before a node began to archive its topic. So a lost start is a
gap, whether or not a node was running when the partition was created.
"""

import asyncio
import logging
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field, replace
from functools import partial

from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.base.log_output import FailureLogThrottle
from tierd.config.source_cluster import is_archived_by_name
from tierd.remote.format.notices import UnverifiedOffsets, UnverifiedReason
from tierd.remote.format.topic_files import (
    LeftOutTopic,
    NodeScope,
    TrimmedTopic,
    WatchScope,
    read_topic_ids,
    update_watch_scope,
)
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.interface.source_rules import judge_start
from tierd.watch.cluster.cluster_poller import ClusterPoller
from tierd.watch.pins.pin_store import PinStore

log = logging.getLogger(__name__)


@dataclass(slots=True)
class ArchiveScope:
    """Keeps this node's entry in the bucket's watch scope up to date. Call `load` before any other write."""

    context: TiererContext
    poller: ClusterPoller
    pins: PinStore
    _stored: WatchScope | None = None
    _recorded_inputs: object = None
    """What the stored entry of this node was derived from."""
    _lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    _log_throttle: FailureLogThrottle = field(default_factory=FailureLogThrottle)

    @property
    def created_ms(self) -> int:
        """Since when the nodes have recorded their scope. Earlier events were those of an earlier release."""
        return 0 if self._stored is None else self._stored.created_ms

    @property
    def is_complete(self) -> bool:
        """See `WatchScope.is_complete`."""
        return self._stored is not None and self._stored.is_complete

    def load(self) -> WatchScope:
        """Read the scope, or create it. Blocking; raises RemoteUnavailable, NewerFormat."""
        bucket = self.context.bucket
        self._stored = update_watch_scope(bucket.store, bucket.keys, lambda current: current or self._create())
        return self._stored

    def _create(self) -> WatchScope:
        bucket = self.context.bucket
        has_node_report = any(True for _ in bucket.store.list(bucket.keys.nodes_folder))
        return WatchScope(created_ms=self.context.clock.now_ms(), is_complete=not has_node_report)

    # --- this node's entry -------------------------------------------------------------------------------------------
    async def refresh(self) -> None:
        """Like `record`, but leave a failure to the next call. It only blocks the partitions that have no head."""
        try:
            if self.context.held and not self.poller.needs_metadata:
                await self.record()
        except TierdError as error:
            if (times := self._log_throttle.failed("scope")) is not None:
                log.warning("cannot record which topics are archived: %s", error, extra={"times": times})

    async def record(self) -> None:
        """Store the node's scope if it has changed, with the trimmed topics that have entered it. Raises TierdError."""
        broker, bucket = self.poller.broker, self.context.bucket
        async with self._lock:
            inputs = broker.topics, self.context.options.topics
            if inputs == self._recorded_inputs:
                return
            current = self._describe_node()
            if self._stored is None or current not in self._stored.nodes:
                before = (await self.context.blocking(self.load)).find_node(current.node)
                trimmed = await self._find_trimmed(before, current)
                change = partial(self._with_node, current, trimmed, before is not None)
                self._stored = await self.context.blocking(
                    partial(update_watch_scope, bucket.store, bucket.keys, change)
                )
            self._recorded_inputs = inputs
            self._log_throttle.well("scope")

    def _describe_node(self) -> NodeScope:
        options, broker = self.context.options, self.poller.broker
        assert options.watch is not None
        left_out = (
            LeftOutTopic(topic=name, kafka_topic_id=topic.kafka_id)
            for name, topic in sorted(broker.topics.items())
            if not broker.is_tiered(name)
        )
        return NodeScope(
            node=options.node_id,
            include=options.watch.include,
            exclude=options.watch.exclude,
            compacted=True,
            left_out=tuple(left_out),
        )

    async def _find_trimmed(self, before: NodeScope | None, current: NodeScope) -> list[TrimmedTopic]:
        """Return the topics that have entered the scope since *before*, and that do not start at offset 0."""
        cluster = self.poller.cluster
        local = list(self._list_trimmed_here())
        names = {name.topic for led in cluster.led_by.values() for name in led}
        names.update(topic.topic for topic in local)
        names -= {topic.topic for topic in current.left_out}
        names = {name for name in names if _is_selected(current, name)}
        was_left_out = {topic.topic: topic for topic in before.left_out} if before else {}
        unseen = {name for name in names if before is None or not self._could_archive(before, name)}
        entered = unseen | (names & was_left_out.keys())
        found = await self.poller.run_in_thread(partial(cluster.find_trimmed, entered)) if entered else []
        merged = _merge([*found, *(topic for topic in local if topic.topic in entered)])
        has_new_policy = {name for name, topic in was_left_out.items() if topic.is_compacted} - unseen
        return [
            topic.as_doubtful() if topic.topic in has_new_policy else topic
            for topic in merged
            if topic.topic in unseen or was_left_out[topic.topic].matches(topic.topic, topic.kafka_topic_id)
        ]

    def _list_trimmed_here(self) -> Iterator[TrimmedTopic]:
        """Yield what this node's files show, because the cluster may have deleted a topic, or hide it."""
        replicas, pins = self.poller.broker.replicas, self.pins
        for part, replica in replicas.items():
            if replica.bases[0]:
                kafka_id = replica.kafka_topic_id
                yield TrimmedTopic(topic=replica.name.topic, kafka_topic_id=kafka_id, partitions=(part.partition,))
        for part, name in pins.names.items():
            pinned = None if part in replicas else pins.segments(part)
            if pinned is not None and (pinned.closed[0].base or pins.first_starts.of(part)):
                yield TrimmedTopic(topic=name.topic, kafka_topic_id=part.topic_id, partitions=(part.partition,))

    def _could_archive(self, scope: NodeScope, name: str) -> bool:
        topic = self.poller.broker.topics.get(name)
        return _is_selected(scope, name) and (scope.compacted or topic is None or not topic.compacted)

    def _with_node(
        self, node: NodeScope, trimmed: Collection[TrimmedTopic], has_earlier_scope: bool, stored: WatchScope | None
    ) -> WatchScope:
        stored = stored or self._create()
        if not has_earlier_scope and not stored.is_complete:
            trimmed = [item.as_doubtful() for item in trimmed]
        others = (scope for scope in stored.nodes if scope.node != node.node)
        return replace(stored, nodes=(*others, node), trimmed=tuple(_merge([*stored.trimmed, *trimmed])))

    # --- the start of a partition ------------------------------------------------------------------------------------
    def choose_log_start(self, name: TopicPartition, part: PartitionId, first_offset: int) -> int:
        """Return the log start offset for the first head of a partition that this node has from *first_offset* on.

        If it is unknown whether the earlier offsets were to be archived, they are stored as an unverified range.
        Blocking; raises TierdError.
        """
        if not first_offset:
            return 0
        cached = self._stored and self._stored.find_trimmed(name.topic, part.topic_id)
        if cached and cached.kafka_topic_id is not None and name.partition in cached.partitions:
            return first_offset
        bucket, scope = self.context.bucket, self.load()
        histories = read_topic_ids(bucket.store, bucket.keys, name.topic)[0].histories
        history = next((history for history in histories if history.topic_id == part.topic_id), None)
        kafka_id = part.topic_id if history is None else history.kafka_topic_id
        entry = scope.find_trimmed(name.topic, kafka_id)
        if entry is not None and entry.kafka_topic_id is None and histories and history is None:
            entry = None  # it describes an earlier topic of this name, which had no id
        is_unrecognized = history is not None and history.reason is not None
        predates_archive = None if is_unrecognized else self._predates_archive(scope, name, kafka_id, entry)
        verdict = judge_start(first_offset=first_offset, predates_archive=predates_archive)
        if verdict.unverified is not None:
            reason = UnverifiedReason.UNRECOGNIZED_LOG if is_unrecognized else UnverifiedReason.UNKNOWN_START
            self.context.unverified.store_now(UnverifiedOffsets(name.topic, part, *verdict.unverified, reason))
        return verdict.expected_from

    def _predates_archive(
        self, scope: WatchScope, name: TopicPartition, kafka_id: Uuid | None, entry: TrimmedTopic | None
    ) -> bool | None:
        """Return None if that is unknown."""
        if entry and name.partition in entry.doubtful:
            return None
        if self._is_outside(scope, name.topic, kafka_id) or (entry and name.partition in entry.partitions):
            return True
        if scope.nodes:
            return False
        return True if scope.is_complete else None

    def _is_outside(self, scope: WatchScope, topic: str, kafka_id: Uuid | None) -> bool:
        """Return whether the topic has entered the scope without being recorded yet."""
        own = scope.find_node(self.context.options.node_id)
        is_left_out = any(item.matches(topic, kafka_id) for node in scope.nodes for item in node.left_out)
        return is_left_out or (own is not None and not _is_selected(own, topic))


def _is_selected(scope: NodeScope, topic: str) -> bool:
    return is_archived_by_name(topic, scope.include, scope.exclude)


def _merge(topics: Iterable[TrimmedTopic]) -> list[TrimmedTopic]:
    """Return one entry for each topic."""
    by_name: dict[str, list[TrimmedTopic]] = {}
    for topic in topics:
        entries = by_name.setdefault(topic.topic, [])
        known = next((entry for entry in entries if entry.matches(topic.topic, topic.kafka_topic_id)), None)
        if known is None:
            entries.append(topic)
            continue
        partitions = {*known.partitions, *topic.partitions}
        doubtful = {*known.doubtful, *topic.doubtful} - partitions
        merged = replace(known, partitions=tuple(sorted(partitions)), doubtful=tuple(sorted(doubtful)))
        entries[entries.index(known)] = merged
    return [entry for entries in by_name.values() for entry in entries]
