"""Builds a mirror's node report from the fetcher's progress and the uploads. Event loop thread only."""

import socket
from collections.abc import Iterator, Mapping
from dataclasses import replace

from tierd import __version__
from tierd.base.errors import RemoteUnavailable
from tierd.base.ids import PartitionId
from tierd.remote.format.commit_history import CommitCoverage
from tierd.remote.format.node_reports import (
    NodeReport,
    RecoveryPoint,
    StoppedTopic,
    WalCoverage,
    WalPoint,
    find_latest_times,
    find_wal_points,
    group_recovery_points,
    group_wal_points,
)
from tierd.remote.format.views import Waiting, WaitReason
from tierd.remote.format.wal.tables import PartitionState
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.interface.options import SourceState
from tierd.tiering.snapshots.recovery_points import (
    HighWatermarkHistory,
    RecoveryPointTracker,
    find_archived_end,
    list_waits,
)
from tierd.tiering.snapshots.report_writer import NodeReportWriter
from tierd.tiering.upload.publisher import MetadataPublisher
from tierd.tiering.upload.scheduler import UploadScheduler

_UNKNOWN_END = 2**63


class MirrorReportWriter(NodeReportWriter):
    def __init__(self, context: TiererContext, scheduler: UploadScheduler, publisher: MetadataPublisher) -> None:
        super().__init__(context)
        self.source = SourceState()
        self.wal = WalPointTracker(context)
        self._scheduler = scheduler
        self._publisher = publisher
        self._published_points: tuple[RecoveryPoint, ...] = ()
        self._history = HighWatermarkHistory(lambda part: find_archived_end(context.catalog, part))
        self._recovery_points = RecoveryPointTracker(context, self._history)

    def record(self, source: SourceState) -> None:
        clock, self.source = self.context.clock, source
        self._recovery_points.record_source(source, clock.monotonic_ms() - clock.now_ms())

    def forget(self, part: PartitionId) -> None:
        self._history.forget(part)
        self.wal.forget(part)

    def _load(self, previous: NodeReport) -> None:
        self._published_points = previous.recovery_points or ()
        self._recovery_points.load(previous)
        if previous.wal is not None:
            self.wal.load(previous.wal)

    async def find_recovery_point(self, part: PartitionId) -> int | None:
        """Raises RemoteUnavailable if the report of the previous run cannot be read."""
        if not self._has_read_previous:
            await self.write()
        if not self._has_read_previous:
            raise RemoteUnavailable("cannot read the recovery points of the previous run")
        times = find_latest_times(point for point in self._published_points if point.topic_id == part.topic_id)
        logged, view = self.wal.confirmed.get(part), self.context.views.get(part)
        if logged is not None and view is not None and logged.end <= view.log_end:
            return max(logged.time_ms, times.get(part, 0))
        return times.get(part)

    async def _collect_points(self, topics: Mapping[PartitionId, str]) -> tuple[RecoveryPoint, ...]:
        """The points stand still until the topic files show all partitions to which a transaction may have written."""
        points = self._recovery_points.collect(topics)
        if not self.context.catalog.topics(dirty=True) or await self._publisher.flush() is None:
            self._published_points = points
        return self._published_points

    async def _collect(self) -> NodeReport:
        context, source, views = self.context, self.source, self.context.views
        now_ms, tiered = context.clock.now_ms(), [v for v in views.values() if v.settings.remote_storage_enable]
        points = await self._collect_points({view.id: view.name.topic for view in tiered})
        tiered = [view for view in tiered if view.id in views]  # a topic may have been retired meanwhile
        waiting = [segment for view in tiered if view.closed for segment in self._scheduler.planner.uncopied(view.id)]
        followed = {view.id: view.name.topic for view in tiered}
        times = find_latest_times(points)
        wal = self.wal.report(times)
        logged = group_recovery_points({part: (p.topic, p.time_ms) for part, p in find_wal_points([wal]).items()})
        report = NodeReport(
            node=context.options.node_id,
            host=socket.gethostname(),
            tierd=__version__,
            written_ms=now_ms,
            partitions=len(tiered),
            waiting_segments=len(waiting),
            waiting_bytes=sum(segment.size_bytes for segment in waiting),
            oldest_waiting_ms=min((segment.append_ms for segment in waiting), default=None),
            only_here_bytes=0,
            trouble=self._describe_problems(),
            unarchived_since_ms=min(self._iter_unarchived_since(times), default=None),
            recovery_points=points,
            partition_counts=self._recovery_points.list_counts(),
            waits=list_waits(followed, (*points, *logged), views, self._explain_wait, self._started_ms, now_ms),
            mirror=True,
            wal=None if wal is None else replace(wal, written_ms=now_ms),
            stopped_topics=tuple(
                StoppedTopic(topic=topic.topic, topic_id=topic.topic_id, reason=topic.stop_reason, seen_ms=now_ms)
                for topic in source.topics
                if topic.stop_reason is not None
            ),
        )
        if not await context.ownership.verify():  # afterwards, so that a write which follows a takeover is still true
            raise RemoteUnavailable(context.claim_status.why_not_owned)
        return report

    def _explain_wait(self, part: PartitionId) -> Waiting | None:
        """The source is the cause unless an upload of the local log would advance the recovery point."""
        view, options = self.context.views[part], self.context.options.mirror
        assert options is not None
        if not options.is_selected(view.name.topic):
            return Waiting(WaitReason.UNTIERED, "the include and exclude patterns leave it out")
        if self.wal.is_logging(part):
            return self.source.explain_wait(part)
        archived_ms = self._history.last_time_at(part, find_archived_end(self.context.catalog, part))
        would_advance = self._history.last_time_at(part, view.log_end) != archived_ms
        in_source = None if would_advance else self.source.explain_wait(part)
        return in_source or self._scheduler.planner.waiting(part)

    def _iter_unarchived_since(self, points_ms: Mapping[PartitionId, int]) -> Iterator[int]:
        """Records that may not even be fetched are at most as old as their partition's recovery point."""
        source, options = self.source, self.context.options.mirror
        assert options is not None
        if source.unreachable_since_ms is not None or source.cluster_id is None:
            yield source.unreachable_since_ms or self._started_ms
        yield from filter(None, [source.unfetched_since_ms])
        ends = {(topic.topic_id, number): offset for topic in source.topics for number, offset, _ in topic.samples}
        for part, view in self.context.views.items():
            if view.settings.remote_storage_enable and view.unarchived_since_ms is not None:
                yield view.unarchived_since_ms
            is_behind = ends.get((part.topic_id, part.partition), _UNKNOWN_END) > view.log_end
            if is_behind and view.settings.remote_storage_enable and options.is_selected(view.name.topic):
                yield points_ms.get(part, self._started_ms)

    def _summarize(self) -> object:
        has_lag = any(self._iter_unarchived_since({}))
        return len(self.context.views), self._scheduler.totals.segments, has_lag, self._describe_problems()

    def _has_problem(self) -> bool:
        return self._describe_problems() is not None

    def _describe_problems(self) -> str | None:
        return "; ".join([*self.source.problems, *self._summarize_failures()]) or None


# --- Tracks the recovery points that a mirror's write-ahead log reaches. Event loop only.
_MAX_UPLOAD_MS = 30_000


class WalPointTracker:
    """A tracker of the recovery points that a mirror's write-ahead log reaches.

    It also keeps the points of an earlier run until segments reach them, even if this run writes no WAL.
    """

    def __init__(self, context: TiererContext) -> None:
        self._context = context
        self.confirmed: dict[PartitionId, WalPoint] = {}
        """The points whose records are in the bucket."""
        self._commits: CommitCoverage | None = None
        self._state: Mapping[PartitionId, PartitionState] = {}
        self._confirmed_ms: int | None = None
        self._history = HighWatermarkHistory(lambda part: self._find_end(self._state, part))
        self._tracker = RecoveryPointTracker(context, self._history)

    def load(self, previous: WalCoverage) -> None:
        self.confirmed = find_wal_points([previous]) | self.confirmed
        self._commits = self._commits or previous.commit_history

    def record(self, source: SourceState, to_monotonic_ms: int) -> None:
        self._tracker.record_source(source, to_monotonic_ms)

    def forget(self, part: PartitionId) -> None:
        self._history.forget(part)

    def propose(self, state: Mapping[PartitionId, PartitionState]) -> dict[PartitionId, WalPoint]:
        """Return the points that will hold once an object with *state* is stored.

        They stand still until the topic files show all partitions to which a transaction may have written.
        """
        points = dict(self.confirmed)
        if self._context.catalog.topics(dirty=True):
            return points
        tiered = (view for view in self._context.views.values() if view.settings.remote_storage_enable)
        topics = {view.id: view.name.topic for view in tiered}
        times = self._tracker.find_times(topics, lambda part: self._find_end(state, part))
        for part, time_ms in times.items():
            row = state.get(part)
            end = row.logged_end if row is not None and row.log_start < row.logged_end else 0
            points[part] = WalPoint(time_ms, end, topics[part])
        return points

    def confirm(
        self,
        state: Mapping[PartitionId, PartitionState],
        points: Mapping[PartitionId, WalPoint],
        commits: CommitCoverage,
    ) -> None:
        self._state = state
        self.confirmed |= points
        self._commits = commits
        self._confirmed_ms = self._context.clock.monotonic_ms()

    def is_logging(self, part: PartitionId) -> bool:
        """Return whether the WAL keeps up with the partition's local log."""
        if self._confirmed_ms is None:
            return False
        age_ms = self._context.clock.monotonic_ms() - self._confirmed_ms
        has_backlog = part in self._state and self._state[part].logged_end < self._state[part].log_end
        return not has_backlog and age_ms <= (self._context.options.remote.wal_interval_ms or 0) + _MAX_UPLOAD_MS

    def report(self, segment_times: Mapping[PartitionId, int]) -> WalCoverage | None:
        """Return the field of a node report whose segments reach *segment_times*."""
        later = {part: point for part, point in self.confirmed.items() if point.time_ms > segment_times.get(part, -1)}
        is_enabled = self._context.options.remote.wal_interval_ms is not None
        self.confirmed = {part: point for part, point in self.confirmed.items() if part in self._context.views}
        return self.describe(later, self._commits) if later or is_enabled else None

    def describe(self, points: Mapping[PartitionId, WalPoint], commits: CommitCoverage | None) -> WalCoverage:
        return WalCoverage(
            node=self._context.options.node_id,
            written_ms=self._context.clock.now_ms(),
            topics=group_wal_points(points),
            commit_history=commits,
        )

    def _find_end(self, state: Mapping[PartitionId, PartitionState], part: PartitionId) -> int:
        return state[part].logged_end if part in state else find_archived_end(self._context.catalog, part)
