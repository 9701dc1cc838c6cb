"""Builds retention previews from the catalog, with or without a running daemon."""

from collections.abc import Collection, Iterable

from tierd.base.ids import PartitionId, Uuid
from tierd.config.topic import DAY_MS
from tierd.storage.retention import plan_local_retention, plan_total_retention
from tierd.storage.view import PartitionView, SegmentView
from tierd.tiering.catalog import Catalog
from tierd.tiering.lifecycle import CopyState
from tierd.tiering.outlook import RetentionPreview, build_preview, build_released_preview
from tierd.tiering.rows import CatalogPartition, CatalogSegment

_END_OF_TIME_MS = 2**62


def intact_copies(catalog: Catalog, view: PartitionView, lost: Collection[Uuid]) -> list[SegmentView]:
    """Return the committed copies of the local closed segments, except the *lost* ones."""
    if not view.closed:
        return []
    committed = catalog.in_range(view.id, view.closed[0].base, view.closed[-1].next_base)
    return [segment.view for segment in committed if segment.segment_id not in lost]


def preview_partition(
    catalog: Catalog,
    view: PartitionView,
    copied: Iterable[SegmentView],
    *,
    now_ms: int,
    within_ms: int,
    given_up: int = 0,
) -> RetentionPreview:
    """Preview a partition that has a local log. *copied* is the result of `intact_copies`."""
    settings, until_ms = view.settings, now_ms + within_ms
    limited = settings.retention_ms is not None or settings.retention_bytes is not None
    rows = catalog.segments(view.id) if limited else _pending_deletion(catalog, view.id)
    committed = [row.remote.view for row in rows if row.state is CopyState.COPY_FINISHED]
    expiring = plan_total_retention(view, committed, now_ms=now_ms, until_ms=until_ms)
    local = plan_local_retention(
        view,
        [(segment.base, segment.next_base) for segment in copied],
        now_ms=now_ms,
        until_ms=until_ms,
        given_up=given_up,
        leaving=expiring,
    )
    return build_preview(
        view, expiring, local, rows, delay_ms=delete_delay_ms(catalog.partition(view.id)), now_ms=now_ms
    )


def preview_released(catalog: Catalog, row: CatalogPartition, *, deleted: bool) -> RetentionPreview:
    """Preview a partition whose topic is *deleted* or no longer tiered: only its released segments are pending."""
    rows = _pending_deletion(catalog, row.part)
    return build_released_preview(row.part, row.topic, rows, delay_ms=delete_delay_ms(row), deleted=deleted)


def delete_delay_ms(row: CatalogPartition | None) -> int:
    """Return how long the partition's objects stay in the bucket after they are released."""
    return DAY_MS if row is None or row.delete_delay_ms is None else row.delete_delay_ms


def _pending_deletion(catalog: Catalog, part: PartitionId) -> list[CatalogSegment]:
    return [*catalog.released_before(part, _END_OF_TIME_MS), *catalog.segments(part, CopyState.DELETE_STARTED)]
