"""Decides how many connections carry batches to a broker, and which one each partition uses. No I/O.

A *lane* is the number of such a connection. Two limits call for more than one:

- A broker handles the requests of a connection one after another, so producers are spread over a few lanes.
- A connection carries one socket buffer, by default 100 KiB, per round trip. If that is the bottleneck, each producer's
  partitions are spread too. Otherwise they stay together, because they then share requests.
"""

from collections import Counter
from collections.abc import Hashable
from typing import Final

from tierd.base.clock import Clock

PRODUCER_LANES: Final = 4
MAX_IN_FLIGHT: Final = 64
"""Of the batches of a partition, and of a producer's requests on a lane."""
_NEAR_IN_FLIGHT: Final = 5
"""With more, each request would carry fewer partitions."""
_PIPELINE_ROUND_TRIPS: Final = 4
_MIN_PIPELINE_BYTES: Final = 512 << 10
_MAX_LANES: Final = 16
_DISTANT_S: Final = 0.003
"""The round-trip time at which a default socket buffer limits a connection to about 50 MB/s."""
_FULL_LANE_BYTES: Final = 32 << 10
"""Lanes that carry less per round trip are not limited by their buffers, but by a quota, the link or the reader."""
_GROWTH_INTERVAL_MS: Final = 250
_FAILURE_BACKOFF_MS: Final = 10_000


class ProduceLanes:
    """The lanes to one broker, which all producers share. It starts with one, and adds at most four a second."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._count = 1
        self._spreads_partitions = False
        self._assigned: dict[Hashable, int] = {}
        """The lane of each partition that has unacknowledged batches."""
        self._loads = Counter[int]()
        """How many of those partitions each lane has."""
        self._producers: set[int] = set()
        self._interval_start_ms: float | None = None
        self._interval_bytes = Counter[int]()
        self._round_trip_bytes = 0.0
        """What an active lane carried per round trip in the last interval."""
        self._has_queued = False
        self._backoff_until_ms = 0

    def assign(self, partition: Hashable, producer: int) -> int:
        """Return the lane for the partition's next batch. The caller must drain the previous lane before it moves."""
        self._producers.add(producer)
        previous = self._assigned.get(partition)
        self.release(partition)
        if self._spreads_partitions:
            lane = min(range(self._count), key=self._loads.__getitem__)
            if previous is not None and previous < self._count and self._loads[previous] == self._loads[lane]:
                lane = previous
        else:
            lane = producer % self._count
        self._assigned[partition] = lane
        self._loads[lane] += 1
        return lane

    def release(self, partition: Hashable) -> None:
        """Stop counting a partition that has nothing more for this broker."""
        if (lane := self._assigned.pop(partition, None)) is not None:
            self._loads[lane] -= 1

    def has_capacity(self, requests: int, size_bytes: int, round_trip_s: float) -> bool:
        """Return whether a producer that has this much in flight on a lane may send another request.

        A distant broker gets enough for a few round trips. More would delay a partition that has to move.
        """
        if round_trip_s < _DISTANT_S:
            return requests < _NEAR_IN_FLIGHT
        is_filled = size_bytes >= max(_PIPELINE_ROUND_TRIPS * self._round_trip_bytes, _MIN_PIPELINE_BYTES)
        return requests < (2 if is_filled else MAX_IN_FLIGHT)

    def record_response(self, lane: int, size_bytes: int, elapsed_s: float, round_trip_s: float) -> None:
        """Count a request that has taken *elapsed_s*. At the end of an interval, add a lane if that would help."""
        now_ms = self._clock.monotonic_ms()
        if self._interval_start_ms is None:
            self._interval_start_ms = now_ms - 1000 * elapsed_s
        self._interval_bytes[lane] += size_bytes
        self._has_queued |= elapsed_s > 2 * round_trip_s
        if (interval_ms := now_ms - self._interval_start_ms) < _GROWTH_INTERVAL_MS:
            return
        lane_bytes = self._interval_bytes.total() / len(self._interval_bytes)
        self._round_trip_bytes = lane_bytes * 1000 * round_trip_s / interval_ms
        if self._has_queued and now_ms >= self._backoff_until_ms:
            self._grow(round_trip_s)
        self._interval_start_ms, self._has_queued = now_ms, False
        self._interval_bytes.clear()
        self._producers.clear()

    def record_failure(self, lane: int) -> None:
        """Give up this lane and the later ones for a while, since the broker may limit a client's connections."""
        self._count = max(1, min(self._count, lane))
        self._backoff_until_ms = self._clock.monotonic_ms() + _FAILURE_BACKOFF_MS

    def _grow(self, round_trip_s: float) -> None:
        are_buffers_full = round_trip_s >= _DISTANT_S and self._round_trip_bytes >= _FULL_LANE_BYTES
        self._spreads_partitions |= are_buffers_full
        useful = min(len(self._assigned), _MAX_LANES) if are_buffers_full else min(len(self._producers), PRODUCER_LANES)
        if self._count < useful:
            self._count += 1
