"""Previews the records that a change to a topic deletes or evicts, with the planners of real retention.

The preview does not depend on the progress of uploads or transactions, because those only delay a removal.
"""

from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from tierd.archive.catalog.catalog import Catalog
from tierd.archive.catalog.segment_scans import iter_summary
from tierd.base.offset_ranges import covers, merge_spans
from tierd.storage.retention import SegmentRemoval, active_has_expired, plan_local_retention, plan_total_retention
from tierd.storage.view import PartitionView, SegmentView
from tierd.tiering.core.expiry_plan import find_local_base, iter_expiring


@dataclass(frozen=True, slots=True)
class ChangedLog:
    """A partition whose *view* has the proposed settings. *active* is None while the active segment is empty."""

    view: PartitionView
    active: SegmentView | None


@dataclass(frozen=True, slots=True, kw_only=True)
class RemovedRange:
    """The offsets [start, stop) of a partition, and the size of their segments in each tier."""

    partition: int
    start: int
    stop: int
    local_bytes: int
    remote_bytes: int
    local_only_bytes: int
    """The part of `local_bytes` that is not in the bucket, and that will not be uploaded before its removal."""
    min_timestamp_ms: int | None = None
    """The smallest timestamp of the first segment. It is recorded only for uploaded segments."""
    max_timestamp_ms: int | None


@dataclass(frozen=True, slots=True)
class ChangePreview:
    deleted: RemovedRange | None
    """The records that are deleted from both tiers."""
    evicted: RemovedRange | None
    """The records that are deleted from the local disk once they are uploaded, and stay readable."""


def preview_change(log: ChangedLog, remote: Sequence[SegmentView], *, now_ms: int, delete_all: bool) -> ChangePreview:
    """Return what retention removes now, or with *delete_all*, the whole log. *remote* must be complete."""
    view = log.view
    expired_to = _find_end(view, plan_total_retention(view, remote, now_ms=now_ms, below=view.log_end))
    return _preview(log, remote, expired_to, now_ms, delete_all=delete_all)


def preview_stored_change(catalog: Catalog, log: ChangedLog, *, now_ms: int, delete_all: bool) -> ChangePreview:
    """Like `preview_change`, but read only the expiring segments and totals of the others. Raises NotLoaded."""
    view = log.view
    expiring = () if delete_all else iter_expiring(catalog, view, now_ms=now_ms, below=view.log_end)
    expired_to = _find_end(view, expiring)
    remote_only_to = min(find_local_base(view), view.local_start, view.log_end)
    joinable = [(view.log_start, min(expired_to, remote_only_to)), (expired_to, remote_only_to)]
    remote = list(iter_summary(catalog, view.id, view.log_start, joinable))
    return _preview(log, remote, expired_to, now_ms, delete_all=delete_all)


def _find_end(view: PartitionView, expiring: Iterable[SegmentRemoval]) -> int:
    last = deque(expiring, maxlen=1)
    return last[0].segment.next_base if last else view.log_start


def _preview(
    log: ChangedLog, remote: Sequence[SegmentView], expired_to: int, now_ms: int, *, delete_all: bool
) -> ChangePreview:
    view = log.view
    is_active_oldest = all(segment.next_base <= expired_to for segment in (*remote, *view.closed))
    deletes_active = delete_all or (is_active_oldest and _active_expires(log, now_ms, tiered=False))
    deleted_to = view.log_end if deletes_active else expired_to
    deleted = _measure(log, remote, view.log_start, deleted_to)
    if delete_all or not view.settings.remote_storage_enable:
        return ChangePreview(deleted, None)
    evicted = _measure(log, remote, max(deleted_to, view.local_start), _evicted_to(log, remote, now_ms))
    return ChangePreview(deleted, evicted and replace(evicted, remote_bytes=0))


def _evicted_to(log: ChangedLog, remote: Sequence[SegmentView], now_ms: int) -> int:
    view = log.view
    uploaded = [(segment.base, segment.next_base) for segment in remote]
    if not view.settings.remote_log_copy_disable:
        uploaded = [(0, view.log_end)]
    evicted, retained = plan_local_retention(view, uploaded, now_ms=now_ms)
    if retained is None and _active_expires(log, now_ms, tiered=True):
        return view.log_end
    return evicted[-1].segment.next_base if evicted else view.local_start


def _active_expires(log: ChangedLog, now_ms: int, *, tiered: bool) -> bool:
    """Whether retention rolls and then removes the active segment once all older segments are gone."""
    alone = replace(log.view, closed=())
    return log.active is not None and active_has_expired(alone, log.active, None, tiered=tiered, now_ms=now_ms)


def _measure(log: ChangedLog, remote: Sequence[SegmentView], start: int, stop: int) -> RemovedRange | None:
    if start >= stop:
        return None
    stored = log.view.closed if log.active is None else (*log.view.closed, log.active)
    local, uploaded = ([s for s in tier if start < s.next_base <= stop] for tier in (stored, remote))
    spans = merge_spans((segment.base, segment.next_base) for segment in remote)
    if log.view.settings.is_uploaded:
        spans = [(0, log.view.log_end)]
    timestamps = (segment.largest_timestamp_ms for segment in (*local, *uploaded))
    return RemovedRange(
        partition=log.view.name.partition,
        start=start,
        stop=stop,
        local_bytes=sum(segment.size_bytes for segment in local),
        remote_bytes=sum(segment.size_bytes for segment in uploaded),
        local_only_bytes=sum(s.size_bytes for s in local if not covers(spans, max(s.base, start), s.next_base)),
        max_timestamp_ms=max((at_ms for at_ms in timestamps if at_ms is not None), default=None),
    )
