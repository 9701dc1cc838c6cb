"""Decides whether and how far to compact a partition, and describes that job to the worker process. No I/O."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from tierd.base.clock_guard import ClockGuard
from tierd.config.topic_settings import TopicSettings
from tierd.storage.compaction.batch_cleaner import LastBatch
from tierd.storage.compaction.erased_keys import ErasedKeys
from tierd.storage.format.indexes import AbortedEntry
from tierd.storage.view import PartitionView, SegmentView


# --- The compaction request and results that the broker and the worker process exchange.
@dataclass(frozen=True, slots=True, kw_only=True)
class SourceSegment:
    """A closed segment to clean, offsets [base, next_base)."""

    base: int
    next_base: int
    size_bytes: int
    append_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class CleanJob:
    """All inputs for compacting one partition, captured when the run starts."""

    directory: Path
    sources: tuple[SourceSegment, ...]
    """Contiguous segments. Those that start below `first_dirty` were compacted before."""
    first_dirty: int
    stop: int
    """The base offset of the first segment that must not be compacted."""
    now_ms: int
    delete_retention_ms: int
    segment_bytes: int
    index_bytes: int
    index_interval_bytes: int
    keep_deletes_from: int
    """Keep the markers and each key's latest tombstone from this offset on, because what they hide may still exist."""
    uploaded_to: int = 0
    """The segments that start below this offset are not joined, so that each is evicted when its records are due."""
    aborted: tuple[AbortedEntry, ...]
    """All aborted transactions that overlap the sources."""
    last_batches: tuple[LastBatch, ...]
    memory_bytes: int
    """The memory limit of the offset map."""
    reserve_bytes: int
    """Disk space that must stay free."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EraseJob:
    """The inputs for removing the records of erased keys from one partition. Each segment is rewritten alone."""

    directory: Path
    sources: tuple[SourceSegment, ...]
    keys: ErasedKeys
    index_interval_bytes: int
    reserve_bytes: int


@dataclass(frozen=True, slots=True, kw_only=True)
class CleanedGroup:
    """A compacted segment whose `.cleaned` files are durable and ready to be swapped in."""

    bases: tuple[int, ...]
    """The base offsets of the segments that it replaces. The first is also its own."""
    size_bytes: int
    append_ms: int
    has_txn_index: bool
    erased_records: int = 0

    @property
    def base(self) -> int:
        return self.bases[0]


@dataclass(frozen=True, slots=True, kw_only=True)
class CleanReport:
    cleaned_to: int
    """The first dirty offset of the next run: the job's `stop`, or less if the offset map filled up."""
    bytes_before: int
    bytes_after: int


# --- Decides whether and how far to compact a partition. The functions are pure.
# Two rules are added to Kafka's. Unflushed segments are not compacted, so that no file is replaced during its flush.
# Nor are the copies of segments that were uploaded before an upgrade or a promotion, which keep their history.
FirstTimestamp = Callable[[SegmentView], int | None]
"""Returns the max timestamp of a segment's first batch, or None. Called only if max.compaction.lag.ms is set."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CleanPlan:
    """Compact the segments in [start, stop), building the offset map from [first_dirty, stop)."""

    start: int
    first_dirty: int
    stop: int
    dirty_bytes: int
    clean_bytes: int

    @property
    def ratio(self) -> float:
        """The dirty ratio. The partition with the highest one is compacted first."""
        return self.dirty_bytes / (self.clean_bytes + self.dirty_bytes)


def plan_clean(view: PartitionView, earlier_end: int, first_timestamp: FirstTimestamp, now_ms: int) -> CleanPlan | None:
    """Return the range to compact, or None if it is neither dirty enough nor overdue."""
    plan = find_cleanable_range(view, earlier_end, now_ms)
    if plan is None or plan.ratio > view.settings.min_cleanable_dirty_ratio:
        return plan
    dirty = [segment for segment in view.closed if segment.next_base > plan.first_dirty]
    return plan if _is_overdue(view, dirty, first_timestamp, now_ms) else None


def find_cleanable_range(view: PartitionView, earlier_end: int, now_ms: int) -> CleanPlan | None:
    """Return the cleanable range regardless of its dirty ratio, or None if it has no dirty bytes. It excludes the
    active segment, offsets from the last stable offset or flushed offset on, and segments below *earlier_end*.
    """
    settings = view.settings
    segments = [segment for segment in view.closed if segment.base >= earlier_end]
    if not settings.compacted or not segments:
        return None
    start = segments[0].base
    first_dirty = max(view.cleaned_to or 0, start)
    dirty = [segment for segment in segments if segment.next_base > first_dirty]
    # A record that would be lost with the host must not replace one that was acknowledged as being in the bucket.
    stable = view.last_stable if view.confirmed_stable is None else view.confirmed_stable
    limit = min(stable, view.recovery_point)
    if settings.min_compaction_lag_ms > 0:
        limit = min(limit, _first_too_recent(dirty, now_ms - settings.min_compaction_lag_ms))
    eligible = [segment for segment in dirty if segment.next_base <= limit]
    dirty_bytes = sum(segment.size_bytes for segment in eligible)
    if not dirty_bytes:
        return None
    clean_bytes = sum(segment.size_bytes for segment in segments if segment.base < first_dirty)
    return CleanPlan(
        start=start,
        first_dirty=first_dirty,
        stop=eligible[-1].next_base,
        dirty_bytes=dirty_bytes,
        clean_bytes=clean_bytes,
    )


def find_settled_before_ms(settings: TopicSettings, guard: ClockGuard) -> int:
    """Return the time by which a record must have left both tiers, so that its tombstone or marker may be removed now.

    A consumer that has read it has `delete.retention.ms` to reach the tombstone, and its object has a delete delay.
    """
    wait_ms = max(settings.delete_retention_ms, settings.tierd_delete_delay_ms)
    return guard.expiry_time_ms(wait_ms) - wait_ms if guard.check().is_trusted else -1


def _first_too_recent(dirty: Sequence[SegmentView], before_ms: int) -> int:
    """Return the base offset of the first segment newer than *before_ms*, or the end of all of them. A segment's time
    is capped at its last append, so that a future timestamp cannot block compaction."""
    for segment in dirty:
        if segment.age_anchor_ms > before_ms:
            return segment.base
    return dirty[-1].next_base if dirty else 0


def _is_overdue(
    view: PartitionView, dirty: Sequence[SegmentView], first_timestamp: FirstTimestamp, now_ms: int
) -> bool:
    """Return whether the oldest dirty segment is older than max.compaction.lag.ms."""
    lag_ms = view.settings.max_compaction_lag_ms
    if lag_ms is None:
        return False
    times = [(first_timestamp(segment), segment.append_ms) for segment in dirty]
    since = [min(at_ms, append_ms) for at_ms, append_ms in times if at_ms is not None and at_ms > 0]
    return min(since, default=now_ms) < now_ms - lag_ms
