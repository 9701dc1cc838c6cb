"""Deletes the objects of segments."""

import logging
from collections.abc import Sequence

from tierd.remote.keys import ObjectKind
from tierd.remote.open import Bucket
from tierd.remote.store import DeleteOutcome
from tierd.tiering.catalog import Catalog
from tierd.tiering.lifecycle import CopyState
from tierd.tiering.refusals import REFUSED_RETRY_MS, BatchRefusal, RefusedDeletes
from tierd.tiering.rows import CatalogSegment

log = logging.getLogger(__name__)

BATCH = 300
"""Segments per batch. With three objects each, a request stays below the S3 limit of 1,000 keys."""


def delete_segments(
    bucket: Bucket, catalog: Catalog, refusals: RefusedDeletes, segments: Sequence[CatalogSegment], *, now_ms: int
) -> int:
    """Delete the segments and return how many were deleted. Blocking.

    A refused delete stays DELETE_STARTED and is due again in a day. After RemoteUnavailable, `due_deletes` returns the
    unfinished ones.
    """
    deleted = 0
    for start in range(0, len(segments), BATCH):
        batch = segments[start : start + BATCH]
        catalog.mark_delete_started(*[row for row in batch if row.state is not CopyState.DELETE_STARTED])
        deleted += _delete_batch(bucket, catalog, refusals, batch, now_ms)
    return deleted


def due_deletes(catalog: Catalog, now_ms: int) -> list[CatalogSegment]:
    started = catalog.in_state(CopyState.DELETE_STARTED)
    return [row for row in started if row.due_ms is None or row.due_ms <= now_ms]


def _delete_batch(
    bucket: Bucket, catalog: Catalog, refusals: RefusedDeletes, batch: Sequence[CatalogSegment], now_ms: int
) -> int:
    with_objects = [row for row in batch if row.remote.size_bytes]
    for row in with_objects:
        if row.remote.log_etag is None and row.records is None:
            _abort_uploads(bucket, row)
    outcomes = bucket.store.delete([row.remote.manifest_key for row in with_objects])
    refused = _refused(outcomes)
    ready = [row for row in with_objects if row.remote.manifest_key not in refused]
    outcomes += bucket.store.delete([key for row in ready for key in (row.remote.log_key, row.remote.indexes_key)])
    refused = _refused(outcomes)
    refused_rows = [row for row in with_objects if refused & _keys(row)]
    if refused_rows:
        catalog.mark_delete_started(*refused_rows, due_ms=now_ms + REFUSED_RETRY_MS)
    done = [row for row in batch if row not in refused_rows]
    catalog.mark_delete_finished(*done)
    _record_refusal(refusals, batch, BatchRefusal.of(outcomes), len(refused_rows), now_ms)
    return len(done)


def _record_refusal(
    refusals: RefusedDeletes, batch: Sequence[CatalogSegment], refusal: BatchRefusal | None, segments: int, now_ms: int
) -> None:
    if refusal is not None:  # log once per batch
        fields = {"segments": segments, "key": refusal.key, "reason": refusal.why, "locked_until_ms": refusal.until_ms}
        log.error("the bucket refused a delete; retrying in one day", extra=fields)
    for part in {row.remote.part for row in batch}:
        batch_refusal = refusal if refusal is not None and any(refusal.key in _keys(row) for row in batch) else None
        refusals.record_batch(part, batch_refusal, now_ms + REFUSED_RETRY_MS)


def _keys(row: CatalogSegment) -> set[str]:
    return {row.remote.stem + kind for kind in ObjectKind}


def _refused(outcomes: Sequence[DeleteOutcome]) -> set[str]:
    return {outcome.key for outcome in outcomes if outcome.refused is not None}


def _abort_uploads(bucket: Bucket, row: CatalogSegment) -> None:
    """Abort the multipart uploads that a failed or interrupted attempt left behind."""
    for upload in list(bucket.store.list_uploads(row.remote.log_key)):
        bucket.store.abort_upload(upload.key, upload.upload_id)
