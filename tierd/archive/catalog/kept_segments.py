"""Decides which superseded segments are kept although their deletion is due.

This is a part of the rule in overlap_resolution.py. A superseded segment may have the only copy of some records, for
example after a takeover. Its row stays DELETE_STARTED, so it is not read, but its objects stay in the bucket until one
of these is true:

- Each of its records has expired, or is also in an authoritative segment that is not known to be lost. In watch mode,
  the records that an election in Kafka has discarded need not be.
- Its topic is deleted.
- Any of its offsets is erased. An erasure must remove every copy, even if the segment has later records too.

This is decided at the time of the deletion, not when it is scheduled. So it covers an authoritative segment that has
been lost in between, and the rows that earlier releases have scheduled.
"""

from collections.abc import Iterable

from tierd.archive.catalog.catalog import Catalog
from tierd.archive.catalog.lost_segments import read_lost_ids
from tierd.archive.catalog.overlap_resolution import find_unique_offsets
from tierd.archive.catalog.schema import CatalogSegment
from tierd.archive.catalog.segment_lifecycle import CopyState
from tierd.base.ids import PartitionId, Uuid


def without_kept(catalog: Catalog, rows: Iterable[CatalogSegment]) -> list[CatalogSegment]:
    """Return *rows* without the superseded segments that must not be deleted yet."""
    return [row for row in rows if not is_only_copy(catalog, row)]


def list_kept(catalog: Catalog) -> list[CatalogSegment]:
    return [row for row in catalog.in_state(CopyState.DELETE_STARTED) if is_only_copy(catalog, row)]


def is_only_copy(catalog: Catalog, row: CatalogSegment) -> bool:
    """Return whether *row* is a superseded segment that must be kept."""
    if not row.is_superseded:
        return False
    remote = row.remote
    if _is_topic_deleted(catalog, remote.part.topic_id):
        return False
    has_erased_offsets = remote.base < catalog.erased.of(remote.part)
    if has_erased_offsets:
        return False
    lost_ids = read_lost_ids(catalog)
    authoritative = catalog.committed(remote.part, remote.base, remote.next_base)
    readable = [other for other in authoritative if other.remote.segment_id not in lost_ids]
    retained_from = _find_retained_start(catalog, remote.part)
    follows_elections = not catalog.has_held_claim  # Without claims, the leader epochs are Kafka's.
    return bool(find_unique_offsets(row, readable, retained_from, follows_elections=follows_elections))


def _is_topic_deleted(catalog: Catalog, topic_id: Uuid) -> bool:
    found = catalog.topic(topic_id)
    return found is not None and found[0].deleted_ms is not None


def _find_retained_start(catalog: Catalog, part: PartitionId) -> int:
    """Return the log start offset, or a lower one if a raised retention limit has cancelled deletes below it."""
    partition = catalog.partition(part)
    kept_from = catalog.expiries.find_kept_from(part)
    if kept_from is not None:
        return kept_from
    if partition is None or partition.log_start is None:
        return 0
    return partition.log_start
