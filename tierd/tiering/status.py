"""The upload state in `tierd status`: a row for each partition, and messages about the bucket and the disks."""

import asyncio
from functools import lru_cache
from pathlib import Path

from tierd.base.ids import PartitionId
from tierd.config.topic_settings import GIB, MAX_PARTITIONS
from tierd.reader.catalog.status_queries import list_accepted_gaps
from tierd.remote.format.views import RemoteStatus, Waiting
from tierd.status.text import money, size
from tierd.storage.segment.segment_list import estimate_first_append_ms
from tierd.storage.view import SegmentView
from tierd.tiering.context.bucket_probe import list_probe_notes
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.costs.report import storage_price
from tierd.tiering.retention.emergency_drop import DiskSpaceMonitor, describe_all_dropped
from tierd.tiering.sweep.old_versions import load_wal_purge
from tierd.tiering.upload.scheduler import UploadScheduler
from tierd.tiering.upload.segment_slice import is_early

_estimate_first_append_ms = lru_cache(MAX_PARTITIONS)(estimate_first_append_ms)
_YIELD_EVERY = 50
"""The number of partitions to process before yielding to the event loop."""


async def partition_statuses(
    context: TiererContext, scheduler: UploadScheduler, retention_wait: Waiting | None
) -> list[RemoteStatus]:
    """Return the upload status of each partition. *retention_wait* is what holds back retention in all of them."""
    rows = []
    for row in context.catalog.partitions():
        waiting = scheduler.planner.waiting(row.part) if row.part in context.views else None
        oldest_ms = _oldest_age_ms(context, scheduler, row.part)
        rows.append(
            RemoteStatus(
                remote=context.remote(row.part),
                oldest_uncopied_ms=oldest_ms,
                oldest_unarchived_ms=_unarchived_age_ms(context, row.part, oldest_ms),
                waiting=waiting or retention_wait,
                accepted_gaps=list_accepted_gaps(context.catalog, row.part),
            )
        )
        if len(rows) % _YIELD_EVERY == 0:
            await asyncio.sleep(0)
    return rows


def _oldest_age_ms(context: TiererContext, scheduler: UploadScheduler, part: PartitionId) -> int | None:
    """Return the age of the oldest record that is not uploaded, or None. Kafka's active segments do not count."""
    view = context.views.get(part)
    if view is None or not view.settings.remote_storage_enable:
        return None
    closed = next((segment for segment in scheduler.planner.uncopied(part) if not is_early(segment)), None)
    if closed is None:
        since_ms = view.active_append_ms
    elif view.is_external:
        since_ms = min(closed.append_ms, view.unarchived_since_ms or closed.append_ms)
    else:
        since_ms = closed.first_append_ms or _estimate_first_append_ms(view.directory, closed.base, closed.append_ms)
    return None if since_ms is None else max(0, context.clock.now_ms() - since_ms)


def _unarchived_age_ms(context: TiererContext, part: PartitionId, uncopied_ms: int | None) -> int | None:
    view = context.views.get(part)
    if view is None or view.unarchived_since_ms is None or not view.settings.remote_storage_enable:
        return uncopied_ms
    return max(uncopied_ms or 0, context.clock.now_ms() - view.unarchived_since_ms)


def status_notes(context: TiererContext, scheduler: UploadScheduler, disk_space: DiskSpaceMonitor) -> list[str]:
    """Return the messages that are not about one partition."""
    waiting: dict[Path, list[tuple[str, SegmentView]]] = {}
    for part, view in context.views.items():
        segments = waiting.setdefault(view.directory.parent, [])
        if view.settings.remote_storage_enable and disk_space.is_low(view.directory.parent):
            segments += [(str(view.name), entry) for entry in scheduler.planner.uncopied(part)]
    can_evict = context.held and not context.outages.is_active
    disk_notes = [disk_space.status_note(path, backlog, can_evict=can_evict) for path, backlog in waiting.items()]
    paused = None if context.paused is None else str(context.paused)
    return [
        *list_probe_notes(context),
        *context.config_warnings,
        *describe_all_dropped(context),
        *(entry for entry in (_describe_old_wal_versions(context), *disk_notes, paused) if entry is not None),
    ]


def _describe_old_wal_versions(context: TiererContext) -> str | None:
    purge, prices = load_wal_purge(context.catalog), context.options.prices
    if purge is None or purge.obstacle is None:
        return None
    size_bytes = 100 * GIB if purge.kept_bytes is None else purge.kept_bytes
    amount = f"every {size(size_bytes)} add" if purge.kept_bytes is None else f"{size(size_bytes)} cost"
    return (
        f"the bucket keeps old versions of the write-ahead log, of which {amount} "
        f"{money(storage_price(prices, size_bytes, None))} {prices.currency} a month ({purge.obstacle}); "
        "see docs/bucket/protection.md"
    )
