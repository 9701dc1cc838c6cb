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
from tierd.tiering.archive.survey import BucketInventory
from tierd.tiering.state import TiererContext
from tierd.tiering.watching.filler import GapFiller
from tierd.tiering.watching.given_up import DroppedPins
from tierd.tiering.watching.holes import missing_ranges, unrecorded_gaps
from tierd.tiering.watching.known import BrokerState
from tierd.tiering.watching.pins import PinStore

log = logging.getLogger(__name__)


class _Delay(Enum):
    """The minimum and maximum delay before acting on a gap, in rounds of head write and bucket scan.

    The delay is random because several instances may have the records and one upload is enough. Filling comes before
    recording a loss, so that an instance that has the records acts before one that dropped them.
    """

    TO_FILL = (1, 3)
    TO_RECORD = (4, 5)


_GapKey = tuple[PartitionId, int, _Delay]
"""The partition, the first offset of the gap, and the action."""


@dataclass(slots=True)
class GapFillScheduler:
    """Finds the gaps that this instance can fill or explain, and retries after failures. Event loop only."""

    state: TiererContext
    broker: BrokerState
    pins: PinStore
    dropped: DroppedPins
    inventory: BucketInventory
    filler: Callable[[TopicPartition, PartitionId], GapFiller]
    random_between: Callable[[float, float], float] = random.uniform
    _due_ms: dict[_GapKey, float] = field(default_factory=dict)
    _lock: asyncio.Lock = field(default_factory=asyncio.Lock)

    async def run_once(self) -> None:
        remote, found = self.state.options.remote, self._to_fill() | self._to_record()
        now_ms, exchange_ms = self.state.clock.monotonic_ms(), remote.head_interval_ms + remote.refresh_interval_ms
        self._due_ms = {
            gap_key: self._due_ms.get(gap_key, now_ms + exchange_ms * self.random_between(*gap_key[2].value))
            for gap_key in found
        }
        self.state.failures.retain(Operation.UPLOAD, found)
        for gap_key, work in found.items():
            if self._due_ms[gap_key] <= now_ms and self._may_copy:
                del self._due_ms[gap_key]
                try:
                    await self._run_exclusive(work)
                except (TierdError, OSError) as error:
                    fields = {"partition": str(gap_key[0]), "start": gap_key[1]}
                    log.warning("cannot fill a gap in the bucket; will retry: %s", error, extra=fields)
                    self._record_failure(gap_key, error)
                else:
                    self.state.failures.succeeded(Operation.UPLOAD, gap_key)

    def _record_failure(self, gap_key: _GapKey, error: Exception) -> None:
        part = gap_key[0]
        name, head = self.pins.names.get(part), self.inventory.heads.get(part)
        topic = name.topic if name is not None else head.topic if head is not None else None
        self.state.failures.failed(Operation.UPLOAD, error, gap_key, topic=topic, partition=part.partition)

    async def fill_now(self) -> None:
        """Fill all gaps without the delay, for `tierd copy --wait`. Raises TierdError, OSError."""
        for work in self._to_fill().values() if self.state.held else ():
            if not self._may_copy:
                raise TierdError(f"cannot upload pinned records: {self.state.paused}")
            await self._run_exclusive(work)

    def notes(self) -> list[str]:
        parts = {part for part, _, action in self._due_ms if action is _Delay.TO_FILL}
        return [f"{len(parts)} partitions have pinned records that no leader will upload"] if parts else []

    @property
    def _may_copy(self) -> bool:
        return self.state.held and self.state.paused is None

    async def _run_exclusive(self, work: Callable[[], None]) -> None:
        async with self._lock:
            await self.state.blocking(work)

    def _to_fill(self) -> dict[_GapKey, Callable[[], None]]:
        found: dict[_GapKey, Callable[[], None]] = {}
        for part, name in self.pins.names.items():
            pinned, head = self.pins.segments(part), self.inventory.heads.get(part)
            if pinned is None or not self.broker.wants(name.topic):
                continue
            pinned, is_leaderless = pinned.stable, self.broker.is_leaderless(part)
            if head is None:
                missing = pinned.spans if is_leaderless else []
            else:
                missing = missing_ranges(head, pinned.spans, beyond_end=is_leaderless)
            if missing:
                found[part, missing[0][0], _Delay.TO_FILL] = partial(
                    self.filler(name, part).fill, pinned, beyond_end=is_leaderless
                )
        return found

    def _to_record(self) -> dict[_GapKey, Callable[[], None]]:
        found: dict[_GapKey, Callable[[], None]] = {}
        for part, head in self.inventory.heads.items() if self.dropped else ():
            gaps = self.dropped.of(part)
            if missing := unrecorded_gaps(head, gaps):
                filler = self.filler(TopicPartition(head.topic, head.partition), part)
                found[part, missing[0].start, _Delay.TO_RECORD] = partial(filler.record, head, gaps)
            elif gaps and max(dropped.stop for dropped in gaps) <= (head.copied_to or 0):
                self.dropped.forget(part)
        return found
