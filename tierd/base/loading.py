"""Keeps the cycle collector away from imports and long listings, where it takes much time and finds little garbage."""

import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager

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
