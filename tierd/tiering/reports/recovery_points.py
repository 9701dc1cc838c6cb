"""Determines through which time each partition is archived, for `restore --consistent`. Event loop only."""

from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from tierd.archive.catalog.catalog import Catalog
from tierd.base.ids import PartitionId, Uuid
from tierd.config.topic_settings import HOUR_MS
from tierd.remote.metadata.coverage_report import group_recovery_points
from tierd.remote.metadata.node_reports import NodeReport, PartitionCount, RecoveryPoint
from tierd.tiering.core.context import TiererContext
from tierd.tiering.core.high_watermark_history import HighWatermarkHistory
from tierd.tiering.model.mirror_options import SourceState

_KEEP_MS = 7 * 24 * HOUR_MS
"""How long a partition is reported after the broker has stopped leading it. The next leader's tierd may be down."""
_MAX_CLOCK_STEPS = 16
_MIN_CLOCK_STEP_MS = 100


def find_archived_end(catalog: Catalog, part: PartitionId) -> int:
    row = catalog.partition(part)
    return 0 if row is None else row.end_offset


@dataclass(slots=True)
class RecoveryPointTracker:
    context: TiererContext
    history: HighWatermarkHistory
    _points: dict[PartitionId, tuple[str, int]] = field(default_factory=dict)
    """The topic name and the wall clock time."""
    _counts: dict[tuple[Uuid, int], int] = field(default_factory=dict)
    """The last wall clock time at which each topic had each number of partitions."""
    _clock_offsets: deque[tuple[int, int]] = field(default_factory=lambda: deque(maxlen=_MAX_CLOCK_STEPS))
    """The monotonic time at which each earlier difference between the two clocks was found to have changed, and that
    difference."""
    _clock_offset_ms: int = field(init=False)

    def __post_init__(self) -> None:
        self._clock_offset_ms = self.context.clock.now_ms() - self.context.clock.monotonic_ms()

    def load(self, previous: NodeReport) -> None:
        """Add the points of an earlier run. Each applies until a sample has been uploaded."""
        for point in previous.recovery_points or ():
            for number in point.partitions:
                self.record_empty(PartitionId(point.topic_id, number), point.topic, point.time_ms)
        for count in previous.partition_counts:
            self._counts.setdefault((count.topic_id, count.partitions), count.time_ms)

    def record_empty(self, part: PartitionId, topic: str, time_ms: int) -> None:
        """Add a wall clock time at which *part* had no unarchived record. It applies unless there is another point."""
        self._points.setdefault(part, (topic, time_ms))

    def record_count(self, topic_id: Uuid, partitions: int, time_ms: int) -> None:
        """Add a monotonic time at which the topic had at most that many partitions."""
        self._follow_clock()
        self._counts[topic_id, partitions] = self._to_wall_clock(time_ms)

    def list_counts(self) -> tuple[PartitionCount, ...]:
        oldest_ms = self.context.clock.now_ms() - _KEEP_MS
        self._counts = {key: time_ms for key, time_ms in self._counts.items() if time_ms >= oldest_ms}
        return tuple(
            PartitionCount(topic_id=topic_id, partitions=partitions, time_ms=time_ms)
            for (topic_id, partitions), time_ms in self._counts.items()
        )

    def record_source(self, source: SourceState, to_monotonic_ms: int) -> None:
        """Add a mirror's samples. *to_monotonic_ms* converts their times.

        A sample in the future was taken before the wall clock was set back. It would hide all later ones.
        """
        latest_ms = self.context.clock.monotonic_ms() + _MIN_CLOCK_STEP_MS
        for topic in source.topics:
            samples = [(number, offset, time_ms + to_monotonic_ms) for number, offset, time_ms in topic.samples]
            samples = [sample for sample in samples if sample[2] <= latest_ms]
            for number, offset, time_ms in samples:
                self.history.record(PartitionId(topic.topic_id, number), offset, time_ms)
            if samples and topic.partitions is not None:  # no sample is later than the last listing
                self.record_count(topic.topic_id, topic.partitions, max(time_ms for _, _, time_ms in samples))
            for number, time_ms in topic.empty_times:
                self.record_empty(PartitionId(topic.topic_id, number), topic.topic, time_ms)

    def collect(
        self,
        topics: Mapping[PartitionId, str],
        find_end: Callable[[PartitionId], int] | None = None,
        until_ms: Mapping[PartitionId, int] | None = None,
    ) -> tuple[RecoveryPoint, ...]:
        """Return the current points, given the topic name of each partition that this instance uploads.

        Idle partitions of a topic have the same time, and share one point. *find_end* returns the offset below which a
        partition is archived, if the catalog does not show that. *until_ms* has monotonic times that limit the points.
        """
        self._advance(topics, find_end, until_ms)
        return group_recovery_points(self._points)

    def find_times(
        self, topics: Mapping[PartitionId, str], find_end: Callable[[PartitionId], int]
    ) -> dict[PartitionId, int]:
        """Like `collect`, but return only the times of these partitions."""
        self._advance(topics, find_end, None)
        return {part: self._points[part][1] for part in topics if part in self._points}

    def _advance(
        self,
        topics: Mapping[PartitionId, str],
        find_end: Callable[[PartitionId], int] | None,
        until_ms: Mapping[PartitionId, int] | None,
    ) -> None:
        self._follow_clock()
        for part, topic in topics.items():
            end = find_archived_end(self.context.catalog, part) if find_end is None else find_end(part)
            if (time_ms := self.history.find_recovery_point_ms(part, end)) is not None:
                limit_ms = time_ms if until_ms is None else until_ms[part]
                self._points[part] = topic, self._to_wall_clock(min(time_ms, limit_ms))
        for part in self._points.keys() - topics.keys():
            if self._points[part][1] < self.context.clock.now_ms() - _KEEP_MS:
                del self._points[part]

    def _follow_clock(self) -> None:
        now_ms, monotonic_ms = self.context.clock.now_ms(), self.context.clock.monotonic_ms()
        if abs(now_ms - monotonic_ms - self._clock_offset_ms) >= _MIN_CLOCK_STEP_MS:
            self._clock_offsets.append((monotonic_ms, self._clock_offset_ms))
            self._clock_offset_ms = now_ms - monotonic_ms

    def _to_wall_clock(self, time_ms: int) -> int:
        """Convert a monotonic time. If the wall clock may have been stepped since then, return the earliest reading."""
        earlier = (offset_ms for until_ms, offset_ms in self._clock_offsets if until_ms > time_ms)
        return time_ms + min([self._clock_offset_ms, *earlier])
