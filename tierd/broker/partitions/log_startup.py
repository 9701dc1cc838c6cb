"""Prepares a local log for appends at startup, restoring from the bucket what a crash or a damaged disk has lost."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from tierd.base.errors import CorruptFile, RemoteUnavailable, StartRefused
from tierd.base.ids import PartitionId
from tierd.broker.common.ports import RemoteTier
from tierd.broker.partitions.gap_resolver import GapResolver
from tierd.broker.partitions.partition import Partition
from tierd.remote.status.views import RemotePartition
from tierd.storage.errors import FlushDeferred, StorageFailed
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
        local_log.discard_erased(correction.erased_end)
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
    partition.log.on_loss = lambda: None  # Gaps that reads find are resolved when the log begins.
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
        await asyncio.get_running_loop().run_in_executor(None, partition.log.recall, seed, copied_to)
    except (RemoteUnavailable, CorruptFile) as error:
        log.error("cannot restore older producers and epochs", extra={**fields, "why": str(error)})
    else:
        log.warning("older producers and epochs were taken from the bucket", extra=fields)


async def flush_to_log_end(partition: Partition) -> None:
    """Flush batches that an unclean shutdown left above the high watermark, so that consumers can read them."""
    local_log = partition.log
    if local_log.high_watermark < local_log.log_end and (job := local_log.unflushed(active=True)) is not None:
        try:
            await asyncio.get_running_loop().run_in_executor(None, job.run)
        except (FlushDeferred, StorageFailed) as error:
            log.error("flush failed", extra={"partition": str(partition), "why": str(error)})
        local_log.flushed(job)


async def flush_log(partition: Partition) -> None:
    """Make all batches durable. Raise TierdError or OSError."""
    if (job := partition.log.unflushed(active=True)) is not None:
        await asyncio.to_thread(job.run)
        partition.log.flushed(job)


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
