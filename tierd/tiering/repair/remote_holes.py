"""Finds the *holes* of a partition in the bucket: offsets that were uploaded, but that the catalog has no segment for.

A segment that is lost has a catalog row or a head entry that names it. A hole remains if those are lost too, as when
the catalog is rebuilt from an older copy of the bucket. Event loop only.
"""

import logging

from tierd.archive.catalog.schema import CatalogPartition
from tierd.archive.catalog.status_queries import list_accepted_gaps
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span, subtract, uncovered
from tierd.tiering.core.context import TiererContext

log = logging.getLogger(__name__)


def find_log_start(context: TiererContext, row: CatalogPartition) -> int:
    """Return the offset from which the bucket should have the partition's records."""
    view = context.views.get(row.part)
    starts = [start for start in (row.log_start, view.log_start if view else None) if start is not None]
    if starts:
        return max(starts)
    oldest = context.catalog.oldest_above(row.part, 0)
    return 0 if oldest is None else oldest.base


def find_remote_holes(context: TiererContext, row: CatalogPartition) -> list[Span]:
    """Return the partition's holes, including accepted ones. Only uploaded offsets are evicted, so all those count."""
    explained = list(context.catalog.list_spans(row.part))
    uploaded_to = row.copied_to or 0
    if context.owns_logs:
        explained += context.catalog.never_uploaded.spans(row.part)
        if (view := context.views.get(row.part)) is not None:
            explained += view.lost
            uploaded_to = max(uploaded_to, view.local_start if view.is_start_known else 0)
    return list(uncovered(explained, find_log_start(context, row), uploaded_to))


def record_remote_holes(context: TiererContext, part: PartitionId) -> None:
    """Store the holes that are not accepted, so that the status shows them. Raises DiskFull.

    Those of a partition that is not loaded stay as they are.
    """
    catalog = context.catalog
    if not context.owns_logs or not catalog.is_loaded(part) or (row := catalog.partition(part)) is None:
        return
    holes = subtract(find_remote_holes(context, row), list_accepted_gaps(catalog, part))
    if holes and holes[-1][1] > (row.copied_to or 0):
        catalog.mark_head_dirty(part)  # so that the readers of the bucket report the hole too
        catalog.set_copied_to(part, holes[-1][1])
    if not catalog.holes.replace(part, holes):
        return
    for start, stop in holes:
        fields = {"partition": context.views.name_of(part), "start": start, "stop": stop}
        log.error("uploaded offsets are missing from the bucket", extra=fields)
    context.notify_broker(part)
