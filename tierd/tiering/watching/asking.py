"""Asks the cluster who leads the replicas on this disk, and how far they may be read and copied. Loop thread only."""

import asyncio
import logging
from collections.abc import Callable, Iterable
from concurrent.futures import Executor
from dataclasses import dataclass, field
from typing import TypeVar

from tierd.base.ids import PartitionId
from tierd.base.logs import Doubling
from tierd.tiering.watching.cluster import Cluster, ClusterSilent
from tierd.tiering.watching.ends import EndsBook, marks_of
from tierd.tiering.watching.known import Known
from tierd.tiering.watching.offline import fitting, offline_ends
from tierd.tiering.watching.values import Ends

log = logging.getLogger(__name__)

Result = TypeVar("Result")


@dataclass(slots=True)
class Asking:
    """Renews `known.topics` and `book`."""

    known: Known
    cluster: Cluster
    threads: Executor
    """Not those that wait for the bucket."""
    book: EndsBook = field(default_factory=EndsBook)
    silence: str | None = None
    """Why nothing new is known, in a sentence."""
    _failing: Doubling = field(default_factory=Doubling)

    async def ask(self, also: Callable[[], set[PartitionId]]) -> None:
        """The ends of replicas that are written to, and of those that *also* gives once the leaders are known."""
        on_disk = {replica.name.topic: replica.kafka_topic_id for replica in self.known.replicas.values()}
        # Retention is at work where a topic counts as compacted: if it is so no more, these files are its last.
        doubted = {
            one.name.topic for one in self.known.replicas.values() if one.leaving and not self.known.is_wanted(one)
        }
        # Without a topic id, a new directory is the only sign that a topic was created again with other settings.
        doubted |= {one.name.topic for one in self.known.replicas.values() if one.is_provisional}
        try:
            self.known.topics = await self.aside(lambda: self.cluster.topics(on_disk, doubted))
        except ClusterSilent as error:
            self.silence = f"what this broker leads is as it was last: {error}"
            if (times := self._failing.failed("cluster")) is not None:
                log.warning("%s", self.silence, extra={"times": times})
            return
        self.silence = None
        self._failing.well("cluster")
        replicas = self.known.replicas
        marks = await self.aside(lambda: marks_of(replicas.values()))
        ends = await self._ends(self.book.due(marks) | also())
        self.book.keep(replicas)
        self.book.answered(marks, ends)

    async def moved(self, parts: Iterable[PartitionId]) -> dict[PartitionId, Ends]:
        """The ends of *parts* that have moved since they were asked for last."""
        return self.book.learn(await self._ends(parts))

    async def _ends(self, parts: Iterable[PartitionId]) -> dict[PartitionId, Ends]:
        known = self.known
        replicas = [one for one in map(known.replicas.get, parts) if one is not None and known.is_current(one)]

        def ask() -> dict[PartitionId, Ends]:
            return fitting(replicas, self.cluster.ends([one.name for one in replicas]))

        return await self.aside(ask)

    async def read_ends(self, parts: Iterable[PartitionId]) -> None:
        """Of those for which no leader answers, the broker's own files say how far they may be copied."""
        known = self.known
        replicas = [
            one for one in map(known.replicas.get, parts) if one and (self.silence or known.is_leaderless(one.id))
        ]
        if replicas:
            self.book.learn(await self.aside(lambda: offline_ends(replicas)))

    async def aside(self, work: Callable[[], Result]) -> Result:
        return await asyncio.get_running_loop().run_in_executor(self.threads, work)
