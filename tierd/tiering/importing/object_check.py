"""Finds the archived segments whose objects are missing, with one listing for many small partitions. Blocking."""

from collections.abc import Collection, Iterator, Sequence
from itertools import groupby, takewhile

from tierd.base.ids import PartitionId
from tierd.remote.store_factory import Bucket
from tierd.tiering.catalog.catalog import Catalog
from tierd.tiering.catalog.lost_segments import find_faults
from tierd.tiering.catalog.schema import CatalogSegment
from tierd.tiering.catalog.segment_lifecycle import CopyState

_SEGMENTS_PER_LISTING = 333
"""Their objects fit into one response."""


def group_for_listing(catalog: Catalog, parts: Collection[PartitionId]) -> Iterator[list[PartitionId]]:
    """Divide those of *parts* that have segments into groups whose objects are adjacent, in key order.

    A group has one large partition, or as many small ones as one response lists, including the partitions in between.
    """
    known = sorted((row.part for row in catalog.partitions()), key=lambda part: (part.topic_id, f"{part.partition}/"))
    for _, topic in groupby(known, lambda part: part.topic_id):
        group: list[PartitionId] = []
        total = 0
        for part in topic:
            segments = len(catalog.views(part)) if group or part in parts else 0
            if group and total + segments > _SEGMENTS_PER_LISTING:
                yield group
                group, total = [], 0
            if segments and part in parts:
                group.append(part)
            total += segments if group else 0
        if group:
            yield group


def find_damaged(bucket: Bucket, catalog: Catalog, group: Sequence[PartitionId]) -> list[CatalogSegment]:
    """Return the committed segments of one group that lack an object or have one of the wrong size.

    Raises RemoteUnavailable.
    """
    rows = [row for part in group for row in catalog.segments(part, CopyState.COPY_FINISHED) if row.remote.size_bytes]
    if not rows:
        return []
    keys, first, last = bucket.keys, rows[0].remote, rows[-1].remote
    begin, end = (keys.at_base(at.topic, at.part.topic_id, at.part.partition, at.base) for at in (first, last))
    if first.part == last.part:
        folder = keys.partition_folder(first.topic, first.part.topic_id, first.part.partition)
    else:
        folder = keys.topic_folder(first.topic, first.part.topic_id)
    faults = find_faults(rows, takewhile(lambda info: info.key[: len(end)] <= end, bucket.store.list(folder, begin)))
    return [row for row in rows if row.remote.segment_id in faults]
