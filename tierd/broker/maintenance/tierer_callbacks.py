"""Handles calls from the tierer, the child process that accesses the bucket: evicting uploaded segments, moving log
start offsets, and changes of remote state.

Implements the tierer's `LocalTier` protocol. Offset changes are durable before the call returns.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import replace

from tierd.base.clock import Clock
from tierd.base.errors import CorruptFile, TierdError
from tierd.base.ids import PartitionId, Uuid
from tierd.base.offset_ranges import uncovered
from tierd.base.retry import Backoff
from tierd.broker.common.ports import RemoteTier
from tierd.broker.common.tasks import BackgroundTasks
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.partition import Partition
from tierd.config.topic_changes import RevisedConfig
from tierd.config.topic_definitions import TopicConfigError
from tierd.remote.format.views import Claim, ClaimState, RemotePartition, TopicOrigin
from tierd.storage.errors import StorageFailed
from tierd.storage.format.file_names import log_file
from tierd.storage.log.remote_seed import quarantine_from
from tierd.storage.state.quarantine import Quarantine

log = logging.getLogger(__name__)

BACKOFF = Backoff(1_000, 10_000)
"""Between attempts to initialize the partitions that wait for the bucket."""
_SEGMENTS_PER_YIELD = 32
"""Eviction renames the files of this many segments before it lets the event loop serve clients."""


class TiererCallbacks:
    """Handles the tierer's calls into the broker, such as evicting segments and advancing the log start offset.

    For a deleted partition, these two calls return the requested offset, because no data is left. Event loop thread
    only.
    """

    def __init__(self, partitions: PartitionManager, clock: Clock) -> None:
        self._partitions = partitions
        self._clock = clock
        self.tier: RemoteTier | None = None
        """Notified of every change. Set after construction, because each side needs the other."""
        self.after_begin: Callable[[], Awaitable[None]] | None = None
        """Awaited after partitions that had to wait for the bucket are served."""
        self.roll: Callable[[set[PartitionId]], Awaitable[int]] | None = None
        """None during the startup. The tierer repeats its request."""
        self.on_outdated: Callable[[], None] = lambda: None
        """Called if the bucket turns out to have later state, after a startup without it."""
        self.on_fenced: Callable[[], None] = lambda: None
        self._tasks = BackgroundTasks()
        self._begin_task: asyncio.Task[None] | None = None

    def _check_online(self, part: PartitionId) -> None:
        """Raise StorageFailed if the partition is offline.

        An offline partition still has its data, so it must stay unchanged until its directory is back.
        """
        outage = self._partitions.offline_partitions.get(part)
        if outage is not None:
            raise StorageFailed(outage.reason)

    async def evict(self, part: PartitionId, local_start: int) -> int:
        self._check_online(part)
        partition = self._partitions.by_id(part)
        if partition is None:
            return local_start
        await self._move(partition, partition.log.log_start)  # The log start offset must be durable before eviction.
        if not partition.deleted and (directory := self._partitions.data_dirs.of(partition.log).directory) is not None:
            await quarantine_sole_copies(partition, directory.set_aside, local_start)
        try:
            for stop in _eviction_steps(partition, local_start):
                if partition.deleted:
                    return local_start
                partition.evict(stop)
                if stop < local_start:
                    await asyncio.sleep(0)
                    self._check_online(part)
        finally:
            partition.notify_tierer(self.tier)
        return partition.log.local_start

    async def move_log_start(self, part: PartitionId, log_start: int) -> int:
        self._check_online(part)
        partition = self._partitions.by_id(part)
        if partition is None:
            return log_start
        if await self._is_plan_current(partition, log_start):
            await self._move(partition, log_start)
        if partition.deleted:
            return log_start
        partition.notify_tierer(self.tier)
        return partition.log.log_start

    async def _is_plan_current(self, partition: Partition, log_start: int) -> bool:
        """Return whether the tierer's decision to delete the segments below *log_start* still holds.

        The segments that are only local are validated first, which may repair and so change them. Uploaded segments
        need no validation, because the upload read them in full.
        """
        before = partition.view().closed
        local_only = [segment for segment in before if (partition.copied_to or 0) < segment.next_base <= log_start]
        if not await partition.validate_expiring(local_only):
            return False
        return partition.is_gone or partition.view().closed == before

    async def _move(self, partition: Partition, log_start: int) -> None:
        """Durably advance the partition's log start offset.

        Raise DiskFull or OSError, or StorageFailed if the partition goes offline meanwhile.
        """
        failed = await self._partitions.log_starts.move({partition: log_start})
        self._check_online(partition.id)
        if partition in failed:
            raise failed[partition]

    async def roll_segments(self, parts: tuple[PartitionId, ...]) -> None:
        if self.roll is not None:
            await self.roll(set(parts))

    def remote_changed(self, remote: RemotePartition) -> None:
        partition = self._partitions.by_id(remote.id)
        if partition is not None:
            partition.remote = remote
            corrupt = remote.corrupt_segment
            misnumbered_base = corrupt.base if corrupt is not None and corrupt.is_misnumbered else None
            partition.log.integrity.refuse_reads(misnumbered_base)

    def claim_changed(self, claim: Claim) -> None:
        if claim.is_outdated:
            log.warning("this host is older than the bucket; restarting to repair it", extra={"why": claim.detail})
            self.on_outdated()
        elif claim.state is ClaimState.HELD and self._partitions.known_outdated:
            log.warning("the bucket lacks records that clients have seen; restarting, so that they check their offsets")
            self.on_outdated()
        elif claim.state is ClaimState.LOST:
            log.error("fenced: another instance has claimed the bucket; closing listeners", extra={"why": claim.detail})
            self.on_fenced()
        else:
            log.info("claim changed", extra={"state": str(claim.state), "epoch": claim.epoch, "why": claim.detail})
        self.begin_waiting()

    def begin_waiting(self) -> None:
        """Start a task that begins the partitions whose startup had to wait for the bucket.

        It retries until it succeeds. Nothing is started unless this instance holds the claim (owns the bucket prefix).
        """
        tier, in_progress = self.tier, self._begin_task is not None and not self._begin_task.done()
        if tier is not None and tier.claim.state is ClaimState.HELD and self._partitions.waiting and not in_progress:
            self._begin_task = self._tasks.spawn(self._begin_waiting(tier))

    async def _begin_waiting(self, tier: RemoteTier) -> None:
        delays_s = BACKOFF.delays_s()
        while self._partitions.waiting and tier.claim.state is ClaimState.HELD:
            try:
                await self._partitions.begin_waiting(tier)
                if self.after_begin is not None:
                    await self.after_begin()
            except (TierdError, OSError) as error:
                log.error("cannot initialize partitions from the bucket, will retry: %s", error)
                await asyncio.sleep(next(delays_s))

    def topic_is_newer(self, topic_id: Uuid, settings: RevisedConfig, origin: TopicOrigin | None = None) -> None:
        """Apply newer topic settings from the bucket immediately, since stale retention limits could delete data.

        The registry is updated in the background. Until then, the tierer reports them again at every startup.
        """
        partitions = self._partitions
        topic = partitions.topic_by_id(topic_id)
        if topic is None:
            return
        old = topic.row
        fields: dict[str, object] = {"topic": topic.name, "registry": old.config, "bucket": settings.config}
        if origin is not None:
            count = max(old.partitions, origin.partitions)
            topic.row = replace(old, created_ms=origin.created_ms, adopted=origin.adopted, partitions=count)
        merged = settings.merge_later(old.settings)  # a client may have changed the topic meanwhile
        try:
            partitions.configure(topic, merged, self.tier)
        except TopicConfigError as error:
            topic.row = old
            fields["why"] = str(error)
            log.error("ignoring newer topic settings in the bucket because they are invalid", extra=fields)
            return
        if merged != settings:
            topic.notify_tierer(self.tier)
        if old.config != merged.config:
            log.warning(
                "the state directory has older settings of a topic than the bucket; updating them", extra=fields
            )
        if old.adopted and not topic.row.adopted:
            log.info("adopted topic is known to the bucket; default settings apply again", extra={"topic": topic.name})
        partitions.changes.submit("saving newer topic settings", self._save_topic(topic_id))

    async def _save_topic(self, topic_id: Uuid) -> None:
        partitions = self._partitions
        async with partitions.changes.lock:
            topic = partitions.topic_by_id(topic_id)
            if topic is not None:
                await partitions.changes.in_thread(partitions.registry.update, topic.row)

    def tombstone_written(self, topic_id: Uuid) -> None:
        """Queue the removal of a topic whose tombstone is in the bucket."""
        self._partitions.changes.submit("applying a topic deletion from the bucket", self._apply_tombstone(topic_id))

    async def _apply_tombstone(self, topic_id: Uuid) -> None:
        partitions, registry = self._partitions, self._partitions.registry
        in_thread = partitions.changes.in_thread
        async with partitions.changes.lock:
            topic = partitions.topic_by_id(topic_id)
            if topic is None:
                await in_thread(registry.forget, topic_id)
                return
            log.warning(
                "deleting topic: the bucket records its deletion, and the state directory is out of date",
                extra={"topic": topic.name, "topic_id": str(topic_id)},
            )
            deleted_ms = self._clock.now_ms()
            await in_thread(registry.mark_deleted, topic_id, deleted_ms)
            await in_thread(registry.unplace, await in_thread(partitions.withdraw(topic).run))
            if self.tier is not None:  # The tierer responds by reporting the tombstone again.
                self.tier.topic_deleted(topic.name, topic_id, topic.row.partitions, deleted_ms)


def _eviction_steps(partition: Partition, local_start: int) -> list[int]:
    """Return ascending offsets up to *local_start*, at most `_SEGMENTS_PER_YIELD` segments apart."""
    try:
        closed = () if partition.deleted else partition.log.closed()
    except CorruptFile, OSError:
        return [local_start]  # An unreadable segment must not prevent the eviction of others.
    ends = [segment.next_base for segment in closed[_SEGMENTS_PER_YIELD - 1 :: _SEGMENTS_PER_YIELD]]
    return [*(end for end in ends if end < local_start), local_start]


# --- Keeps local records that the bucket records as lost, because another host lost them before their upload.
async def quarantine_sole_copies(partition: Partition, quarantine: Quarantine, stop: int) -> None:
    """Copy such records from the closed segments below *stop*, before their eviction. Raises DiskFull, OSError."""
    recorded = () if partition.remote is None else partition.remote.never_uploaded
    for first, end in (span for lost in recorded for span in uncovered(partition.log.gaps, *lost)):
        for segment in partition.log.closed():
            if segment.size_bytes and segment.base < end and first < segment.next_base <= stop:
                path = partition.log.directory / log_file(segment.base)
                await asyncio.to_thread(quarantine_from, quarantine, partition.name, path, segment.size_bytes, first)
                fields = {"partition": str(partition), "start": first, "stop": end}
                log.warning("quarantined local records that the bucket records as lost", extra=fields)
