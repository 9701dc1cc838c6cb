"""Decides which archived segments are rewritten together, and when a partition is compacted. Performs no I/O."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum

from tierd.base.offset_ranges import Span, intersect
from tierd.config.topic_settings import DAY_MS, MIB, TopicSettings
from tierd.reader.catalog.schema import CatalogSegment
from tierd.storage.format.indexes import MAX_RELATIVE
from tierd.storage.view import SegmentView, age_anchor_ms

SMALL_BYTES = 8 * MIB
"""A larger segment is not merged, because its requests cost little next to its bytes."""
MAX_GROUP_BYTES = 64 * MIB
MAX_GROUP_SEGMENTS = 1_000

Group = Sequence[CatalogSegment]
"""Adjacent segments that one replaces. The first and the last have objects."""


class Obstacle(StrEnum):
    """Why segments are not rewritten. The values appear in JSON output, and `why.NEXT_STEPS` has their remedies."""

    LOCKED = "locked"
    COLD = "cold"
    HISTORY = "history"
    """They were uploaded when the archive was not meant to be compacted."""
    BACKUP = "backup"
    """The archive of a Kafka cluster is compacted only on request."""
    UNKNOWN_OUTCOME = "unknown outcome"
    """They have lost offsets, or a transaction whose marker is lost."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SkippedRange:
    """Offsets [start, stop) whose segments are not rewritten."""

    start: int
    stop: int
    size_bytes: int
    obstacle: Obstacle
    detail: str
    until_ms: int | None = None
    """When a lock ends. None for a legal hold."""

    @classmethod
    def of(cls, row: CatalogSegment, obstacle: Obstacle, detail: str, until_ms: int | None = None) -> SkippedRange:
        remote = row.remote
        return cls(
            start=remote.base,
            stop=remote.next_base,
            size_bytes=remote.size_bytes,
            obstacle=obstacle,
            detail=detail,
            until_ms=until_ms,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupLimits:
    """What keeps adjacent segments apart."""

    window_ms: int | None
    """A group stays within one multiple of this time, both by its appends and by the age that retention uses."""
    max_bytes: int
    boundary: int
    """No group spans this offset."""
    lost: Sequence[Span]
    """A segment that spans one of these stays alone, because retention dates it differently."""

    @classmethod
    def of(cls, settings: TopicSettings, boundary: int, lost: Sequence[Span]) -> GroupLimits:
        """Return the limits with which no record expires later by more than a day or a tenth of its retention."""
        window_ms, max_bytes = DAY_MS, MAX_GROUP_BYTES if settings.tierd_merge_enable else 0
        if settings.deletes and settings.retention_bytes is not None:
            max_bytes = min(max_bytes, settings.retention_bytes // 10)
        if settings.deletes and settings.retention_ms is not None:
            while window_ms > max(1, settings.retention_ms // 10):
                window_ms //= 2  # the windows nest, so a later change of the limit never joins parts of two
        return cls(window_ms=window_ms, max_bytes=max_bytes, boundary=boundary, lost=lost)

    def find_window(self, largest_timestamp_ms: int | None, append_ms: int) -> tuple[int, int]:
        if self.window_ms is None:
            return 0, 0
        return age_anchor_ms(largest_timestamp_ms, append_ms) // self.window_ms, append_ms // self.window_ms


class _OpenGroup:
    def __init__(self, first: CatalogSegment, limits: GroupLimits) -> None:
        self.rows = [first]
        self._limits = limits
        self._size_bytes = first.remote.size_bytes
        self._largest_ms, self._append_ms = first.remote.largest_timestamp_ms, first.remote.append_ms
        self._window = limits.find_window(self._largest_ms, self._append_ms)

    def try_add(self, row: CatalogSegment) -> bool:
        limits, remote, base = self._limits, row.remote, self.rows[0].remote.base
        is_adjacent = remote.base == self.rows[-1].remote.next_base and not base < limits.boundary < remote.next_base
        fits = self._size_bytes + remote.size_bytes <= limits.max_bytes and remote.next_base - base <= MAX_RELATIVE
        has_room = fits and len(self.rows) < MAX_GROUP_SEGMENTS
        if not is_adjacent or not has_room or intersect(limits.lost, base, remote.next_base):
            return False
        if remote.size_bytes:
            largest_ms = max(
                (at for at in (self._largest_ms, remote.largest_timestamp_ms) if at is not None), default=None
            )
            append_ms = max(self._append_ms, remote.append_ms)
            if limits.find_window(largest_ms, append_ms) != self._window:
                return False
            self._largest_ms, self._append_ms = largest_ms, append_ms
        self._size_bytes += remote.size_bytes
        self.rows.append(row)
        return True

    def close(self) -> Group:
        while not self.rows[-1].remote.size_bytes:  # it has no producer snapshot
            self.rows.pop()
        return self.rows


def group_segments(rows: Iterable[CatalogSegment], limits: GroupLimits) -> Iterator[Group]:
    """Divide the ascending *rows* into groups. Empty segments between two groups are left out."""
    group: _OpenGroup | None = None
    for row in rows:
        if group is not None and group.try_add(row):
            continue
        if group is not None:
            yield group.close()
        group = _OpenGroup(row, limits) if row.remote.size_bytes else None
    if group is not None:
        yield group.close()


def plan_merges(rows: Iterable[CatalogSegment], limits: GroupLimits) -> list[Group]:
    """Return the groups of several small segments."""
    small = (row for row in rows if row.remote.size_bytes < SMALL_BYTES)
    return [group for group in group_segments(small, limits) if len(group) > 1]


def measure(rows: Iterable[CatalogSegment]) -> int:
    return sum(row.remote.size_bytes for row in rows)


def find_cleanable_end(
    segments: Iterable[SegmentView], start: int, *, recovery_point_ms: int, lag_before_ms: int | None
) -> int:
    """Return the end of the *segments* from *start* on whose records are old enough to supersede others.

    A recovery may lack a record that was appended after the recovery point, and then needs the earlier value.
    *lag_before_ms* applies `min.compaction.lag.ms`.
    """
    for segment in segments:
        is_lagging = lag_before_ms is not None and segment.age_anchor_ms > lag_before_ms
        if segment.append_ms > recovery_point_ms or is_lagging:
            break
        start = segment.next_base
    return start


def is_compaction_due(settings: TopicSettings, dirty: Sequence[SegmentView], clean_bytes: int, now_ms: int) -> bool:
    """Apply `min.cleanable.dirty.ratio`, which keeps the rewritten bytes in proportion, and `max.compaction.lag.ms`."""
    dirty_bytes = sum(segment.size_bytes for segment in dirty)
    if not dirty_bytes:
        return False
    lag_ms = settings.max_compaction_lag_ms
    is_overdue = lag_ms is not None and min(segment.age_anchor_ms for segment in dirty) < now_ms - lag_ms
    return is_overdue or dirty_bytes / (clean_bytes + dirty_bytes) > settings.min_cleanable_dirty_ratio
