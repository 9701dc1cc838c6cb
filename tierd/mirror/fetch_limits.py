"""The limits that all Fetch requests share: memory and bandwidth."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from tierd.base.clock import Clock
from tierd.broker.quotas.rates import TokenBucket
from tierd.kafka_client.source_cluster import FetchResult

MAX_WAIT_MS = 500
_MAX_REQUESTS = 24
"""Bounds the memory even if each response is one batch that exceeds the requested size."""
_TOTAL_BYTES = 24 * 1024 * 1024
_MAX_RESPONSE_BYTES = 8 * 1024 * 1024


class FetchLimits:
    def __init__(self, clock: Clock, get_bytes_per_second: Callable[[], int | None]) -> None:
        self._clock = clock
        self._get_rate = get_bytes_per_second
        self._bucket = TokenBucket(0, clock.monotonic_ms())
        self._slots = asyncio.Semaphore(_MAX_REQUESTS)
        self.is_allowed = asyncio.Event()
        """Cleared while fetching waits for uploads."""
        self.is_allowed.set()
        self.brokers = 1
        self.fetched_bytes = 0
        self.throttled_ms = 0

    @property
    def max_bytes(self) -> int:
        """The size of one response. Under a bandwidth limit, all responses together take one second."""
        total_bytes = min(_TOTAL_BYTES, self._get_rate() or _TOTAL_BYTES)
        return max(min(total_bytes // min(self.brokers, _MAX_REQUESTS), _MAX_RESPONSE_BYTES), 1)

    @property
    def max_wait_ms(self) -> int:
        """With more brokers than requests, polls are shorter, so that each broker still has its turn as often."""
        return MAX_WAIT_MS * _MAX_REQUESTS // max(self.brokers, _MAX_REQUESTS)

    @asynccontextmanager
    async def request(self) -> AsyncIterator[None]:
        """Wait until a request may be sent. Pass its result to `charge`."""
        await self.is_allowed.wait()
        async with self._slots:
            while (rate := self._get_rate()) and (debt_ms := self._bucket.debt_ms(rate, self._clock.monotonic_ms())):
                await asyncio.sleep(min(debt_ms, 1000) / 1000)  # The limit may be changed meanwhile.
            yield

    def charge(self, result: FetchResult) -> int:
        """Count a response, and return the size of its records."""
        size_bytes = sum(len(fetched.records) for fetched in result.partitions.values())
        self.fetched_bytes += size_bytes
        self.throttled_ms += result.throttle_ms
        if rate := self._get_rate():
            self._bucket.take(size_bytes, rate, rate, self._clock.monotonic_ms(), strict=False)
        return size_bytes
