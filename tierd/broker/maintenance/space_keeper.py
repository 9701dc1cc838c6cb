"""With a healthy bucket, a data directory does not fill up. This module explains the whole rule.

A directory is *low* while its free space is below `tierd.disk.evict.bytes`, or few inodes are left
(`storage/fs/disk_space.py`). `config/mode_defaults.py` derives the thresholds. While it is low:

1. The tierer evicts every confirmed segment, whatever local retention says (`tiering/retention/emergency_drop.py`). If
   the segments that wait for compaction take much of the space, it uploads them at once.
2. Deleted files do not wait for `file.delete.delay.ms`, unless a cut of the write-ahead log still reads them.
3. The largest active segments are rolled, so that step 1 can free them too (`plan_rolls`). A roll frees no inodes.
4. If uploads do not keep up, producers or a mirror's fetches are throttled (`partitions/disk_throttle.py`).

Only at `tierd.disk.reserve.bytes` are writes refused (`storage/fs/disk_space.py`). The steps continue there, so
writes resume after an outage. If the reserve is used up too, the ballast is released (`storage/fs/ballast.py`).
No step deletes a record without a confirmed copy.

Other files may keep a directory low for good. Steps 3 and 4 therefore go by shares of the *usable* space, which is what
would be free above the reserve after all uploads and evictions, and do not try to reach the threshold at any cost.
"""

import asyncio
import logging
from collections.abc import Container, Iterator, Mapping
from dataclasses import dataclass

from tierd.base.clock_guard import TRUSTED_CLOCK, ClockVerdict
from tierd.base.errors import DiskFull, TierdError
from tierd.base.log_output import FailureLogThrottle
from tierd.broker.common.tasks import iter_yielding
from tierd.broker.partitions.data_dirs import DataDir, LowSpace
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.partition import Partition
from tierd.config.topic_settings import KIB, MIB
from tierd.storage.fs.ballast import DataBallast
from tierd.storage.fs.disk_space import DiskSpace, is_low_on_space
from tierd.storage.logdir.log_directory import LogDirectory
from tierd.storage.retention import SegmentRemoval, plan_total_retention
from tierd.storage.view import PartitionView, SegmentView

log = logging.getLogger(__name__)

_SCAN_MS_PER_PARTITION = 1
"""With more partitions, they are scanned less often, so that the cost does not grow with their number."""
_PARTITIONS_PER_YIELD = 100
_ROLLS_PER_YIELD = 8


@dataclass(slots=True)
class _Usage:
    """The segments of one data directory that can be uploaded and evicted."""

    active_sizes: dict[Partition, int]
    closed_bytes: int = 0
    closed_count: int = 0


class SpaceKeeper:
    """Maintains `DataDir.low_space` and the ballasts, and rolls segments for space. Event loop thread only."""

    def __init__(self, partitions: PartitionManager, *, evict_bytes: int | None, reserve_bytes: int) -> None:
        self.evict_bytes = evict_bytes
        """None turns the rule off."""
        self.files_in_use: Container[str] = frozenset()
        """The paths that the cut in progress reads."""
        self._partitions = partitions
        self._reserve_bytes = reserve_bytes
        self._ballasts = {data_dir: DataBallast(data_dir.path, reserve_bytes) for data_dir in partitions.data_dirs}
        self._next_scan_ms: dict[DataDir, int] = {}
        self._log_throttle = FailureLogThrottle()

    def close(self) -> None:
        for ballast in self._ballasts.values():
            ballast.release()

    async def step(self) -> list[Partition]:
        """Check every data directory, and return the partitions that were rolled. The caller flushes them."""
        rolled = []
        for data_dir in self._partitions.data_dirs:
            rolled += await self._check(data_dir)
        return rolled

    async def predict_free_bytes(self, data_dir: DataDir) -> int | None:
        """Return the free space after all uploads and evictions. None if the rule is off or the space is unknown."""
        if not self.evict_bytes or data_dir.directory is None or not data_dir.online:
            return None
        usage = await self._scan(data_dir.directory)
        _, free_bytes = data_dir.space() or (None, None)
        return None if free_bytes is None else free_bytes + usage.closed_bytes + sum(usage.active_sizes.values())

    async def _check(self, data_dir: DataDir) -> list[Partition]:
        evict_bytes = self.evict_bytes
        if not evict_bytes or data_dir.directory is None or (space := data_dir.measure()) is None:
            self._ballasts[data_dir].release()
            data_dir.low_space = None
            return []
        await self._update_ballast(self._ballasts[data_dir], data_dir.directory, space)
        was_low = data_dir.low_space is not None
        if not space.is_low(evict_bytes, before=was_low):
            data_dir.low_space = None
            return []
        now_ms = self._partitions.clock.monotonic_ms()
        if was_low and now_ms < self._next_scan_ms[data_dir]:
            return []
        self._next_scan_ms[data_dir] = now_ms + _SCAN_MS_PER_PARTITION * len(self._partitions)
        return await self._free_space(data_dir, data_dir.directory, evict_bytes)

    async def _update_ballast(self, ballast: DataBallast, directory: LogDirectory, space: DiskSpace) -> None:
        if ballast.should_allocate(space):
            await asyncio.to_thread(ballast.allocate, space)
        elif ballast.should_release(space):
            ballast.release()
            try:  # Evictions need the log start checkpoint. On the event loop, no append can take the space first.
                directory.write_checkpoints()
            except (DiskFull, OSError) as error:
                log.error("cannot write the checkpoints: %s", error, extra={"directory": str(directory.path)})

    async def _free_space(self, data_dir: DataDir, directory: LogDirectory, evict_bytes: int) -> list[Partition]:
        """The scan comes before the purge, so that a segment that is evicted meanwhile is not overlooked."""
        usage = await self._scan(directory)
        try:
            usage.closed_bytes += await asyncio.to_thread(directory.purge_early, self.files_in_use)
        except (DiskFull, OSError) as error:
            log.error("cannot remove deleted files: %s", error, extra={"directory": str(directory.path)})
        if (space := data_dir.measure()) is None:
            return []
        selected = []
        if is_low_on_space(space.free_bytes, evict_bytes, before=True):
            selected = plan_rolls(
                usage.active_sizes,
                free_bytes=space.free_bytes,
                closed_bytes=usage.closed_bytes,
                reserve_bytes=self._reserve_bytes,
                evict_bytes=evict_bytes,
            )
        pending_bytes = usage.closed_bytes + sum(usage.active_sizes[partition] for partition in selected)
        data_dir.low_space = LowSpace(space, pending_bytes, usage.closed_count)
        return await self._roll(selected, usage)

    async def _scan(self, directory: LogDirectory) -> _Usage:
        usage = _Usage({})
        async for name in iter_yielding(list(directory.logs), _PARTITIONS_PER_YIELD):
            partition = self._partitions.get(name.topic, name.partition)
            if partition is None or not self._is_uploading(partition):
                continue
            try:
                closed = list(_iter_pending_segments(partition, self._partitions.clock.now_ms()))
            except TierdError, OSError:
                continue  # An unreadable partition is not uploaded, and is reported as a problem.
            usage.active_sizes[partition] = _active_bytes(partition)
            usage.closed_bytes += sum(segment.size_bytes for segment in closed)
            usage.closed_count += len(closed)
        return usage

    def _is_uploading(self, partition: Partition) -> bool:
        is_enabled = partition.tiered and not partition.log.settings.remote_log_copy_disable
        is_corrupt = partition.remote is not None and partition.remote.corrupt_segment is not None
        is_writable = partition.log.failed is None and partition.id not in self._partitions.waiting
        return is_enabled and is_writable and not is_corrupt

    async def _roll(self, selected: list[Partition], usage: _Usage) -> list[Partition]:
        rolled = []
        async for partition in iter_yielding(selected, _ROLLS_PER_YIELD):
            has_rolled_since = _active_bytes(partition) < usage.active_sizes[partition]
            if partition.is_gone or has_rolled_since:
                continue
            try:
                if partition.log.roll():
                    rolled.append(partition)
            except (TierdError, OSError) as error:
                self._partitions.check_disk_error(partition, error)
                if self._log_throttle.failed(partition.log.directory.parent):
                    log.error("cannot roll segment", extra={"partition": str(partition), "why": str(error)})
        if rolled:
            size_bytes = sum(usage.active_sizes[partition] for partition in rolled)
            log.info("rolled segments to free disk space", extra={"segments": len(rolled), "bytes": size_bytes})
        return rolled


def _active_bytes(partition: Partition) -> int:
    return partition.log.active_log()[1]


def _iter_pending_segments(partition: Partition, now_ms: int) -> Iterator[SegmentView]:
    """Yield the closed segments that neither an open transaction nor `tierd.copy.lag.ms` holds back."""
    for segment in partition.log.closed():
        is_delayed = 0 <= now_ms - segment.append_ms < partition.log.settings.tierd_copy_lag_ms
        if is_delayed or segment.next_base > partition.log.uploadable_end:
            return
        yield segment


# --- Decides which active segments are rolled to free disk space. No I/O.
MIN_ROLL_BYTES = MIB
_SMALL_ROLL_BYTES = 64 * KIB
_SMALL_TOTAL_BYTES = 16 * MIB
"""Segments down to `_SMALL_ROLL_BYTES` are rolled if the active ones have this much together."""
_ACTIVE_DIVISOR = 4
"""Active segments may keep a quarter of the usable space."""
_TARGET_FACTOR = 2
"""No more is rolled than brings the free space to this many times the threshold."""


def plan_rolls[Key](
    active_sizes: Mapping[Key, int], *, free_bytes: int, closed_bytes: int, reserve_bytes: int, evict_bytes: int
) -> list[Key]:
    """Return the active segments to roll, largest first. *closed_bytes* will be freed without a roll."""
    active_bytes = sum(active_sizes.values())
    expected_free_bytes = free_bytes + closed_bytes
    usable_bytes = expected_free_bytes + active_bytes - reserve_bytes
    excess_bytes = active_bytes - usable_bytes // _ACTIVE_DIVISOR
    needed_bytes = min(excess_bytes, _TARGET_FACTOR * evict_bytes - expected_free_bytes)
    do_small_segments_help = min(active_bytes, usable_bytes) >= _SMALL_TOTAL_BYTES
    min_bytes = _SMALL_ROLL_BYTES if do_small_segments_help else MIN_ROLL_BYTES
    selected = []
    for key in sorted(active_sizes, key=active_sizes.__getitem__, reverse=True):
        if needed_bytes <= 0 or active_sizes[key] < min_bytes:
            break
        selected.append(key)
        needed_bytes -= active_sizes[key]
    return selected


# --- Retention for partitions without remote storage. That of the others is in `tierd.tiering.retention`.
def expired_segments(
    view: PartitionView, now_ms: int, until_ms: int | None = None, verdict: ClockVerdict = TRUSTED_CLOCK
) -> list[SegmentRemoval]:
    """Return the oldest segments that exceed retention; as in Kafka, even those above the last stable offset."""
    return plan_total_retention(view, (), now_ms=now_ms, until_ms=until_ms, below=view.log_end, verdict=verdict)


def log_start_after_retention(view: PartitionView, now_ms: int, verdict: ClockVerdict = TRUSTED_CLOCK) -> int:
    expired = expired_segments(view, now_ms, verdict=verdict)
    return expired[-1].segment.next_base if expired else view.log_start
