"""The connections and the metadata that `BatchProducer`s share, and the encoding of their Produce requests."""

import asyncio
import struct
from collections.abc import Hashable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from kafka.protocol.api_header import RequestHeader
from kafka.protocol.metadata import FindCoordinatorRequest, FindCoordinatorResponse
from kafka.protocol.producer import ProduceResponse

from tierd.kafka_client.batch_client import BatchClient
from tierd.kafka_client.broker_connection import BrokerConnection
from tierd.kafka_client.source_cluster import RequestFailed
from tierd.wire.api_versions import ApiKey
from tierd.wire.primitives import I32

BACKOFF_S: Final = 0.1
_TRANSACTION_KEY: Final = 1
_REPLICATION_TIMEOUT_MS: Final = 20_000
"""Below the timeout of a connection."""

Batches = Mapping[str, Sequence[tuple[int, bytes, memoryview]]]
"""By topic: the partition, the header of its batch, and the records."""


class Outage(NamedTuple):
    """A time in which no broker has responded to a request for metadata, or accepted one with batches."""

    start_s: float
    duration_s: float
    failure: RequestFailed


class ProducerClient(BatchClient):
    """All methods run on one event loop, and raise RequestFailed."""

    _MAX_IN_FLIGHT = 64

    def __init__(self, properties: Mapping[str, str]) -> None:
        super().__init__(properties)
        self.topics: set[str] = set()
        """The topics whose leaders `refresh` queries."""
        self.outage: Outage | None = None
        self._refresh: asyncio.Task[None] | None = None
        self._next_refresh_s = 0.0

    async def refresh(self) -> None:
        """Update the metadata. Concurrent calls share a request. Requests are BACKOFF_S apart, which paces retries."""
        if self._refresh is None or self._refresh.done():
            self._refresh = asyncio.create_task(self._refresh_when_due())
            self._refresh.add_done_callback(lambda task: task.cancelled() or task.exception())  # callers may be gone
        await asyncio.shield(self._refresh)

    async def _refresh_when_due(self) -> None:
        loop = asyncio.get_running_loop()
        await asyncio.sleep(self._next_refresh_s - loop.time())
        self._next_refresh_s, self._may_be_stale = loop.time() + BACKOFF_S, True
        start_s = loop.time() if self.outage is None else self.outage.start_s
        try:
            await self.fetch_metadata(sorted(self.topics))
        except RequestFailed as failure:
            self.outage = Outage(start_s, loop.time() - start_s, failure)
            raise
        self.outage = None

    def find_leader(self, topic: str, partition: int) -> int | None:
        with suppress(KeyError):
            return self._metadata.topics[topic].partitions[partition].leader
        return None

    async def find_coordinator(self, transactional_id: str, lane: int) -> BrokerConnection | int:
        """Return a connection to the transaction coordinator, or an error code."""
        request = FindCoordinatorRequest(min_version=1, max_version=3, key=transactional_id, key_type=_TRANSACTION_KEY)
        try:
            found = await self._connection(*self._metadata_servers[0]).send(
                request, lambda response: FindCoordinatorResponse.decode(response.body, response.version)
            )
        except RequestFailed:
            await self.refresh()  # moves on to a broker that responds
            raise
        return int(found.error_code) or self._connection(found.host, found.port, (ApiKey.END_TXN, lane))

    async def produce(
        self, broker_id: int, lane: Hashable, transactional_id: str | None, batches: Batches
    ) -> dict[tuple[str, int], Any]:
        """Return the response for each topic and partition. Requests with the same *lane* share a connection."""
        results = await self._broker(broker_id, (ApiKey.PRODUCE, lane)).send(
            _ProduceRequest(transactional_id, batches),
            lambda response: {
                (topic.name, row.index): row
                for topic in ProduceResponse.decode(response.body, response.version).responses
                for row in topic.partition_responses
            },
        )
        self.outage = None
        return results


@dataclass
class _ProduceRequest:
    """Stands in for kafka-python's request, which would copy the records three times instead of once.

    Versions 3 to 8 have the same layout. With them, a broker uses the transaction protocol in which the client adds the
    partitions, whatever its transaction.version.
    """

    transactional_id: str | None
    batches: Batches
    API_VERSION: int | None = None
    header: Any = None

    name, API_KEY = "ProduceRequest", ApiKey.PRODUCE
    min_version, max_version, _min_version, _max_version = 3, 8, None, None

    def expect_response(self) -> bool:
        return True

    def with_header(self, **fields: Any) -> None:
        self.header = RequestHeader(request_api_key=self.API_KEY, request_api_version=self.API_VERSION, **fields)

    def encode(self, **_: Any) -> memoryview:
        parts = [self.header.encode(), _encode_string(self.transactional_id)]
        parts.append(struct.pack(">hii", -1, _REPLICATION_TIMEOUT_MS, len(self.batches)))  # acks=all
        for topic, rows in self.batches.items():
            parts += _encode_string(topic), I32.pack(len(rows))
            for partition, header, records in rows:
                parts += struct.pack(">ii", partition, len(header) + len(records)), header, records
        return memoryview(b"".join([I32.pack(sum(map(len, parts))), *parts]))


def _encode_string(text: str | None) -> bytes:
    return b"\xff\xff" if text is None else struct.pack(">h", len(raw := text.encode())) + raw
