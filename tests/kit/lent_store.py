"""A real store where a test of the tierer has one in memory: time is told, and each request is announced."""

from collections.abc import Callable
from typing import Any, cast

from tierd.base.clock import Clock
from tierd.remote.memory_store import MemoryStore
from tierd.remote.store import ObjectStore


class _Lent:
    def __init__(self, store: ObjectStore, clock: Clock) -> None:
        self._store = store
        self.now_ms = clock.now_ms
        self.before: Callable[[str, Any], None] = lambda *_: None

    def close(self) -> None:
        """Left to the lender."""

    def __getattr__(self, name: str) -> Any:
        def request(*of: Any, **how: Any) -> Any:
            self.before(name, of[0])
            return real(*of, **how)

        real = getattr(self._store, name)
        return request if hasattr(ObjectStore, name) else real


def lent(store: ObjectStore, clock: Clock) -> MemoryStore:
    """*store* with a MemoryStore's `before`. Objects bear the real time: *clock* has to begin at that."""
    return cast(MemoryStore, _Lent(store, clock))
