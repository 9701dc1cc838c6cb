"""Builds the catalog rows of a head's entries where the bucket agrees with the head, so that no rule is needed."""

from collections.abc import Sequence
from itertools import pairwise

from tierd.archive.catalog.schema import CatalogPartition, CatalogSegment
from tierd.archive.catalog.segment_loader import group_segments, load_row, row_from_head
from tierd.archive.listing.known_segments import list_bases
from tierd.remote.metadata.head_pages import HeadEntry, Page
from tierd.remote.object_keys import SegmentName
from tierd.remote.store_factory import Bucket


def has_offsets_of(entries: Sequence[HeadEntry], page: Page) -> bool:
    """Return whether *entries* have each offset of *page* once, and no other."""
    is_contiguous = all(first.next_base == second.base for first, second in pairwise(entries))
    return bool(entries) and is_contiguous and (entries[0].base, entries[-1].next_base) == page.span


def load_intact_rows(
    bucket: Bucket, partition: CatalogPartition, entries: Sequence[HeadEntry]
) -> list[CatalogSegment] | None:
    """List the objects of consecutive *entries* of a head, and return their rows. Blocking.

    Return None if a segment that has not expired is faulty. Otherwise no unlisted segment is needed at these offsets.
    """
    store, keys, part = bucket.store, bucket.keys, partition.part
    folder = keys.partition_folder(partition.topic, part.topic_id, part.partition)
    objects = list_bases(store, folder, entries[0].base, entries[-1].next_base, len(entries))
    listed, rows = {found.name: found for found in group_segments(keys, objects)}, []
    for entry in entries:
        name = SegmentName(partition.topic, part.topic_id, part.partition, entry.base, entry.segment_id)
        if not entry.size_bytes:
            rows.append(row_from_head(keys, name, entry))
            continue
        row = load_row(store, keys, listed[name], {entry.segment_id: entry}) if name in listed else None
        if row is not None and row.remote.next_base == entry.next_base:
            rows.append(row)
        elif entry.next_base > (partition.log_start or 0):
            return None
    return rows
