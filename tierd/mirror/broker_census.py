"""Finds out whether the source's brokers agree on who belongs to the cluster.

A broker that is cut off from the controller keeps answering with old topics and leaders. The controller fences it
before it moves its partitions, and the other brokers then no longer list it. Any number of brokers can be cut off
together, so all must respond. A dead broker prevents that only until it is fenced.
"""

import asyncio
from typing import NamedTuple

from tierd.kafka_client.source_cluster import ClusterMetadata, RequestFailed, SourceCluster

_TIMEOUT_S = 5


class Disagreement(NamedTuple):
    unresponsive: set[int]
    differing: set[int]
    """The brokers that list other members."""

    def __str__(self) -> str:
        if self.differing:
            return f"broker {min(self.differing)} lists other brokers"
        return f"broker {min(self.unresponsive)} is listed, but does not respond"


class BrokerCensus:
    """Event loop thread only. Calls must not overlap."""

    def __init__(self, client: SourceCluster, tasks: asyncio.TaskGroup) -> None:
        self._client = client
        self._tasks = tasks
        self._pending: set[int] = set()
        """The brokers that have yet to respond. They are not asked again, so that they delay only one call."""

    async def find_disagreement(self, metadata: ClusterMetadata) -> Disagreement | None:
        """Return None if every broker of *metadata* lists the same brokers."""
        members = set(metadata.brokers)
        if len(members) == 1:
            return None
        queries = {member: self._tasks.create_task(self._list_members(member)) for member in members - self._pending}
        if queries:
            await asyncio.wait(queries.values(), timeout=_TIMEOUT_S)
        responses = {member: query.result() for member, query in queries.items() if query.done()}
        unresponsive = {member for member in members if responses.get(member) is None}
        differing = {member for member in members - unresponsive if responses[member] != members}
        return Disagreement(unresponsive, differing) if unresponsive or differing else None

    async def _list_members(self, broker_id: int) -> set[int] | None:
        self._pending.add(broker_id)
        try:
            metadata = await self._client.fetch_topics(broker_id, ())
        except RequestFailed:
            return None
        finally:
            self._pending.discard(broker_id)
        return set(metadata.brokers)
