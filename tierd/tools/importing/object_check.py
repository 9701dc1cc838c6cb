"""Finds the archived segments whose objects are missing, with one listing for many small partitions. Blocking."""

from collections.abc import Collection

from tierd.archive.catalog.catalog import Catalog
from tierd.archive.catalog.lost_segments import find_faults
from tierd.archive.catalog.schema import CatalogSegment
from tierd.archive.catalog.segment_lifecycle import CopyState
from tierd.archive.catalog.segment_memory import reserve_for_segments
from tierd.archive.listing.known_segments import list_intact, list_pages
from tierd.archive.listing.request_plan import ListingGroup, plan_listings
from tierd.base.ids import PartitionId
from tierd.remote.store_factory import Bucket


def group_for_listing(catalog: Catalog, parts: Collection[PartitionId]) -> list[ListingGroup]:
    """Group those of *parts* that have archived segments."""
    others = [row.part for row in catalog.partitions() if row.part not in parts]
    groups = plan_listings({part: catalog.count_segments(part) for part in parts}, others)
    return [group for group in groups if group.segments]


def find_damaged(bucket: Bucket, catalog: Catalog, group: ListingGroup) -> list[CatalogSegment]:
    """Return the group's committed segments that lack an object or have one of the wrong size.

    Raises RemoteUnavailable.
    """
    with reserve_for_segments(bucket, catalog, *group.parts):
        return _compare_with_listing(bucket, catalog, group)


def _compare_with_listing(bucket: Bucket, catalog: Catalog, group: ListingGroup) -> list[CatalogSegment]:
    rows = {part: catalog.segments(part, CopyState.COPY_FINISHED) for part in group.parts}
    intact = {} if group.digits is None else list_intact(bucket, group.digits, rows)
    damaged: list[CatalogSegment] = []
    for suspects in (rows[part] for part in rows if part not in intact):
        faults = find_faults(suspects, list_pages(bucket, suspects))
        damaged += (row for row in suspects if row.remote.segment_id in faults)
    return damaged
