"""Builds this instance's node report, which has its upload progress and problems. Event loop thread only."""

import socket
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace

from tierd import __version__
from tierd.base.ids import PartitionId
from tierd.remote.metadata.node_reports import NodeReport, RecoveryPoint, ReportedWait
from tierd.remote.status.views import Waiting, WaitReason
from tierd.storage.view import SegmentView
from tierd.tiering.core.context import TiererContext
from tierd.tiering.reports.recovery_points import RecoveryPointTracker
from tierd.tiering.reports.report_writer import NodeReportWriter
from tierd.tiering.reports.reported_waits import list_waits
from tierd.tiering.upload.scheduler import UploadScheduler
from tierd.watch.model.excluded_topics import UNTIERED
from tierd.watch.pipeline import WatchPipeline
from tierd.watch.reports.held_ranges import list_append_times_ms, list_held_ranges
from tierd.watch.reports.new_partitions import NewPartitionTracker
from tierd.watch.reports.new_topics import NewTopicTracker
from tierd.watch.reports.stopped_topics import StoppedTopicTracker
from tierd.watch.reports.unacquired_status import UnacquiredStatus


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
            return self.scheduler.waiting(part) if part in views else unacquired.get(part)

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
