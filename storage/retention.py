"""Decides which segments expire, and when. It performs no I/O, so retention and its dry runs share it.

`tierd/tiering/retention/manager.py` explains how the plans are carried out. There are two of them:

- *Total retention* (`retention.ms`, `retention.bytes`) deletes a segment from both tiers. The plan does not wait for
  an upload, which only delays its execution.
- *Local retention* (`local.retention.ms`, `local.retention.bytes`) deletes only the local file, and only if the bucket
  has its offsets.

Both go through the closed segments from the oldest, and stop at the first one that must stay. They never leave a hole.

A time limit counts from the segment's *age anchor*, which is the earlier of its largest timestamp and its last append.
A timestamp in the future therefore cannot keep a segment. A size limit removes a segment only if at least the limit
remains, as in Kafka. With a limit of 250 bytes and four segments of 100, one is removed and 300 bytes remain.

A `ClockVerdict` says how far the wall clock can be trusted. It postpones or suspends time limits, but not size limits.
"""

import heapq
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from itertools import groupby
from operator import attrgetter
from typing import NamedTuple

from tierd.base.clock_guard import TRUSTED_CLOCK, ClockVerdict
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
    """The local file has lost records that the bucket has, so it is evicted and reads use the remote copy."""
    ASKED = "tierd evict"
    """The caller evicts every copied segment regardless of the limits, for `tierd evict` or low disk space."""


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


class _Deadline(NamedTuple):
    """The time at which one rule removes a segment."""

    at_ms: int
    rule: RetentionRule


_BY_TIME = attrgetter("at_ms")
_BY_BASE = attrgetter("base")
_BY_END = attrgetter("next_base")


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

    *remote* must have all remote segments. A byte that is in both tiers counts once. The result never has the active
    segment, nor one that ends above *below* (default: the last stable offset). A forecast assumes no further appends.
    """
    ascending = sorted(remote, key=_BY_BASE)
    log_bytes = measure_log(view, ascending)
    return list(
        iter_total_retention(view, ascending, log_bytes, now_ms=now_ms, until_ms=until_ms, below=below, verdict=verdict)
    )


def iter_total_retention(
    view: PartitionView,
    remote: Iterable[SegmentView],
    log_bytes: int,
    *,
    now_ms: int,
    until_ms: int | None = None,
    below: int | None = None,
    verdict: ClockVerdict = TRUSTED_CLOCK,
) -> Iterator[SegmentRemoval]:
    """Like `plan_total_retention`, but *remote* must ascend by base offset, and is read only as far as the plan goes.

    *log_bytes* is the result of `measure_log`. Only a size limit uses it.
    """
    has_total_limit = view.settings.lets_go
    if not has_total_limit:
        return
    below = view.last_stable if below is None else below
    until_ms = now_ms if until_ms is None else until_ms
    remaining_bytes = log_bytes
    removal_ms = now_ms
    for segment in _merge_tiers(view, remote):
        if segment.next_base > below:
            return
        deadline = _find_total_deadline(view, segment, remaining_bytes, now_ms, verdict)
        if deadline is None or deadline.at_ms > until_ms:
            return
        removal_ms = max(removal_ms, deadline.at_ms)  # a segment waits for the older ones
        yield SegmentRemoval(segment, deadline.rule, removal_ms)
        remaining_bytes -= segment.size_bytes


def measure_log(view: PartitionView, remote: Iterable[SegmentView]) -> int:
    """Return the size to which `retention.bytes` applies. *remote* must ascend by base offset."""
    return sum(segment.size_bytes for segment in _merge_tiers(view, remote)) + view.active_bytes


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
    has_closed_without_copy = bool(closed) and closed[-1].next_base > (copied_to or 0)
    if tiered and has_closed_without_copy:
        return False
    if has_zero_size_limit(settings, tiered=tiered):
        return True
    newest_ms = max(0, *(segment.age_anchor_ms for segment in (*closed, active)))
    if settings.deletes and settings.retention_ms is not None and newest_ms + settings.retention_ms < now_ms:
        return True
    evicts = tiered and not settings.remote_log_copy_disable
    if not evicts or settings.local_retention_ms is None:
        return False
    return max(newest_ms, active.append_ms) + settings.local_retention_ms < now_ms


def has_zero_size_limit(settings: TopicSettings, *, tiered: bool) -> bool:
    """Whether a size limit removes even the active segment. Any limit above 0 keeps it, as in Kafka."""
    evicts = tiered and not settings.remote_log_copy_disable
    return (settings.deletes and settings.retention_bytes == 0) or (evicts and settings.local_retention_bytes == 0)


def _find_total_deadline(
    view: PartitionView, segment: SegmentView, total_bytes: int, now_ms: int, verdict: ClockVerdict
) -> _Deadline | None:
    """Return when total retention deletes *segment* if it is the oldest of *total_bytes*, or None if no limit does."""
    limit_ms = view.settings.retention_ms
    limit_bytes = view.settings.retention_bytes
    # The timestamps of lost records are unknown, and their report ends with the segment.
    has_lost_offsets = bool(view.lost) and bool(intersect(view.lost, segment.base, segment.next_base))
    anchor_ms = segment.append_ms if has_lost_offsets else segment.age_anchor_ms
    anchor_ms = max(0, anchor_ms)  # a limit that reaches back before 1970 keeps everything
    retained_until_ms = None if limit_ms is None else verdict.deadline_ms(anchor_ms, limit_ms)
    deadlines = []
    if retained_until_ms is not None:
        deadlines.append(_Deadline(retained_until_ms + 1, RetentionRule.TIME))
    if limit_bytes is not None and total_bytes - segment.size_bytes >= limit_bytes:
        deadlines.append(_Deadline(now_ms, RetentionRule.SIZE))
    return min(deadlines, key=_BY_TIME, default=None)


def _merge_tiers(view: PartitionView, remote: Iterable[SegmentView]) -> Iterator[SegmentView]:
    """Yield the closed local and remote segments that end above the log start offset, in ascending order.

    Of two that overlap, only the first counts its bytes, because an overestimate would delete too much.
    """
    yielded_end = view.log_start
    for _, same_base in groupby(heapq.merge(remote, view.closed, key=_BY_BASE), _BY_BASE):
        segment = max(same_base, key=_BY_END)
        if segment.next_base <= yielded_end:
            continue
        is_first = yielded_end == view.log_start
        overlaps_previous = not is_first and segment.base < yielded_end
        yield replace(segment, size_bytes=0) if overlaps_previous else segment
        yielded_end = segment.next_base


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

    *committed* are the offset ranges that the bucket has. A segment is *copied* if they have all its offsets from the
    log start offset on. A copied segment is removed in each of these cases:

    - It exceeds a local limit, or is entirely below the log start offset.
    - *everything* is set, which ignores the limits.
    - It ends at or below the offset *given_up*: the end of the local files that have lost records since their upload.

    *leaving* is the result of `plan_total_retention`, which only a forecast passes. Total retention deletes those
    segments from disk too, so they are removed even if they are not copied.
    """
    covered = merge_spans(committed)
    until_ms = now_ms if until_ms is None else until_ms
    local_bytes = sum(segment.size_bytes for segment in view.closed) + view.active_bytes
    removals: list[SegmentRemoval] = []
    removal_ms = now_ms
    deletions = iter(leaving)
    deletion = next(deletions, None)
    for segment in view.closed:
        local_deadlines = list(_iter_local_deadlines(view, segment, local_bytes, now_ms, verdict))
        if everything:
            local_deadlines.append(_Deadline(now_ms, RetentionRule.ASKED))
        elif segment.next_base <= given_up:
            local_deadlines.append(_Deadline(now_ms, RetentionRule.THIN))

        while deletion is not None and deletion.segment.next_base < segment.next_base:
            deletion = next(deletions, None)
        total_deadlines = [] if deletion is None else [_Deadline(deletion.at_ms, deletion.rule)]

        is_copied = _is_copied(view, segment, covered)
        applicable = total_deadlines + local_deadlines if is_copied else total_deadlines
        deadline = min(applicable, key=_BY_TIME, default=None)
        if deadline is None or deadline.at_ms > until_ms:
            return removals, _describe_retained(segment, local_deadlines + total_deadlines, is_copied=is_copied)
        removal_ms = max(removal_ms, deadline.at_ms)  # a segment waits for the older ones
        removals.append(SegmentRemoval(segment, deadline.rule, removal_ms))
        local_bytes -= segment.size_bytes
    return removals, None


def _describe_retained(segment: SegmentView, deadlines: Sequence[_Deadline], *, is_copied: bool) -> RetainedSegment:
    if not deadlines:
        return RetainedSegment(segment, due_ms=None, rule=None, copied=is_copied)
    earliest = min(deadlines, key=_BY_TIME)
    return RetainedSegment(segment, due_ms=earliest.at_ms, rule=earliest.rule, copied=is_copied)


def _iter_local_deadlines(
    view: PartitionView, segment: SegmentView, local_bytes: int, now_ms: int, verdict: ClockVerdict
) -> Iterator[_Deadline]:
    """Yield when each local rule expires *segment*, if it is the oldest of *local_bytes*."""
    limit_ms = view.settings.local_retention_ms
    limit_bytes = view.settings.local_retention_bytes
    if segment.next_base <= view.log_start:
        yield _Deadline(now_ms, RetentionRule.LOG_START)
    retained_until_ms = None if limit_ms is None else verdict.deadline_ms(segment.age_anchor_ms, limit_ms)
    if retained_until_ms is not None:
        yield _Deadline(retained_until_ms + 1, RetentionRule.LOCAL_TIME)
    if limit_bytes is not None and local_bytes - segment.size_bytes >= limit_bytes:
        yield _Deadline(now_ms, RetentionRule.LOCAL_SIZE)


def _is_copied(view: PartitionView, segment: SegmentView, covered: Sequence[tuple[int, int]]) -> bool:
    """Return whether the bucket covers the segment's offsets from the log start offset on."""
    first_live = max(segment.base, view.log_start)
    if first_live >= segment.next_base:
        return True  # all its records are deleted, so it needs no copy
    return any(start <= first_live and segment.next_base <= stop for start, stop in covered)
