"""Holds back the batches that a producer cannot send yet. No I/O.

A commit waits for all that the producer has got. The reader delivers megabytes of one partition at a time, so without
these queues, most connections would be idle while the partition with the longest backlog catches up.
"""

from collections import defaultdict, deque
from dataclasses import dataclass, field

_FULL_BATCHES, _FULL_BYTES = 2, 2 << 20
"""A partition with both this many batches and bytes unacknowledged has enough to keep its connection busy."""


@dataclass(slots=True)
class _Queue[T]:
    waiting: deque[tuple[T, int]] = field(default_factory=deque)
    released_batches: int = 0
    released_bytes: int = 0

    @property
    def is_full(self) -> bool:
        return self.released_batches >= _FULL_BATCHES and self.released_bytes >= _FULL_BYTES


class PartitionQueues[T]:
    """Moves items to `ready`, in order within each partition. Use it from one thread."""

    def __init__(self) -> None:
        self.ready: deque[T] = deque()
        self.waiting_count = 0
        self._queues: defaultdict[int, _Queue[T]] = defaultdict(_Queue)

    def put(self, partition: int, item: T, size_bytes: int) -> None:
        """An item with a size is a batch, which must be acknowledged."""
        queue = self._queues[partition]
        queue.waiting.append((item, size_bytes))
        self.waiting_count += 1
        self._release(queue)

    def acknowledge(self, partition: int, size_bytes: int) -> None:
        queue = self._queues[partition]
        queue.released_batches -= 1
        queue.released_bytes -= size_bytes
        self._release(queue)

    def _release(self, queue: _Queue[T]) -> None:
        while queue.waiting and not queue.is_full:
            item, size_bytes = queue.waiting.popleft()
            self.ready.append(item)
            self.waiting_count -= 1
            queue.released_batches += size_bytes > 0
            queue.released_bytes += size_bytes
