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
from tierd.tiering.watching.asking import Asking
from tierd.tiering.watching.assigned_ids import IdResolver
from tierd.tiering.watching.filling import Filling
from tierd.tiering.watching.keeping import Keeping
from tierd.tiering.watching.known import Known
from tierd.tiering.watching.leading import Leading
from tierd.tiering.watching.telling import Telling, followed
from tierd.tiering.watching.unarchived import UnarchivedPartitions
from tierd.tiering.watching.values import Ends

log = logging.getLogger(__name__)

_CATCH_UP_ATTEMPTS = 10
_CATCH_UP_PAUSE_S = 0.5

Step = Callable[[], Awaitable[object]]


@dataclass(slots=True)
class Following:
    """Runs the stages. An expected error does not end a stage; the next round retries."""

    known: Known
    keeping: Keeping
    asking: Asking
    leading: Leading
    filling: Filling
    ids: IdResolver
    unarchived: UnarchivedPartitions
    telling: Telling = field(default_factory=Telling)
    """Changes to send to the broker process."""
    asked: asyncio.Event = field(default_factory=asyncio.Event)
    """Wakes the stages that need the bucket."""
    _polling: asyncio.Lock = field(default_factory=asyncio.Lock)
    _resolving: asyncio.Lock = field(default_factory=asyncio.Lock)

    async def run(self, pause: Step, after_lead: Step) -> None:
        """Run until cancelled, awaiting *pause* between disk scans. Unexpected errors are propagated."""
        pinned, asked, led = asyncio.Event(), self.asked, asyncio.Event()
        await self.keep()
        pinned.set()
        async with asyncio.TaskGroup() as stages:
            stages.create_task(_run_stage(pause, [self.keep], pinned))
            stages.create_task(_run_stage(partial(_wait_and_clear, pinned), [self.ask], asked))
            stages.create_task(
                _run_stage(partial(_wait_and_clear, asked), [self.resolve_ids, self.leading.lead, after_lead], led)
            )
            stages.create_task(_run_stage(partial(_wait_and_clear, led), [self.filling.look]))

    async def look(self) -> None:
        """Run the stages up to leadership once, in order, so that the copier sees every segment closed so far."""
        await self.keep()
        await self.ask()
        await self.resolve_ids()
        await self.leading.lead()

    async def catch_up(self) -> None:
        """Like `run_once`, but wait briefly for partitions in a transient state, then report those that remain."""
        for attempt in range(_CATCH_UP_ATTEMPTS):
            await asyncio.sleep(_CATCH_UP_PAUSE_S if attempt else 0)
            await self.look()
            if self.asking.silence or not self.unarchived.has_unreported():
                break
        self.unarchived.end_grace_periods()

    async def resolve_ids(self) -> None:
        async with self._resolving:
            if await self.ids.resolve():
                await self.keep()
                await self.ask()

    async def keep(self) -> None:
        await self.asking.aside(partial(self.keeping.look, dict(self.asking.book.known)))

    async def ask(self) -> None:
        async with self._polling:
            await self.asking.ask(lambda: self.leading.to_ask() | self.keeping.pins.unsure_ends.keys())
            # Without a head, only the cluster can tell whether the topic should be archived.
            await self.asking.read_ends(self.keeping.pins.unsure_ends.keys() & self.leading.survey.heads.keys())
            self.leading.resign()
            if self.keeping.ripe(self.asking.book.known):
                await self.keep()
            self.telling.tell(self._followed())
            self.unarchived.refresh()

    async def tail(self, parts: Iterable[PartitionId]) -> dict[PartitionId, Ends]:
        """Return the end offsets of *parts* that have advanced. The caller sends them to the broker process."""
        moved = await self.asking.moved(parts)
        self.telling.moved(moved)
        return moved

    def _followed(self) -> Iterator[FollowedPartition]:
        """Yield the replicas that can be served. For one that is out of sync, the bucket has more data."""
        for part, replica in self.known.replicas.items():
            ends = self.asking.book.known.get(part)
            if ends is not None and self.known.is_current(replica):
                partitions = len(self.known.topics[replica.name.topic].partitions)
                yield followed(replica, self.keeping.pins.stock(part), ends, partitions)

    def hindrances(self) -> list[str]:
        """Problems that degrade health, apart from unarchived partitions."""
        return [*filter(None, [self.asking.silence]), *self.keeping.hindrances()]

    def notes(self) -> list[str]:
        """Return the `health_problems` and other status lines for the operator."""
        sources = (self.asking.cluster, self.keeping, self.filling, self.ids)
        return [*self.hindrances(), *(note for source in sources for note in source.notes())]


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
