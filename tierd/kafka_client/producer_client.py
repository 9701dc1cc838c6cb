"""The connections and the metadata that `BatchProducer`s share."""

import asyncio
import math
from collections.abc import Hashable, Mapping
from contextlib import suppress
from typing import Final, NamedTuple

from tierd.base.futures import consume_exception
from tierd.kafka_client.cluster_connections import ClusterConnections
from tierd.kafka_client.produce_codec import Batches, ProduceResult, build_produce_request, decode_produce_response
from tierd.kafka_client.source_cluster import RequestFailed
from tierd.kafka_client.transaction_coordinator import TransactionCoordinator
from tierd.wire.api_versions import ApiKey

BACKOFF_S: Final = 0.1
_FIND_COORDINATOR: Final = ApiKey.FIND_COORDINATOR, range(1, 4)
_TRANSACTION_KEY: Final = 1


class ClusterOutage(NamedTuple):
    """A time in which no broker has responded to a request for metadata, or accepted one with batches."""

    start_s: float
    duration_s: float
    failure: RequestFailed


class ProducerClient(ClusterConnections):
    """All methods run on one event loop, and raise RequestFailed."""

    _MAX_IN_FLIGHT = 64

    def __init__(self, properties: Mapping[str, str]) -> None:
        super().__init__(properties)
        self.topics: set[str] = set()
        """The topics whose leaders `refresh` queries."""
        self.outage: ClusterOutage | None = None
        self._refresh: asyncio.Task[None] | None = None
        self._next_refresh_s = 0.0

    async def refresh(self) -> None:
        """Update the metadata. Concurrent calls share a request. Requests are BACKOFF_S apart, which paces retries."""
        if self._refresh is None or self._refresh.done():
            self._refresh = asyncio.create_task(self._refresh_when_due())
            self._refresh.add_done_callback(consume_exception)
        await asyncio.shield(self._refresh)

    async def _refresh_when_due(self) -> None:
        loop = asyncio.get_running_loop()
        await asyncio.sleep(self._next_refresh_s - loop.time())
        self._next_refresh_s, self._may_be_stale = loop.time() + BACKOFF_S, True
        start_s = loop.time() if self.outage is None else self.outage.start_s
        try:
            await self.fetch_metadata(sorted(self.topics))
        except RequestFailed as failure:
            self.outage = ClusterOutage(start_s, loop.time() - start_s, failure)
            raise
        self.outage = None

    def find_leader(self, topic: str, partition: int) -> int | None:
        with suppress(KeyError):
            return self._metadata.topics[topic].partitions[partition].leader
        return None

    def round_trip_s(self, broker_id: int) -> float:
        """Return the shortest time that a request to the broker has taken, or 0 if none has a response yet."""
        if (broker := self._metadata.brokers.get(broker_id)) is None:
            return 0
        times_s = (connection.round_trip_s for key, connection in self._connections.items() if key[:2] == broker[:2])
        return min(filter(math.isfinite, times_s), default=0)

    async def find_coordinator(self, transactional_id: str, lane: int) -> TransactionCoordinator | int:
        """Return the transaction coordinator, or an error code."""
        try:
            connection = self._connection(*self._metadata_servers[0])
            found = await connection.call(_FIND_COORDINATOR, key=transactional_id, key_type=_TRANSACTION_KEY)
        except RequestFailed:
            await self.refresh()  # moves on to a broker that responds
            raise
        if found.error_code:
            return int(found.error_code)
        connection = self._connection(found.host, found.port, (ApiKey.END_TXN, lane))
        return TransactionCoordinator(connection, transactional_id)

    async def produce(
        self, broker_id: int, lane: Hashable, transactional_id: str | None, batches: Batches
    ) -> dict[tuple[str, int], ProduceResult]:
        """Return the result for each topic and partition. Requests with the same *lane* share a connection."""
        request = build_produce_request(transactional_id, batches)
        results = await self._broker(broker_id, (ApiKey.PRODUCE, lane)).send(request, decode_produce_response)
        self.outage = None
        return results
