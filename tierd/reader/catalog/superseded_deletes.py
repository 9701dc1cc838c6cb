"""Decides when the segments that an owner finds superseded are deleted (overlap_resolution.py, "Deletion").

The bucket does not record that time, and watch mode loads a partition again after every restart and election. The delay
of a replaced segment therefore counts from its rewrite, which the generation dates. Otherwise it might never end.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable
from itertools import groupby

from tierd.base.ids import PartitionId
from tierd.config.topic_settings import HOUR_MS
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.schema import CatalogSegment
from tierd.remote.format.rewrites import read_generation

_LEAST_MS = HOUR_MS
"""This load may be the first to prefer the replacement, so readers may still be using the replaced segment."""


def schedule_superseded(
    catalog: Catalog,
    rows: Iterable[CatalogSegment],
    now_ms: int,
    guard_ms: int,
    find_delay_ms: Callable[[PartitionId, str], int],
) -> None:
    """Have *rows* deleted after the age guard, and those that a rewrite has replaced after the delete delay too.

    *find_delay_ms* receives a partition and its topic. The catalog must have the authoritative segments. Blocking.
    """
    by_due_ms: dict[int, list[CatalogSegment]] = defaultdict(list)
    for (part, topic), group in groupby(rows, lambda row: (row.remote.part, row.remote.topic)):
        keep_ms = max(guard_ms, find_delay_ms(part, topic))
        for row in group:
            if (replaced_ms := _find_replaced_ms(catalog, row)) is None:
                by_due_ms[now_ms + guard_ms].append(row)
            else:
                by_due_ms[max(min(replaced_ms, now_ms) + keep_ms, now_ms + min(_LEAST_MS, keep_ms))].append(row)
    for due_ms, due in by_due_ms.items():
        catalog.mark_delete_started(*due, due_ms=due_ms)


def _find_replaced_ms(catalog: Catalog, row: CatalogSegment) -> int | None:
    """Return the time of the rewrite that has the offsets of *row* now, or None if there is none."""
    remote = row.remote
    if not catalog.read_rewrites(remote.part).has_rewritten or not catalog.is_loaded(remote.part, *_span(row)):
        return None
    generations = (read_generation(other.remote.segment_id) for other in catalog.committed(remote.part, *_span(row)))
    latest = max(generations, default=0)
    return 1000 * (latest + 1) if latest > read_generation(remote.segment_id) else None


def _span(row: CatalogSegment) -> tuple[int, int]:
    return row.remote.base, row.remote.next_base
