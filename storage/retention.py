"""Pure retention policy, shared by retention and its dry run: which segments expire, and when. A local or remote
segment's age counts from min(largest timestamp, append time), so a future timestamp cannot keep it."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum

from tierd.base.clock_verdict import TRUSTED_CLOCK, ClockVerdict
from tierd.base.offset_ranges import intersect, merge_spans
from tierd.config.topic_settings import TopicSettings
from tierd.storage.view import PartitionView, SegmentView


class RetentionRule(StrEnum):
    """The reason for removing a segment."""

    TIME = "retention.ms"
    SIZE = "retention.bytes"
    LOCAL_TIME = "local.retention.ms"
    LOCAL_SIZE = "local.retention.bytes"
    LOG_START = "log start"
    """DeleteRecords or an earlier retention pass has moved the log start offset past it."""
    THIN = "lost here"
    """The local copy has lost records that the bucket has."""
    ASKED = "tierd evict"


@dataclass(frozen=True, slots=True)
class SegmentRemoval:
    segment: SegmentView
    rule: RetentionRule
    at_ms: int
    """The wall clock time of the removal, or the current time if it is already due."""


@dataclass(frozen=True, slots=True)
class RetainedSegment:
    """The oldest local segment that is retained, and with it all later ones."""

    segment: SegmentView
    due_ms: int | None
    """When it expires, or None if no configured limit applies to the log in its current state."""
    rule: RetentionRule | None
    """The limit that determines `due_ms`."""
    copied: bool
    """Whether it has been uploaded. If not, it is not evicted even when it is due."""


def plan_total_retention(
    view: PartitionView,
    remote: Iterable[SegmentView],
    *,
    now_ms: int,
    until_ms: int | None = None,
    below: int | None = None,
    verdict: ClockVerdict = TRUSTED_CLOCK,
) -> list[SegmentRemoval]:
    """Return the oldest segments, local or remote, that total retention deletes by *until_ms* (default: now).

    Each byte counts once, even if it is both local and remote. A segment is deleted by size only if at least
    `retention.bytes` remain. The result stops at the first retained segment, and excludes the active one and any that
    ends above *below* (default: the last stable offset). *remote* must be complete. A forecast assumes no further
    appends. *verdict* restricts the time limit, but not the size limit.
    """
    settings = view.settings
    if not settings.deletes or (settings.retention_ms is None and settings.retention_bytes is None):
        return []
    below = view.last_stable if below is None else below
    until_ms = now_ms if until_ms is None else until_ms
    segments = list(_merge_tiers(view, remote))
    total_bytes = sum(segment.size_bytes for segment in segments) + view.active_bytes
    removals: list[SegmentRemoval] = []
    at_ms = now_ms
    for segment in segments:
        limit = _total_limit(view, segment, total_bytes, now_ms, verdict)
        if segment.next_base > below or limit is None or limit[0] > until_ms:
            break
        at_ms = max(at_ms, limit[0])
        removals.append(SegmentRemoval(segment, limit[1], at_ms))
        total_bytes -= segment.size_bytes
    return removals


def may_have_expired_segments(
    view: PartitionView, oldest: SegmentView | None, remote_bytes: int, *, now_ms: int
) -> bool:
    """Cheaply return False if the oldest segment shows that `plan_total_retention` deletes nothing now. *oldest* is the
    first remote segment that ends above the log start offset. *remote_bytes* may be an overestimate."""
    segments = [s for s in (oldest, *view.closed) if s is not None and s.next_base > view.log_start]
    if not segments or not view.settings.deletes:
        return False
    first = min(segments, key=_order)
    total_bytes = remote_bytes + sum(s.size_bytes for s in view.closed) + view.active_bytes
    limit = _total_limit(view, first, total_bytes, now_ms, TRUSTED_CLOCK)
    return limit is not None and limit[0] <= now_ms


def active_has_expired(
    view: PartitionView, active: SegmentView, copied_to: int | None, *, tiered: bool, now_ms: int
) -> bool:
    """Whether retention is due for the *active* segment, so that it must roll.

    As in Kafka, it does not roll while an older segment holds retention back: it could not be removed anyway, and a
    bucket outage would produce many small segments. The local limit counts from the last append, so that a backfill
    of old records does not upload a small segment at every check.
    """
    settings = view.settings
    closed = [segment for segment in view.closed if segment.next_base > view.log_start]
    if tiered and closed and closed[-1].next_base > (copied_to or 0):
        return False
    if has_zero_size_limit(settings, tiered=tiered):
        return True
    newest_ms = max(0, *(segment.age_anchor_ms for segment in (*closed, active)))
    if settings.deletes and settings.retention_ms is not None and newest_ms + settings.retention_ms < now_ms:
        return True
    local_ms = settings.local_retention_ms if tiered and not settings.remote_log_copy_disable else None
    return local_ms is not None and max(newest_ms, active.append_ms) + local_ms < now_ms


def has_zero_size_limit(settings: TopicSettings, *, tiered: bool) -> bool:
    """Whether a size limit removes even the active segment. Any limit above 0 keeps it, as in Kafka."""
    evicts = tiered and not settings.remote_log_copy_disable
    return (settings.deletes and settings.retention_bytes == 0) or (evicts and settings.local_retention_bytes == 0)


def _order(segment: SegmentView) -> tuple[int, int]:
    return segment.base, -segment.next_base


def _total_limit(
    view: PartitionView, segment: SegmentView, total_bytes: int, now_ms: int, verdict: ClockVerdict
) -> tuple[int, RetentionRule] | None:
    keep_ms, keep_bytes = view.settings.retention_ms, view.settings.retention_bytes
    limits = []
    # The timestamps of lost records are unknown, and their report ends with the segment.
    has_lost_offsets = bool(view.lost) and bool(intersect(view.lost, segment.base, segment.next_base))
    anchor_ms = segment.append_ms if has_lost_offsets else segment.age_anchor_ms
    anchor_ms = max(0, anchor_ms)  # a limit that reaches back before 1970 keeps everything
    if keep_ms is not None and (deadline_ms := verdict.deadline_ms(anchor_ms, keep_ms)) is not None:
        limits.append((deadline_ms + 1, RetentionRule.TIME))
    if keep_bytes is not None and total_bytes - segment.size_bytes >= keep_bytes:
        limits.append((now_ms, RetentionRule.SIZE))
    return min(limits, key=lambda limit: limit[0], default=None)


def _merge_tiers(view: PartitionView, remote: Iterable[SegmentView]) -> Iterator[SegmentView]:
    """Yield the closed local and remote segments that end above the log start offset, in ascending order. Of two that
    overlap only the first counts its bytes, because an overestimate would delete too much."""
    end = first = view.log_start
    for segment in sorted([*remote, *view.closed], key=_order):
        if segment.next_base > end:
            overlaps = segment.base < end and end > first
            yield replace(segment, size_bytes=0) if overlaps else segment
            end = segment.next_base


def plan_local_retention(
    view: PartitionView,
    committed: Iterable[tuple[int, int]],
    *,
    now_ms: int,
    until_ms: int | None = None,
    everything: bool = False,
    given_up: int = 0,
    leaving: Sequence[SegmentRemoval] = (),
    verdict: ClockVerdict = TRUSTED_CLOCK,
) -> tuple[list[SegmentRemoval], RetainedSegment | None]:
    """Return the oldest closed segments to remove from disk by *until_ms* (default: now), and the first to keep.

    A segment is removed if local retention has expired it (always, with *everything*), if it ends at or below
    *given_up*, or if total retention deletes it (*leaving*). Except in the last case, its offsets above the log start
    offset must be inside one contiguous run of *committed* remote ranges, so that eviction never creates a gap.
    """
    covered = merge_spans(committed)
    until_ms = now_ms if until_ms is None else until_ms
    local_bytes = sum(segment.size_bytes for segment in view.closed) + view.active_bytes
    removals: list[SegmentRemoval] = []
    at_ms, deletions = now_ms, iter(leaving)
    deletion = next(deletions, None)
    for segment in view.closed:
        while deletion is not None and deletion.segment.next_base < segment.next_base:
            deletion = next(deletions, None)
        limits = list(_local_limits(view, segment, local_bytes, now_ms, verdict))
        copied = _is_copied(view, segment, covered)
        if everything or segment.next_base <= given_up:
            limits.append((now_ms, RetentionRule.ASKED if everything else RetentionRule.THIN))
        allowed = limits if copied else []
        if deletion is not None:
            allowed = [(deletion.at_ms, deletion.rule), *allowed]
        due = min(allowed, key=lambda limit: limit[0], default=None)
        if due is None or due[0] > until_ms:
            limit = min([*limits, *allowed], key=lambda limit: limit[0], default=None)
            return removals, RetainedSegment(segment, limit and limit[0], limit and limit[1], copied)
        at_ms = max(at_ms, due[0])
        removals.append(SegmentRemoval(segment, due[1], at_ms))
        local_bytes -= segment.size_bytes
    return removals, None


def _local_limits(
    view: PartitionView, segment: SegmentView, local_bytes: int, now_ms: int, verdict: ClockVerdict
) -> Iterator[tuple[int, RetentionRule]]:
    keep_ms, keep_bytes = view.settings.local_retention_ms, view.settings.local_retention_bytes
    if segment.next_base <= view.log_start:
        yield now_ms, RetentionRule.LOG_START
    if keep_ms is not None and (deadline_ms := verdict.deadline_ms(segment.age_anchor_ms, keep_ms)) is not None:
        yield deadline_ms + 1, RetentionRule.LOCAL_TIME
    if keep_bytes is not None and local_bytes - keep_bytes - segment.size_bytes >= 0:
        yield now_ms, RetentionRule.LOCAL_SIZE


def _is_copied(view: PartitionView, segment: SegmentView, covered: Sequence[tuple[int, int]]) -> bool:
    """Return whether the bucket covers the segment's offsets from the log start offset on."""
    first = max(segment.base, view.log_start)
    return first >= segment.next_base or any(start <= first and segment.next_base <= stop for start, stop in covered)
