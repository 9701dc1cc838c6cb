"""Keeps the cycle collector away from imports, where it takes a tenth of the time and finds little garbage."""

import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager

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
