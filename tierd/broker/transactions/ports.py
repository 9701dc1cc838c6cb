"""The types that the transaction coordinator shares with the broker, and the allocation of producer ids."""

import asyncio
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Final, NamedTuple

from tierd.base.clock import Clock
from tierd.base.errors import DiskFull
from tierd.base.ids import TopicPartition
from tierd.broker.partitions.registry import Registry
from tierd.protocol.codes import ErrorCode

BUCKET_WAIT_S: Final = 5.0
"""How long EndTxn waits for the bucket before it returns a retriable error. The request has no timeout of its own."""
FINAL_MARKER_CODES: Final = frozenset(
    {ErrorCode.NONE, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, ErrorCode.INVALID_PRODUCER_EPOCH}
)
"""Marker results that need no retry, as in Kafka. A newer epoch means the transaction has already ended there."""


class Marker(NamedTuple):
    """A transaction marker: the control record that commits or aborts a producer's transaction."""

    producer_id: int
    producer_epoch: int
    coordinator_epoch: int
    commit: bool
    epoch_bumped: bool = False
    """Whether ending the transaction bumped the epoch, so that any open transaction must have an older one."""
    from_local_coordinator: bool = False
    """Whether this node's coordinator sent it. A higher coordinator epoch, as from a tool, does not fence it."""
    is_required: bool = False
    """Whether a cut must not leave it out as part of a backlog."""


class VerificationQuery(NamedTuple):
    """Asks whether a producer's open transaction includes these partitions."""

    transactional_id: str
    producer_id: int
    producer_epoch: int
    partitions: Sequence[TopicPartition]


# --- Allocation of producer ids for idempotent and transactional producers. No id is issued twice.
# Every id is greater than those in the local snapshots and logs, and at least the startup time in ms << 16, so ids stay
# unique even if the broker's database (the registry) is lost. Each block of ids is persisted before its first id is
# issued.
BLOCK_SIZE = 1000
_PREFETCH_THRESHOLD = 100
"""When fewer ids than this remain, `prefetch` allocates the next block."""
_KEY = "producer.ids.next"
_FENCED_KEY = "producer.ids.fenced"
_TIME_SHIFT = 16
_MARGIN_MS = 3_600_000
"""Corresponds to 236 billion ids, more than one run issues."""
_MARGIN_PER_EPOCH_MS = 1_000
"""Separates the ids of successive recoveries whose clocks are all behind that of an earlier run."""


def fence_earlier_ids(registry: Registry, started_ms: int, epoch: int, largest_seen: int | None) -> None:
    """Advance the next producer id past all that earlier runs may have issued, and record it as `fenced_below`.

    Those runs started no later than *started_ms* by their own clocks, and this one has the leader epoch *epoch*. Call
    it before this run issues an id or checks a producer. Raise DiskFull or OSError on failure.
    """
    after_earlier_runs = (started_ms + _MARGIN_MS + epoch * _MARGIN_PER_EPOCH_MS) << _TIME_SHIFT
    next_id = max(after_earlier_runs, int(registry.get(_KEY) or 0), (largest_seen or 0) + 1)
    registry.put(_KEY, str(next_id))
    registry.put(_FENCED_KEY, str(next_id))


class ProducerIdManager:
    """Issues producer ids from blocks reserved in the registry. Event loop thread only."""

    def __init__(self, registry: Registry, clock: Clock, largest_seen: Callable[[], int | None]) -> None:
        """*largest_seen* returns the largest producer id in the logs. It is called once, before the first id."""
        self._registry = registry
        self._floor = clock.now_ms() << _TIME_SHIFT
        self._largest_seen = largest_seen
        self._next = self._stop = 0
        self._fetching = asyncio.Lock()
        self._persisting = threading.Lock()

    @cached_property
    def fenced_below(self) -> int:
        """The ids below this precede a recovery, or the loss of the registry that would have recorded one."""
        return int(self._registry.get(_FENCED_KEY) or 0)

    async def prefetch(self) -> None:
        """Reserve a block off the event loop if needed, so that `next_id` does not block on the disk."""
        if self._stop - self._next < _PREFETCH_THRESHOLD:
            async with self._fetching:
                if self._stop - self._next < _PREFETCH_THRESHOLD:
                    with suppress(DiskFull, OSError):  # `next_id` raises the error to callers that need an id
                        self._use_block(await asyncio.to_thread(self._persist_block, self._min_id()))

    def next_id(self) -> int:
        """Return a new id. This blocks on the disk if `prefetch` was not called or the block has run out since.

        Raise DiskFull or OSError if a new block cannot be persisted.
        """
        if self._next == self._stop:
            self._use_block(self._persist_block(self._min_id()))
        producer_id = self._next
        self._next += 1
        return producer_id

    def _min_id(self) -> int:
        return self._stop or max(self._floor, (self._largest_seen() or 0) + 1)

    def _persist_block(self, min_id: int) -> int:
        """Reserve a block in the registry and return its first id. Thread-safe."""
        with self._persisting:
            start = max(int(self._registry.get(_KEY) or 0), min_id)
            self._registry.put(_KEY, str(start + BLOCK_SIZE))
            return start

    def _use_block(self, start: int) -> None:
        """Extend the current block if the new one is adjacent; otherwise discard its remaining ids."""
        if start != self._stop:
            self._next = start
        self._stop = start + BLOCK_SIZE
