"""Acquires the partitions that the watched broker leads, and releases them when leadership moves. Event loop only."""

import asyncio
import logging
import os
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId
from tierd.base.log_output import FailureLogThrottle
from tierd.config.state_files import CUTS
from tierd.remote.errors import ClaimLost
from tierd.storage.format import file_names
from tierd.tiering.core.context import TiererContext
from tierd.tiering.inventory.bucket_inventory import BucketInventory
from tierd.tiering.metadata.publisher import MetadataPublisher
from tierd.tiering.model.options import TopicState
from tierd.tiering.topic_ids.fingerprints import FingerprintReader
from tierd.tiering.upload.scheduler import UploadScheduler
from tierd.tiering.watch.broker_state import BrokerState
from tierd.tiering.watch.kafka_checkpoints import read_epochs
from tierd.tiering.watch.leader_ownership import LeaderOwnership, Term, head_version
from tierd.tiering.watch.leader_takeover import LeaderTakeover, TakeoverResult
from tierd.tiering.watch.pin_store import PinStore
from tierd.tiering.watch.replicas import EndOffsets, Replica
from tierd.tiering.watch.upload_views import UploadViewBuilder, uploadable_prefix

log = logging.getLogger(__name__)

_CONCURRENCY = 4
"""Partitions that are acquired concurrently. This is half of the bucket thread pool."""


class Blocker(NamedTuple):
    """Why a partition that this broker leads is not archived."""

    reason: str
    is_transient: bool
    """Whether this is normal for a short time during a leader election."""


class NoLeaderEpochs(TierdError):
    """The log is in message format v0 or v1. Watch mode needs leader epochs to detect truncation."""


@dataclass(slots=True)
class LeadershipManager:
    """Starts and stops the archiving of partitions as the watched broker gains and loses their leadership.

    Call `release_lost` and `acquire_led` whenever the state of the disk or the cluster changes.
    """

    context: TiererContext
    ownership: LeaderOwnership
    broker: BrokerState
    ends: Mapping[PartitionId, EndOffsets]
    pins: PinStore
    is_checked: Callable[[PartitionId, EndOffsets], bool]
    """Whether the partition's pins have been checked against the leader's log."""
    inventory: BucketInventory
    publisher: MetadataPublisher
    scheduler: UploadScheduler
    is_confirmed: Callable[[Replica], bool]
    """Whether the replica's topic id is confirmed. See `TopicIdResolver`."""
    blockers: dict[PartitionId, Blocker] = field(default_factory=dict)
    _view_builders: dict[PartitionId, UploadViewBuilder] = field(default_factory=dict)
    _log_throttle: FailureLogThrottle = field(default_factory=FailureLogThrottle)
    _lock: asyncio.Lock = field(default_factory=asyncio.Lock)

    def partitions_to_poll(self) -> set[PartitionId]:
        """Return the partitions whose leader epoch is needed: those that have pins or are not acquired yet."""
        pinned = set(self.pins.parts)
        return {
            replica.id
            for replica in self._led_replicas()
            if replica.id in pinned or replica.id not in self.ownership.terms
        }

    def release_lost(self) -> None:
        """Release the partitions that the broker no longer leads or whose head another tierd has written."""
        for part in list(self._view_builders):
            replica, term, ends = self.broker.replicas.get(part), self.ownership.terms.get(part), self.ends.get(part)
            if not (replica and term and ends and self.broker.leads(replica) and ends.leader_epoch == term.epoch):
                self._release(part)
        if self.blockers:
            led_ids = {led.id for led in self._led_replicas()}
            self.blockers = {part: blocker for part, blocker in self.blockers.items() if part in led_ids}

    async def acquire_led(self) -> None:
        """Acquire newly led partitions and refresh the views of all acquired ones. Raises DiskFull."""
        async with self._lock:
            self.release_lost()
            if not self.context.held:
                return
            new = (replica for replica in self._led_replicas() if replica.id not in self._view_builders)
            due = iter([replica for replica in new if self.is_confirmed(replica)])
            await asyncio.gather(*(self._acquire_each(due) for _ in range(_CONCURRENCY)))
            for part in list(self._view_builders):
                await self.refresh_view(part)
                self._update_topic(part)
                self.ownership.observe_head(part, self.inventory.heads.get(part))

    async def refresh_view(self, part: PartitionId) -> None:
        """Rebuild the partition's view and wake the upload scheduler."""
        context, builder, ends = self.context, self._view_builders.get(part), self.ends.get(part)
        if builder is None or ends is None or ends.leader_epoch != self.ownership.leader_epoch(part):
            return
        replica = self.broker.replicas.get(part, builder.replica)
        topic = self.broker.topics.get(replica.name.topic)
        try:
            view = await builder.view(ends, replica.bases[0], compacted=topic is None or topic.compacted)
        except (TierdError, OSError) as error:
            self._record_blocker(builder.replica, error)
            return
        self._log_throttle.well(part)
        self.blockers.pop(part, None)
        if view is not None and self._view_builders.get(part) is builder:
            context.views.put(view)
            self.scheduler.wake(part)

    def _led_replicas(self) -> Iterator[Replica]:
        """Yield the led replicas that have something to upload: a rolled segment or, for partition 0, the topic
        file."""
        for replica in self.broker.replicas.values():
            if (replica.bases[-1] or not replica.id.partition) and self.broker.leads(replica):
                yield replica

    async def _acquire_each(self, due: Iterator[Replica]) -> None:
        for replica in due:
            part, ends = replica.id, self.ends.get(replica.id)
            if ends is None or not self.is_checked(part, ends) or self.scheduler.is_busy(part):
                continue  # pins may be from a truncated log; an earlier term's upload would commit into this term
            try:
                taken = await self._acquire(replica, ends.leader_epoch)
            except (TierdError, OSError) as error:
                self._record_blocker(replica, error)
                self._release(part)
                continue
            folder = self.context.options.state_dir / CUTS / str(part)
            self._view_builders[part] = UploadViewBuilder(self.context, self.pins, folder, replica, taken.diverged)
            log.info(
                "started archiving the partition", extra={"partition": str(replica.name), "epoch": ends.leader_epoch}
            )
            await self.refresh_view(part)

    async def _acquire(self, replica: Replica, epoch: int) -> TakeoverResult:
        """Load the partition's remote state and fence the previous leader's tierd. Raises TierdError, OSError."""
        context, part, name = self.context, replica.id, replica.name
        epochs = await context.blocking(lambda: read_epochs(replica.directory))
        if not epochs:
            await context.blocking(lambda: _require_current_format(replica))
            raise ClaimLost(f"{replica.directory / file_names.LEADER_EPOCH_CHECKPOINT} is missing, empty or unreadable")
        if epochs[-1].epoch != epoch:
            raise ClaimLost(f"the cluster reports leader epoch {epoch}, but the log is in epoch {epochs[-1].epoch}")
        await self.publisher.forget(part)
        takeover = LeaderTakeover(context.bucket, context.catalog, context.now_ms, context.options.age_guard_ms)
        result = await context.blocking(lambda: takeover.load(name, part, epoch, epochs))
        head = result.head
        if head is None:
            context.catalog.set_log_start(part, self._first_offset(replica))
        self.ownership.terms[part] = Term(epoch, tuple(epochs), head_version(head))
        if head is not None and (head.epoch, head.node) == (epoch, context.node):
            return result  # no other leader has written since
        if not await self.publisher.write_heads([part]):
            raise ClaimLost(
                f"cannot write the partition head: {self.publisher.last_error or 'another writer changed it'}"
            )
        return await context.blocking(lambda: takeover.reload(name, part, result, epochs))

    def _first_offset(self, replica: Replica) -> int:
        """Return the log start offset for a partition that has no head yet."""
        pinned = self.pins.segments(replica.id)
        remote = self.context.catalog.views(replica.id)
        segments = remote or (() if pinned is None else uploadable_prefix(pinned, 0).closed)
        return segments[0].base if segments else replica.bases[0]

    def _release(self, part: PartitionId) -> None:
        self.ownership.terms.pop(part, None)
        self.context.views.remove(part)
        self._view_builders.pop(part, None)
        self.scheduler.forget(part)
        self.context.catalog.reset_partition(part)

    def _update_topic(self, part: PartitionId) -> None:
        """Update the topic file if this broker leads partition 0."""
        first = None if part.partition else self.broker.replicas.get(part)
        if first is None or not self.broker.leads(first):
            return
        topic, known = self.broker.topics[first.name.topic], self.context.catalog.topic(part.topic_id)
        current = TopicState(
            topic=first.name.topic,
            topic_id=part.topic_id,
            partitions=len(topic.partitions),
            config={"cleanup.policy": "compact"} if topic.compacted else {},
            created_ms=_created_ms(first, self.context.clock.now_ms()) if known is None else known[0].created_ms,
            adopted=True,
        )
        if known is None or known[0] != current:
            self.context.catalog.set_topic(current)

    def _record_blocker(self, replica: Replica, error: Exception) -> None:
        self.blockers[replica.id] = Blocker(str(error), is_transient=isinstance(error, ClaimLost | FileNotFoundError))
        if (times := self._log_throttle.failed(replica.id)) is not None:
            log.warning("partition is not archived: %s", error, extra={"partition": str(replica.name), "times": times})


def _require_current_format(replica: Replica) -> None:
    """Raise NoLeaderEpochs if the replica's newest segment is in message format v0 or v1. Blocking. Raises OSError."""
    batches = FingerprintReader(replica.directory, replica.bases).sample(include_last_batch=False)
    if batches and batches[-1].leader_epoch is None:
        raise NoLeaderEpochs(
            "its messages are in format v0 or v1, which has no leader epochs; archive it with `tierd import`"
        )


def _created_ms(replica: Replica, now_ms: int) -> int:
    """When Kafka created the partition's directory. Without `partition.metadata`, when it was first archived."""
    try:
        return os.stat(replica.directory / file_names.PARTITION_METADATA).st_mtime_ns // 1_000_000
    except FileNotFoundError:
        return 0 if replica.has_topic_id else now_ms
