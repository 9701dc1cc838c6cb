"""Keeps a mirror's disk usage low when the source delivers faster than the bucket accepts. Event loop thread only.

The *local tail* is the part of the logs that is not uploaded yet, and so cannot be evicted. Limiting it must not lose
records that the source deletes meanwhile. So fetching pauses only while uploads make progress, and continues if they
stall or this check fails. It has no part in the rule of continuity.py, whose "tail" is a single batch header.

This limit does not depend on the free space. `broker/maintenance/space_keeper.py` has the rule for a low disk.
"""

import asyncio
import logging
from dataclasses import dataclass

from tierd.base.errors import TierdError
from tierd.broker.broker import Broker
from tierd.broker.partitions.partition import Partition
from tierd.config.topic_settings import GIB, MIB
from tierd.mirror.fetch_limits import FetchLimits

log = logging.getLogger(__name__)

MAX_BACKLOG_BYTES = GIB
STALLED_MS = 60_000
"""Without an upload for this long, fetching continues, because the source may delete what the disk could hold."""
_INTERVAL_S = 1.0
_SCAN_BYTES = 16 * MIB
"""The partitions are scanned after this much was fetched, so that an idle mirror does no work."""


@dataclass(slots=True)
class LocalTail:
    """Pauses fetching while too much waits for its upload."""

    broker: Broker
    limits: FetchLimits
    _scanned_bytes: int = 0
    """`limits.fetched_bytes` at the last scan."""
    _uploaded_offsets: int = 0
    """The sum of the partitions' uploaded end offsets, which changes with every upload."""
    _progress_ms: int = 0
    """When a segment was last uploaded, or the backlog was last within its limit."""

    async def run(self) -> None:
        self._progress_ms = self.broker.partitions.clock.monotonic_ms()
        while True:
            await asyncio.sleep(_INTERVAL_S)
            try:
                self.check()
            except (TierdError, OSError) as error:
                log.debug("cannot limit the local tail: %s", error)
                self.limits.is_allowed.set()

    def check(self) -> None:
        has_fetched_enough = self.limits.fetched_bytes - self._scanned_bytes >= _SCAN_BYTES
        is_paused = not self.limits.is_allowed.is_set()
        if has_fetched_enough or is_paused:
            self._scanned_bytes = self.limits.fetched_bytes
            self._pause_or_resume_fetching()

    def _list_partitions(self) -> list[Partition]:
        return [partition for partition in self.broker.partitions if partition.tiered and not partition.offline]

    def _pause_or_resume_fetching(self) -> None:
        partitions = self._list_partitions()
        now_ms = self.broker.partitions.clock.monotonic_ms()
        is_over_limit = sum(map(_measure_backlog, partitions)) > MAX_BACKLOG_BYTES
        uploaded_offsets = sum(partition.copied_to or 0 for partition in partitions)
        has_uploaded_since = uploaded_offsets != self._uploaded_offsets
        if has_uploaded_since or not is_over_limit:
            self._uploaded_offsets = uploaded_offsets
            self._progress_ms = now_ms
        have_uploads_stalled = now_ms - self._progress_ms >= STALLED_MS
        if is_over_limit and not have_uploads_stalled:
            self.limits.is_allowed.clear()
        else:
            self.limits.is_allowed.set()


def _measure_backlog(partition: Partition) -> int:
    """Return the size of the closed segments that wait for nothing but the bucket."""
    local_log = partition.log
    if local_log.settings.remote_log_copy_disable or local_log.settings.tierd_copy_lag_ms:
        return 0
    uploaded_to = partition.copied_to or 0
    waiting = (segment for segment in local_log.closed() if uploaded_to < segment.next_base <= local_log.last_stable)
    return sum(segment.size_bytes for segment in waiting)
