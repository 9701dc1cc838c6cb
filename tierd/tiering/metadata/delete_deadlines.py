"""Computes the deadlines in the bucket's metadata that tell readers how long deleted data stays."""

from dataclasses import replace

from tierd.archive.catalog.catalog import Catalog
from tierd.archive.catalog.schema import CatalogPartition
from tierd.base.ids import PartitionId
from tierd.config.topic_settings import DAY_MS
from tierd.remote.metadata.heads import PendingDelete
from tierd.remote.metadata.topic_files import TopicFile

_MAX_PENDING_DELETES = 16


def pending_deletes(catalog: Catalog, row: CatalogPartition | None) -> tuple[PendingDelete, ...]:
    """Return the next `Head.pending_deletes`. Releases that are close in time share the earliest of their deadlines."""
    if row is None or not row.log_start or not (releases := catalog.release_times(row.part, row.log_start)):
        return ()
    times_ms = [released_ms for _, released_ms in releases]
    step_ms = (max(times_ms) - min(times_ms)) // _MAX_PENDING_DELETES + 1
    merged: list[PendingDelete] = []
    for stop, released_ms in releases:
        due_ms = released_ms + _delay_ms(row)
        if merged and due_ms < merged[-1].due_ms + step_ms:
            due_ms = min(due_ms, merged.pop().due_ms)
        merged.append(PendingDelete(stop=stop, due_ms=due_ms))
    return tuple(merged)


def with_deadline(file: TopicFile, catalog: Catalog) -> TopicFile:
    """Return *file* with what is deleted, and when, if it is a tombstone."""
    if file.deleted_ms is None:
        return file
    found = (catalog.partition(PartitionId(file.topic_id, number)) for number in range(file.partitions))
    rows = [row for row in found if row is not None]
    offsets = {row.part.partition: (row.log_start or 0, row.copied_to or 0) for row in rows}
    return replace(
        file,
        delete_due_ms=min((file.deleted_ms + _delay_ms(row) for row in rows), default=None),
        deleted_offsets={number: (min(start, stop), stop) for number, (start, stop) in offsets.items() if stop},
    )


def _delay_ms(row: CatalogPartition) -> int:
    return DAY_MS if row.delete_delay_ms is None else row.delete_delay_ms
