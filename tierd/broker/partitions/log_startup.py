"""Prepares a local log for appends at startup, restoring from the bucket what a crash or a damaged disk has lost."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from tierd.base.errors import CorruptFile, DiskFull, RemoteUnavailable, StartRefused
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import intersect, uncovered
from tierd.broker.common.ports import RemoteTier
from tierd.broker.common.tasks import BackgroundTasks
from tierd.broker.partitions.partition import Partition
from tierd.remote.format.views import RemotePartition
from tierd.status.stored_problems import LOGGED_GAP_REMEDY
from tierd.storage.errors import FlushDeferred, StorageFailed
from tierd.storage.log.log_integrity import needs_remote_snapshot, restore_lost_aborts
from tierd.storage.log.remote_seed import discard_erased, restore_from_seed
from tierd.storage.state.fetched_outcomes import is_mirrored
from tierd.storage.state.offset_gaps import Gap
from tierd.storage.view import ComparedSegment

log = logging.getLogger(__name__)

SEED_RETRY_DELAYS_S = (0.5, 1.0, 2.0, 4.0)
"""Retry delays when a local log is replaced by the bucket's. They add up to the startup wait for the bucket."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LogCorrection:
    """What the state directory or the bucket knows about a partition, and its log does not."""

    start: int = 0
    """The offsets below this were deleted."""
    erased_end: int = 0
    """The log's records below this were erased, so they must be neither quarantined nor uploaded."""
    assigned_end: int = 0
    """The offsets below this were assigned. Those without a record become a gap."""
    fetched_end: int = 0
    """A mirror had fetched the offsets below this, which is beyond the log end."""
    recovered_end: int = 0
    """A recovery has continued the log here, so producers may have had later batches acknowledged."""


UNCORRECTED = LogCorrection()


async def begin_partition(
    partition: Partition,
    epoch: int,
    tier: RemoteTier | None,
    *,
    diverged: bool,
    start_known: bool,
    correction: LogCorrection = UNCORRECTED,
) -> None:
    """Begin leader epoch *epoch* at or above the remote end offset. A *diverged* local log is discarded.

    *start_known* says whether a checkpoint has the log start offset. Raise RemoteUnavailable, CorruptFile, DiskFull or
    OSError.
    """
    local_log, copied_to = partition.log, partition.copied_to
    await _remove_erased(partition, correction.erased_end)
    first, seed = local_log.log_end, None
    if copied_to is not None and (copied_to > first or diverged):
        assert tier is not None
        fields = {"partition": str(partition), "log_end": first, "copied_to": copied_to}
        if diverged:
            log.warning("the local log has diverged from the bucket", extra=fields)
        elif not partition.restored:
            log.warning("the local log is behind the bucket", extra=fields)
        first = copied_to
        seed = await _query_bucket(partition, partial(tier.seed, partition.id), retry=diverged)
    elif local_log.forgetful and copied_to is not None and tier is not None:
        await restore_producer_state(partition, copied_to, tier)
    if partition.remote is not None:
        # Records may have been deleted before they were uploaded. Never reuse their offsets.
        first = max(first, partition.remote.log_start or 0)
    gaps = GapResolver(partition, tier)
    await gaps.resolve()
    first = max(first, correction.start)
    if correction.fetched_end:
        local_log.mark_mirrored()
        partition.fetched_end = correction.fetched_end
    compared: Sequence[ComparedSegment] = ()
    if seed is not None and tier is not None and local_log.size_bytes:
        compared = await _query_bucket(partition, partial(tier.compare_segments, local_log.view()), retry=diverged)
    elif diverged or first > local_log.log_end:
        discard_erased(local_log, correction.erased_end)
    local_log.begin(epoch, first, seed, over=diverged, assigned_end=correction.assigned_end, compared=compared)
    if correction.recovered_end:
        local_log.allow_sequence_gaps(correction.recovered_end)
    gaps.start_watching()
    await flush_to_log_end(partition)
    resolve_log_start(partition, known=start_known, deleted_to=correction.start)
    partition.notify_tierer(tier)


async def _remove_erased(partition: Partition, erased_end: int) -> None:
    local_log = partition.log
    if erased_end <= local_log.log_start:
        return
    if erased_end == local_log.log_end:
        local_log.roll()
    await flush_to_log_end(partition)
    local_log.move_log_start(erased_end)


async def _query_bucket[Result](partition: Partition, query: Callable[[], Awaitable[Result]], *, retry: bool) -> Result:
    """Run a query that the reset of a log needs. Use *retry* for a divergent log, which must not be served."""
    delays_s = iter(SEED_RETRY_DELAYS_S if retry else ())
    while True:
        try:
            return await query()
        except RemoteUnavailable as error:
            if (pause_s := next(delays_s, None)) is None:
                raise RemoteUnavailable(
                    f"{partition}: the local log is behind the bucket, which cannot be read: "
                    f"{error}; start again when the bucket is reachable"
                ) from error
            log.warning("retrying the bucket: %s", error, extra={"partition": str(partition), "pause_s": pause_s})
        await asyncio.sleep(pause_s)


def is_behind_remote(partition: Partition) -> bool:
    """Return whether the bucket has offsets beyond the local log end."""
    return partition.copied_to is not None and partition.copied_to > partition.log.log_end


async def defer_startup(partition: Partition, correction: LogCorrection) -> None:
    """Leave the partition as it is until `begin_partition`, apart from deletions that are known already.

    Raise DiskFull or OSError.
    """
    await _remove_erased(partition, correction.erased_end)
    partition.log.move_log_start(correction.start)
    partition.log.integrity.on_loss = lambda: None  # Gaps that reads find are resolved when the log begins.
    log.warning(
        "partition is not served until the bucket is reachable, because it may hold newer records than the disk",
        extra={"partition": str(partition), "log_end": partition.log.log_end, "copied_to": partition.copied_to},
    )


async def restore_producer_state(partition: Partition, copied_to: int, tier: RemoteTier) -> None:
    """Read the producer state and leader epochs that the disk has lost back from the bucket. If that fails, earlier
    producers are treated as new, as in Kafka."""
    fields: dict[str, object] = {"partition": str(partition), "copied_to": copied_to}
    try:
        seed = await tier.seed(partition.id)
        await asyncio.get_running_loop().run_in_executor(None, restore_from_seed, partition.log, seed, copied_to)
    except (RemoteUnavailable, CorruptFile) as error:
        log.error("cannot restore older producers and epochs", extra={**fields, "why": str(error)})
    else:
        log.warning("older producers and epochs were taken from the bucket", extra=fields)


async def flush_to_log_end(partition: Partition) -> None:
    """Flush batches that an unclean shutdown left above the high watermark, so that consumers can read them."""
    local_log = partition.log
    is_hiding = local_log.high_watermark < local_log.log_end
    if is_hiding and (job := local_log.durability.unflushed(active=True)) is not None:
        try:
            await asyncio.get_running_loop().run_in_executor(None, job.run)
        except (FlushDeferred, StorageFailed) as error:
            log.error("flush failed", extra={"partition": str(partition), "why": str(error)})
        local_log.durability.flushed(job)


async def flush_log(partition: Partition) -> None:
    """Make all batches durable. Raise TierdError or OSError."""
    if (job := partition.log.durability.unflushed(active=True)) is not None:
        await asyncio.to_thread(job.run)
        partition.log.durability.flushed(job)


def resolve_log_start(partition: Partition, *, known: bool, deleted_to: int = 0) -> None:
    """Set the log start offset to the largest of the checkpoint's, the bucket's and *deleted_to*.

    *known* says whether the checkpoint has an entry. A missing entry does not mean the first local segment if the
    bucket has older ones (FORMAT.md, "Checkpoints"). If there is an entry, segments missing from the bucket count as
    lost and do not move the log start offset.
    """
    local_log, remote = partition.log, partition.remote
    start = max(deleted_to, 0 if remote is None else remote.log_start or 0)
    if not known:
        start = max(start, min([local_log.local_start, *_list_remote_starts(remote)]))
        if start < local_log.local_start and not partition.restored:
            log.warning(
                "log start was lost, taken from the bucket", extra={"partition": str(partition), "start": start}
            )
    if start > local_log.log_start:
        local_log.move_log_start(start)
    local_log.start_known = True


def _list_remote_starts(remote: RemotePartition | None) -> list[int]:
    """Lost offsets before the first segment are part of the log. Starting after them would make them look deleted."""
    if remote is None:
        return []
    starts = [start for start, _ in (*remote.never_uploaded, *remote.lost)]
    return starts if remote.start is None else [remote.start if remote.log_start is None else remote.log_start, *starts]


def check_tiering_not_disabled(partitions: Iterable[Partition], remotes: Mapping[PartitionId, RemotePartition]) -> None:
    """Raise StartRefused if remote storage is disabled for a partition with remote-only records. Its log would start at
    the local start offset, and the older records would be dropped from the bucket."""
    for partition in partitions:
        remote, local_start = remotes.get(partition.id), partition.log.local_start
        if partition.tiered or partition.internal or remote is None or remote.start is None:
            continue
        if remote.start < local_start:
            raise StartRefused(
                f"remote.storage.enable=false for {partition}, but its offsets {remote.start} to {local_start - 1} "
                "are only in the bucket; set remote.log.copy.disable=true to stop uploads, or delete the topic"
            )


# --- Decides whether offsets that were lost from the local log can be served from the bucket.
# They can if a LIST shows intact remote copies of the gap and of all local segments below it. The local start offset
# then moves past the gap, and those segments are deleted. Reads of a gap wait until it is resolved. In a mirrored log,
# a gap after the uploaded offsets is left to the fetcher, which asks the source.
#
# A gap whose last copy is in the write-ahead log stays unresolved, so that neither an upload nor logging the partition
# again passes it. The next startup uploads those records as segments, and then resolves it.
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
        recovered = local_log.integrity.judge_gaps(start, stop, gaps)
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
        self._partition.log.integrity.on_loss = self._schedule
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
