"""Reads from the catalog which deletions by retention can be taken back.

`tierd/tiering/retention/cancelled_deletes.py` explains the expiry record, and how a deletion is taken back.
"""

from tierd.archive.catalog.catalog import Catalog
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span, subtract
from tierd.remote.metadata.expiry import Expiry
from tierd.storage.view import PartitionView


def read_expiry(catalog: Catalog, part: PartitionId) -> Expiry | None:
    """Return the offsets below the log start offset whose deletion can be taken back, or None if there are none.

    The stored record is not enough. It may announce a move of the log start offset that has not happened, and a later
    DeleteRecords request, erasure or topic deletion makes the deletion final.
    """
    partition = catalog.partition(part)
    if partition is None or not partition.log_start:
        return None
    stored = catalog.expiries.get(part)
    if stored is None or _is_topic_deleted(catalog, part):
        return None
    expiry = stored.fit_to(partition.log_start, catalog.erased.of(part))
    return expiry if expiry.start < expiry.stop else None


def _is_topic_deleted(catalog: Catalog, part: PartitionId) -> bool:
    stored = catalog.topic(part.topic_id)
    if stored is None:
        return False
    topic, _ = stored
    return topic.deleted_ms is not None


def list_restorable(catalog: Catalog, view: PartitionView) -> list[Span]:
    """Return the expired offsets whose segments are gone, and at which an operator may put the objects back.

    There are none if the live log alone has reached its size limit, because that limit would delete them again.
    """
    expiry = read_expiry(catalog, view.id)
    if expiry is None:
        return []
    limit_bytes = view.settings.retention_bytes
    if limit_bytes is not None and catalog.bytes_above(view.id, expiry.stop) >= limit_bytes:
        return []
    return subtract(expiry.archived_spans, catalog.list_spans(view.id))
