"""Gives the broker's clock guard the previous run's record and the bucket's time, and saves its record."""

import asyncio
import logging

from tierd.base.clock_guard import SAVE_INTERVAL_MS
from tierd.base.clock_record import ClockRecord, load_clock_record
from tierd.base.disk import Disk
from tierd.broker.broker import Broker
from tierd.config.state_files import CLOCK
from tierd.daemon.clock_files import save_clock_files
from tierd.status.clock import describe_clock
from tierd.tierer import messages as m
from tierd.tierer.client import TiererClient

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
        bucket_ms = None if self._tierer is None else await self._tierer.query(m.GetBucketTime())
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
            await asyncio.shield(self._saving)

    def _is_save_due(self) -> bool:
        if self._saved is None or self._clock.monotonic_ms() >= self._save_due_ms:
            return True
        return _phase(self._saved) != _phase(self._guard.record)

    async def _save(self, record: ClockRecord) -> None:
        await asyncio.to_thread(save_clock_files, self._disk, self._state_dir, self._partitions.directories, record)


def _phase(record: ClockRecord) -> tuple[object, ...]:
    """Return the parts of *record* that do not change with the mere passing of time."""
    return bool(record.jump_ms), record.slow and record.slow.start_ms, record.corrections
