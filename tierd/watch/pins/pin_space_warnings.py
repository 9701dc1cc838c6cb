"""Warns before the segments that tierd keeps from deletion (pins) fill one of Kafka's file systems."""

import asyncio
import logging
import os
from collections.abc import Hashable
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path

from tierd.tiering.core.context import TiererContext
from tierd.watch.model.pin_space import PinSpace
from tierd.watch.pins.pin_growth import ObservedPin, PinGrowth, forecast_space
from tierd.watch.pins.pin_manager import PinManager

log = logging.getLogger(__name__)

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
