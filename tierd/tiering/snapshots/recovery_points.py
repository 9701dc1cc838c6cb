"""Determines through which time each partition is archived, for `restore --consistent`. Event loop only."""

from array import array
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from heapq import nsmallest
from typing import NamedTuple

from tierd.base.ids import PartitionId, Uuid
from tierd.config.topic_settings import HOUR_MS
from tierd.config.units import show_ms
from tierd.reader.catalog.catalog import Catalog
from tierd.remote.format.node_reports import (
    NodeReport,
    PartitionCount,
    RecoveryPoint,
    ReportedWait,
    find_latest_times,
    group_recovery_points,
)
from tierd.remote.format.views import Waiting, WaitReason
from tierd.status.text import format_wait, shorten
from tierd.storage.view import PartitionView
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.interface.options import SourceState

# --- Keeps timestamped samples of each partition's high watermark. No I/O; event loop only.
# Record timestamps are set by clients, so they do not show how long a record has waited for its upload. These samples
# do. A sample states that every record committed before its time is below its offset. All times are monotonic.
_MAX_SAMPLES = 32
_RESOLUTION_MS = 10_000
"""Errors in ages below this do not matter."""


@dataclass(frozen=True, slots=True)
class _Samples:
    offsets: array[int] = field(default_factory=lambda: array("q"))
    times_ms: array[int] = field(default_factory=lambda: array("q"))

    def remove(self, indexes: slice) -> None:
        del self.offsets[indexes], self.times_ms[indexes]

    def find_least_useful(self) -> int:
        """Return the index of the inner sample whose removal adds the least to any age, relative to that age."""
        times_ms = self.times_ms
        return min(
            range(1, len(times_ms) - 1),
            key=lambda at: (times_ms[at + 1] - times_ms[at - 1]) / (times_ms[-1] - times_ms[at + 1] + _RESOLUTION_MS),
        )


class _Election(NamedTuple):
    leader_epoch: int
    seen_ms: int


@dataclass(slots=True)
class HighWatermarkHistory:
    """The samples of all partitions, bounded in number for each. Dropping a sample only makes records seem older."""

    archived_to: Callable[[PartitionId], int] = lambda _: 0
    """Returns an offset below which a partition needs no samples."""
    _samples: dict[PartitionId, _Samples] = field(default_factory=dict)
    _idle: set[PartitionId] = field(default_factory=set)
    """The partitions whose last sample still held at `_checked_ms`. They cost nothing as time passes."""
    _checked_ms: int = 0
    _elections: dict[PartitionId, _Election] = field(default_factory=dict)

    def record_from_leader(self, part: PartitionId, high_watermark: int, time_ms: int, leader_epoch: int) -> None:
        """Like `record`, but ignore the response of a leader that is known to be replaced."""
        known = self._elections.get(part)
        if known is None or leader_epoch > known.leader_epoch:
            self._elections[part] = _Election(leader_epoch, time_ms)
        elif leader_epoch < known.leader_epoch:
            return
        self.record(part, high_watermark, time_ms)

    def find_recovery_point_ms(self, part: PartitionId, offset: int) -> int | None:
        """Like `last_time_at`, but ignore the samples of an earlier leader, which may have been isolated by then."""
        time_ms, election = self.last_time_at(part, offset), self._elections.get(part)
        predates_election = time_ms is not None and election is not None and time_ms < election.seen_ms
        return None if predates_election else time_ms

    def record(self, part: PartitionId, high_watermark: int, time_ms: int) -> None:
        """Add the result of a query that was sent at *time_ms*."""
        if (samples := self._samples.get(part)) is None:
            samples = self._samples[part] = _Samples()
        elif samples.offsets[-1] == high_watermark:
            samples.times_ms[-1] = max(samples.times_ms[-1], time_ms)
            return
        self.end_idle(part)
        if samples.times_ms and time_ms < samples.times_ms[-1]:
            return
        samples.remove(slice(bisect_right(samples.offsets, high_watermark - 1), None))  # truncated
        samples.offsets.append(high_watermark)
        samples.times_ms.append(time_ms)
        if len(samples.offsets) > _MAX_SAMPLES:
            samples.remove(slice(max(0, bisect_right(samples.offsets, self.archived_to(part)) - 1)))
        if len(samples.offsets) > _MAX_SAMPLES:
            at = samples.find_least_useful()
            samples.remove(slice(at, at + 1))

    def end_idle(self, part: PartitionId) -> None:
        """Record that the partition may have changed since the last `confirm_idle`."""
        if part in self._idle:
            self._idle.remove(part)
            times_ms = self._samples[part].times_ms
            times_ms[-1] = max(times_ms[-1], self._checked_ms)

    def confirm_idle(self, parts: Iterable[PartitionId], time_ms: int) -> None:
        """Record that the last samples of *parts*, and of those that were idle already, still held at *time_ms*."""
        self._idle.update(part for part in parts if part in self._samples)
        self._checked_ms = time_ms

    def forget(self, part: PartitionId) -> None:
        self._samples.pop(part, None)
        self._elections.pop(part, None)
        self._idle.discard(part)

    def last_time_at(self, part: PartitionId, offset: int) -> int | None:
        """Return the latest time at which all committed records were below *offset*, or None if none is known."""
        samples = self._samples.get(part)
        if samples is None or not (count := bisect_right(samples.offsets, offset)):
            return None
        is_current = count == len(samples.offsets) and part in self._idle
        return max(samples.times_ms[count - 1], self._checked_ms) if is_current else samples.times_ms[count - 1]

    def first_sample_after(self, part: PartitionId, time_ms: int) -> tuple[int, int] | None:
        """Return the offset and time of the first sample after *time_ms*, or None."""
        samples = self._samples.get(part)
        if samples is None or (at := bisect_right(samples.times_ms, time_ms)) == len(samples.offsets):
            return None
        return samples.offsets[at], samples.times_ms[at]


# --- The recovery point of each partition.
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


# --- Explains in a node report what holds back the node's oldest recovery points. No I/O.
_MAX_PARTITIONS = 10
"""The oldest may not count for a recovery, for example if its topic was just deleted."""
_MAX_DETAIL_CHARS = 400
_CURRENT_MS = 30_000
_UNCONFIRMED = Waiting(WaitReason.SOURCE, "Kafka has not confirmed its end; check that all brokers are reachable")
"""The cause of a point that is not current although nothing waits for upload, unless the node has just started."""


def list_waits(
    topics: Mapping[PartitionId, str],
    points: Iterable[RecoveryPoint],
    views: Mapping[PartitionId, PartitionView],
    explain: Callable[[PartitionId], Waiting | None],
    started_ms: int,
    now_ms: int,
) -> tuple[ReportedWait, ...]:
    """Explain the oldest points and the first missing ones, given the topic name of each partition of this node."""
    times = find_latest_times(points)

    def rank(part: PartitionId) -> tuple[int, str, int]:
        return times.get(part, 0), topics[part], part.partition

    without_point = nsmallest(_MAX_PARTITIONS, (part for part in topics if part not in times), key=rank)
    oldest = nsmallest(_MAX_PARTITIONS, (part for part in topics if part in times), key=rank)
    waits = []
    for part in (*without_point, *oldest):
        is_overdue = now_ms - max(times.get(part, 0), started_ms) >= _CURRENT_MS
        waiting = explain(part) or (_UNCONFIRMED if is_overdue else None)
        reason, detail = _describe(waiting, views.get(part))
        waits.append(ReportedWait(topic_id=part.topic_id, partition=part.partition, reason=str(reason), detail=detail))
    return tuple(waits)


def _describe(waiting: Waiting | None, view: PartitionView | None) -> tuple[str, str]:
    if waiting is None:
        from tierd.status.recovery_point import HoldCause

        return HoldCause.NEXT_REPORT, "nothing was waiting for upload at the last report"
    if waiting.reason is WaitReason.ACTIVE and view is not None:
        limit_ms = view.settings.tierd_archive_max_age_ms
        limit = "-1" if limit_ms is None else show_ms(limit_ms)
        return waiting.reason, f"active segment, tierd.archive.max.age.ms={limit}"
    return waiting.reason, shorten(format_wait(waiting.reason, waiting.detail), _MAX_DETAIL_CHARS)
