"""The stages of watch mode: pin segments, poll the cluster, upload as leader, and fill gaps. Event loop only.

Pinning needs only the disk, polling needs the cluster, and the last two stages need the bucket. Each stage runs in its
own task and wakes the next, so an unresponsive bucket or cluster never delays pinning.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial

from tierd.base.errors import DiskFull
from tierd.base.ids import PartitionId
from tierd.storage.view import FollowedPartition
from tierd.tiering.watch.broker_state import BrokerState
from tierd.tiering.watch.cluster_poller import ClusterPoller
from tierd.tiering.watch.gap_filler import GapFillScheduler
from tierd.tiering.watch.leadership import LeadershipManager
from tierd.tiering.watch.partition_updates import PartitionUpdates, describe_replica
from tierd.tiering.watch.pin_manager import PinManager
from tierd.tiering.watch.replicas import EndOffsets
from tierd.tiering.watch.topic_id_resolver import TopicIdResolver
from tierd.tiering.watch.unarchived_partitions import UnarchivedPartitions

log = logging.getLogger(__name__)

_CATCH_UP_ATTEMPTS = 10
_CATCH_UP_PAUSE_S = 0.5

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
    updates: PartitionUpdates = field(default_factory=PartitionUpdates)
    """Changes to send to the broker process."""
    polled: asyncio.Event = field(default_factory=asyncio.Event)
    """Wakes the stages that need the bucket."""
    _polling: asyncio.Lock = field(default_factory=asyncio.Lock)
    _resolving: asyncio.Lock = field(default_factory=asyncio.Lock)

    async def run(self, pause: Step, after_lead: Step) -> None:
        """Run until cancelled, awaiting *pause* between disk scans. Unexpected errors are propagated."""
        pinned, polled, led = asyncio.Event(), self.polled, asyncio.Event()
        leader_steps: list[Step] = [self.resolve_ids, self.leadership.acquire_led, after_lead]
        await self.update_pins()
        pinned.set()
        async with asyncio.TaskGroup() as stages:
            stages.create_task(_run_stage(pause, [self.update_pins], pinned))
            stages.create_task(_run_stage(partial(_wait_and_clear, pinned), [self.poll_cluster], polled))
            stages.create_task(_run_stage(partial(_wait_and_clear, polled), leader_steps, led))
            stages.create_task(_run_stage(partial(_wait_and_clear, led), [self.gap_filler.run_once]))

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
            if await self.ids.resolve():
                await self.update_pins()
                await self.poll_cluster()

    async def update_pins(self) -> None:
        await self.poller.run_in_thread(partial(self.pin_manager.run_once, dict(self.poller.end_offsets.by_partition)))

    async def poll_cluster(self) -> None:
        pins = self.pin_manager.pins
        async with self._polling:
            await self.poller.poll(lambda: self.leadership.partitions_to_poll() | pins.unconfirmed_ends.keys())
            # Without a head, only the cluster can tell whether the topic should be archived.
            await self.poller.read_local_ends(pins.unconfirmed_ends.keys() & self.leadership.inventory.heads.keys())
            self.leadership.release_lost()
            if self.pin_manager.needing_update(self.poller.end_offsets.by_partition):
                await self.update_pins()
            self.updates.replace_all(self._followed())
            self.unarchived.refresh()

    async def tail(self, parts: Iterable[PartitionId]) -> dict[PartitionId, EndOffsets]:
        """Return the end offsets of *parts* that have advanced. The caller sends them to the broker process."""
        moved = await self.poller.poll_changed_ends(parts)
        self.updates.update_ends(moved)
        return moved

    def _followed(self) -> Iterator[FollowedPartition]:
        """Yield the replicas that can be served. For one that is out of sync, the bucket has more data."""
        for part, replica in self.broker.replicas.items():
            ends = self.poller.end_offsets.by_partition.get(part)
            if ends is not None and self.broker.is_current(replica):
                partitions = len(self.broker.topics[replica.name.topic].partitions)
                yield describe_replica(replica, self.pin_manager.pins.segments(part), ends, partitions)

    def health_problems(self) -> list[str]:
        """Problems that degrade health, apart from unarchived partitions."""
        return [*filter(None, [self.poller.error]), *self.pin_manager.health_problems()]

    def notes(self) -> list[str]:
        """Return the `health_problems` and other status lines for the operator."""
        sources = (self.poller.cluster, self.pin_manager, self.gap_filler, self.ids)
        return [*self.health_problems(), *(note for source in sources for note in source.notes())]


async def _wait_and_clear(woken: asyncio.Event) -> None:
    await woken.wait()
    woken.clear()


async def _run_stage(wait: Step, steps: list[Step], done: asyncio.Event | None = None) -> None:
    while True:
        await wait()
        try:
            for step in steps:
                await step()
        except DiskFull as error:
            log.warning("archiving is suspended until the state directory has free space: %s", error)
        if done is not None:
            done.set()
