"""The limits that all Fetch requests share, and how many lanes each broker gets."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from statistics import median
from typing import NamedTuple

from tierd.base.clock import Clock
from tierd.broker.partitions.data_dirs import DataDir
from tierd.broker.partitions.disk_throttle import DiskThrottle
from tierd.broker.quotas.manager import TokenBucket
from tierd.kafka_client.source_cluster import FetchResult

# --- The limits that all Fetch requests share: memory, bandwidth, disk space and the event loop.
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


# --- Decides how many lanes a broker gets, and which partitions move between them. No I/O.
# A *lane* is a connection with its own fetch session. Kafka's default socket buffer lets each carry about 160 KB per
# round trip, so a distant broker needs several.
MAX_LANES = 8
_MAX_MOVES = 16
"""In one step, because the continuity check of each reads a batch from the source."""
_MIN_MEASURED_BYTES = 256 * 1024
"""A smaller response may fit the socket buffers."""
_FAST_BYTES_PER_MS = 100_000
"""Near the rate that the event loop can append. Such a transfer takes CPU time, not round trips."""
_MIN_TRANSFER_SHARE = 0.5
_MAX_BUSY_SHARE = 0.9
"""High, because a busier loop reads more bytes with each call."""
_MIN_RATE_SHARE = 0.6
_RETRY_MS = 60_000
_MAX_UTILIZATION = 0.6
_RESPONSE_MS = 400
MIN_RESPONSE_BYTES = 1024 * 1024


class ResponseTiming(NamedTuple):
    size_bytes: int
    transfer_ms: float
    """From its first byte to its last. A read of the source's tiered storage precedes that."""
    elapsed_ms: int
    """Since the lane's previous response, with all waits."""
    busy_ms: float
    """How much of that time the event loop has spent computing or writing, for all lanes."""

    @property
    def bytes_per_ms(self) -> float:
        return self.size_bytes / max(self.transfer_ms, 0.001)

    @property
    def is_connection_bound(self) -> bool:
        is_slow = self.size_bytes >= _MIN_MEASURED_BYTES and self.bytes_per_ms < _FAST_BYTES_PER_MS
        is_mostly_transfer = self.transfer_ms >= _MIN_TRANSFER_SHARE * self.elapsed_ms
        return is_slow and is_mostly_transfer and self.busy_ms < _MAX_BUSY_SHARE * self.elapsed_ms


class LaneLoad(NamedTuple):
    behind: int
    """The number of its partitions that are behind."""
    timing: ResponseTiming | None
    """That of its last response, if any."""


def choose_response_bytes(timing: ResponseTiming) -> int | None:
    """Return a lane's size limit after this response, if it shows a rate. Partitions move only between responses."""
    if timing.size_bytes < _MIN_MEASURED_BYTES:
        return None
    return max(round(timing.bytes_per_ms * _RESPONSE_MS), MIN_RESPONSE_BYTES)


def measure_bound_rate(loads: Sequence[LaneLoad]) -> float | None:
    """Return a lane's typical bytes per millisecond, if the connection limits most of those that are behind."""
    timings = [load.timing for load in loads if load.behind and load.timing is not None]
    rates = [timing.bytes_per_ms for timing in timings if timing.is_connection_bound]
    return median(rates) if rates and 2 * len(rates) >= len(timings) else None


def should_open_lane(loads: Sequence[LaneLoad], single_bytes_per_ms: float, since_open_ms: int) -> bool:
    """Return whether to open another fetch connection. *single_bytes_per_ms* is the rate that the first lane had alone.

    If the lanes are much slower, they share a limit, such as the link or the broker's disk. The network may also have
    changed, so another lane is still tried now and then.
    """
    rate = measure_bound_rate(loads)
    has_spare_partition = sum(load.behind for load in loads) > len(loads)
    if rate is None or not has_spare_partition or len(loads) >= MAX_LANES:
        return False
    return rate >= _MIN_RATE_SHARE * single_bytes_per_ms or since_open_ms >= _RETRY_MS


def count_needed_lanes(transfer_ms: float, elapsed_ms: int) -> int:
    """Return how many lanes carry with ease what has taken them *transfer_ms* in total."""
    return int(transfer_ms / (_MAX_UTILIZATION * elapsed_ms)) + 1


def plan_moves(behind: Mapping[int, int]) -> list[tuple[int, int]]:
    """Return the source and target lane of each move that evens out the numbers of partitions that are *behind*."""
    counts = dict(behind)
    moves: list[tuple[int, int]] = []
    while len(moves) < _MAX_MOVES:
        fullest = max(counts, key=counts.__getitem__)
        emptiest = min(counts, key=counts.__getitem__)
        if counts[fullest] - counts[emptiest] < 2:
            break
        counts[fullest] -= 1
        counts[emptiest] += 1
        moves.append((fullest, emptiest))
    return moves
