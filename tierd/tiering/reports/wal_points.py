"""Tracks the recovery points that a mirror's write-ahead log reaches. Event loop only."""

from collections.abc import Mapping

from tierd.base.ids import PartitionId
from tierd.remote.metadata.commit_coverage import CommitCoverage
from tierd.remote.metadata.wal_coverage import WalCoverage, WalPoint, find_wal_points, group_wal_points
from tierd.remote.wal.tables import PartitionState
from tierd.tiering.core.context import TiererContext
from tierd.tiering.core.high_watermark_history import HighWatermarkHistory
from tierd.tiering.model.mirror_options import SourceState
from tierd.tiering.reports.recovery_points import RecoveryPointTracker, find_archived_end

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
