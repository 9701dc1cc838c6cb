"""Gives the planners of total retention the catalog's segments, and reads only as far as a plan goes.

A size limit needs the size of the whole log, which comes from the totals of the catalog's blocks. The functions are
thread-safe, and raise NotLoaded.
"""

import heapq
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import islice
from operator import attrgetter
from typing import NamedTuple

from tierd.base.clock_guard import TRUSTED_CLOCK, ClockVerdict
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span, subtract
from tierd.config.topic_settings import DAY_MS
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.schema import CatalogPartition
from tierd.reader.catalog.segment_queries import MAX_OFFSET
from tierd.reader.catalog.segment_scans import iter_summary
from tierd.remote.format.heads import Expiry
from tierd.storage.retention import (
    SegmentRemoval,
    iter_total_retention,
    measure_log,
    plan_local_retention,
    plan_total_retention,
)
from tierd.storage.view import PartitionView, SegmentView

_BY_BASE = attrgetter("base")


class ExpiredRange(NamedTuple):
    stop: int
    """The log start offset after the expiry."""
    segments: int


def iter_expiring(
    catalog: Catalog, view: PartitionView, *, now_ms: int, until_ms: int | None = None, below: int | None = None
) -> Iterator[SegmentRemoval]:
    """Like `plan_total_retention`, for forecasts. Use `find_expired` to decide on a deletion."""
    remote = catalog.iter_views(view.id, view.log_start)
    log_bytes = _measure(catalog, view, ())
    return iter_total_retention(view, remote, log_bytes, now_ms=now_ms, until_ms=until_ms, below=below)


def find_expired(
    catalog: Catalog,
    view: PartitionView,
    others: Sequence[SegmentView] = (),
    *,
    now_ms: int,
    verdict: ClockVerdict = TRUSTED_CLOCK,
    max_segments: int | None = None,
    enough: int = MAX_OFFSET,
) -> ExpiredRange:
    """Return what total retention deletes now, if the bucket has the committed segments and *others*.

    The plan ends early after *max_segments*, or once it has reached the offset *enough*.

    A segment that is deleted after the log was measured, and before the plan reaches it, would count as retained bytes
    and let too much expire. The plan is therefore repeated if the size has changed.
    """
    others = sorted(others, key=_BY_BASE)
    measure = partial(_measure, catalog, view, others)
    log_bytes = measure()
    while True:
        remote = heapq.merge(others, catalog.iter_views(view.id, view.log_start), key=_BY_BASE)
        removals = iter_total_retention(view, remote, log_bytes, now_ms=now_ms, verdict=verdict)
        stop, count = view.log_start, 0
        for removal in islice(removals, max_segments):
            stop, count = removal.segment.next_base, count + 1
            if stop >= enough:
                break
        planned_bytes, log_bytes = log_bytes, measure()
        if log_bytes == planned_bytes:
            return ExpiredRange(stop, count)


def as_unexpired(view: PartitionView, start: int, stop: int) -> PartitionView:
    """Return an imagined log that starts at *start*, and whose plans end at *stop*, its last stable offset."""
    return replace(view, log_start=start, last_stable=stop)


def find_local_base(view: PartitionView) -> int:
    """Return the offset below which no closed local segment overlaps a remote one."""
    return view.closed[0].base if view.closed else MAX_OFFSET


def _measure(catalog: Catalog, view: PartitionView, others: Sequence[SegmentView]) -> int:
    """Return `measure_log`, or 0 if no limit depends on it."""
    if view.settings.retention_bytes is None or not view.settings.lets_go:
        return 0
    only_committed = max(view.log_start, *(segment.next_base for segment in others), 0), find_local_base(view)
    summary = iter_summary(catalog, view.id, view.log_start, [only_committed])
    return measure_log(view, heapq.merge(others, summary, key=_BY_BASE))


# --- Reads from the catalog which deletions by retention can be taken back.
# `tierd/tiering/retention/cancelled_deletes.py` explains the expiry record, and how a deletion is taken back.
def read_expiry(catalog: Catalog, part: PartitionId) -> Expiry | None:
    """Return the offsets below the log start offset whose deletion can be taken back, or None if there are none.

    The stored record is not enough. It may announce a move of the log start offset that has not happened, and a later
    DeleteRecords request, erasure or topic deletion makes the deletion final.
    """
    partition = catalog.partition(part)
    if partition is None or not partition.log_start:
        return None
    stored = catalog.expiries.get(part)
    if stored is None or catalog.is_topic_deleted(part.topic_id):
        return None
    expiry = stored.fit_to(partition.log_start, catalog.erased.of(part))
    return expiry if expiry.start < expiry.stop else None


def delete_delay_ms(row: CatalogPartition | None) -> int:
    """Return how long the partition's objects stay in the bucket after they are released."""
    return DAY_MS if row is None or row.delete_delay_ms is None else row.delete_delay_ms


def list_restorable(catalog: Catalog, view: PartitionView) -> list[Span]:
    """Return the expired offsets whose segments are gone, and at which an operator may put the objects back.

    There are none if the live log alone has reached its size limit, because that limit would delete them again.
    """
    expiry = read_expiry(catalog, view.id)
    if expiry is None:
        return []
    limit_bytes = view.settings.retention_bytes
    if limit_bytes is not None and catalog.bytes_above(view.id, expiry.stop) >= limit_bytes:
        return []
    return subtract(expiry.archived_spans, catalog.list_spans(view.id))


# --- Turns the plans of `storage/retention.py` into the offsets that retention moves to. Performs no I/O.
# `tierd/tiering/retention/manager.py` explains the offsets, and the checks that precede each move.
def truncated_segments_end(view: PartitionView, remote: Iterable[SegmentView]) -> int:
    """Return the end of the last local segment that is smaller than its remote copy, or else the local start offset.

    Only the cleaner shrinks a segment after its upload, so any other smaller file means that the disk has lost
    records. Its copy may consist of several remote segments. They are compared with it only if together they have
    exactly its offsets.
    """
    copies = {copy.base: copy for copy in remote}
    end = view.local_start
    for segment in view.closed:
        copied_to = segment.base
        copied_bytes = 0
        while copied_to < segment.next_base and copied_to in copies:
            copied_bytes += copies[copied_to].size_bytes
            copied_to = copies[copied_to].next_base
        is_compacted = view.cleaning or segment.base < max(view.cleaned_to or 0, view.erased_keys_to)
        if copied_to == segment.next_base and segment.size_bytes < copied_bytes and not is_compacted:
            end = segment.next_base
    return end


def local_start_target(
    view: PartitionView,
    committed: Iterable[tuple[int, int]],
    *,
    now_ms: int,
    everything: bool = False,
    truncated_end: int = 0,
    verdict: ClockVerdict = TRUSTED_CLOCK,
) -> int:
    """Return the local start offset after the evictions that local retention allows now.

    *committed* are the offset ranges of the intact remote copies. *everything* ignores the local limits, and so do the
    segments up to *truncated_end*. Neither evicts a segment that has no copy.
    """
    evictions, _ = plan_local_retention(
        view, committed, now_ms=now_ms, everything=everything, given_up=truncated_end, verdict=verdict
    )
    return max(view.local_start, evictions[-1].segment.next_base if evictions else 0)


def log_start_target(view: PartitionView, remote: Iterable[SegmentView], *, now_ms: int) -> int:
    """Return the log start offset after the deletions that total retention allows now."""
    expired = plan_total_retention(view, remote, now_ms=now_ms)
    return expired[-1].segment.next_base if expired else view.log_start


def find_expired_end(view: PartitionView, remote: Iterable[SegmentView], expiry: Expiry, *, now_ms: int) -> int:
    """Return where the log would start if only the limits of *view* had ever applied, at most at `expiry.stop`.

    The *remote* segments from there on must be kept, although they are below the real log start offset. The function
    plans total retention for an imagined log that starts at `expiry.start`. No plan passes the last stable offset, so
    setting that to `expiry.stop` confines the plan to the expired offsets.
    """
    return log_start_target(as_unexpired(view, expiry.start, expiry.stop), remote, now_ms=now_ms)
