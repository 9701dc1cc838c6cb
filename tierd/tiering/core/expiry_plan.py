"""Gives the planners of total retention the catalog's segments, and reads only as far as a plan goes.

A size limit needs the size of the whole log, which comes from the totals of the catalog's blocks. The functions are
thread-safe, and raise NotLoaded.
"""

import heapq
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import islice
from operator import attrgetter
from typing import NamedTuple

from tierd.archive.catalog.catalog import Catalog
from tierd.archive.catalog.segment_queries import MAX_OFFSET
from tierd.archive.catalog.segment_scans import iter_summary
from tierd.base.clock_verdict import TRUSTED_CLOCK, ClockVerdict
from tierd.storage.retention import SegmentRemoval, iter_total_retention, measure_log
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
