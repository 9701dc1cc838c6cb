"""Warns before the segments that tierd keeps from deletion (pins) fill one of Kafka's file systems."""

import asyncio
import logging
import os
from collections import deque
from collections.abc import Hashable, Mapping
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import NamedTuple

from tierd.tiering.context.tierer_context import TiererContext
from tierd.watch.model.replicas import DISK, PinSpace
from tierd.watch.pins.pin_manager import PinManager

log = logging.getLogger(__name__)

# --- Estimates when the segments that tierd keeps from deletion (pins) will fill a file system or reach a limit. No
# I/O.
#
# A pin costs no space while Kafka has the segment, but it keeps Kafka's retention from freeing any. So while uploads
# are stuck, the disk can fill as fast as new segments are pinned. That rate gives the earliest time before Kafka has
# deleted a pinned segment, and the actual time afterwards.
#
# Only overdue pins count towards a rate. In normal operation, every pin is released before it is overdue. The
# exception is the tail of a deleted or reassigned partition, which is a single step and therefore does not count.
_WINDOW_MS = 6 * 3_600_000


class ObservedPin(NamedTuple):
    size_bytes: int
    age_ms: int
    """The time since the last append to the segment."""
    is_sole_copy: bool
    grace_ms: int
    """How long the pin may exist in normal operation."""
    has_log: bool = True
    """Whether the broker still has the partition, so that more pins can follow."""


@dataclass(slots=True)
class _Trend:
    """A byte count and its recent history."""

    total_bytes: int = 0
    _samples: deque[tuple[int, int]] = field(default_factory=deque)
    """(time, total), with ascending totals. The first is the latest minimum within the window."""

    def sample(self, now_ms: int, min_rise_ms: int) -> float:
        """Record the total, and return its growth in bytes per millisecond since it was lowest."""
        samples = self._samples
        while samples and samples[-1][1] >= self.total_bytes:
            samples.pop()
        samples.append((now_ms, self.total_bytes))
        while now_ms - samples[0][0] > _WINDOW_MS:
            samples.popleft()
        since_ms, lowest_bytes = samples[0]
        return (self.total_bytes - lowest_bytes) / (now_ms - since_ms) if now_ms - since_ms >= min_rise_ms else 0.0


@dataclass(slots=True)
class _TrackedPin:
    overdue_at_ms: int
    size_bytes: int
    is_new_data: bool
    """False for a segment that was old when it was pinned, as at the first startup. It is backlog, but not growth."""
    was_sole_copy: bool
    is_overdue: bool = False
    is_counted_as_sole: bool = False


@dataclass(slots=True)
class PinGrowth:
    """Tracks the pins on one file system. Call `update` periodically."""

    min_rise_ms: int
    """How long a rise must last to count as growth. Pins are released in batches, which end shorter rises."""
    sole_copy_bytes: int = 0
    overdue_sole_bytes: int = 0
    bytes_per_ms: float = 0.0
    """How fast the pins can use up free space."""
    _pins: dict[Hashable, _TrackedPin] = field(default_factory=dict)
    _backlog: _Trend = field(default_factory=_Trend)
    _sole: _Trend = field(default_factory=_Trend)

    def update(self, pins: Mapping[Hashable, ObservedPin], now_ms: int) -> None:
        """Apply the complete set of current *pins*. *now_ms* is monotonic."""
        for key in self._pins.keys() - pins.keys():
            released = self._pins.pop(key)
            self._backlog.total_bytes -= released.size_bytes if released.is_overdue else 0
            self._sole.total_bytes -= released.size_bytes if released.is_counted_as_sole else 0
        overdue = [pin for key, pin in pins.items() if self._track(key, pin, now_ms)]
        if not overdue:
            self._backlog, self._sole = _Trend(), _Trend()
        self.sole_copy_bytes = sum(pin.size_bytes for pin in pins.values() if pin.is_sole_copy)
        self.overdue_sole_bytes = sum(pin.size_bytes for pin in overdue if pin.is_sole_copy)
        self.bytes_per_ms = max(
            self._sole.sample(now_ms, self.min_rise_ms), self._backlog.sample(now_ms, self.min_rise_ms)
        )

    def _track(self, key: Hashable, pin: ObservedPin, now_ms: int) -> bool:
        """Add the pin to the trends when it is due, and return whether it is overdue."""
        if (tracked := self._pins.get(key)) is None:
            is_new_data = pin.age_ms < pin.grace_ms
            tracked = self._pins[key] = _TrackedPin(
                now_ms + pin.grace_ms, pin.size_bytes, is_new_data, pin.is_sole_copy
            )
        if now_ms < tracked.overdue_at_ms:
            return False
        if not pin.has_log:
            return True
        if not tracked.is_overdue:
            tracked.is_overdue = True
            self._backlog.total_bytes += tracked.size_bytes if tracked.is_new_data else 0
        if pin.is_sole_copy and not tracked.is_counted_as_sole:
            tracked.is_counted_as_sole = True
            self._sole.total_bytes += tracked.size_bytes if tracked.is_new_data or not tracked.was_sole_copy else 0
        return True


def forecast_space(
    growth: Mapping[str, PinGrowth], free_bytes: Mapping[str, int], *, drop_bytes: int | None, max_bytes: int | None
) -> tuple[PinSpace, ...]:
    """Return the forecast for each file system in *free_bytes*, against the limit that its pins reach first.

    *drop_bytes* is `tierd.disk.drop.bytes`. *max_bytes* is `watch.pin.max.bytes`, which all file systems share.
    """
    forecasts = []
    for directory, free in free_bytes.items():
        own = growth[directory]
        limit, left = DISK if drop_bytes is None else "tierd.disk.drop.bytes", max(0, free - (drop_bytes or 0))
        used, rate = own.sole_copy_bytes, own.bytes_per_ms
        if max_bytes is not None:
            allowed = max(0, max_bytes - sum(other.sole_copy_bytes for other in growth.values()))
            total_rate = sum(other.bytes_per_ms for other in growth.values())
            if allowed * (rate / total_rate if rate else 1) < left:
                limit, left, rate = "watch.pin.max.bytes", allowed, total_rate if rate else 0
                used = sum(other.overdue_sole_bytes for other in growth.values()) if own.overdue_sole_bytes else 0
        forecasts.append(
            PinSpace(
                directory=directory,
                free_bytes=free,
                sole_copy_bytes=own.sole_copy_bytes,
                limit=limit,
                left_bytes=left,
                time_left_ms=int(left / rate) if rate else None,
                is_half_used=used > 0 and used >= left,
            )
        )
    return tuple(forecasts)


# --- The warnings.
_UPLOAD_MS = 60_000
"""The time allowed for uploading a segment in normal operation."""


@dataclass(slots=True)
class PinSpaceMonitor:
    context: TiererContext
    pin_manager: PinManager
    forecasts: tuple[PinSpace, ...] = ()
    """One for each file system, as of the last `tick`."""
    _growth: dict[str, PinGrowth] = field(default_factory=dict)

    def warnings(self) -> list[str]:
        """Return a line for each file system that is low on space for pins."""
        return [space.detail for space in self.forecasts if space.is_low and space.detail]

    async def tick(self) -> None:
        """Update `forecasts`. Calls must not overlap."""
        were_low = {space.directory for space in self.forecasts if space.is_low}
        self.forecasts = await asyncio.to_thread(self._measure)
        for space in self.forecasts:
            if space.is_low and space.directory not in were_low:
                log.warning("%s", space.detail)

    def _measure(self) -> tuple[PinSpace, ...]:
        directories, free_bytes = self._find_file_systems()
        pins = self._observe_pins(directories)
        self._growth = {name: self._growth.get(name) or PinGrowth(2 * self._release_ms) for name in free_bytes}
        for directory, growth in self._growth.items():
            growth.update(pins.get(directory, {}), self.context.clock.monotonic_ms())
        drop_bytes, max_bytes = self.context.options.disk_drop_bytes, self.pin_manager.max_bytes
        return forecast_space(self._growth, free_bytes, drop_bytes=drop_bytes, max_bytes=max_bytes)

    def _find_file_systems(self) -> tuple[dict[Path, str], dict[str, int]]:
        """Return the file system of each pin directory and the free space of each, named by its first log directory."""
        store = self.pin_manager.pins
        by_device: dict[int, str] = {}
        directories, free_bytes = {}, {}
        for log_dir, pin_dir in sorted(store.pin_dirs.copy().items()):
            try:
                device, free = os.stat(log_dir).st_dev, store.disk.free_bytes(log_dir)
            except OSError:
                continue  # the scan reports the directory as unusable
            directories[pin_dir] = by_device.setdefault(device, str(log_dir))
            free_bytes[directories[pin_dir]] = free
        return directories, free_bytes

    def _observe_pins(self, directories: dict[Path, str]) -> dict[str, dict[Hashable, ObservedPin]]:
        store, now_ms = self.pin_manager.pins, self.context.clock.now_ms()
        sole = {(copy.part, copy.view.base) for copy in self.pin_manager.sole_copies}
        grace_ms = cache(self._grace_ms)
        observed: dict[str, dict[Hashable, ObservedPin]] = {}
        for part in store.parts:
            pinned = store.segments(part)
            if pinned is None or not pinned.closed:
                continue
            topic_folder = pinned.directory.parent
            if (directory := directories.get(topic_folder.parent)) is not None:
                has_log = part in self.pin_manager.broker.replicas
                for segment in pinned.closed:
                    key, age_ms = (part, segment.base), now_ms - segment.append_ms
                    pin = ObservedPin(segment.size_bytes, age_ms, key in sole, grace_ms(topic_folder.name), has_log)
                    observed.setdefault(directory, {})[key] = pin
        return observed

    def _grace_ms(self, topic: str) -> int:
        """Return how long a pin of the topic may exist in normal operation."""
        copy_lag_ms = self.context.options.topics.resolve_watched(topic).tierd_copy_lag_ms
        return copy_lag_ms + _UPLOAD_MS + 2 * self._release_ms

    @property
    def _release_ms(self) -> int:
        """The time from an upload to the release of its pin: a head write, a bucket scan and a disk scan."""
        options = self.context.options
        assert options.watch is not None
        return options.remote.round_ms + options.watch.rescan_ms
