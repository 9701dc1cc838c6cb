"""Chooses the offsets that `tierd erase` erases in watch mode, also for partitions of other brokers. Blocking."""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import batched
from pathlib import Path

from tierd.base.ids import NO_ID, PartitionId, TopicPartition, Uuid
from tierd.base.text import printable
from tierd.kafka_client.admin import ClusterUnavailable
from tierd.reader.catalog.overlap_resolution import epoch_at
from tierd.reader.catalog.segment_loader import to_segment_view
from tierd.remote.format.heads import ALL_OFFSETS, Head, LossMap, load_head
from tierd.remote.format.node_reports import read_nodes
from tierd.remote.format.topic_files import TopicIdFile, is_displaced, read_topic_ids
from tierd.remote.stores.factory import Bucket
from tierd.storage.format.file_names import log_file
from tierd.storage.view import SegmentView
from tierd.tiering.erase.plan import (
    ErasedPartition,
    ErasePlan,
    EraseTarget,
    Remainder,
    RemainderKind,
    TopicLiveness,
    describe_kept,
    describe_offsets,
    find_stop,
    is_older,
)
from tierd.tiering.erase.topic_objects import (
    ListedObjects,
    TopicObjects,
    find_displaced_topics,
    find_partitions,
    has_only_older_batches,
    read_expired_segments,
)
from tierd.watch.cluster.cluster_client import TopicLookup, is_deleted
from tierd.watch.model.replicas import EndOffsets
from tierd.watch.pipeline import WatchPipeline


@dataclass(frozen=True, slots=True)
class _ClusterState:
    """What Kafka reports about the topic's name."""

    lookup: TopicLookup
    assigned: TopicIdFile
    topic_id: Uuid | None = None
    """The id under which Kafka's current topic is archived, if there is one."""
    partitions: int = 0
    error: str | None = None

    def may_be_current(self, topic_id: Uuid) -> bool:
        if self.topic_id is not None:
            return topic_id == self.topic_id
        return self.error is not None or self.lookup.topic_ids[self.assigned.topic] is not None

    def state_of(self, topic_id: Uuid) -> TopicLiveness:
        if topic_id == self.topic_id:
            return TopicLiveness.LIVE
        if is_displaced(self.assigned.topic, topic_id):
            return TopicLiveness.DISPLACED
        return TopicLiveness.DELETED if is_deleted(topic_id, self.assigned, self.lookup) else TopicLiveness.UNKNOWN


@dataclass(slots=True)
class ErasurePlanner:
    """Plans one erasure. Nothing is changed."""

    bucket: Bucket
    pipeline: WatchPipeline
    target: EraseTarget
    before_ms: int | None
    _remainders: list[Remainder] = field(default_factory=list)

    @property
    def topic(self) -> str:
        return self.target.topic

    def plan(self) -> ErasePlan:
        """The plan has no partitions if nothing of the topic is archived. Raises RemoteUnavailable, CorruptFile."""
        cluster, objects = self._query_cluster(), TopicObjects(self.bucket, self.topic)
        parts = sorted(self._find_partitions(cluster))
        topics = {part.topic_id: cluster.state_of(part.topic_id) for part in parts}
        if cluster.topic_id is not None:
            topics[cluster.topic_id] = TopicLiveness.LIVE
        parts = [part for part in parts if self.target.covers(part.topic_id)]
        if not parts:
            return ErasePlan((), (), topics)
        batches = batched(parts, self.pipeline.leadership.inventory.count_at_once(parts), strict=False)
        planned = [item for batch in batches for item in self._plan_batch(batch, cluster, objects)]
        remainders = [remainder for _, found in planned for remainder in found]
        remainders = [*self._remainders, *objects.remainders, *remainders]
        remainders += self._describe_other_copies(cluster, {topics[part.topic_id] for part in parts})
        displaced = find_displaced_topics(self.bucket, self.target)
        return ErasePlan(tuple(erased for erased, _ in planned), tuple(remainders), topics, displaced)

    def _plan_batch(
        self, parts: Sequence[PartitionId], cluster: _ClusterState, objects: TopicObjects
    ) -> list[tuple[ErasedPartition, list[Remainder]]]:
        # The objects are listed before the end offsets are read. One above the end is then from a truncated history.
        transfers = self.bucket.transfers
        listed = dict(zip(parts, transfers.map(objects.scan, parts), strict=True))
        ends = self._query_ends(parts, cluster)
        return transfers.map(lambda p: self._plan_partition(p, cluster, ends.get(p), objects, listed[p]), parts)

    def _query_cluster(self) -> _ClusterState:
        assigned, _ = read_topic_ids(self.bucket.store, self.bucket.keys, self.topic)
        if self.target.topic_id is not None and is_displaced(self.topic, self.target.topic_id):
            return _ClusterState(TopicLookup("", {self.topic: None}, {}), assigned)  # Kafka has never had it
        try:
            lookup = self.pipeline.poller.cluster.look_up_topics([self.topic])
        except ClusterUnavailable as unavailable:
            lookup = TopicLookup("", {}, {self.topic: str(unavailable)})
        error = lookup.errors.get(self.topic)
        if error is None and lookup.cluster_id != self.pipeline.pin_manager.log_dirs.cluster_id:
            error = f"the response is from another cluster, {lookup.cluster_id}"
        if error is not None:
            self._record_unknown_end(self.topic, error)
            return _ClusterState(TopicLookup("", {}, {}), assigned, error=error)
        if (kafka_id := lookup.topic_ids[self.topic]) is None:
            return _ClusterState(lookup, assigned)
        topic_id = self._find_archived_id(kafka_id, assigned, lookup.cluster_id)
        if topic_id is None:
            self._record_unknown_end(self.topic, "it has no topic id yet")
        return _ClusterState(lookup, assigned, topic_id, lookup.partition_counts[self.topic])

    def _find_archived_id(self, kafka_id: Uuid, assigned: TopicIdFile, cluster_id: str) -> Uuid | None:
        broker = self.pipeline.broker
        for replica in map(broker.replicas.get, broker.last_scan.replicas.by_topic.get(self.topic, ())):
            if replica is not None and kafka_id in (NO_ID, replica.kafka_topic_id):
                return None if replica.is_provisional else replica.id.topic_id
        for history in reversed(assigned.histories):
            is_watched = history.watched and history.cluster_id == cluster_id
            if history.kafka_topic_id == kafka_id or (is_watched and kafka_id == NO_ID):
                return history.topic_id
        return None if kafka_id == NO_ID else kafka_id

    def _find_partitions(self, cluster: _ClusterState) -> set[PartitionId]:
        broker, pins = self.pipeline.broker, self.pipeline.pin_manager.pins
        provisional = {part for part, replica in broker.replicas.items() if replica.is_provisional}
        pinned = {pins.origin_of(part) or part for part in pins.of_topic(self.topic)}
        parts = find_partitions(self.bucket, self.topic) | (pinned - provisional)
        is_archived = broker.is_selected(self.topic)
        if cluster.topic_id is not None and (is_archived or any(part.topic_id == cluster.topic_id for part in parts)):
            parts |= {PartitionId(cluster.topic_id, number) for number in range(cluster.partitions)}
        return parts

    def _query_ends(self, parts: Iterable[PartitionId], cluster: _ClusterState) -> Mapping[PartitionId, EndOffsets]:
        """Return the end offsets of those *parts* that Kafka's current topic has."""
        numbers = (part.partition for part in parts if part.topic_id == cluster.topic_id)
        names = [TopicPartition(self.topic, number) for number in numbers if number < cluster.partitions]
        if cluster.topic_id is None or not names:
            return {}
        ends = self.pipeline.poller.cluster.ends(names)
        for name in (name for name in names if name not in ends):
            self._record_unknown_end(str(name), "its leader did not report the end offset")
        return {PartitionId(cluster.topic_id, name.partition): end for name, end in ends.items()}

    def _record_unknown_end(self, where: str, why: str) -> None:
        detail = f"records that are not archived yet are not erased, and will be archived: {why}; repeat the command"
        self._remainders.append(Remainder(kind=RemainderKind.UNCHECKED, where=where, detail=detail, failed=True))

    def _plan_partition(
        self,
        part: PartitionId,
        cluster: _ClusterState,
        reported: EndOffsets | None,
        objects: TopicObjects,
        found: ListedObjects,
    ) -> tuple[ErasedPartition, list[Remainder]]:
        end, epoch = (None, None) if reported is None else (reported.high_watermark, reported.leader_epoch)
        where = f"{self.topic}-{part.partition}"
        where += "" if part.topic_id == cluster.topic_id else f" (topic id {part.topic_id})"
        head, pins = self._read_head(part), self.pipeline.pin_manager.pins
        pinned, tail = pins.segments(part), pins.tail(part)
        local = [*(pinned.closed if pinned else ()), *((tail.active,) if tail and tail.active else ())]
        stable = pinned.stable.closed if pinned else ()
        in_head = {entry.segment_id for entry in head.entries} if head else set()
        erased = ErasedPartition(topic_id=part.topic_id, partition=part.partition, stop=0, leader_epoch=epoch)
        confirmed = pins.last_confirmed(part).values()
        if self.before_ms is None:
            erases_all, bases = self._is_gone(part.topic_id, cluster), [name.base for name in found.names.values()]
            ends = [0] if head is None else [head.copied_to or 0, head.log_start]
            strays, remainders = set(), objects.describe_unknown(part, found)
            if end is None and cluster.may_be_current(part.topic_id):
                # Archiving must be able to continue there, so only a confirmed batch boundary will do.
                end, epoch = _find_confirmed_end(head, confirmed)
            elif end is None:
                end = max([*ends, *(segment.next_base for segment in local), *(base + 1 for base in bases)])
            else:
                strays = {name.segment_id for name in found.names.values() if name.base >= end}
                if strays & in_head:  # kept, because a deposed leader may have reported the end offset
                    detail = (
                        f"the archive has records beyond Kafka's end offset {end}, as after an unclean election; "
                        "repeat the command once the new leader's tierd has taken over the partition"
                    )
                    remainders.append(
                        Remainder(kind=RemainderKind.LATER_SEGMENTS, where=where, detail=detail, failed=True)
                    )
                strays -= in_head
            erased = replace(erased, stop=end, leader_epoch=epoch, erases_all=erases_all, strays=tuple(sorted(strays)))
        else:
            checked = tuple(_check_age(pinned.directory, s, self.before_ms) for s in stable) if pinned else ()
            listed, expiry = ([], None) if head is None else (list(map(to_segment_view, head.entries)), head.expiry)
            expired = read_expired_segments(
                self.bucket, found, expiry, listed=listed, listed_ids=in_head, before_ms=self.before_ms
            )
            stop, remainders = _plan_before(where, head, [*expired.values(), *listed], checked, end, self.before_ms)
            if epoch is None:
                epoch = _find_confirmed_end(head, confirmed, stop)[1]
            erased = replace(erased, stop=stop, leader_epoch=_find_last_epoch(head, stop, epoch))
            remainders += objects.describe_unlisted(part, found, stop, {*in_head, *expired})
        count, size_bytes = found.measure(lambda name: name.base < erased.stop or name.segment_id in erased.strays)
        local_bytes = sum(segment.size_bytes for segment in local if segment.next_base <= erased.stop)
        return replace(erased, segments=count, bucket_bytes=size_bytes, local_bytes=local_bytes), remainders

    def _is_gone(self, topic_id: Uuid, cluster: _ClusterState) -> bool:
        """Return whether no record will ever be appended under *topic_id* again."""
        local = self.pipeline.broker.last_scan.replicas.by_topic.get(self.topic, ())
        if any(part.topic_id == topic_id for part in local):
            return False  # the response may be from a broker with outdated metadata
        for history in cluster.assigned.histories:
            if history.topic_id == topic_id and not any(found.batches for found in history.partitions.values()):
                return False  # a new topic of this name would continue the empty history
        return is_deleted(topic_id, cluster.assigned, cluster.lookup)

    def _read_head(self, part: PartitionId) -> Head | None:
        """A corrupt head counts as absent if all records are erased. Otherwise its timestamps are needed."""
        key = self.bucket.keys.head(self.topic, part.topic_id, part.partition)
        on_corrupt = (lambda raw, why: None) if self.before_ms is None else None
        return load_head(self.bucket.store, self.bucket.keys, key, on_corrupt)[0]

    def _describe_other_copies(self, cluster: _ClusterState, states: set[TopicLiveness]) -> list[Remainder]:
        """Describe the copies that the erasure leaves in Kafka and on other nodes.

        *states* are those of the erased topics.
        """
        if states == {TopicLiveness.DISPLACED}:
            return []
        is_absent = cluster.error is None and cluster.lookup.topic_ids[self.topic] is None
        details = []
        if not is_absent and (self.target.topic_id is None or states != {TopicLiveness.DELETED}):
            details.append("tierd never changes Kafka's own segments; delete the records or the topic in Kafka")
        if is_absent or TopicLiveness.DELETED in states:
            details.append(
                "running brokers keep the files of a deleted topic for file.delete.delay.ms (1 minute by default), "
                "and a broker that is offline still has them"
            )
        found = [Remainder(kind=RemainderKind.KAFKA, where="Kafka", detail=detail) for detail in details]
        reports = read_nodes(self.bucket.store, self.bucket.keys, lambda node, why: None)
        if others := [f"{r.node} ({printable(r.host)})" for r in reports if r.node != self.pipeline.broker.node]:
            detail = (
                "each unlinks its pins and drops its cache at its next bucket scan; a stopped one at its next start"
            )
            found.append(Remainder(kind=RemainderKind.OTHER_HOSTS, where=f"nodes {', '.join(others)}", detail=detail))
        return found


def _plan_before(
    where: str,
    head: Head | None,
    remote: list[SegmentView],
    pinned: tuple[SegmentView, ...],
    end: int | None,
    before_ms: int,
) -> tuple[int, list[Remainder]]:
    """Return the offset below which all records are older. Only archived and pinned segments have known timestamps."""
    if head is None:
        start, released_to, absent = pinned[0].base if pinned else 0, 0, []
    else:
        start, released_to, absent = head.log_start, head.released_to, [*LossMap.of(head).gap_spans]
    stop = find_stop(remote, pinned, [(0, start), *absent], 0 if head is None else head.erased_to, before_ms)
    if stop == start > released_to:  # a replica may have earlier offsets, and nothing shows that they are older
        stop = released_to
    remainders = describe_kept(where, [*remote, *pinned], stop, before_ms)
    known_to = max([stop, *(segment.next_base for segment in (*remote, *pinned))])
    if end is not None and end > known_to:
        detail = f"{describe_offsets(known_to, end)} are not archived yet; any older records among them are kept"
        remainders.append(Remainder(kind=RemainderKind.UNARCHIVED, where=where, detail=detail))
    return stop, remainders


def _find_confirmed_end(
    head: Head | None, pinned: Iterable[tuple[int, int]], limit: int = ALL_OFFSETS
) -> tuple[int, int | None]:
    """Return where the archived and confirmed records below *limit* end, and the leader epoch of the last one.

    *pinned* has the offsets and epochs of confirmed records. Those of an earlier epoch than the archive's were
    truncated. The epoch is None if the end is that of an earlier erasure, whose own epoch must stay.
    """
    end, epoch = 0, None
    if head is not None:
        end = min(limit, head.end_offset)
        epochs = [start.epoch for entry in head.entries for start in entry.epochs if start.start < end]
        if end > head.erased_to and head.lineage:
            epochs.append(epoch_at(head.lineage, end - 1) or head.lineage[0].epoch)
        epoch = max(epochs, default=None)
    for offset, pinned_epoch in sorted(pinned):
        if end <= offset < limit and pinned_epoch >= (epoch or 0):
            end = offset + 1
            epoch = pinned_epoch
    return end, epoch


def _find_last_epoch(head: Head | None, stop: int, current: int | None) -> int | None:
    """Return the leader epoch of the record before *stop*. It may be from a log that Kafka has since truncated."""
    ending = (entry for entry in (head.entries if head else ()) if entry.next_base == stop and entry.epochs)
    return next((entry.epochs[-1].epoch for entry in ending), current)


def _check_age(directory: Path, segment: SegmentView, before_ms: int) -> SegmentView:
    """Return the pinned *segment*, which counts as older than *before_ms* only if its batches confirm its index."""
    with suppress(OSError):  # for example, it was unpinned meanwhile
        if not is_older(segment, before_ms) or has_only_older_batches(directory / log_file(segment.base), before_ms):
            return segment
    return replace(segment, largest_timestamp_ms=before_ms)
