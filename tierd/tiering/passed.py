"""Detects segments that expire before they are uploaded."""

from tierd.storage.view import PartitionView
from tierd.tiering.plan import log_start_target, uncopied
from tierd.tiering.state import TiererContext


def expired_below(context: TiererContext, view: PartitionView, copied_to: int | None) -> int:
    """Return the offset below which segments have expired and need no upload, or 0 while deletion is suspended."""
    now_ms = context.clock.now_ms()
    if not view.settings.remote_storage_enable or not may_have_expired(view, copied_to, now_ms):
        return 0
    if not context.held or context.clock_guard.blocking_reason(context.bucket.store.now_ms()) is not None:
        return 0
    target = log_start_target(view, context.catalog.views(view.id), now_ms=now_ms)
    return target if target > view.log_start else 0


def may_have_expired(view: PartitionView, copied_to: int | None, now_ms: int) -> bool:
    """Return whether the next segment to upload may have expired. This quick test uses only the local log."""
    settings, segment = view.settings, next(iter(uncopied(view, copied_to)), None)
    if segment is None or not settings.deletes:
        return False
    keep_ms, keep_bytes = settings.retention_ms, settings.retention_bytes
    if keep_ms is not None and max(0, segment.age_anchor_ms) + keep_ms < now_ms:
        return True
    if keep_bytes is None:
        return False
    later_bytes = sum(later.size_bytes for later in view.closed if later.base >= segment.next_base) + view.active_bytes
    return later_bytes >= keep_bytes
