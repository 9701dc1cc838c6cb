"""The limits that all Fetch requests share: memory, bandwidth, disk space and the event loop."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import NamedTuple

from tierd.base.clock import Clock
from tierd.broker.partitions.data_dirs import DataDir
from tierd.broker.partitions.disk_throttle import DiskThrottle
from tierd.broker.quotas.rates import TokenBucket
from tierd.kafka_client.source_cluster import FetchResult

MAX_WAIT_MS = 500
_MAX_REQUESTS = 24
"""Bounds the memory even if each response is one batch that exceeds the requested size."""
_TOTAL_BYTES = 24 * 1024 * 1024
_MAX_RESPONSE_BYTES = 8 * 1024 * 1024
_SCHEDULER_STATISTICS = Path("/proc/thread-self/schedstat")
_MAX_EXTRA_LANES = 24
_RATE_LIMITED_MS = 10_000
"""Kafka averages a quota over about this time."""


class LoopUsage(NamedTuple):
    """The event loop's counters at a monotonic time."""

    time_ms: int
    cpu_ms: float
    append_ms: int

    def measure_busy_ms(self, before: LoopUsage) -> float:
        return max(self.cpu_ms - before.cpu_ms, self.append_ms - before.append_ms)


def _read_cpu_ms() -> float:
    """Return how long this thread has run, and on Linux also waited for a core."""
    try:
        waiting_ns = int(_SCHEDULER_STATISTICS.read_bytes().split()[1])
    except OSError, IndexError, ValueError:
        waiting_ns = 0
    return (time.thread_time_ns() + waiting_ns) / 1e6


class FetchLimits:
    def __init__(
        self, clock: Clock, get_bytes_per_second: Callable[[], int | None], disk_throttle: DiskThrottle
    ) -> None:
        self.disk_throttle = disk_throttle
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
        self.extra_lanes = 0
        """The fetch sessions beyond each broker's first. They share the same memory and requests."""
        self.append_ms = 0
        """The total time of all appends, including their waits for the disk."""
        self._rate_limited_until_ms = clock.monotonic_ms()
        self._waiting_commands = 0

    @property
    def _sessions(self) -> int:
        return self.brokers + self.extra_lanes

    @property
    def allows_another_lane(self) -> bool:
        """False while a quota, the bandwidth limit, the disk or the uploads hold fetching back."""
        is_rate_limited = self._clock.monotonic_ms() < self._rate_limited_until_ms
        return self.extra_lanes < _MAX_EXTRA_LANES and self.is_allowed.is_set() and not is_rate_limited

    @property
    def is_hurried(self) -> bool:
        return self._waiting_commands > 0

    @contextmanager
    def hurry(self) -> Iterator[None]:
        """Fetch without pauses and long polls during the block, in which a command waits for responses."""
        self._waiting_commands += 1
        try:
            yield
        finally:
            self._waiting_commands -= 1

    def read_usage(self) -> LoopUsage:
        return LoopUsage(self._clock.monotonic_ms(), _read_cpu_ms(), self.append_ms)

    def _note_rate_limit(self, delay_ms: int) -> None:
        self._rate_limited_until_ms = self._clock.monotonic_ms() + delay_ms + _RATE_LIMITED_MS

    async def wait_for_disk(self, data_dirs: Iterable[DataDir]) -> None:
        """Wait as long as a producer that has written to these directories."""
        if delay_ms := max(map(self.disk_throttle.measure_delay_ms, data_dirs), default=0):
            self._note_rate_limit(delay_ms)
            await asyncio.sleep(delay_ms / 1000)

    def choose_max_bytes(self, data_dirs: Iterable[DataDir] = ()) -> int:
        """Return the size of one response. Under a bandwidth limit, all responses together take one second."""
        limits = (_TOTAL_BYTES, self._get_rate(), self.disk_throttle.choose_fetch_bytes(data_dirs))
        total_bytes = min(filter(None, limits))
        return max(min(total_bytes // min(self._sessions, _MAX_REQUESTS), _MAX_RESPONSE_BYTES), 1)

    @property
    def max_wait_ms(self) -> int:
        """The longest time for which a fetch waits at the broker.

        With more sessions than requests, polls are shorter, so that each still has its turn as often.
        """
        return MAX_WAIT_MS * _MAX_REQUESTS // max(self._sessions, _MAX_REQUESTS)

    @asynccontextmanager
    async def request(self) -> AsyncIterator[None]:
        """Wait until a request may be sent. Pass its result to `charge`."""
        await self.is_allowed.wait()
        async with self._slots:
            while (rate := self._get_rate()) and (debt_ms := self._bucket.debt_ms(rate, self._clock.monotonic_ms())):
                self._note_rate_limit(debt_ms)
                await asyncio.sleep(min(debt_ms, 1000) / 1000)  # The limit may be changed meanwhile.
            yield

    def charge(self, result: FetchResult) -> int:
        """Count a response, and return the size of its records."""
        size_bytes = sum(len(fetched.records) for fetched in result.partitions.values())
        self.fetched_bytes += size_bytes
        self.throttled_ms += result.throttle_ms
        if result.throttle_ms:
            self._note_rate_limit(result.throttle_ms)
        if rate := self._get_rate():
            self._bucket.take(size_bytes, rate, rate, self._clock.monotonic_ms(), strict=False)
        return size_bytes
