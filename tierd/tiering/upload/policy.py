"""Decides which closed segments to upload next, and why the others must wait. Performs no I/O."""

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from tierd.base.offset_ranges import Span
from tierd.config.units import show_ms
from tierd.remote.format.views import ClaimState, Waiting, WaitReason
from tierd.status.text import age
from tierd.storage.view import PartitionView, SegmentView

HUNG_MS = 10_000
"""An upload is reported as hung once the bucket has not responded for this long."""


@dataclass(frozen=True, slots=True, kw_only=True)
class UploadInputs:
    claim: ClaimState
    copied_to: int | None
    loaded: bool
    """Whether the partition's remote state is in the catalog. Nothing is uploaded before that."""
    copying: int | None = None
    """The base offset of the segment that is being uploaded. `copying_ms` is the time spent on it."""
    copying_ms: int = 0
    unresponsive_ms: int = 0
    quota: str | None = None
    """The name of the setting that is throttling uploads."""
    retrying: str | None = None
    """A description of the last failure and the next retry."""
    retry_awaits_bucket: bool = False
    expedited_below: int = 0
    """Segments that start below this offset do not wait for `tierd.copy.lag.ms`."""
    paused: str | None = None
    """A description of the global pause, if there is one."""
    now_ms: int = 0
    pending_purge: Span | None = None
    """The first missing offsets of which it is not decided yet whether they are purged or lost."""


@dataclass(frozen=True, slots=True)
class UploadPlan:
    """The segments to upload now, oldest first, and the reason why the one after them must wait."""

    segments: tuple[SegmentView, ...]
    waiting: Waiting | None
    until_ms: int | None = None
    """The time at which that wait ends without any other change, if there is one."""


def uncopied(view: PartitionView, copied_to: int | None) -> tuple[SegmentView, ...]:
    """Return the closed segments that end above both the remote end offset and the log start offset, oldest first."""
    start = max(copied_to or 0, view.log_start)
    return view.closed[bisect_right(view.closed, start, key=lambda segment: segment.next_base) :]


def plan_uploads(view: PartitionView, inputs: UploadInputs, limit: int | None = None) -> UploadPlan:
    """Return the contiguous segments that can be uploaded now, but at most *limit*.

    A segment must be closed and below the last stable offset and the recovery point, so that the bucket is never ahead
    of the disk. Nothing is uploaded before the bucket is loaded and claimed, or while compaction replaces segments.
    """
    pending = uncopied(view, inputs.copied_to)
    blocked = find_blocker(view, inputs, include_pauses=bool(pending) or not inputs.loaded)
    if blocked is not None:
        return UploadPlan((), blocked)
    ready: list[SegmentView] = []
    uploaded_to = max(inputs.copied_to or 0, view.log_start)
    for segment in pending[:limit]:
        waiting = (
            _wait_for_gap(view, segment, uploaded_to)
            or _wait_for_purge_check(inputs, segment.next_base)
            or _wait_for_stability(view, segment)
            or _wait_for_cut(view, segment)
            or _wait_for_slice(view, segment, ready[-1].next_base if ready else uploaded_to)
        )
        if waiting is None and segment.base >= inputs.expedited_below:
            waiting = _wait_for_lag(view, segment, inputs.now_ms)
        if waiting is not None:
            return UploadPlan(tuple(ready), waiting, _wait_ends_ms(view, segment, waiting))
        ready.append(segment)
    waiting = _wait_for_purge_check(inputs, view.log_end) or _wait_for_roll(view, ready, inputs.now_ms)
    return UploadPlan(tuple(ready), waiting)


def as_if_rolled(view: PartitionView, now_ms: int) -> PartitionView:
    """Return *view* as it will be once its active segment is closed and flushed, or, for Kafka's log, sliced."""
    end = view.last_stable if view.is_external else view.log_end
    if not view.active_bytes or end <= view.active_base:
        return view
    active = SegmentView(
        base=view.active_base,
        next_base=end,
        size_bytes=view.active_bytes,
        largest_timestamp_ms=None,
        append_ms=now_ms,
    )
    return replace(
        view, closed=(*view.closed, active), active_base=end, active_bytes=0, recovery_point=end, uncut_start=None
    )


def plan_repairs(
    view: PartitionView, inputs: UploadInputs, lost: Mapping[tuple[int, int], int]
) -> tuple[tuple[SegmentView, ...], tuple[tuple[int, int], ...]]:
    """Return the local segments that can replace *lost* ones, oldest first, and the ranges that have no replacement.

    *lost* maps offset ranges to sizes. A replacement must have the same range, or it would overlap its neighbors. It
    must not be smaller either: it would then lack records that the remains of the old copy may still have.
    """
    local = {
        (segment.base, segment.next_base): segment
        for segment in view.closed
        if segment.size_bytes >= lost.get((segment.base, segment.next_base), 0)
    }
    unrepairable = tuple(span for span in sorted(lost) if span not in local)
    if find_blocker(view, inputs) is not None:
        return (), unrepairable
    repairs = (local[span] for span in sorted(lost) if span in local)
    return tuple(segment for segment in repairs if _wait_for_stability(view, segment) is None), unrepairable


def why_waiting(view: PartitionView, inputs: UploadInputs) -> Waiting | None:
    """Return why the next segment is not in the bucket yet, or None if there is nothing to upload."""
    plan = plan_uploads(view, inputs)
    if not plan.segments:
        return plan.waiting
    segment = plan.segments[0]
    if inputs.copying is not None:
        progress = f"segment {inputs.copying} has been uploading for {age(inputs.copying_ms)}"
        if inputs.unresponsive_ms >= HUNG_MS:
            detail = f"{progress}; the bucket has not responded for {age(inputs.unresponsive_ms)}"
            return Waiting(WaitReason.HUNG, detail, awaits_bucket=True)
        if inputs.quota is not None:
            return Waiting(WaitReason.QUOTA, f"{progress}, throttled by {inputs.quota}")
        return Waiting(WaitReason.COPYING, progress, awaits_bucket=True)
    if inputs.retrying is not None:
        return Waiting(WaitReason.RETRYING, inputs.retrying, inputs.retry_awaits_bucket)
    detail = f"segment {segment.base} is next, {len(plan.segments)} in the queue"
    return Waiting(WaitReason.COPYING, detail, awaits_bucket=True)


def find_blocker(view: PartitionView, inputs: UploadInputs, *, include_pauses: bool = True) -> Waiting | None:
    """Return what blocks all uploads of the partition. A pause is reported only with *include_pauses*."""
    if not view.settings.remote_storage_enable:
        return Waiting(WaitReason.UNTIERED, "remote.storage.enable=false")
    if include_pauses and view.settings.remote_log_copy_disable:
        return Waiting(WaitReason.PAUSED, "remote.log.copy.disable=true")
    if include_pauses and inputs.paused is not None:
        return Waiting(WaitReason.PAUSED, inputs.paused)
    if view.cleaning:
        return Waiting(WaitReason.CLEANING, "its closed segments are being compacted or erased")
    if inputs.claim is not ClaimState.HELD:
        return Waiting(WaitReason.CLAIM, f"the claim on the bucket is {inputs.claim.value}")
    if not inputs.loaded:
        return Waiting(WaitReason.LOADING, "the partition's remote state is not known yet")
    return None


def _wait_for_gap(view: PartitionView, segment: SegmentView, uploaded_to: int) -> Waiting | None:
    """Return a reason to wait if the upload would pass lost offsets that a mirror's source or the WAL may have."""
    for start, stop in view.unresolved:
        if uploaded_to < stop and start < segment.next_base:
            return Waiting(
                WaitReason.LOST, f"the disk has lost offsets {start} to {stop - 1}; looking for another copy"
            )
    return None


def _wait_for_purge_check(inputs: UploadInputs, upload_stop: int) -> Waiting | None:
    if inputs.pending_purge is None or upload_stop <= inputs.pending_purge[0]:
        return None
    start, stop = inputs.pending_purge
    detail = f"offsets {start} to {stop - 1} are missing; checking whether their application had consumed them"
    return Waiting(WaitReason.PURGE_CHECK, detail, awaits_bucket=True)


def _wait_for_stability(view: PartitionView, segment: SegmentView) -> Waiting | None:
    if segment.next_base > view.last_stable:
        detail = view.pinned_by or f"the last stable offset is {view.last_stable}"
        return Waiting(WaitReason.OPEN_TRANSACTION, f"segment {segment.base} ends at {segment.next_base}: {detail}")
    if segment.next_base > view.recovery_point:
        return Waiting(WaitReason.UNFLUSHED, f"segment {segment.base} is not flushed beyond {view.recovery_point}")
    return None


def _wait_for_cut(view: PartitionView, segment: SegmentView) -> Waiting | None:
    """Return a reason to wait if the bucket would get a committed transaction without its other partitions."""
    if view.uncut_start is None or segment.next_base <= view.uncut_start:
        return None
    detail = f"segment {segment.base} has a committed transaction that is not in the write-ahead log yet"
    return Waiting(WaitReason.WAL, detail, awaits_bucket=True)


def _wait_for_slice(view: PartitionView, segment: SegmentView, uploaded_to: int) -> Waiting | None:
    """Return a reason to wait if the segment would overlap an earlier upload. A later view has the rest of it."""
    if not view.is_external or segment.base >= uploaded_to:
        return None
    return Waiting(WaitReason.COPYING, f"segment {segment.base} is being prepared for upload from offset {uploaded_to}")


def _wait_ends_ms(view: PartitionView, segment: SegmentView, waiting: Waiting) -> int | None:
    return segment.append_ms + view.settings.tierd_copy_lag_ms if waiting.reason is WaitReason.LAG else None


def _wait_for_lag(view: PartitionView, segment: SegmentView, now_ms: int) -> Waiting | None:
    """Apply `tierd.copy.lag.ms`. An append time in the future is ignored, so a wrong clock cannot delay uploads."""
    age_ms, lag_ms = now_ms - segment.append_ms, view.settings.tierd_copy_lag_ms
    if not 0 <= age_ms < lag_ms:
        return None
    return Waiting(
        WaitReason.LAG, f"tierd.copy.lag.ms delays segment {segment.base} for another {age(lag_ms - age_ms)}"
    )


def _wait_for_roll(view: PartitionView, ready: Sequence[SegmentView], now_ms: int) -> Waiting | None:
    if ready or view.active_bytes == 0:
        return None
    if not view.is_external:
        return Waiting(WaitReason.ACTIVE, f"segment {view.active_base} is still active ({view.active_bytes} bytes)")
    offsets, limit_ms = f"offsets {view.active_base} to {view.log_end - 1}", view.settings.tierd_archive_max_age_ms
    is_overdue = limit_ms is not None and now_ms - (view.unarchived_since_ms or now_ms) > limit_ms
    if view.last_stable <= view.active_base or (is_overdue and view.last_stable < view.log_end):
        return Waiting(WaitReason.OPEN_TRANSACTION, f"{offsets} wait for an open transaction: {view.pinned_by}")
    limit = "-1, so they wait for the roll" if limit_ms is None else show_ms(limit_ms)
    return Waiting(WaitReason.ACTIVE, f"{offsets} are in Kafka's active segment; tierd.archive.max.age.ms is {limit}")
