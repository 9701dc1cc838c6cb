"""Sizes the read-ahead window and its ranges from a reader's history. No I/O.

A reader that has read little gets a small window, because it may stop. A slow reader gets what it consumes in a few
seconds. A fast reader gets a large window in a few large requests. Speed is measured only between a response and the
next request, so that a slow bucket is not mistaken for a slow reader.
"""

from dataclasses import dataclass

GROWTH = 4
"""The window is at most this multiple of what the reader has read sequentially, which bounds the waste if it stops."""
AHEAD_MS = 4_000
"""The window is also limited to what the reader consumes in this time, which exceeds the usual latency of a range."""
RANGES_AHEAD = 3
"""A window has at least this many ranges, so that one can be read while the others download."""
MIN_RANGE_DIVISOR = 4
"""The largest range divided by this is the smallest range of a sequential reader: 4 MiB by default."""
DECAY_MS = 8_000
DECAY_BYTES = 64 * 1024 * 1024
"""The speed measurements are halved when they exceed either limit."""


@dataclass(frozen=True, slots=True)
class ReadHistory:
    run_bytes: int = 0
    """The total bytes read sequentially."""
    recent_bytes: int = 0
    think_time_ms: int = 0
    """The time between responses and the following requests. It decays together with `recent_bytes`."""

    def after_request(self, thought_ms: int) -> "ReadHistory":
        """Return the history after a request that arrived *think_time_ms* after the last response."""
        taken_bytes, total_ms = self.recent_bytes, self.think_time_ms + thought_ms
        if taken_bytes > DECAY_BYTES or total_ms > DECAY_MS:
            return ReadHistory(self.run_bytes, taken_bytes // 2, total_ms // 2)
        return ReadHistory(self.run_bytes, taken_bytes, total_ms)

    def after_response(self, size_bytes: int) -> "ReadHistory":
        return ReadHistory(self.run_bytes + size_bytes, self.recent_bytes + size_bytes, self.think_time_ms)


@dataclass(frozen=True, slots=True)
class ReadAheadSize:
    window_bytes: int
    """The bytes to keep cached or in flight ahead of the reader."""
    range_bytes: int
    """The target size of a request, plus or minus a third."""

    @property
    def step_bytes(self) -> int:
        """The distance that the reader must advance before the next plan."""
        return min(self.window_bytes, self.range_bytes) // MIN_RANGE_DIVISOR


def size_read_ahead(habit: ReadHistory, share_bytes: int, largest_bytes: int) -> ReadAheadSize:
    """Choose a window of at most *share_bytes* and a range size of at most *largest_bytes*."""
    useful_bytes = min(GROWTH * habit.run_bytes, habit.recent_bytes * AHEAD_MS // max(1, habit.think_time_ms))
    fitting_bytes = min(useful_bytes, share_bytes) // RANGES_AHEAD
    range_bytes = min(max(fitting_bytes, smallest_range(largest_bytes)), largest_bytes)
    # The last range of a window extends past its end.
    return ReadAheadSize(min(useful_bytes, max(share_bytes - range_bytes, 0)), range_bytes)


def smallest_range(largest_bytes: int) -> int:
    """Return the smallest range of a sequential reader, which is also what it waits for on a cache miss."""
    return max(1, largest_bytes // MIN_RANGE_DIVISOR)
