"""Decides how many lanes a broker gets, and which partitions move between them. No I/O.

A *lane* is a connection with its own fetch session. Kafka's default socket buffer lets each carry about 160 KB per
round trip, so a distant broker needs several.
"""

from collections.abc import Mapping, Sequence
from statistics import median
from typing import NamedTuple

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
