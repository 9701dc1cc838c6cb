"""Decides when a long-running process of tierd collects all of its garbage cycles.

A full collection stops every thread while it visits the objects of all partitions, so it takes long with thousands.
Python starts one when enough objects have been promoted to the oldest generation, even if they have been freed since.
The objects of each cut of the write-ahead log, and of each status report, are such objects. Here, only growth counts.
"""

import gc
import sys

from tierd.base.clock import Clock

_GROWTH = 1.25
_MAX_INTERVAL_MS = 3_600_000
"""The growth is counted in objects, so it does not show a few cycles that hold large buffers."""
_MIDDLE_COLLECTIONS = 10
"""As in Python, this many collections of the middle generation precede a full one."""
_MIDDLE, _OLDEST = 1, 2
_NEVER = 2**31 - 1


class FullCollectionPolicy:
    """Allows a full collection once the heap has grown by a quarter since the previous one, or after an hour."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._blocks = sys.getallocatedblocks()
        self._collected_ms = clock.monotonic_ms()

    def install(self) -> None:
        """Apply the policy to this process from now on."""
        gc.callbacks.append(self._on_collection)

    def _on_collection(self, phase: str, info: dict[str, int]) -> None:
        """Allow or postpone the next full collection, after a collection has ended.

        It runs in whichever thread has triggered the collection.
        """
        if phase != "stop" or info["generation"] < _MIDDLE:
            return
        blocks, now_ms = sys.getallocatedblocks(), self._clock.monotonic_ms()
        if info["generation"] == _OLDEST:
            self._blocks, self._collected_ms = blocks, now_ms
        is_due = blocks >= _GROWTH * self._blocks or now_ms >= self._collected_ms + _MAX_INTERVAL_MS
        young, middle, _ = gc.get_threshold()
        gc.set_threshold(young, middle, _MIDDLE_COLLECTIONS if is_due else _NEVER)
