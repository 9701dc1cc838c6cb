"""Partitions that this broker leads: each is taken from the tierd of the leader before, and given up to the next one's.

Loop thread only. (remote/LAYOUT.md, "Beside a Kafka cluster")
"""

import asyncio
import logging
import os
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field

from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId
from tierd.base.logs import Doubling
from tierd.config.state_files import CUTS
from tierd.remote.errors import ClaimLost
from tierd.storage import names
from tierd.tiering.archive.survey import Survey
from tierd.tiering.copying import Copying
from tierd.tiering.options import TopicState
from tierd.tiering.publish import Publisher
from tierd.tiering.watching.known import Known
from tierd.tiering.watching.offline import read_epochs
from tierd.tiering.watching.pins import Pins
from tierd.tiering.watching.showing import Showing
from tierd.tiering.watching.state import Term, WatchState, stamp_of
from tierd.tiering.watching.taking import Taken, Taking
from tierd.tiering.watching.values import Ends, Replica
from tierd.tiering.watching.views import in_a_row

log = logging.getLogger(__name__)

_NAMED = 5
_AT_ONCE = 4
"""Partitions that are taken at the same time: half of the threads that wait for the bucket."""


@dataclass(slots=True)
class Leading:
    """`resign` and `lead` whenever more is known."""

    state: WatchState
    known: Known
    ends: Mapping[PartitionId, Ends]
    pins: Pins
    is_checked: Callable[[PartitionId, Ends], bool]
    """See `Keeping`."""
    survey: Survey
    publisher: Publisher
    copying: Copying
    _shown: dict[PartitionId, Showing] = field(default_factory=dict)
    _stuck: dict[PartitionId, str] = field(default_factory=dict)
    """Why the last round could not take or show it."""
    _failing: Doubling = field(default_factory=Doubling)
    _one: asyncio.Lock = field(default_factory=asyncio.Lock)

    def to_ask(self) -> set[PartitionId]:
        """Partitions whose leader epoch matters now: they are to be taken, or something of them waits."""
        kept = set(self.pins.parts)
        return {one.id for one in self._mine() if one.id in kept or one.id not in self.state.led}

    def resign(self) -> None:
        """Give up what the broker leads no more, and what has a head of somebody else's."""
        for part in list(self._shown):
            replica, term, ends = self.known.replicas.get(part), self.state.led.get(part), self.ends.get(part)
            if not (replica and term and ends and self.known.leads(replica) and ends.leader_epoch == term.epoch):
                self._end(part)

    async def lead(self) -> None:
        """Take what the broker has begun to lead, and let the copier see what there is. Raises DiskFull."""
        async with self._one:
            self.resign()
            if not self.state.held:
                return
            due = iter([one for one in self._mine() if one.id not in self._shown])
            await asyncio.gather(*(self._begin_each(due) for _ in range(_AT_ONCE)))
            for part in list(self._shown):
                await self.show(part)
                self._describe(part)
                self.state.notice(part, self.survey.heads.get(part))

    async def show(self, part: PartitionId) -> None:
        """Let the copier see what there is of *part* now."""
        state, showing, ends = self.state, self._shown.get(part), self.ends.get(part)
        if showing is None or ends is None or ends.leader_epoch != state.epoch_of(part):
            return
        try:
            view = await showing.view(ends, self.known.replicas.get(part, showing.replica).bases[0])
        except (TierdError, OSError) as error:
            self._note(part, f"{showing.replica.name} cannot be copied yet: {error}")
            return
        self._failing.well(part)
        self._stuck.pop(part, None)
        if view is not None and self._shown.get(part) is showing:
            state.views[part] = view
            self.copying.wake(part)

    def _mine(self) -> Iterator[Replica]:
        """Led here, and there is something to say in the bucket: a segment has closed once, or what the topic is."""
        replicas = self.known.replicas.values()
        return (one for one in replicas if (one.bases[-1] or not one.id.partition) and self.known.leads(one))

    async def _begin_each(self, due: Iterator[Replica]) -> None:
        for replica in due:
            part, ends = replica.id, self.ends.get(replica.id)
            if ends is None or not self.is_checked(part, ends) or self.copying.is_busy(part):
                continue  # pins may be of a dead history; a copy of an earlier term would commit into this one
            try:
                taken = await self._take(replica, ends.leader_epoch)
            except (TierdError, OSError) as error:
                self._note(part, f"{replica.name} is not archived from here yet: {error}")
                self._end(part)
                continue
            folder = self.state.options.state_dir / CUTS / str(part)
            self._shown[part] = Showing(self.state, self.pins, folder, replica, taken.torn)
            log.info(
                "partition is archived from here", extra={"partition": str(replica.name), "epoch": ends.leader_epoch}
            )
            await self.show(part)

    async def _take(self, replica: Replica, epoch: int) -> Taken:
        """Raises TierdError, OSError."""
        state, part, name = self.state, replica.id, replica.name
        epochs = await state.blocking(lambda: read_epochs(replica.directory))
        if not epochs or epochs[-1].epoch != epoch:
            raise ClaimLost(f"its log is not in leader epoch {epoch}")
        await self.publisher.forget(part)
        taking = Taking(state.bucket, state.catalog, state.now_ms, state.options.age_guard_ms)
        taken = await state.blocking(lambda: taking.take(name, part, epoch, epochs))
        head = taken.head
        if head is None:
            state.catalog.set_log_start(part, self._first_offset(replica))
        state.led[part] = Term(epoch, tuple(epochs), stamp_of(head))
        if head is not None and (head.epoch, head.node) == (epoch, state.node):
            return taken  # no other leader has been there since
        if not await self.publisher.heads([part]):
            raise ClaimLost("its head could not be written")
        return await state.blocking(lambda: taking.again(name, part, taken, epochs))

    def _first_offset(self, replica: Replica) -> int:
        """Of an archive without a head."""
        stock = self.pins.stock(replica.id)
        segments = self.state.catalog.views(replica.id) or (() if stock is None else in_a_row(stock, 0).closed)
        return segments[0].base if segments else replica.bases[0]

    def _end(self, part: PartitionId) -> None:
        """What the bucket has of it is another one's business."""
        self.state.led.pop(part, None)
        self.state.views.pop(part, None)
        self._shown.pop(part, None)
        self.copying.forget(part)
        self.state.catalog.forget(part)

    def _describe(self, part: PartitionId) -> None:
        """Whoever leads the first partition of a topic says in the bucket what the topic is."""
        first = None if part.partition else self.known.replicas.get(part)
        if first is None or not self.known.leads(first):
            return
        topic, known = self.known.topics[first.name.topic], self.state.catalog.topic(part.topic_id)
        now = TopicState(
            topic=first.name.topic,
            topic_id=topic.id,
            partitions=len(topic.partitions),
            config={"cleanup.policy": "compact"} if topic.compacted else {},
            created_ms=_made_ms(first) if known is None else known[0].created_ms,
            adopted=True,
        )
        if known is None or known[0] != now:
            self.state.catalog.set_topic(now)

    def hindrances(self) -> list[str]:
        """Of the first few that are led here and not copied."""
        mine = {one.id for one in self._mine()} if self._stuck else set()
        self._stuck = {part: why for part, why in self._stuck.items() if part in mine}
        return list(self._stuck.values())[:_NAMED]

    def _note(self, part: PartitionId, text: str) -> None:
        self._stuck[part] = text
        if (times := self._failing.failed(part)) is not None:
            log.warning("%s", text, extra={"times": times})


def _made_ms(replica: Replica) -> int:
    """When Kafka made the partition's directory; 0: it has just gone."""
    try:
        return os.stat(replica.directory / names.PARTITION_METADATA).st_mtime_ns // 1_000_000
    except FileNotFoundError:
        return 0
