"""Builds this instance's node report, which has its upload progress and problems. Event loop thread only."""

import socket
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace

from tierd import __version__
from tierd.base.ids import PartitionId, Uuid
from tierd.base.offset_ranges import intersect, merge_spans, uncovered
from tierd.config.topic_names import SCHEMAS_TOPIC
from tierd.reader.inventory.head_summary import HeadSummary
from tierd.remote.format.node_reports import HeldRange, NodeReport, RecoveryPoint, ReportedWait, StoppedTopic
from tierd.remote.format.views import Waiting, WaitReason
from tierd.storage.view import SegmentView
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.snapshots.recovery_points import RecoveryPointTracker, list_waits
from tierd.tiering.snapshots.report_writer import NodeReportWriter
from tierd.tiering.upload.scheduler import UploadScheduler
from tierd.watch.broker_state import BrokerState
from tierd.watch.cluster.cluster_poller import ClusterPoller
from tierd.watch.leader.leadership import earliest_append_ms
from tierd.watch.model.excluded_topics import UNTIERED, ExcludedTopic, ExclusionLog, check_patterns, check_settings
from tierd.watch.model.head_coverage import list_with_gaps, missing_ranges
from tierd.watch.model.replicas import PinnedSegments, PinnedTail, Replica
from tierd.watch.pins.pin_store import PinStore
from tierd.watch.pins.stranded_pins import UnconnectedPins
from tierd.watch.pipeline import WatchPipeline
from tierd.watch.reports.unacquired_status import UnacquiredStatus


# --- Finds the topics that watch mode leaves out. Event loop thread only.
@dataclass(slots=True)
class TopicExclusions:
    context: TiererContext
    poller: ClusterPoller
    _inputs: object = None
    _excluded: tuple[ExcludedTopic, ...] = ()
    _log: ExclusionLog = field(default_factory=ExclusionLog)

    def refresh(self) -> tuple[ExcludedTopic, ...]:
        """Return the excluded topics by name, and log new ones. Does no work unless metadata or settings changed."""
        led_by, topics = self.poller.cluster.led_by, self.poller.broker.topics
        on_disk = () if self.poller.needs_metadata else self.poller.broker.last_scan.replicas.by_topic
        schemas = {SCHEMAS_TOPIC} if SCHEMAS_TOPIC in on_disk else set()
        if (inputs := (led_by, topics, schemas, self.context.options.topics)) != self._inputs:
            names = {name.topic for led in led_by.values() for name in led} | topics.keys() | schemas
            self._inputs, self._excluded = inputs, tuple(filter(None, map(self._check, sorted(names))))
            self._log.update(self._excluded)
        return self._excluded

    def _check(self, name: str) -> ExcludedTopic | None:
        options = self.context.options
        assert options.watch is not None
        if (by_name := check_patterns(name, options.watch.include, options.watch.exclude, "watch")) is not None:
            return by_name
        if name in self.poller.broker.last_scan.replicas.by_topic and self.poller.broker.skips_as_unlisted(name):
            remedy = "grant Describe on it to the user in watch.client"
            return ExcludedTopic(name, "not included", "the cluster does not list it", remedy)
        return check_settings(name, options.topics.resolve_watched(name))


# --- Finds the topics that have records in the bucket but are no longer uploaded, so that they are reported. No I/O.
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


# --- The assembly of the report.
@dataclass
class NodeReporter(NodeReportWriter):
    context: TiererContext
    scheduler: UploadScheduler
    pipeline: WatchPipeline
    unacquired: UnacquiredStatus
    stopped: StoppedTopicTracker
    waiting_segments: Callable[[], Mapping[PartitionId, Sequence[SegmentView]]]
    """Returns the closed segments that are not uploaded yet."""
    disk_warnings: Callable[[], Sequence[str]]
    _points: tuple[RecoveryPoint, ...] = ()

    def __post_init__(self) -> None:
        super().__init__(self.context)
        self._recovery_points = RecoveryPointTracker(self.context, self.pipeline.poller.history)
        self._new_topics = NewTopicTracker(self.pipeline)
        self._new_partitions = NewPartitionTracker(self.pipeline)

    async def write_if_due(self) -> None:
        """Call this after each poll of the cluster, so that it sees a new partition before its first election."""
        for replica, time_ms in self._new_partitions.collect():
            self._recovery_points.record_empty(replica.id, replica.name.topic, time_ms)
        await super().write_if_due()

    def build_report(self) -> NodeReport:
        """Return the current report, with empty recovery points. Call `unacquired.refresh` first."""
        waiting = [segment for segments in self.waiting_segments().values() for segment in segments]
        pipeline, views = self.pipeline, self.context.views.values()
        since_ms = [view.unarchived_since_ms for view in views if view.settings.remote_storage_enable]
        since_ms += self.unacquired.list_since_ms()
        held, omitted = list_held_ranges(
            pipeline.broker,
            pipeline.pin_manager.pins,
            pipeline.pin_manager.unconnected,
            pipeline.leadership.inventory.heads,
        )
        since_ms += list_append_times_ms(held, pipeline.pin_manager.pins)
        now_ms = self.context.clock.now_ms()
        return NodeReport(
            node=self.context.options.node_id,
            host=socket.gethostname(),
            tierd=__version__,
            written_ms=now_ms,
            held_ranges=held,
            held_ranges_omitted=omitted,
            partitions=len(self.pipeline.leadership.ownership.terms),
            waiting_segments=len(waiting),
            waiting_bytes=sum(segment.size_bytes for segment in waiting),
            oldest_waiting_ms=min((segment.append_ms for segment in waiting), default=None),
            only_here_bytes=self.pipeline.pin_manager.sole_copy_bytes,
            trouble=self._describe_problems(),
            unarchived_since_ms=min((time_ms for time_ms in since_ms if time_ms is not None), default=None),
            recovery_points=(),
            stopped_topics=self.stopped.collect(self._points, now_ms),
        )

    async def _collect(self) -> NodeReport:
        confirmed_ms = await self.pipeline.poller.confirm_led()
        self._record_partition_counts(confirmed_ms)
        led_ms = await self._limit_to_partition_counts(confirmed_ms)
        await self.unacquired.refresh()
        led = {replica.id: replica.name.topic for replica in self.pipeline.broker.find_led() if replica.id in led_ms}
        self._points = self._recovery_points.collect(led, self.pipeline.find_archived_end, led_ms)
        return replace(
            self.build_report(),
            recovery_points=self._points,
            partition_counts=self._recovery_points.list_counts(),
            waits=self._list_waits(),
            new_topics=self._new_topics.collect(),
        )

    def _record_partition_counts(self, led_ms: Mapping[PartitionId, int]) -> None:
        """The leader of a topic's first partition reports them. An isolated broker would not see them change.

        A count is only as recent as the last refresh of the metadata, so it can hold the recovery point back by
        `watch.rescan.interval.ms`.
        """
        broker, poller = self.pipeline.broker, self.pipeline.poller
        for first in (replica for replica in broker.find_led() if not replica.id.partition and replica.id in led_ms):
            partitions = len(broker.topics[first.name.topic].partitions)
            self._recovery_points.record_count(
                first.id.topic_id, partitions, min(led_ms[first.id], poller.refreshed_ms)
            )

    def _list_waits(self) -> tuple[ReportedWait, ...]:
        views = self.context.views
        unacquired = {row.remote.id: row.waiting for row in self.unacquired.list_rows()}

        def explain(part: PartitionId) -> Waiting | None:
            if (error := self.pipeline.poller.error) is not None:
                return Waiting(WaitReason.SOURCE, error)
            return self.scheduler.planner.waiting(part) if part in views else unacquired.get(part)

        led = {replica.id: replica.name.topic for replica in self.pipeline.broker.find_led()}
        return list_waits(led, self._points, views, explain, self._started_ms, self.context.clock.now_ms())

    async def _limit_to_partition_counts(self, times_ms: Mapping[PartitionId, int]) -> dict[PartitionId, int]:
        """Limit the time of each topic's first partition to one at which the topic file had all partitions, or omit it.

        A reader would otherwise take a topic for complete without knowing of a partition that was just added.
        """
        broker, catalog = self.pipeline.broker, self.context.catalog
        if any(PartitionId(topic.topic_id, 0) in times_ms for topic in catalog.topics(dirty=True)):
            await self.pipeline.leadership.publisher.catch_up()
        counts = {topic.topic_id: topic.partitions for topic in catalog.topics()}
        unwritten = {topic.topic_id for topic in catalog.topics(dirty=True)}
        limited = {part: time_ms for part, time_ms in times_ms.items() if part.partition}
        for first in (replica for replica in broker.find_led() if not replica.id.partition):
            topic_id = first.id.topic_id
            is_counted = counts.get(topic_id, 0) >= len(broker.topics[first.name.topic].partitions)
            if first.id in times_ms and is_counted and topic_id not in unwritten:
                limited[first.id] = min(times_ms[first.id], self.pipeline.poller.refreshed_ms)
        return limited

    def _load(self, previous: NodeReport) -> None:
        self._recovery_points.load(previous)
        self.stopped.load(previous.stopped_topics)

    def _list_untiered(self) -> tuple[str, ...]:
        return tuple(item.topic for item in self.stopped.exclusions.refresh() if item.reason == UNTIERED)

    def _summarize(self) -> object:
        counts = len(self.pipeline.leadership.ownership.terms), self.scheduler.totals.segments
        return counts, self._describe_problems(), self.stopped.exclusions.refresh()

    def _has_problem(self) -> bool:
        return bool(self._summarize_failures() or self.pipeline.health_problems())

    def _describe_problems(self) -> str | None:
        return "; ".join([*self.disk_warnings(), *self._summarize_failures(), *self.pipeline.notes()]) or None


# --- Lists the offsets that may survive only in the segments that this instance keeps for upload (its pins). No I/O.
# The node report in the bucket includes them.
MAX_HELD_RANGES = 1_000
"""Limits their share of a node report to about 100 kB."""


def list_held_ranges(
    broker: BrokerState, pins: PinStore, unconnected: UnconnectedPins, heads: Mapping[PartitionId, HeadSummary]
) -> tuple[tuple[HeldRange, ...], int]:
    """Return the pinned ranges that the bucket lacks and that Kafka's log no longer has or the leader has passed.

    Also return the number of ranges omitted beyond MAX_HELD_RANGES. Those that are already gaps are listed first.
    """
    gaps: list[HeldRange] = []
    others: list[HeldRange] = []
    for part, name in pins.names.items():
        pinned, head, replica = pins.segments(part), heads.get(part), broker.replicas.get(part)
        if pinned is None or not broker.is_selected(name.topic):
            continue
        remote_end = 0 if head is None else head.end_offset
        below = None if replica is None else max(replica.bases[0], remote_end)
        for held in _missing(part, pinned, pins.tail(part), head, pins.first_starts.of(part)):
            if below is None or held.start < below:
                (gaps if held.start < remote_end else others).append(held)
    for part in sorted(list_with_gaps(heads)):
        gaps += _list_gaps_in_active(part, pins, heads[part])
    found = tuple(
        _with_epochs(piece, pins) for held in (*gaps, *others) for piece in _split_stranded(held, unconnected)
    )
    return found[:MAX_HELD_RANGES], len(found[MAX_HELD_RANGES:])


def _list_gaps_in_active(part: PartitionId, pins: PinStore, head: HeadSummary) -> Iterator[HeldRange]:
    """A follower may not have rolled the segment whose counterpart its leader has already deleted."""
    tail = pins.tail(part)
    if tail is None or tail.active is None:
        return
    confirmed = [(prefix.base, prefix.next_base) for prefix in tail.prefixes if prefix.base == tail.active.base]
    for start, stop in missing_ranges(head, confirmed, beyond_end=False, first_start=pins.first_starts.of(part)):
        yield HeldRange(topic_id=part.topic_id, partition=part.partition, start=start, stop=stop, stable=True)


def _split_stranded(held: HeldRange, unconnected: UnconnectedPins) -> list[HeldRange]:
    """A stable range promises an upload, so the offsets that a gap fill has left out are not stable.

    They are omitted once they are kept under another topic id.
    """
    part = PartitionId(held.topic_id, held.partition)
    left_out, copied = unconnected.list_spans(part), unconnected.list_copied_spans(part)
    if not held.stable or not (left_out or copied):
        return [held]
    pieces = [(span, True) for span in uncovered([*left_out, *copied], held.start, held.stop)]
    pieces += [
        (rest, False) for span in intersect(left_out, held.start, held.stop) for rest in uncovered(copied, *span)
    ]
    return [replace(held, start=start, stop=stop, stable=stable) for (start, stop), stable in sorted(pieces)]


def _with_epochs(held: HeldRange, pins: PinStore) -> HeldRange:
    confirmed = pins.last_confirmed(PartitionId(held.topic_id, held.partition))
    epochs = [epoch for base, (offset, epoch) in sorted(confirmed.items()) if base < held.stop and offset >= held.start]
    return replace(held, epochs=(epochs[0], epochs[-1])) if held.stable and epochs else held


def list_append_times_ms(held: Iterable[HeldRange], pins: PinStore) -> Iterator[int]:
    """Yield, for each stable range, when the segment with its first offset was last appended to."""
    for item in held:
        pinned = pins.segments(PartitionId(item.topic_id, item.partition)) if item.stable else None
        closed = () if pinned is None else pinned.closed
        if (first := next((segment for segment in closed if segment.next_base > item.start), None)) is not None:
            yield first.append_ms


def _missing(
    part: PartitionId, pinned: PinnedSegments, tail: PinnedTail | None, head: HeadSummary | None, first_start: int
) -> Iterator[HeldRange]:
    prefixes = [
        (prefix.base, prefix.next_base)
        for prefix in (tail.prefixes if tail else ())
        if prefix.base in pinned.unconfirmed
    ]
    stable = merge_spans([*pinned.stable.spans, *prefixes])
    unconfirmed = [rest for span in merge_spans(pinned.spans) for rest in uncovered(stable, *span)]
    for spans, is_stable in ((stable, True), (unconfirmed, False)):
        missing = spans if head is None else missing_ranges(head, spans, beyond_end=True, first_start=first_start)
        for start, stop in missing:
            yield HeldRange(topic_id=part.topic_id, partition=part.partition, start=start, stop=stop, stable=is_stable)


# --- Gives a new partition its first recovery point: the time of its creation. Event loop only.
# A producer may write to it before the first poll of its high watermark. It would then have none until its first
# upload.
@dataclass(slots=True)
class NewPartitionTracker:
    pipeline: WatchPipeline
    _started_ms: int = field(init=False)
    _seen: set[PartitionId] = field(default_factory=set)

    def __post_init__(self) -> None:
        self._started_ms = self.pipeline.leadership.context.clock.now_ms()

    def collect(self) -> Iterator[tuple[Replica, int]]:
        """Yield each led partition that was created during this run, once, with the wall clock time of that."""
        broker, ends = self.pipeline.broker, self.pipeline.poller.end_offsets.by_partition
        self._seen &= broker.replicas.keys()
        for part in (ends.keys() & broker.replicas.keys()) - self._seen:
            self._seen.add(part)
            replica = broker.replicas[part]
            if broker.leads(replica) and not replica.bases[0]:
                with suppress(OSError):  # pinning reports the unreadable directory
                    if (created_ms := earliest_append_ms(replica, ends[part].leader_epoch)) >= self._started_ms:
                        yield replica, created_ms


# --- Finds the topics that a recovery point may pass before anything else in the bucket shows them. Event loop only.
# A transaction may have written to such a topic. Its own brokers report nothing if their tierd is stopped.
_SNAPSHOT_INTERVALS = 5
"""After so many, the snapshot of Kafka's settings lists a topic, or `status` reports why not."""
_MAX_LISTED = 1000


@dataclass(slots=True)
class NewTopicTracker:
    pipeline: WatchPipeline
    _seen_ms: dict[str, int] = field(default_factory=dict)
    """The monotonic time since which each selected topic is known to have no head."""

    def collect(self) -> tuple[str, ...]:
        """Return their names, newest first."""
        pipeline, context = self.pipeline, self.pipeline.leadership.context
        now_ms = context.clock.monotonic_ms()
        names = {name.topic for led in pipeline.poller.cluster.led_by.values() for name in led}
        names -= {head.topic for head in pipeline.leadership.inventory.heads.values()}
        selected = filter(pipeline.broker.is_selected, sorted(names))
        self._seen_ms = {name: self._seen_ms.get(name, now_ms) for name in selected}
        oldest_ms = now_ms - _SNAPSHOT_INTERVALS * context.options.remote.groups_interval_ms
        recent = (name for name, seen_ms in self._seen_ms.items() if seen_ms >= oldest_ms)
        return tuple(sorted(recent, key=self._seen_ms.__getitem__, reverse=True)[:_MAX_LISTED])
