"""Checks the bucket before an outdated host removes the logs of a topic that a mirror has retired since. Blocking.

The mirror had confirmed those uploads. But an object that was damaged later has no other copy than the one that came
back with the outdated disk.
"""

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, closing
from functools import partial

from tierd.archive.catalog.catalog import IN_MEMORY, Catalog
from tierd.archive.catalog.interrupted_uploads import server_time_ms
from tierd.archive.catalog.partition_loader import PartitionLoader
from tierd.archive.catalog.schema import CatalogSegment
from tierd.archive.catalog.segment_loader import list_segments
from tierd.archive.verify.object_check import check_object, find_unconfirmed_kinds
from tierd.base.clock import Clock
from tierd.base.errors import TierdError
from tierd.base.offset_ranges import Span, uncovered
from tierd.remote.metadata.heads import read_head
from tierd.remote.store_factory import Bucket
from tierd.storage.view import PartitionView
from tierd.tiering.model.repairs import Repair, RepairKind, select_repairs

log = logging.getLogger(__name__)


def find_sole_copies(
    bucket: Bucket, catalog: Catalog, views: Iterable[PartitionView], repairs: Iterable[Repair]
) -> Iterator[Repair]:
    """Yield a repair for each log that *repairs* retire, if it has records that the bucket should have but lacks."""
    retired = {repair.topic_id for repair in select_repairs(repairs, RepairKind.RETIRE_TOPIC)}
    for view in (view for view in views if view.id.topic_id in retired):
        yield from _plan_repair(view, _list_lacking(bucket, catalog, view))


def find_sole_copies_without_catalog(
    open_remote: Callable[[], AbstractContextManager[Bucket]] | None, clock: Clock, views: Sequence[PartitionView]
) -> list[Repair]:
    """Return the same repairs for the logs of a retired topic, before the tierer has started.

    If the bucket cannot be read, all records are kept.
    """
    if open_remote is not None:
        try:
            with open_remote() as bucket, closing(Catalog.open(IN_MEMORY)) as catalog:
                for view in views:
                    _load_partition(bucket, catalog, clock, view)
                return [repair for view in views for repair in _plan_repair(view, _list_lacking(bucket, catalog, view))]
        except (TierdError, OSError) as error:
            log.warning("cannot check the objects of a retired topic", extra={"why": str(error)})
    return [repair for view in views for repair in _plan_repair(view, uncovered(view.lost, _start(view), view.log_end))]


def _load_partition(bucket: Bucket, catalog: Catalog, clock: Clock, view: PartitionView) -> None:
    name = (view.name.topic, view.id.topic_id, view.id.partition)
    stored = read_head(bucket.store, bucket.keys, *name)
    listed = list_segments(bucket.store, bucket.keys, bucket.keys.partition_folder(*name))
    loader = PartitionLoader(bucket, catalog, partial(server_time_ms, bucket.store, clock), is_read_only=True)
    loader.load(view.id, listed, None if stored is None else stored.head)


def _list_lacking(bucket: Bucket, catalog: Catalog, view: PartitionView) -> list[Span]:
    archived = catalog.partition(view.id)
    archived_start = 0 if archived is None else archived.log_start or 0
    start = max(_start(view), archived_start, catalog.erased.of(view.id))
    overlapping = catalog.committed(view.id, start, view.log_end)
    intact = [(row.remote.base, row.remote.next_base) for row in overlapping if _is_intact(bucket, row)]
    return uncovered([*intact, *view.lost], start, view.log_end)


def _start(view: PartitionView) -> int:
    return max(view.local_start, view.log_start)


def _plan_repair(view: PartitionView, lacking: Sequence[Span]) -> Iterator[Repair]:
    """Yield one repair, from the first of the *lacking* offsets, or none."""
    if lacking:
        part = view.id
        yield Repair(RepairKind.KEEP_RETIRED_RECORDS, view.name.topic, part.topic_id, part.partition, *lacking[0])


def _is_intact(bucket: Bucket, row: CatalogSegment) -> bool:
    kinds = find_unconfirmed_kinds(row, etags={}, is_evicting=True)
    return all(check_object(bucket, None, row, kind) is None for kind in kinds)
