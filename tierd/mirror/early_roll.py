"""Rolls large segments while `tierd copy --roll` is still fetching, so that their flushes and uploads overlap that."""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId
from tierd.broker.broker import Broker
from tierd.broker.partitions.partition import Partition
from tierd.config.topic_settings import MIB
from tierd.status.mirror_progress import MirrorProgress, PartitionProgress

_MIN_FETCHED_BYTES = MIB // 2
_MIN_UNFINISHED_BYTES = 32 * MIB
_MAX_LAG_SHARE = 0.25
_MIN_TOTAL_LAG_OFFSETS = 10_000
"""With less, the command's own roll follows at once."""
_MIN_INTERVAL_S = 0.1
_SCANNED_PARTITIONS_PER_S = 2000


def should_roll_early(size_bytes: int, offsets: int, lag_offsets: int) -> bool:
    """Decide for an active segment that spans *offsets*. Rolling before the end costs a further, smaller segment."""
    if not lag_offsets:
        return size_bytes >= _MIN_FETCHED_BYTES
    return size_bytes >= _MIN_UNFINISHED_BYTES and lag_offsets <= _MAX_LAG_SHARE * offsets


async def roll_early(broker: Broker, read_progress: Callable[[], MirrorProgress]) -> None:
    """Run until cancelled. Each partition is rolled at most once."""
    rolled: set[PartitionId] = set()
    while True:
        rows = read_progress().partitions
        due = {local.id for local in broker.partitions if _is_due(local, rows.get(local.id))} - rolled
        if due and sum(row.lag_offsets or 0 for row in rows.values()) >= _MIN_TOTAL_LAG_OFFSETS:
            rolled |= due
            with suppress(TierdError, OSError):  # The command's own roll reports it.
                await broker.housekeeping.roll(due)
        await asyncio.sleep(max(len(rows) / _SCANNED_PARTITIONS_PER_S, _MIN_INTERVAL_S))


def _is_due(local: Partition, row: PartitionProgress | None) -> bool:
    if row is None or row.lag_offsets is None or not local.tiered or local.offline:
        return False
    active = local.log.active_view()
    return active is not None and should_roll_early(active.size_bytes, active.next_base - active.base, row.lag_offsets)
