"""Availability tracking, with a store whose calls can block or fail."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest

from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from tierd.base.errors import RemoteUnavailable
from tierd.remote.crc import crc32c
from tierd.remote.errors import AccessRefused, NotFound
from tierd.remote.store import ObjectInfo
from tierd.remote.stores.http.retry import Retrier, RetryPolicy
from tierd.remote.transfer.concurrency import ConcurrencyLimiter
from tierd.remote.wrappers.availability import AvailabilityTracker, MonitoredStore


class ScriptedStore(MemoryStore):
    """HEAD of `slow` blocks until `gate` is set, `away` is unavailable, and `denied` is refused."""

    def __init__(self, clock: FakeClock) -> None:
        super().__init__(clock)
        self.begun, self.gate = threading.Event(), threading.Event()

    def head(self, key: str) -> ObjectInfo:
        if key == "slow":
            self.begun.set()
            self.gate.wait()
        if key == "away":
            raise RemoteUnavailable("away")
        if key == "denied":
            raise AccessRefused("AccessDenied")
        return super().head(key)


def test_not_found_counts_as_available_and_an_outage_does_not() -> None:
    clock = FakeClock()
    store = MonitoredStore(ScriptedStore(clock), clock)
    with pytest.raises(NotFound):
        store.head("none")
    clock.advance(5_000)
    assert store.calls.silent_ms == 0
    for _ in range(2):
        with pytest.raises(RemoteUnavailable):
            store.head("away")
        clock.advance(5_000)
    assert store.calls.silent_ms == 10_000
    assert store.calls.oldest_ms == 0
    assert list(store.list("")) == []
    assert store.calls.silent_ms == 0


def test_refusal_is_reported_separately_from_no_response() -> None:
    clock = FakeClock()
    store = MonitoredStore(ScriptedStore(clock), clock)
    for key, refusal in (("denied", "AccessDenied"), ("away", None), ("denied", "AccessDenied")):
        with pytest.raises(RemoteUnavailable):
            store.head(key)
        clock.advance(5_000)
        assert store.calls.refusal == refusal
    assert store.calls.silent_ms == 15_000, "a refusal also counts as unavailable"
    assert list(store.list("")) == []
    assert (store.calls.silent_ms, store.calls.refusal) == (0, None)


def test_stuck_call_is_visible_while_other_calls_succeed() -> None:
    clock = FakeClock()
    backend = ScriptedStore(clock)
    store = MonitoredStore(backend, clock)
    store.put("slow", b"x", crc32c=crc32c(b"x"))
    stuck = threading.Thread(target=store.head, args=("slow",))
    stuck.start()
    backend.begun.wait()
    clock.advance(7_000)
    assert (store.calls.silent_ms, store.calls.oldest_ms) == (7_000, 7_000)
    assert [info.key for info in store.list("")] == ["slow"]
    clock.advance(1_000)
    assert (store.calls.silent_ms, store.calls.oldest_ms) == (1_000, 8_000)
    backend.gate.set()
    stuck.join()
    assert (store.calls.silent_ms, store.calls.oldest_ms) == (0, 0)


def test_call_waiting_for_the_limiter_is_not_stalled_and_does_not_hide_an_outage() -> None:
    clock = FakeClock()
    calls, limiter = AvailabilityTracker(clock), ConcurrencyLimiter(clock)

    @contextmanager
    def admit_late(on_wait: Callable[[], None]) -> Iterator[None]:
        clock.advance(9_000)
        on_wait()
        yield

    limiter.request = admit_late  # type: ignore[assignment, method-assign]
    with calls.one():
        ages_ms = Retrier(RetryPolicy(), clock, limiter=limiter).run(lambda _: (calls.oldest_ms, calls.silent_ms))
    assert ages_ms == (0, 9_000)
