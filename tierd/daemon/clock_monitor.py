"""Gives the broker's clock guard the previous run's record and the bucket's time, and saves its record."""

import asyncio
import logging
import os
from collections.abc import Iterable
from pathlib import Path

from tierd.base.clock_guard import SAVE_INTERVAL_MS, ClockRecord, add_slow_periods, load_clock_record, save_clock_record
from tierd.base.errors import DiskFull
from tierd.base.files import Disk
from tierd.base.futures import shield
from tierd.broker.broker import Broker
from tierd.config.state_files import CLOCK
from tierd.daemon.tierer import messages as m
from tierd.daemon.tierer.client import TiererClient
from tierd.status.retention import describe_clock
from tierd.storage.logdir.log_directory import LogDirectory

log = logging.getLogger(__name__)

_CHECK_INTERVAL_S = 5.0


class ClockMonitor:
    """Call `start` before the broker starts, and `close` after `run` has ended. Event loop thread only."""

    def __init__(self, broker: Broker, tierer: TiererClient | None, disk: Disk) -> None:
        self._guard = broker.components.clock_guard
        self._clock = broker.partitions.clock
        self._state_dir = broker.settings.state_dir
        self._partitions = broker.partitions
        self._tierer = tierer
        self._disk = disk
        self._bucket_offset_ms: int | None = None
        """The bucket's time minus the monotonic time. It stays valid while the tierer restarts."""
        self._saved: ClockRecord | None = None
        self._save_due_ms = 0
        self._saving: asyncio.Future[None] | None = None
        self._was_trusted = True

    async def start(self) -> None:
        self._guard.restore(await asyncio.to_thread(load_clock_record, self._state_dir / CLOCK))
        self._guard.bucket_time_ms = self._bucket_time_ms
        await self._check()

    async def run(self) -> None:
        while True:
            await asyncio.sleep(_CHECK_INTERVAL_S)
            await self._check()

    async def close(self) -> None:
        if self._saving is not None:
            await self._saving
            self._guard.check()
            await self._save(self._guard.record)

    def _bucket_time_ms(self) -> int | None:
        return None if self._bucket_offset_ms is None else self._clock.monotonic_ms() + self._bucket_offset_ms

    async def _check(self) -> None:
        bucket_ms = None if self._tierer is None else await self._tierer.query(m.get_bucket_time())
        if bucket_ms is not None:
            self._bucket_offset_ms = bucket_ms - self._clock.monotonic_ms()
        verdict = self._guard.check()
        if verdict.is_trusted and not self._was_trusted:
            log.info("deletions by time have resumed")
        elif self._was_trusted and not verdict.is_trusted:
            log.warning("%s", describe_clock(verdict))
        self._was_trusted = verdict.is_trusted
        if self._is_save_due():
            self._save_due_ms = self._clock.monotonic_ms() + SAVE_INTERVAL_MS
            self._saved = self._guard.record
            self._saving = asyncio.ensure_future(self._save(self._saved))
            await shield(self._saving)

    def _is_save_due(self) -> bool:
        if self._saved is None or self._clock.monotonic_ms() >= self._save_due_ms:
            return True
        return _phase(self._saved) != _phase(self._guard.record)

    async def _save(self, record: ClockRecord) -> None:
        await asyncio.to_thread(save_clock_files, self._disk, self._state_dir, self._partitions.directories, record)


def _phase(record: ClockRecord) -> tuple[object, ...]:
    """Return the parts of *record* that do not change with the mere passing of time."""
    return bool(record.jump_ms), record.slow and record.slow.start_ms, record.corrections


# --- The files of the clock guard's record. Blocking.
# The state directory has the record. A slow clock makes the data that it stamps look too old, so each data directory
# then gets a copy, which outlasts the loss or rollback of the state directory.
CLOCK_COPY = "tierd-clock.json"


def save_clock_files(disk: Disk, state_dir: Path, directories: Iterable[LogDirectory], record: ClockRecord) -> None:
    _try_save(disk, state_dir / CLOCK, record)
    has_slow_periods = record.slow is not None or bool(record.corrections)
    for directory in directories:
        path = directory.path / CLOCK_COPY
        if has_slow_periods or os.path.exists(path):
            _try_save(directory.context.disk, path, record)


def restore_slow_periods(disk: Disk, state_dir: Path, directories: Iterable[LogDirectory], now_ms: int) -> None:
    """Complete the state directory's record from the copies. Call this before the broker and the tierer load it."""
    copies = [copy for directory in directories if (copy := load_clock_record(directory.path / CLOCK_COPY))]
    if not copies:
        return
    record = load_clock_record(state_dir / CLOCK) or ClockRecord(trusted_ms=now_ms)
    for copy in copies:
        record = add_slow_periods(record, copy, now_ms)
    _try_save(disk, state_dir / CLOCK, record)


def _try_save(disk: Disk, path: Path, record: ClockRecord) -> None:
    """An outdated record usually looks only like more downtime, so a failure is not fatal."""
    try:
        save_clock_record(disk, path, record)
    except (DiskFull, OSError) as error:
        log.warning("cannot save the time in %s: %s", path, error)
