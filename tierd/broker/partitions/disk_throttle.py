"""Throttles writes, as a quota does, when a data directory is low on space. The fuller it is, the longer the delay.

A producer waits after each Produce request, and a mirror after each Fetch request. This gives uploads, or the operator,
more time before writes are refused. See `maintenance/space_keeper.py` for the whole rule. Event loop thread only.
"""

from collections.abc import Callable, Iterable
from typing import Final

from tierd.base.clock import Clock
from tierd.broker.partitions.data_dirs import DataDir, DataDirs, LowSpace
from tierd.broker.partitions.partition import Partition
from tierd.storage.fs.disk_space import FILES_PER_SEGMENT, DiskSpace, is_low_on_space

MAX_DELAY_MS: Final = 1000
MIN_DELAY_MS: Final = 20
_POLL_MS: Final = 100
_BURST_BYTES: Final = 128 * 1024 * 1024
"""Producers can write this much between two polls. With less above the reserve, every append polls."""
_FETCH_DIVISOR: Final = 16
_MIN_FETCH_BYTES: Final = 64 * 1024


def throttle_delay_ms(free_bytes: int, limit_bytes: int, reserve_bytes: int) -> int:
    """Return the delay per request: from MIN_DELAY_MS at *limit_bytes* of free space to MAX_DELAY_MS at the reserve."""
    if free_bytes <= reserve_bytes or limit_bytes <= reserve_bytes:
        return MAX_DELAY_MS
    share = (limit_bytes - free_bytes) / (limit_bytes - reserve_bytes)
    return max(MIN_DELAY_MS, int(MAX_DELAY_MS * share))


def _backlog_limit_bytes(low_space: LowSpace, reserve_bytes: int) -> int:
    """Return the free space below which uploads do not keep up: their backlog then exceeds what is left for writes."""
    return (low_space.space.free_bytes + low_space.pending_bytes + reserve_bytes) // 2


def _inode_delay_ms(space: DiskSpace, low_space: LowSpace) -> int:
    usable_inodes = low_space.space.free_inodes + FILES_PER_SEGMENT * low_space.pending_segments
    limit = min(space.inode_limit, usable_inodes) // 2
    return throttle_delay_ms(space.free_inodes, limit, 0) if space.free_inodes < limit else 0


class DiskThrottle:
    """Computes how long to delay writes, separately for each data directory that is low on space."""

    def __init__(
        self,
        data_dirs: DataDirs,
        clock: Clock,
        limit_bytes: int | None,
        reserve_bytes: int,
        *,
        is_default: bool = False,
    ) -> None:
        self._data_dirs = data_dirs
        self._clock = clock
        self._reserve_bytes = reserve_bytes
        self.delays_ms: dict[DataDir, int] = {}
        """The throttled directories as of the last poll. While there is none, requests take the fast path."""
        self._due_ms = 0
        self.set_limit(limit_bytes, is_default=is_default)

    def set_limit(self, limit_bytes: int | None, *, is_default: bool = False) -> None:
        """Set the free space below which writes are throttled. None disables throttling.

        A default limit applies only while uploads do not keep up, because waiting frees no other space.
        """
        self._limit_bytes = limit_bytes or 0
        self._is_default = is_default
        self.enabled = self._limit_bytes > 0
        self.delays_ms = {}
        self._next_poll_ms = self._clock.monotonic_ms()
        self._poll_if_due()

    def wrap_append_callback(self, callback: Callable[[Partition], None]) -> Callable[[Partition], None]:
        """Return a callback that charges the directory's delay to the current request, and then calls *callback*."""

        def on_append(partition: Partition) -> None:
            self._poll_if_due()
            if self.delays_ms:
                self._due_ms = max(self._due_ms, self.delays_ms.get(self._data_dirs.of(partition.log), 0))
            callback(partition)

        return on_append

    def take_delay_ms(self) -> int:
        """Return and reset the longest delay that was charged since the last call."""
        due_ms, self._due_ms = self._due_ms, 0
        return due_ms

    def delay_for(self, data_dir: DataDir) -> int:
        """Return the directory's delay, or 0 if it has enough space."""
        self._poll_if_due()
        return self.delays_ms.get(data_dir, 0)

    def choose_fetch_bytes(self, data_dirs: Iterable[DataDir]) -> int | None:
        """Return how much a mirror may request at once for these directories, or None for no limit.

        Responses are far larger than Produce requests, so a few could fill a small disk before any delay applies.
        """
        if not self.enabled:
            return None
        spaces = filter(None, (data_dir.measure() for data_dir in data_dirs))
        shares = ((space.free_bytes - self._reserve_bytes) // _FETCH_DIVISOR for space in spaces)
        return min((max(share, _MIN_FETCH_BYTES) for share in shares), default=None)

    def find_data_dirs(self, partitions: Iterable[Partition]) -> set[DataDir]:
        return {self._data_dirs.of(partition.log) for partition in partitions}

    def throttled_dirs(self) -> list[DataDir]:
        """Return the directories whose writes are throttled, but not refused."""
        self._poll_if_due()
        return [data_dir for data_dir in self.delays_ms if data_dir.find_refusal() is None]

    def _poll_if_due(self) -> None:
        if not self.enabled or (now_ms := self._clock.monotonic_ms()) < self._next_poll_ms:
            return
        spaces = {data_dir: space for data_dir in self._data_dirs if (space := data_dir.measure()) is not None}
        is_near_reserve = any(space.free_bytes < self._reserve_bytes + _BURST_BYTES for space in spaces.values())
        self._next_poll_ms = now_ms if is_near_reserve else now_ms + _POLL_MS
        delays_ms = {data_dir: self._compute_delay_ms(data_dir, space) for data_dir, space in spaces.items()}
        self.delays_ms = {data_dir: delay_ms for data_dir, delay_ms in delays_ms.items() if delay_ms}

    def measure_delay_ms(self, data_dir: DataDir) -> int:
        """Like `delay_for`, but by the current free space instead of the last poll."""
        space = data_dir.measure() if self.enabled else None
        return 0 if space is None else self._compute_delay_ms(data_dir, space)

    def _compute_delay_ms(self, data_dir: DataDir, space: DiskSpace) -> int:
        low_space = data_dir.low_space
        limit_bytes = self._limit_bytes
        if self._is_default and low_space is not None:
            limit_bytes = min(limit_bytes, _backlog_limit_bytes(low_space, self._reserve_bytes))
        # The default limit follows the free space, which might therefore never get far enough above it.
        has_hysteresis = data_dir in self.delays_ms and not self._is_default
        delay_ms = 0
        if is_low_on_space(space.free_bytes, limit_bytes, before=has_hysteresis):
            delay_ms = throttle_delay_ms(space.free_bytes, limit_bytes, self._reserve_bytes)
        return delay_ms if low_space is None else max(delay_ms, _inode_delay_ms(space, low_space))
