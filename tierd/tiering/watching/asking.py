"""Polls the Kafka cluster for the leaders and end offsets of the local replicas. Event loop only."""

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
    """Updates `broker.topics` and `end_offsets`."""

    known: Known
    cluster: Cluster
    threads: Executor
    """Separate from the threads that wait for the bucket."""
    book: EndsBook = field(default_factory=EndsBook)
    silence: str | None = None
    """Why the last poll failed, or None."""
    _failing: Doubling = field(default_factory=Doubling)

    async def ask(self, also: Callable[[], set[PartitionId]]) -> None:
        """Refresh the metadata, then the end offsets of the replicas being written and of those that *also* returns."""
        on_disk = {replica.name.topic: replica.kafka_topic_id for replica in self.known.replicas.values()}
        # Retention is deleting segments of a topic that is cached as compacted. If the policy has changed, this is the
        # last chance to pin them.
        doubted = {
            local.name.topic
            for local in self.known.replicas.values()
            if local.leaving and not self.known.is_wanted(local)
        }
        # Without a topic id, a new directory is the only sign that a topic was created again with other settings.
        doubted |= {local.name.topic for local in self.known.replicas.values() if local.is_provisional}
        try:
            self.known.topics = await self.aside(lambda: self.cluster.topics(on_disk, doubted))
        except ClusterSilent as error:
            self.silence = f"cannot refresh partition leaders; using the last known ones: {error}"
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
        """Query the end offsets of *parts*, and return those that have advanced."""
        return self.book.learn(await self._ends(parts))

    async def _ends(self, parts: Iterable[PartitionId]) -> dict[PartitionId, Ends]:
        broker = self.known
        replicas = [
            replica for replica in map(broker.replicas.get, parts) if replica is not None and broker.is_current(replica)
        ]

        def query() -> dict[PartitionId, Ends]:
            return fitting(replicas, self.cluster.ends([replica.name for replica in replicas]))

        return await self.aside(query)

    async def read_ends(self, parts: Iterable[PartitionId]) -> None:
        """Read the end offsets from the broker's own files for the partitions that have no reachable leader."""
        broker = self.known
        replicas = [
            replica
            for replica in map(broker.replicas.get, parts)
            if replica and (self.silence or broker.is_leaderless(replica.id))
        ]
        if replicas:
            self.book.learn(await self.aside(lambda: offline_ends(replicas)))

    async def aside(self, work: Callable[[], Result]) -> Result:
        return await asyncio.get_running_loop().run_in_executor(self.threads, work)
