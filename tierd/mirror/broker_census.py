"""Finds out whether the source's brokers agree on who belongs to the cluster.

A broker that is cut off from the controller keeps answering with old topics and leaders. The controller fences it
before it moves its partitions, and the other brokers then no longer list it.
"""

import asyncio

from tierd.kafka_client.source_cluster import ClusterMetadata, RequestFailed, SourceCluster

_TIMEOUT_S = 5
_MIN_RESPONSES = 2


class BrokerCensus:
    """Event loop thread only. Calls must not overlap."""

    def __init__(self, client: SourceCluster, tasks: asyncio.TaskGroup) -> None:
        self._client = client
        self._tasks = tasks
        self._pending: set[int] = set()
        """The brokers that have yet to respond. They are not asked again, so that they delay only one call."""

    async def confirm(self, metadata: ClusterMetadata) -> bool:
        """Return whether at least two brokers list the same brokers as *metadata*, and none lists others."""
        members = set(metadata.brokers)
        if len(members) < _MIN_RESPONSES:
            return True
        queries = [self._tasks.create_task(self._list_members(member)) for member in members - self._pending]
        if queries:
            await asyncio.wait(queries, timeout=_TIMEOUT_S)
        responses = [query.result() for query in queries if query.done() and query.result()]
        return len(responses) >= _MIN_RESPONSES and all(response == members for response in responses)

    async def _list_members(self, broker_id: int) -> set[int] | None:
        self._pending.add(broker_id)
        try:
            metadata = await self._client.fetch_topics(broker_id, ())
        except RequestFailed:
            return None
        finally:
            self._pending.discard(broker_id)
        return set(metadata.brokers)
