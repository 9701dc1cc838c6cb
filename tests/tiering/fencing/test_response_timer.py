"""The time that a startup has waited for the bucket."""

import pytest

from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from tierd.remote.errors import NotFound
from tierd.remote.object_keys import Keys
from tierd.remote.stores.factory import Bucket
from tierd.remote.stores.http.retry import Retrier, RetryPolicy
from tierd.tiering.fencing.claim_policy import ResponseTimer


def test_each_response_counts_and_local_work_does_not():
    clock, waits_ms = FakeClock(), []
    store = MemoryStore(clock)
    timer = ResponseTimer(Bucket(store, Keys(), "memory:"), clock)
    retrier = Retrier(RetryPolicy(), clock, limiter=timer.bucket.transfers.concurrency)

    def respond_slowly(failures):
        clock.advance(2_000)
        waits_ms.append(timer.elapsed_ms)

    store.before = lambda operation, key: [retrier.run(respond_slowly) for _ in range(6)]
    for _ in range(2):
        with pytest.raises(NotFound):
            timer.bucket.store.head("key")
        clock.advance(60_000)
        assert timer.elapsed_ms == 0
    assert waits_ms == [2_000] * 12
