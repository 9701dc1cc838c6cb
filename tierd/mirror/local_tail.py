"""Keeps a mirror's disk usage low when the source delivers faster than the bucket accepts. Event loop thread only."""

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
MIN_ROLL_BYTES = MIB
_INTERVAL_S = 1.0
_SCAN_BYTES = 16 * MIB
"""The partitions are scanned after this much was fetched, so that an idle mirror does no work."""


@dataclass(slots=True)
class LocalTail:
    """Pauses fetching while too much waits for its upload, and rolls segments when the disk is nearly full."""

    broker: Broker
    limits: FetchLimits
    _scanned_bytes: int = 0
    _uploaded_offsets: int = 0
    _progress_ms: int = 0
    """When a segment was last uploaded, or the backlog was last within its limit."""

    async def run(self) -> None:
        self._progress_ms = self.broker.partitions.clock.monotonic_ms()
        while True:
            await asyncio.sleep(_INTERVAL_S)
            try:
                await self.check()
            except (TierdError, OSError) as error:
                log.debug("cannot limit the local tail: %s", error)
                self.limits.is_allowed.set()

    async def check(self) -> None:
        if self.limits.fetched_bytes - self._scanned_bytes >= _SCAN_BYTES or not self.limits.is_allowed.is_set():
            self._scanned_bytes = self.limits.fetched_bytes
            self._wait_for_uploads()
        await self._roll_if_low_on_space()

    def _list_partitions(self) -> list[Partition]:
        return [part for part in self.broker.partitions if part.tiered and not part.offline]

    def _wait_for_uploads(self) -> None:
        partitions, now_ms = self._list_partitions(), self.broker.partitions.clock.monotonic_ms()
        is_behind = sum(map(_measure_backlog, partitions)) > MAX_BACKLOG_BYTES
        uploaded_offsets = sum(partition.copied_to or 0 for partition in partitions)
        if not is_behind or uploaded_offsets != self._uploaded_offsets:
            self._uploaded_offsets, self._progress_ms = uploaded_offsets, now_ms
        if is_behind and now_ms - self._progress_ms < STALLED_MS:
            self.limits.is_allowed.clear()
        else:
            self.limits.is_allowed.set()

    async def _roll_if_low_on_space(self) -> None:
        """Many partitions can fill a disk with active segments, which are neither uploaded nor evicted."""
        limit_bytes = 2 * max(self.broker.settings.disk_reserve_bytes, _SCAN_BYTES)
        spaces = (data_dir.space() for data_dir in self.broker.partitions.data_dirs)
        if any(free_bytes < limit_bytes for _, free_bytes in filter(None, spaces)):
            large = {part.id for part in self._list_partitions() if part.log.active_log()[1] >= MIN_ROLL_BYTES}
            if large:
                await self.broker.housekeeping.roll(large)


def _measure_backlog(partition: Partition) -> int:
    """Return the size of the closed segments that wait for nothing but the bucket."""
    local_log, start = partition.log, partition.copied_to or 0
    if local_log.settings.remote_log_copy_disable or local_log.settings.tierd_copy_lag_ms:
        return 0
    return sum(item.size_bytes for item in local_log.closed() if start < item.next_base <= local_log.last_stable)
