"""Finds the archived segments whose objects are missing, with one listing for many small partitions. Blocking."""

from collections.abc import Collection

from tierd.base.ids import PartitionId
from tierd.remote.store_factory import Bucket
from tierd.tiering.catalog.catalog import Catalog
from tierd.tiering.catalog.lost_segments import find_faults
from tierd.tiering.catalog.schema import CatalogSegment
from tierd.tiering.catalog.segment_lifecycle import CopyState
from tierd.tiering.catalog.segment_memory import count_segments
from tierd.tiering.integrity.listing_plan import ListingGroup, plan_listings
from tierd.tiering.integrity.listings import list_pages


def group_for_listing(catalog: Catalog, parts: Collection[PartitionId]) -> list[ListingGroup]:
    """Group those of *parts* that have archived segments."""
    others = [row.part for row in catalog.partitions() if row.part not in parts]
    groups = plan_listings({part: count_segments(catalog, part) for part in parts}, others)
    return [group for group in groups if group.segments]


def find_damaged(bucket: Bucket, catalog: Catalog, group: ListingGroup) -> list[CatalogSegment]:
    """Return the group's committed segments that lack an object or have one of the wrong size.

    Raises RemoteUnavailable.
    """
    rows = [row for part in group.parts for row in catalog.segments(part, CopyState.COPY_FINISHED)]
    if not rows:
        return []
    if group.digits is None:
        faults = find_faults(rows, list_pages(bucket, rows))
    else:
        folder = bucket.keys.topic_folder(rows[0].remote.topic, rows[0].remote.part.topic_id)
        faults = find_faults(rows, bucket.store.list(folder + group.digits))
    return [row for row in rows if row.remote.segment_id in faults]
