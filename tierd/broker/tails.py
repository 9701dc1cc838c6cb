"""Serves topics in watch mode: joins the bucket's segments and the Kafka broker's local files into one log.

Topics are identified by id, so a topic that Kafka deleted and recreated is a different one. The name belongs to the
topic that Kafka has now. Event loop thread only.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from tierd.base.ids import PartitionId
from tierd.broker.partition import Partition

LINGER_S: Final = 2.0
"""An active consumer fetches again within this time."""


class TailReaders:
    """Tracks the partitions that are being read at their end. Only their end offsets must be kept current."""

    def __init__(self) -> None:
        self.on_change: Callable[[tuple[PartitionId, ...]], None] = lambda _: None
        """Called with all such partitions whenever the set changes."""
        self._read_s: dict[Partition, float] = {}
        self._timer: asyncio.TimerHandle | None = None

    def record_read(self, partition: Partition) -> None:
        loop = asyncio.get_running_loop()
        is_new = partition not in self._read_s
        self._read_s[partition] = loop.time()
        if is_new:
            self._notify()
        if self._timer is None:
            self._timer = loop.call_later(LINGER_S, self._expire)

    def _expire(self) -> None:
        loop = asyncio.get_running_loop()
        cutoff_s = loop.time() - LINGER_S
        expired = [
            candidate
            for candidate, read_s in self._read_s.items()
            if read_s <= cutoff_s and (candidate.deleted or not candidate.has_waiters)
        ]
        for partition in expired:
            del self._read_s[partition]
        if expired:
            self._notify()
        self._timer = loop.call_later(LINGER_S, self._expire) if self._read_s else None

    def _notify(self) -> None:
        self.on_change(tuple(partition.id for partition in self._read_s))
