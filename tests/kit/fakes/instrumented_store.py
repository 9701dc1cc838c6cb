"""Wraps a real object store for tierer tests that expect a MemoryStore, with a fake clock and a request hook."""

from collections.abc import Callable
from typing import Any, cast

from kit.fakes.memory_store import MemoryStore
from tierd.base.clock import Clock
from tierd.remote.store import ObjectStore


class _InstrumentedStore:
    def __init__(self, store: ObjectStore, clock: Clock) -> None:
        self._store = store
        self.now_ms = clock.now_ms
        self.before: Callable[[str, Any], None] = lambda *_: None

    def close(self) -> None:
        """The owner of the wrapped store closes it."""

    def __getattr__(self, name: str) -> Any:
        def request(*of: Any, **how: Any) -> Any:
            self.before(name, of[0])
            return real(*of, **how)

        real = getattr(self._store, name)
        return request if hasattr(ObjectStore, name) else real


def instrument_store(store: ObjectStore, clock: Clock) -> MemoryStore:
    """Give *store* the `before` hook of a MemoryStore. Objects carry real timestamps, so *clock* must start at now."""
    return cast(MemoryStore, _InstrumentedStore(store, clock))
