"""Finds pinned records that no leader is going to copy, and has them copied from here. Loop thread only.

That is when the leader's tierd was down for longer than Kafka's retention, or when a partition has moved to other
brokers, or was deleted, while the bucket was away; or when the cluster is gone.
"""

import asyncio
import logging
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum
from functools import partial

from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId, TopicPartition
from tierd.remote.failures import Operation
from tierd.tiering.archive.survey import Survey
from tierd.tiering.state import TierState
from tierd.tiering.watching.filler import Filler
from tierd.tiering.watching.given_up import GivenUp
from tierd.tiering.watching.holes import lacking, unrecorded
from tierd.tiering.watching.known import Known
from tierd.tiering.watching.pins import Pins

log = logging.getLogger(__name__)


class _Wait(Enum):
    """For how many exchanges through the bucket a hole is left alone, at least and at most: several tierds may have its
    records, one of them is enough, and any of them comes before one that has given them up."""

    TO_FILL = (1, 3)
    TO_RECORD = (4, 5)


_Hole = tuple[PartitionId, int, _Wait]
"""With its first offset."""


@dataclass(slots=True)
class Filling:
    """`look` again and again; what fails is tried again after the same wait."""

    state: TierState
    known: Known
    pins: Pins
    given_up: GivenUp
    survey: Survey
    filler: Callable[[TopicPartition, PartitionId], Filler]
    between: Callable[[float, float], float] = random.uniform
    _due_ms: dict[_Hole, float] = field(default_factory=dict)
    _one: asyncio.Lock = field(default_factory=asyncio.Lock)

    async def look(self) -> None:
        remote, found = self.state.options.remote, self._to_fill() | self._to_record()
        now_ms, exchange_ms = self.state.clock.monotonic_ms(), remote.head_interval_ms + remote.refresh_interval_ms
        self._due_ms = {
            hole: self._due_ms.get(hole, now_ms + exchange_ms * self.between(*hole[2].value)) for hole in found
        }
        self.state.failures.retain(Operation.UPLOAD, found)
        for hole, work in found.items():
            if self._due_ms[hole] <= now_ms and self._may_copy:
                del self._due_ms[hole]
                try:
                    await self._do(work)
                except (TierdError, OSError) as error:
                    facts = {"partition": str(hole[0]), "start": hole[1]}
                    log.warning("what the bucket lacks is not filled in yet: %s", error, extra=facts)
                    self._record_failure(hole, error)
                else:
                    self.state.failures.succeeded(Operation.UPLOAD, hole)

    def _record_failure(self, hole: _Hole, error: Exception) -> None:
        part = hole[0]
        name, head = self.pins.names.get(part), self.survey.heads.get(part)
        topic = name.topic if name is not None else head.topic if head is not None else None
        self.state.failures.failed(Operation.UPLOAD, error, hole, topic=topic, partition=part.partition)

    async def now(self) -> None:
        """For `tierd copy --wait`: without waiting for others. Raises TierdError, OSError."""
        for work in self._to_fill().values() if self.state.held else ():
            if not self._may_copy:
                raise TierdError(f"pinned records wait: {self.state.paused}")
            await self._do(work)

    def notes(self) -> list[str]:
        parts = {part for part, _, what in self._due_ms if what is _Wait.TO_FILL}
        return [f"of {len(parts)} partitions pinned records wait that no leader copies"] if parts else []

    @property
    def _may_copy(self) -> bool:
        return self.state.held and self.state.paused is None

    async def _do(self, work: Callable[[], None]) -> None:
        async with self._one:
            await self.state.blocking(work)

    def _to_fill(self) -> dict[_Hole, Callable[[], None]]:
        found: dict[_Hole, Callable[[], None]] = {}
        for part, name in self.pins.names.items():
            stock, head = self.pins.stock(part), self.survey.heads.get(part)
            if stock is None or not self.known.wants(name.topic):
                continue
            stock, left_behind = stock.stable, self.known.is_leaderless(part)
            if head is None:
                missing = stock.spans if left_behind else []
            else:
                missing = lacking(head, stock.spans, beyond_end=left_behind)
            if missing:
                found[part, missing[0][0], _Wait.TO_FILL] = partial(
                    self.filler(name, part).fill, stock, beyond_end=left_behind
                )
        return found

    def _to_record(self) -> dict[_Hole, Callable[[], None]]:
        found: dict[_Hole, Callable[[], None]] = {}
        for part, head in self.survey.heads.items() if self.given_up else ():
            gaps = self.given_up.of(part)
            if missing := unrecorded(head, gaps):
                filler = self.filler(TopicPartition(head.topic, head.partition), part)
                found[part, missing[0].start, _Wait.TO_RECORD] = partial(filler.record, head, gaps)
            elif gaps and max(gap.stop for gap in gaps) <= (head.copied_to or 0):
                self.given_up.forget(part)
        return found
