"""The Produce handler: appends one batch per partition on the event loop.

It normally responds as soon as the batches are in the page cache, like a single Kafka broker. The response waits only
for a transaction check, a group commit that the topic's settings require, or the validation of a large batch.
"""

import asyncio
from collections.abc import Sequence

from tierd.base.errors import TierdError
from tierd.broker.connection import CloseQuietly
from tierd.broker.error_map import error_code_for
from tierd.storage.errors import StorageFailed
from tierd.wire.primitives import TopicKey
from tierd.wire.produce import PartitionProduced, encode_produce_response

TopicResponses = Sequence[tuple[TopicKey, list[PartitionProduced]]]
Committed = asyncio.Future[None]
"""Completes when the append is durable."""
DeferredResult = tuple[PartitionProduced, list[Committed]]
"""The response entry of a deferred append, and the flushes that it still waits for."""

_ACKS_ALL = -1


class ProduceContext:
    """The parameters of one Produce request and what its response waits for. Created per request, on the hot path."""

    __slots__ = ("acks", "deferred", "now_ms", "pending_flushes", "transactional_id", "version")

    def __init__(self, version: int, acks: int, transactional_id: str | None, now_ms: int) -> None:
        self.version = version
        self.acks = acks
        self.transactional_id = transactional_id
        self.now_ms = now_ms
        """Wall clock."""
        self.pending_flushes: Sequence[tuple[PartitionProduced, Committed]] = ()
        """Response entries whose batches must be durable before the response is sent."""
        self.deferred: Sequence[tuple[PartitionProduced, asyncio.Future[DeferredResult]]] = ()
        """Placeholder entries, with the deferred appends that will replace them."""

    @property
    def fork(self) -> "ProduceContext":
        """A copy for a deferred append, which collects its own pending flushes."""
        return ProduceContext(self.version, self.acks, self.transactional_id, self.now_ms)

    def add_flush(self, row: PartitionProduced, committed: Committed, *, always: bool) -> None:
        """Wait for *committed* if acks=all, or if acks=1 and *always* is set."""
        if self.acks == _ACKS_ALL or (self.acks and always):
            self.pending_flushes = [*self.pending_flushes, (row, committed)]

    def add_deferred(self, row: PartitionProduced, late: asyncio.Future[DeferredResult]) -> None:
        self.deferred = [*self.deferred, (row, late)]

    async def respond_when_done(self, correlation_id: int, topics: TopicResponses) -> bytes | None:
        """Respond after all appends and flushes. A batch whose append or flush failed gets an error entry."""
        final: dict[int, PartitionProduced] = {}
        waits = [*self.pending_flushes]
        for row, future in self.deferred:
            try:
                final[id(row)], flushes = await future
                waits += [(row, committed) for committed in flushes]
            except (TierdError, OSError) as error:
                final[id(row)] = PartitionProduced(row.partition, error_code_for(error), message=str(error))
        for row, committed in waits:
            try:
                await committed
            except StorageFailed as error:
                final[id(row)] = PartitionProduced(row.partition, error_code_for(error), message=str(error))
        if final:
            topics = [(name, [final.get(id(row), row) for row in rows]) for name, rows in topics]
        return self.respond(correlation_id, topics)

    def respond(self, correlation_id: int, topics: TopicResponses) -> bytes | None:
        """Encode the response. With acks=0, return None, or raise CloseQuietly on failure."""
        if self.acks == 0:
            if any(row.error for _, rows in topics for row in rows):
                raise CloseQuietly
            return None
        return encode_produce_response(correlation_id, self.version, topics)
