"""Checks the bucket before an outdated host removes the logs of a topic that a mirror has retired since. Blocking.

The mirror had confirmed those uploads. But an object that was damaged later has no other copy than the one that came
back with the outdated disk.
"""

from collections.abc import Iterable, Iterator

from tierd.archive.catalog.catalog import Catalog
from tierd.archive.catalog.schema import CatalogSegment
from tierd.archive.catalog.segment_lifecycle import CopyState
from tierd.archive.verify.object_check import check_object, find_unconfirmed_kinds
from tierd.base.offset_ranges import uncovered
from tierd.remote.store_factory import Bucket
from tierd.storage.view import PartitionView
from tierd.tiering.model.repairs import Repair, RepairKind, select_repairs


def find_sole_copies(
    bucket: Bucket, catalog: Catalog, views: Iterable[PartitionView], repairs: Iterable[Repair]
) -> Iterator[Repair]:
    """Yield a repair for each log that *repairs* retire, if it has records that the bucket should have but lacks."""
    retired = {repair.topic_id for repair in select_repairs(repairs, RepairKind.RETIRE_TOPIC)}
    for view in (view for view in views if view.id.topic_id in retired):
        archived = catalog.partition(view.id)
        archived_start = 0 if archived is None else archived.log_start or 0
        start = max(view.local_start, view.log_start, archived_start, catalog.erased.of(view.id))
        rows = catalog.segments(view.id, CopyState.COPY_FINISHED)
        overlapping = (row for row in rows if start < row.remote.next_base and row.remote.base < view.log_end)
        intact = [(row.remote.base, row.remote.next_base) for row in overlapping if _is_intact(bucket, row)]
        if lacking := uncovered([*intact, *view.lost], start, view.log_end):
            part = view.id
            yield Repair(RepairKind.KEEP_RETIRED_RECORDS, view.name.topic, part.topic_id, part.partition, *lacking[0])


def _is_intact(bucket: Bucket, row: CatalogSegment) -> bool:
    kinds = find_unconfirmed_kinds(row, etags={}, is_evicting=True)
    return all(check_object(bucket, None, row, kind) is None for kind in kinds)
