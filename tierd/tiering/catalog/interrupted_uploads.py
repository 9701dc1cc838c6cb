"""Determines whether an interrupted upload was committed. Blocking."""

from tierd.base.clock import Clock
from tierd.remote.object_keys import SegmentName
from tierd.remote.store_factory import Bucket
from tierd.tiering.catalog.catalog import Catalog
from tierd.tiering.catalog.schema import CatalogSegment
from tierd.tiering.catalog.segment_lifecycle import CopyState
from tierd.tiering.catalog.segment_loader import fetch_committed_row


def resolve_interrupted_upload(
    bucket: Bucket, catalog: Catalog, clock: Clock, row: CatalogSegment, settle_ms: int
) -> CopyState:
    """Resolve a COPY_STARTED row whose upload is no longer running. It is committed if a matching manifest exists.

    Otherwise its objects are deleted after *settle_ms*, when no request can still take effect. Raises
    RemoteUnavailable.
    """
    remote = row.remote
    name = SegmentName(remote.topic, remote.part.topic_id, remote.part.partition, remote.base, remote.segment_id)
    found = fetch_committed_row(bucket.store, name, remote.stem)
    if found is not None:
        catalog.mark_copy_finished(found)
        return CopyState.COPY_FINISHED
    server_ms = bucket.store.now_ms()
    catalog.mark_delete_started(row, due_ms=(clock.now_ms() if server_ms is None else server_ms) + settle_ms)
    return CopyState.DELETE_STARTED
