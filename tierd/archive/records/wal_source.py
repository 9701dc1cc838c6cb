"""Adds the write-ahead log (WAL) to the reads and listings of an `ArchiveReader`. Blocking.

A read is first planned on the segments. Only if the selection can reach beyond them, it is planned again on a view in
which the WAL of its partitions has become segments (`archive/wal/view/`). The view keeps these in local files, so the
read does not depend on WAL objects that a running daemon deletes meanwhile.
"""

import weakref
from collections.abc import Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from tierd.archive.catalog.catalog import Catalog
from tierd.archive.inventory.bucket_inventory import BucketInventory
from tierd.archive.records.events import MissingCause, explain
from tierd.archive.records.partition_log import PartitionLog, UnknownEnd
from tierd.archive.records.plan import may_match, passes_horizon
from tierd.archive.records.selection import Selection
from tierd.archive.versions.wal_end import describe_purged_wal_end
from tierd.archive.wal.view.opening import UNREADABLE_WAL, open_scoped_view
from tierd.archive.wal.view.scope import ViewScope
from tierd.base.offset_ranges import Span, intersect
from tierd.config.state_files import CATALOG
from tierd.remote.errors import AccessRefused
from tierd.remote.store_factory import Bucket
from tierd.remote.wrappers.read_only import ReadOnlyStore


@dataclass(frozen=True, slots=True, kw_only=True)
class OpenedWal:
    inventory: BucketInventory | None = None
    """An unscanned inventory of the view. None if the bucket has no WAL, or if that is unreadable."""
    unknown_end: UnknownEnd | None = None
    warnings: Sequence[str] = ()


class WalSource:
    """Opens views. The files of each are deleted once nothing refers to its bucket, or else by `close`."""

    def __init__(self, bucket: Bucket) -> None:
        self._bucket = bucket
        self._finalizers: list[weakref.finalize[Any, Any]] = []

    def open(self, scope: ViewScope) -> OpenedWal:
        """An unreadable WAL makes the ends unknown, but does not hide the segments.

        Raises RemoteUnavailable, DiskFull and OSError.
        """
        with ExitStack() as resources:
            try:
                view = resources.enter_context(open_scoped_view(self._bucket, scope))
            except UNREADABLE_WAL as error:
                cause, detail = (MissingCause.REFUSED, error) if isinstance(error, AccessRefused) else explain(error)
                detail = f"the write-ahead log, which has the newest records, is unreadable: {detail}"
                return OpenedWal(unknown_end=UnknownEnd(cause, detail, self._bucket.keys.wal_folder))
            if view.bucket is self._bucket:
                return OpenedWal()
            directory = resources.enter_context(TemporaryDirectory(prefix="tierd-"))
            catalog = resources.enter_context(closing(Catalog.open(Path(directory) / CATALOG)))
            store = ReadOnlyStore(view.bucket.store)
            self._finalizers = [item for item in self._finalizers if item.alive]
            self._finalizers.append(weakref.finalize(store, resources.pop_all().close))
        unknown_end = None
        if (key := view.lost_end_key) is not None:
            detail = f"the newest WAL object, {key}, is missing or corrupt, so the end is unknown; run `tierd verify`"
            unknown_end = UnknownEnd(MissingCause.CORRUPT, detail, key)
        warnings = (*(view.report.warnings if view.report else ()), describe_purged_wal_end(self._bucket))
        return OpenedWal(
            inventory=BucketInventory(replace(view.bucket, store=store), catalog),
            unknown_end=unknown_end,
            warnings=list(filter(None, warnings)),
        )

    def close(self) -> None:
        for finalizer in self._finalizers:
            finalizer()


def may_need_wal(log: PartitionLog, lost: Sequence[Span], selection: Selection, reached: int) -> bool:
    """Return whether the WAL can change a read of *log*, which has only the segments.

    It may have some of the *lost* offsets, and the markers of open transactions. An earlier run has *reached* that
    offset. The view decides about an end time, because any later batch may have old timestamps.
    """
    start = max(log.log_start, selection.from_offset or 0)
    stop = log.last_stable if selection.read_committed else log.log_end
    if selection.to_offset is not None and selection.to_offset <= max(start, stop):
        stop = selection.to_offset
    else:
        rows = log.segments.rows(max(start, log.segments.tail.start), stop)
        ends = (row.remote.next_base for row in rows if passes_horizon(row.remote, selection.horizon_ms))
        if (end := next(ends, None)) is None or end > stop:
            return True
        stop = end
    if stop <= start:
        return reached > log.log_end
    # Even a gap after the selection can hide the outcome of its transactions.
    return reached > log.log_end or bool(intersect(lost, start, log.log_end))


def may_need_markers(log: PartitionLog, selection: Selection) -> bool:
    """Return whether a transaction that is open at the end of the segments may hide selected records."""
    rows = log.segments.rows(log.last_stable, log.log_end)
    return selection.read_committed and any(may_match(row.remote, selection) for row in rows)
