"""A priority queue of deadlines, so that periodic work visits only what is due."""

import heapq
from collections.abc import Hashable
from itertools import count


class Deadlines[Key: Hashable]:
    """At most one deadline for each key. All deadlines must be on the same clock. Not thread-safe."""

    def __init__(self) -> None:
        self._deadlines_ms: dict[Key, int] = {}
        self._heap: list[tuple[int, int, Key]] = []
        """Also has entries for replaced deadlines, which are skipped."""
        self._sequence = count()

    def set(self, key: Key, deadline_ms: int | None) -> None:
        """Replace the deadline of *key*. None removes it."""
        if deadline_ms is None:
            self._deadlines_ms.pop(key, None)
        elif deadline_ms != self._deadlines_ms.get(key):
            self._deadlines_ms[key] = deadline_ms
            heapq.heappush(self._heap, (deadline_ms, next(self._sequence), key))
        if len(self._heap) > 2 * len(self._deadlines_ms):
            self._heap = [(at_ms, next(self._sequence), other) for other, at_ms in self._deadlines_ms.items()]
            heapq.heapify(self._heap)

    @property
    def earliest_ms(self) -> int | None:
        """A lower bound of all deadlines, or None if there is none."""
        return self._heap[0][0] if self._heap else None

    def pop_due(self, now_ms: int) -> list[Key]:
        """Remove and return the keys whose deadline is at or before *now_ms*, earliest first."""
        due = []
        while self._heap and self._heap[0][0] <= now_ms:
            deadline_ms, _, key = heapq.heappop(self._heap)
            if self._deadlines_ms.get(key) == deadline_ms:
                del self._deadlines_ms[key]
                due.append(key)
        return due
