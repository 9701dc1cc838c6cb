"""Keeps Python's cycle collector from delaying launches, listings and clients."""

import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from tierd.base.clock import Clock

# --- Keeps the cycle collector away from imports and long listings, where it takes much time and finds little garbage.
_LISTING_THRESHOLD = 100_000
"""More than the objects of the pages in progress, which are then freed before a collection visits them."""

_may_freeze = False


def allow_freezing() -> None:
    """Declare that this is one of tierd's own processes. The objects of an application must stay collectable."""
    global _may_freeze
    _may_freeze = True


@contextmanager
def loading_modules() -> Iterator[None]:
    """Pause the collector while the block imports modules.

    After `allow_freezing`, later collections also skip every object that exists at the end of the block. That happens
    only if it has imported something, so a block that runs repeatedly does not accumulate garbage.
    """
    was_enabled, module_count = gc.isenabled(), len(sys.modules)
    gc.disable()
    try:
        yield
    finally:
        if _may_freeze and len(sys.modules) > module_count:
            gc.freeze()
        if was_enabled:
            gc.enable()


@contextmanager
def loading_rows() -> Iterator[None]:
    """Collect less often while the block turns listings into rows. It must not create cycles with large buffers."""
    young = gc.get_threshold()[0]
    if not 0 < young < _LISTING_THRESHOLD:  # collections are off, or another block is in progress
        yield
        return
    gc.set_threshold(_LISTING_THRESHOLD)
    try:
        yield
    finally:
        gc.set_threshold(young)


# --- Decides when a long-running process of tierd collects all of its garbage cycles.
# A full collection stops every thread while it visits the objects of all partitions, so it takes long with thousands.
# Python starts one when enough objects have been promoted to the oldest generation, even if they have been freed since.
# The objects of each cut of the write-ahead log, and of each status report, are such objects. Here, only growth counts.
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
