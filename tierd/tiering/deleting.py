"""Removes from the bucket what `retention` or a topic's deletion has released, once its delay is over."""

import logging
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import groupby

from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId
from tierd.remote.failures import Operation, is_permanent
from tierd.tiering import ahead, deletion
from tierd.tiering.publish import Publisher
from tierd.tiering.rows import CatalogPartition, CatalogSegment
from tierd.tiering.state import TierState

log = logging.getLogger(__name__)

_EVERYTHING = 2**62


class Deleting:
    """Loop thread only; deletes run in threads."""

    def __init__(self, state: TierState, publisher: Publisher, may_go: Callable[[], Awaitable[bool]]) -> None:
        self._state = state
        self._publisher = publisher
        self._may_go = may_go

    async def tick(self) -> None:
        """Released segments after their delay, deletes that were begun, topics that are gone."""
        state = self._state
        self._release_deleted_topics()
        now_ms = state.now_ms()
        parts = {part: self.deletable(part, now_ms) for part in state.catalog.releases()}
        begun = deletion.due(state.catalog, now_ms)
        pending = {part for part, rows in parts.items() if rows}
        pending |= {row.remote.part for row in begun} | {row.part for row in self._finished()}
        state.failures.retain(Operation.DELETE, pending)
        if not pending or not await self._may_go():
            return
        steps = [(part, partial(self._delete_released, part, rows, now_ms)) for part, rows in parts.items() if rows]
        for part, some in groupby(begun, key=lambda row: row.remote.part):  # in the order of partitions
            steps.append((part, partial(self._delete, part, list(some), now_ms)))
        if await self._run(steps):
            await self._run([(row.part, partial(self._publisher.drop, row)) for row in self._finished()])

    async def _run(self, steps: Sequence[tuple[PartitionId, Callable[[], Awaitable[None]]]]) -> bool:
        """Run each partition's step and record the result. Returns False early if the bucket is unreachable."""
        failed: set[PartitionId] = set()
        for part, step in steps:
            if part in failed:
                continue
            try:
                await step()
            except TierdError as error:
                log.warning("deletes wait: %s", error, extra={"partition": self._state.views.name_of(part)})
                self._state.partition_failed(Operation.DELETE, error, part)
                failed.add(part)
                if not is_permanent(error):
                    return False
            else:
                self._state.failures.succeeded(Operation.DELETE, part)
        return True

    async def _delete_released(self, part: PartitionId, rows: Sequence[CatalogSegment], now_ms: int) -> None:
        if await self._publisher.heads([part]):  # log start is in the bucket before data goes
            await self._delete(part, rows, now_ms)

    def deletable(self, part: PartitionId, now_ms: int) -> list[CatalogSegment]:
        """Released segments whose delete delay has elapsed, ascending."""
        delay_ms = ahead.delay_of(self._state.catalog.partition(part))
        return self._state.catalog.released_before(part, now_ms - delay_ms)

    async def _delete(self, part: PartitionId, rows: Sequence[CatalogSegment], now_ms: int) -> None:
        state = self._state
        if state.stopping or not state.held:
            return
        for row in rows:
            state.forget(row.remote.segment_id)
        gone = await state.blocking(
            lambda: deletion.delete_segments(state.bucket, state.catalog, state.refusals, rows, now_ms=now_ms)
        )
        log.info("remote segments deleted", extra={"partition": state.views.name_of(part), "segments": gone})
        state.tell(part)

    def _release_deleted_topics(self) -> None:
        """Once the tombstone lies in the bucket, all that the topic has there is released."""
        catalog = self._state.catalog
        gone = {one.topic_id: one for one in catalog.topics() if one.deleted_ms is not None}
        if not gone:
            return
        for row in catalog.partitions():
            topic = gone.get(row.part.topic_id)
            if topic is not None and topic.deleted_ms is not None and not catalog.is_dirty(topic.topic_id):
                catalog.release(row.part, _EVERYTHING, topic.deleted_ms)

    def _finished(self) -> list[CatalogPartition]:
        """Partitions of deleted topics that have no segment left and whose tombstone lies in the bucket."""
        state, catalog = self._state, self._state.catalog
        gone = {one.topic_id for one in catalog.topics() if one.deleted_ms is not None}
        return [
            row
            for row in (catalog.partitions() if gone else ())
            if row.part.topic_id in gone
            and row.part not in state.views
            and not catalog.is_dirty(row.part.topic_id)
            and not catalog.segments(row.part)
        ]
