"""Partitions that this broker leads: each is taken from the tierd of the leader before, and given up to the next one's.

Loop thread only. (remote/LAYOUT.md, "Beside a Kafka cluster")
"""

import asyncio
import logging
import os
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId
from tierd.base.logs import Doubling
from tierd.config.state_files import CUTS
from tierd.remote.errors import ClaimLost
from tierd.storage import names
from tierd.tiering.archive.survey import Survey
from tierd.tiering.copying import Copying
from tierd.tiering.fingerprints import FingerprintReader
from tierd.tiering.options import TopicState
from tierd.tiering.publish import Publisher
from tierd.tiering.state import TierState
from tierd.tiering.watching.known import Known
from tierd.tiering.watching.offline import read_epochs
from tierd.tiering.watching.pins import Pins
from tierd.tiering.watching.showing import Showing
from tierd.tiering.watching.state import LeaderOwnership, Term, stamp_of
from tierd.tiering.watching.taking import Taken, Taking
from tierd.tiering.watching.values import Ends, Replica
from tierd.tiering.watching.views import in_a_row

log = logging.getLogger(__name__)

_AT_ONCE = 4
"""Partitions that are taken at the same time: half of the threads that wait for the bucket."""


class Blocker(NamedTuple):
    """Why a partition that this broker leads is not archived."""

    reason: str
    is_transient: bool
    """Whether this is normal for a short time during a leader election."""


class NoLeaderEpochs(TierdError):
    """The log is in message format v0 or v1. Watch mode needs leader epochs to detect truncation."""


@dataclass(slots=True)
class Leading:
    """`resign` and `lead` whenever more is known."""

    state: TierState
    ownership: LeaderOwnership
    known: Known
    ends: Mapping[PartitionId, Ends]
    pins: Pins
    is_checked: Callable[[PartitionId, Ends], bool]
    """See `Keeping`."""
    survey: Survey
    publisher: Publisher
    copying: Copying
    is_confirmed: Callable[[Replica], bool]
    """See `IdResolver`."""
    blockers: dict[PartitionId, Blocker] = field(default_factory=dict)
    _shown: dict[PartitionId, Showing] = field(default_factory=dict)
    _failing: Doubling = field(default_factory=Doubling)
    _one: asyncio.Lock = field(default_factory=asyncio.Lock)

    def to_ask(self) -> set[PartitionId]:
        """Partitions whose leader epoch matters now: they are to be taken, or something of them waits."""
        kept = set(self.pins.parts)
        return {one.id for one in self._mine() if one.id in kept or one.id not in self.ownership.terms}

    def resign(self) -> None:
        """Give up what the broker leads no more, and what has a head of somebody else's."""
        for part in list(self._shown):
            replica, term, ends = self.known.replicas.get(part), self.ownership.terms.get(part), self.ends.get(part)
            if not (replica and term and ends and self.known.leads(replica) and ends.leader_epoch == term.epoch):
                self._end(part)
        if self.blockers:
            mine = {one.id for one in self._mine()}
            self.blockers = {part: blocker for part, blocker in self.blockers.items() if part in mine}

    async def lead(self) -> None:
        """Take what the broker has begun to lead, and let the copier see what there is. Raises DiskFull."""
        async with self._one:
            self.resign()
            if not self.state.held:
                return
            due = iter([one for one in self._mine() if one.id not in self._shown and self.is_confirmed(one)])
            await asyncio.gather(*(self._begin_each(due) for _ in range(_AT_ONCE)))
            for part in list(self._shown):
                await self.show(part)
                self._describe(part)
                self.ownership.observe_head(part, self.survey.heads.get(part))

    async def show(self, part: PartitionId) -> None:
        """Let the copier see what there is of *part* now."""
        state, showing, ends = self.state, self._shown.get(part), self.ends.get(part)
        if showing is None or ends is None or ends.leader_epoch != self.ownership.leader_epoch(part):
            return
        replica = self.known.replicas.get(part, showing.replica)
        topic = self.known.topics.get(replica.name.topic)
        try:
            view = await showing.view(ends, replica.bases[0], compacted=topic is None or topic.compacted)
        except (TierdError, OSError) as error:
            self._note(showing.replica, error)
            return
        self._failing.well(part)
        self.blockers.pop(part, None)
        if view is not None and self._shown.get(part) is showing:
            state.views.put(view)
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
                self._note(replica, error)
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
        if not epochs:
            await state.blocking(lambda: _require_current_format(replica))
            raise ClaimLost(f"{replica.directory / names.LEADER_EPOCH_CHECKPOINT} is missing, empty or unreadable")
        if epochs[-1].epoch != epoch:
            raise ClaimLost(f"the cluster reports leader epoch {epoch}, but the log is in epoch {epochs[-1].epoch}")
        await self.publisher.forget(part)
        taking = Taking(state.bucket, state.catalog, state.now_ms, state.options.age_guard_ms)
        taken = await state.blocking(lambda: taking.take(name, part, epoch, epochs))
        head = taken.head
        if head is None:
            state.catalog.set_log_start(part, self._first_offset(replica))
        self.ownership.terms[part] = Term(epoch, tuple(epochs), stamp_of(head))
        if head is not None and (head.epoch, head.node) == (epoch, state.node):
            return taken  # no other leader has been there since
        if not await self.publisher.heads([part]):
            raise ClaimLost(
                f"cannot write the partition head: {self.publisher.last_error or 'another writer changed it'}"
            )
        return await state.blocking(lambda: taking.again(name, part, taken, epochs))

    def _first_offset(self, replica: Replica) -> int:
        """Of an archive without a head."""
        stock = self.pins.stock(replica.id)
        segments = self.state.catalog.views(replica.id) or (() if stock is None else in_a_row(stock, 0).closed)
        return segments[0].base if segments else replica.bases[0]

    def _end(self, part: PartitionId) -> None:
        """What the bucket has of it is another one's business."""
        self.ownership.terms.pop(part, None)
        self.state.views.remove(part)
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
            topic_id=part.topic_id,
            partitions=len(topic.partitions),
            config={"cleanup.policy": "compact"} if topic.compacted else {},
            created_ms=_made_ms(first, self.state.clock.now_ms()) if known is None else known[0].created_ms,
            adopted=True,
        )
        if known is None or known[0] != now:
            self.state.catalog.set_topic(now)

    def _note(self, replica: Replica, error: Exception) -> None:
        self.blockers[replica.id] = Blocker(str(error), is_transient=isinstance(error, ClaimLost | FileNotFoundError))
        if (times := self._failing.failed(replica.id)) is not None:
            log.warning("partition is not archived: %s", error, extra={"partition": str(replica.name), "times": times})


def _require_current_format(replica: Replica) -> None:
    """Blocking. Raises NoLeaderEpochs, OSError."""
    batches = FingerprintReader(replica.directory, replica.bases).sample(include_last_batch=False)
    if batches and batches[-1].leader_epoch is None:
        raise NoLeaderEpochs(
            "its messages are in format v0 or v1, which has no leader epochs; archive it with `tierd import`"
        )


def _made_ms(replica: Replica, now_ms: int) -> int:
    """When Kafka created the partition's directory. Without `partition.metadata`, when it was first archived."""
    try:
        return os.stat(replica.directory / names.PARTITION_METADATA).st_mtime_ns // 1_000_000
    except FileNotFoundError:
        return 0 if replica.has_topic_id else now_ms
