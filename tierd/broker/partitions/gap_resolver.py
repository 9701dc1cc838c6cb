"""Decides whether offsets that were lost from the local log can be served from the bucket.

They can if a LIST shows intact remote copies of the gap and of all local segments below it. The local start offset then
moves past the gap, and those segments are deleted. Reads of a gap wait until it is resolved. In a
mirrored log, a gap after the uploaded offsets is left to the fetcher, which asks the source.

A gap whose last copy is in the write-ahead log stays unresolved, so that neither an upload nor logging the partition
again passes it. The next startup uploads those records as segments, and then resolves it.
"""

import asyncio
import logging
from collections.abc import Sequence

from tierd.base.errors import CorruptFile, DiskFull, RemoteUnavailable
from tierd.base.offset_ranges import intersect, uncovered
from tierd.broker.common.ports import RemoteTier
from tierd.broker.common.tasks import BackgroundTasks
from tierd.broker.partitions.partition import Partition
from tierd.status.stored_problems import LOGGED_GAP_REMEDY
from tierd.storage.log.lost_aborts import needs_remote_snapshot, restore_lost_aborts
from tierd.storage.state.fetched_outcomes import is_mirrored
from tierd.storage.state.offset_gaps import Gap

log = logging.getLogger(__name__)

RETRY_DELAY_S = 5.0


def list_logged_gaps(partition: Partition) -> tuple[Gap, ...]:
    """Return the unresolved gaps with offsets that only the write-ahead log has."""
    local_log = partition.log
    if not local_log.found_gaps or not partition.tiered:
        return ()
    start, stop = max(partition.copied_to or 0, local_log.log_start), partition.logged_end
    if is_mirrored(local_log.directory):
        stop = min(stop, partition.source_start)
    return tuple(gap for gap in local_log.found_gaps if max(gap[0], start) < min(gap[1], stop))


def list_deferred_gaps(partition: Partition) -> tuple[Gap, ...]:
    """Return the unresolved gaps that are left to a mirror's fetcher or to the next startup."""
    return tuple(sorted((*list_logged_gaps(partition), *list_refetchable_gaps(partition))))


def list_refetchable_gaps(partition: Partition) -> tuple[Gap, ...]:
    """Return the unresolved gaps of a mirrored log that end after the uploaded offsets, except for the logged ones."""
    local_log = partition.log
    if not local_log.found_gaps or not is_mirrored(local_log.directory):
        return ()
    logged = list_logged_gaps(partition)
    gaps = (gap for gap in local_log.found_gaps if gap[0] >= local_log.local_start and gap not in logged)
    return tuple(gap for gap in gaps if gap[1] > (partition.copied_to or 0))


def awaits_remote_snapshot(partition: Partition) -> bool:
    """Return whether only the bucket knows which transactions were open at a gap. `GapResolver` reads them."""
    return needs_remote_snapshot(partition.log, partition.copied_to)


class GapResolver:
    """Decides whether the bucket can supply offsets that one partition has lost locally. Event loop thread only."""

    def __init__(self, partition: Partition, tier: RemoteTier | None) -> None:
        self._partition = partition
        self._tier = tier
        self._tasks = BackgroundTasks()
        self._task: asyncio.Task[None] | None = None
        self._remote_ends: dict[Gap, int] = {}
        """The remote end offset when each gap was first seen. A truncated segment may be uploaded later."""
        self._reported_gaps: tuple[Gap, ...] = ()

    async def resolve(self) -> bool:
        """Resolve the pending gaps. Return False if some need another attempt. Raise DiskFull or OSError."""
        partition, local_log = self._partition, self._partition.log
        if not await self._restore_aborts():
            return False
        candidates = [gap for gap in local_log.found_gaps if self._may_be_remote(gap)]
        self._lose([gap for gap in local_log.found_gaps if gap not in candidates])
        for gap in [gap for gap in candidates if gap[1] <= local_log.local_start]:
            self._decide([gap], *gap)  # The range was already evicted, with everything below it.
            candidates.remove(gap)
        if not candidates:
            return self._is_done
        stop = candidates[-1][1]
        try:
            intact = await self._is_uploaded_below(stop)
        except (RemoteUnavailable, CorruptFile) as error:
            log.warning("cannot check the bucket for a gap", extra={"partition": str(partition), "why": str(error)})
            return False
        if intact:
            self._decide(candidates, min(candidates[0][0], local_log.local_start), stop)
        else:
            fields = {"partition": str(partition), "start": local_log.local_start, "stop": stop}
            log.error("lost offsets stay unresolved until the bucket has an intact copy of the range", extra=fields)
        return self._is_done  # More gaps may have been found during the LIST.

    async def _is_uploaded_below(self, stop: int) -> bool:
        """Offsets that both the log and the head record as lost need no copy. A recovered WAL has no segment there."""
        partition, local_log = self._partition, self._partition.log
        assert self._tier is not None
        recorded = () if partition.remote is None else partition.remote.never_uploaded
        lost = [span for gap in local_log.gaps for span in intersect(recorded, *gap)]
        for span in uncovered(lost, local_log.local_start, stop):
            if not await self._tier.verify_remote_range(partition.id, *span):
                return False
        return True

    async def _restore_aborts(self) -> bool:
        """Return False while the gaps must wait for the bucket's producer snapshot."""
        partition, copied_to = self._partition, self._partition.copied_to
        if self._tier is None or copied_to is None or not awaits_remote_snapshot(partition):
            return True
        try:
            seed = await self._tier.seed(partition.id)
            is_unchanged = partition.copied_to == copied_to and not partition.is_gone
            if is_unchanged and not seed.needs_thaw and awaits_remote_snapshot(partition):
                restore_lost_aborts(partition.log, copied_to, seed.snapshot)
        except (RemoteUnavailable, CorruptFile) as error:
            log.warning("cannot read the open transactions at a gap: %s", error, extra={"partition": str(partition)})
        return not awaits_remote_snapshot(partition)

    @property
    def _is_done(self) -> bool:
        partition = self._partition
        return partition.log.found_gaps == list_refetchable_gaps(partition) and not awaits_remote_snapshot(partition)

    def _may_be_remote(self, gap: Gap) -> bool:
        remote = self._partition.remote
        if self._tier is None or remote is None or remote.start is None or remote.copied_to is None:
            return False
        copied_to = self._remote_ends.setdefault(gap, remote.copied_to)
        covered = remote.start <= min(gap[0], self._partition.log.local_start) and gap[1] <= copied_to
        return covered and not any(start < gap[1] and gap[0] < stop for start, stop in remote.lost)

    def _lose(self, gaps: Sequence[Gap]) -> None:
        deferred = list_deferred_gaps(self._partition)
        self._decide([gap for gap in gaps if gap not in deferred], 0, 0)

    def _decide(self, gaps: Sequence[Gap], start: int, stop: int) -> None:
        if not gaps:
            return
        partition, local_log = self._partition, self._partition.log
        recovered = local_log.judge_gaps(start, stop, gaps)
        for gap in gaps:
            fields = {"partition": str(partition), "gap": gap, "local_start": local_log.local_start}
            if gap in recovered:
                log.warning("lost offsets are in the bucket and will be read from there", extra=fields)
            elif gap not in local_log.found_gaps:
                log.error("offsets are lost", extra=fields)

    def start_watching(self) -> None:
        """Keep resolving the known gaps, and those that reads find later.

        Call after the log is initialized at startup.
        """
        self._partition.log.on_loss = self._schedule
        if self._partition.log.found_gaps:
            self._schedule()

    def _schedule(self) -> None:
        """Resolve the log's gaps in a background task, or immediately if the partition has no remote data.

        A delay in that case would give a coordinator an empty read, which it would take for the end of the log.
        """
        if self._tier is None or self._partition.remote is None:
            self._lose(self._partition.log.found_gaps)
            if self._is_done:
                return
        if self._task is None or self._task.done():
            self._task = self._tasks.spawn(self._resolve_with_retries())

    async def _resolve_with_retries(self) -> None:
        partition = self._partition
        while not partition.is_gone:
            try:
                if await self.resolve():
                    break
            except (DiskFull, OSError) as error:
                log.error("cannot resolve lost offsets", extra={"partition": str(partition), "why": str(error)})
            self._report_logged_gaps()
            await asyncio.sleep(RETRY_DELAY_S)
        partition.notify_tierer(self._tier)
        partition.wake()

    def _report_logged_gaps(self) -> None:
        partition = self._partition
        gaps = list_logged_gaps(partition)
        if gaps and gaps != self._reported_gaps:
            self._reported_gaps = gaps
            fields = {"partition": str(partition), "gaps": gaps}
            log.error("the disk has lost offsets; %s", LOGGED_GAP_REMEDY, extra=fields)
            partition.notify_tierer(self._tier)
