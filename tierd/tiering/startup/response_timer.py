"""Tells a slow startup from an unresponsive bucket."""

from dataclasses import replace

from tierd.base.clock import Clock
from tierd.remote.store_factory import Bucket
from tierd.remote.wrappers.availability import MonitoredStore


class ResponseTimer:
    """Measures how long the calls on `bucket` have waited for a response. Time without a call does not count."""

    def __init__(self, bucket: Bucket, clock: Clock) -> None:
        store = bucket.store if isinstance(bucket.store, MonitoredStore) else MonitoredStore(bucket.store, clock)
        self.bucket = replace(bucket, store=store)
        self.clock = clock
        self._calls = store.calls

    @property
    def elapsed_ms(self) -> int:
        """One call can take many requests, such as retries and the capability probe. Each of their responses counts."""
        responded_ms = self.bucket.transfers.concurrency.responded_ms
        if responded_ms is None:
            return self._calls.silent_ms
        return min(self._calls.silent_ms, self.clock.monotonic_ms() - responded_ms)
