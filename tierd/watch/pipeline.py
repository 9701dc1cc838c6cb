"""The stages of watch mode: hard-link (pin) new segments, poll the cluster, upload as leader, and fill gaps.

Event loop only. Pinning needs only the disk, polling needs the cluster, and the last two stages need the bucket. Each
stage runs in its own task and wakes the next, so an unresponsive bucket or cluster never stops pinning. The `Depth` of
a round says how much is read from the disk and the cluster; the stages then process the partitions that have changed.
Only a round that has found a truncation waits for the bucket, and then briefly (`pins/stranded_pins.py`).
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial

from tierd.base.errors import DiskFull
from tierd.base.ids import PartitionId
from tierd.storage.view import FollowedPartition
from tierd.tiering.snapshots.recovery_points import find_archived_end
from tierd.watch.broker_state import BrokerState
from tierd.watch.cluster.cluster_poller import ClusterPoller
from tierd.watch.cluster.topic_id_resolver import TopicIdResolver
from tierd.watch.deletion.topic_ends import TopicEnds
from tierd.watch.leader.leadership import LeadershipManager
from tierd.watch.leader.unarchived_partitions import UnarchivedPartitions
from tierd.watch.model.replicas import FULL_ROUND, Depth, EndOffsets, Round, Subscription, Wakeup
from tierd.watch.partition_updates import PartitionUpdates, describe_replica
from tierd.watch.pins.pin_manager import PinManager
from tierd.watch.repair.gap_filler import GapFillScheduler

log = logging.getLogger(__name__)

_CATCH_UP_ATTEMPTS = 10
_CATCH_UP_PAUSE_S = 0.5
_MIN_RECHECK_MS, _MAX_RECHECK_MS = 50, 4_000
"""After a roll, the last stable offset is polled at doubling intervals in this range, until the segment is stable."""

Step = Callable[[], Awaitable[object]]


@dataclass(slots=True)
class WatchPipeline:
    """Runs the stages of watch mode: pin segments, poll the cluster, upload as leader, and fill gaps.

    An expected error does not end a stage; the next round retries.
    """

    broker: BrokerState
    pin_manager: PinManager
    poller: ClusterPoller
    leadership: LeadershipManager
    gap_filler: GapFillScheduler
    ids: TopicIdResolver
    unarchived: UnarchivedPartitions
    topic_ends: TopicEnds
    updates: PartitionUpdates = field(default_factory=PartitionUpdates)
    """Changes to send to the broker process."""
    polled: Wakeup = field(default_factory=Wakeup)
    """Wakes the stages that need the bucket."""
    _polling: asyncio.Lock = field(default_factory=asyncio.Lock)
    _resolving: asyncio.Lock = field(default_factory=asyncio.Lock)
    _changes: Subscription = field(init=False)
    _rolled_ms: dict[PartitionId, int] = field(default_factory=dict)
    """When each partition recently got a pin that is not stable yet, by the monotonic clock."""
    _sees_checkpoints: bool = False
    """Whether a checkpoint has triggered a round since the last full one, so that the next will too."""

    def __post_init__(self) -> None:
        self._changes = self.broker.changes.subscribe()

    async def run(self, next_round: Callable[[], Awaitable[Round]], report: Step) -> None:
        """Run until cancelled, awaiting *next_round* between disk scans. Unexpected errors are propagated."""
        pinned, to_fill, to_report = Wakeup(), Wakeup(), Wakeup()
        to_confirm = Wakeup()

        async def pin() -> None:
            scope = await next_round()
            with _tolerating_full_disk():
                await self.update_pins(scope)
            pinned.set(scope.depth)

        async def poll() -> None:
            depth = await pinned.wait(self._recheck_delay_s())
            is_refresh = depth is Depth.ALL or self.poller.needs_metadata
            with _tolerating_full_disk():
                await self.poll_cluster(depth, trust_checkpoints=self._sees_checkpoints)
            if depth >= Depth.ENDS:
                self._sees_checkpoints = depth is Depth.ENDS
            if is_refresh:
                to_confirm.set()
            self.polled.set(depth)

        async def lead() -> None:
            retry = await self.polled.wait(self.leadership.seconds_until_due()) >= Depth.RETRY
            with _tolerating_full_disk():
                if retry:
                    await self.resolve_ids()
                await self.leadership.acquire_led(retry=retry)
            if retry:
                to_fill.set()
                to_report.set()

        await self.update_pins()
        pinned.set()
        async with asyncio.TaskGroup() as stages:
            for step in (pin, poll, lead):
                stages.create_task(_run_stage(step))
            stages.create_task(_run_stage(to_fill.wait, self.gap_filler.run_once, self.topic_ends.run_once))
            stages.create_task(_run_stage(to_report.wait, report))
            stages.create_task(_run_stage(to_confirm.wait, self.topic_ends.removed.in_sync.run_once))

    async def run_once(self) -> None:
        """Run the stages up to leadership once, in order, so that the uploader sees every segment closed so far."""
        await self.update_pins()
        await self.poll_cluster()
        await self.resolve_ids()
        await self.leadership.acquire_led()

    async def catch_up(self) -> None:
        """Like `run_once`, but wait briefly for partitions in a transient state, then report those that remain."""
        for attempt in range(_CATCH_UP_ATTEMPTS):
            await asyncio.sleep(_CATCH_UP_PAUSE_S if attempt else 0)
            await self.run_once()
            if self.poller.error or not self.unarchived.has_unreported():
                break
        self.unarchived.end_grace_periods()

    async def resolve_ids(self) -> None:
        async with self._resolving:
            await self.leadership.scope.refresh()
            if await self.ids.resolve():
                await self.update_pins()
                await self.poll_cluster()

    async def update_pins(self, scope: Round = FULL_ROUND, due: Collection[PartitionId] = ()) -> None:
        await self._run_pin_round(scope, due)
        while await self.pin_manager.release_check.run():
            await self._run_pin_round(scope, ())

    async def _run_pin_round(self, scope: Round, due: Collection[PartitionId]) -> None:
        self.pin_manager.refresh_damage()
        run = partial(self.pin_manager.run_once, dict(self.poller.end_offsets.by_partition), scope, due)
        changed = await self.poller.run_in_thread(run)
        self._rolled_ms.update(dict.fromkeys((replica.id for replica in changed), self._now_ms()))
        context = self.leadership.context
        await self.pin_manager.truncated.record(context.bucket, context.unverified)

    async def poll_cluster(self, depth: Depth = Depth.ALL, *, trust_checkpoints: bool = False) -> None:
        poller, pins, ends = self.poller, self.pin_manager.pins, self.poller.end_offsets
        async with self._polling:
            if poller.needs_metadata:
                depth = Depth.ALL
            scanned_ms = self.pin_manager.scanned_ms
            if depth is Depth.ALL:
                await poller.refresh_metadata(self._pinned_topics())
            is_partial = depth < Depth.ENDS
            candidates = self._rolled_ms if is_partial else pins.parts
            unconfirmed = {part for part in candidates if pins.unconfirmed_end(part) is not None}
            if is_partial:
                await poller.poll_changed_ends(unconfirmed)
            elif poller.error is None:
                extra = unconfirmed | self.leadership.partitions_to_poll() if depth is Depth.ALL else unconfirmed
                trust_checkpoints = trust_checkpoints or depth is Depth.ENDS
                await poller.poll_written(extra, scanned_ms, trust_checkpoints=trust_checkpoints)
            # Without a head, only the cluster can tell whether the topic should be archived.
            await poller.read_local_ends(part for part in unconfirmed if part in self.leadership.inventory.heads)
            if ends.new_epochs and poller.error is None:
                await poller.refresh_metadata(self._pinned_topics())
                is_partial = False
            self.leadership.release_lost()
            due = self.pin_manager.needing_update(ends.by_partition, unconfirmed if is_partial else None)
            if due := due if is_partial else due | self.pin_manager.find_written(ends.by_partition):
                await self.update_pins(Round(Depth.ROLLED), due)
            self._update_followed()
            if depth >= Depth.RETRY:
                self.unarchived.refresh()
                await self.topic_ends.removed.observe()

    def _pinned_topics(self) -> set[str]:
        """Return the topics with closed pins. Their metadata tells a reassigned partition from a deleted one."""
        return {name.topic for name in self.pin_manager.pins.names.values()}

    def _recheck_delay_s(self) -> float | None:
        """Return when to poll again for the segments that have just rolled, or None if all of them are stable."""
        now_ms, pins = self._now_ms(), self.pin_manager.pins
        self._rolled_ms = {
            part: at_ms
            for part, at_ms in self._rolled_ms.items()
            if now_ms - at_ms < _MAX_RECHECK_MS and pins.unconfirmed_end(part) is not None
        }
        return max(_MIN_RECHECK_MS, now_ms - max(self._rolled_ms.values())) / 1000 if self._rolled_ms else None

    def _now_ms(self) -> int:
        return self.leadership.context.clock.monotonic_ms()

    async def tail(self, parts: Iterable[PartitionId]) -> dict[PartitionId, EndOffsets]:
        """Return the end offsets of *parts* that have advanced. The caller sends them to the broker process."""
        moved = await self.poller.poll_changed_ends(parts)
        self.updates.update_ends(moved)
        return moved

    def find_archived_end(self, part: PartitionId) -> int:
        """Return the offset below which the records of a partition that this broker leads are archived.

        The partition's own folder skips erased offsets, but new records at these go to a displaced topic.
        """
        end, replica = find_archived_end(self.leadership.context.catalog, part), self.broker.replicas.get(part)
        if not end or replica is None:
            return end
        try:
            reused_end = self.gap_filler.find_reused_end(replica, self.leadership.get_erased(part))
        except OSError:
            return 0  # pinning reports the unreadable directory
        return end if reused_end is None else min(end, reused_end)

    def _update_followed(self) -> None:
        with self._changes.take() as parts:
            for part in parts:
                self.updates.update(part, self._describe(part))

    def _describe(self, part: PartitionId) -> FollowedPartition | None:
        """Return the replica if it can be served. For one that is out of sync, the bucket has more data."""
        replica, ends = self.broker.replicas.get(part), self.poller.end_offsets.by_partition.get(part)
        if replica is None or ends is None or not self.broker.is_current(replica):
            return None
        topic, pins = self.broker.topics[replica.name.topic], self.pin_manager.pins
        first_start = pins.first_starts.confirm(part, ends)
        described = describe_replica(replica, pins.segments(part), ends, len(topic.partitions), first_start)
        return replace(described, may_be_compacted=topic.may_be_compacted)

    def health_problems(self) -> list[str]:
        """Problems that degrade health, apart from unarchived partitions."""
        return [*filter(None, [self.poller.lasting_error]), *self.pin_manager.health_problems()]

    def notes(self) -> list[str]:
        """Return the `health_problems` and other status lines for the operator."""
        sources = (self.poller.cluster, self.pin_manager, self.gap_filler, self.ids)
        return [*self.health_problems(), *(note for source in sources for note in source.notes())]


@contextmanager
def _tolerating_full_disk() -> Iterator[None]:
    try:
        yield
    except DiskFull as error:
        log.warning("uploads are suspended until the state directory has free space: %s", error)


async def _run_stage(*steps: Step) -> None:
    while True:
        with _tolerating_full_disk():
            for step in steps:
                await step()
