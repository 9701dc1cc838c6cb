"""The components that own mode, watch mode and import share: upload, retention, integrity and cleanup.

Event loop thread only. A tierer object does not depend on the tierer process, so tests can drive it directly.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from tierd.base.clock import Clock
from tierd.base.disk import Disk
from tierd.base.errors import DiskFull
from tierd.base.ids import PartitionId, Uuid
from tierd.config.state_files import PAUSED, SET_ASIDE
from tierd.remote.failures import BUCKET_ERRORS, Failure, Operation
from tierd.remote.open import Bucket
from tierd.remote.view import RemoteStatus
from tierd.storage.disk import PosixDisk
from tierd.storage.setaside import SetAside
from tierd.tiering.bucket_look import look_at_settings
from tierd.tiering.catalog import Catalog
from tierd.tiering.checking import Check
from tierd.tiering.claim_ownership import BucketClaimOwnership
from tierd.tiering.clockguard import ClockGuard
from tierd.tiering.copy_evict import Verbs
from tierd.tiering.copying import Copying
from tierd.tiering.dropping import Dropping
from tierd.tiering.gaps import Gaps
from tierd.tiering.integrity_checker import IntegrityChecker
from tierd.tiering.jobs import Jobs
from tierd.tiering.losses import Losses
from tierd.tiering.options import TiererOptions
from tierd.tiering.ownership import Ownership
from tierd.tiering.pausing import Pause, Paused, keep_pause
from tierd.tiering.ports import LocalTier
from tierd.tiering.publish import Publisher
from tierd.tiering.retention import Retention
from tierd.tiering.room import Room
from tierd.tiering.rotation import Rotation
from tierd.tiering.space_reclaimer import SpaceReclaimer
from tierd.tiering.state import TierState
from tierd.tiering.status import sentences, statuses
from tierd.tiering.sweep import Sweep

log = logging.getLogger(__name__)

_THREADS = 8


class BaseTierer:
    """Subclasses acquire write access to the bucket and supply the partition views, then call `schedule`."""

    def __init__(
        self,
        options: TiererOptions,
        clock: Clock,
        bucket: Bucket,
        catalog: Catalog,
        local: LocalTier,
        *,
        disk: Disk | None = None,
        forget: Callable[[Uuid], None] = lambda _: None,
        fatal: Callable[[BaseException], None] | None = None,
        ownership: Callable[[TierState], Ownership] = BucketClaimOwnership,
    ) -> None:
        catalog.use_prefix(bucket.keys)
        self._threads = ThreadPoolExecutor(_THREADS, "bucket")
        self.state = TierState(
            options=options,
            clock=clock,
            bucket=bucket,
            catalog=catalog,
            local=local,
            threads=self._threads,
            guard=ClockGuard(clock, options.clock_limit_ms, server_has_clock=bucket.url.startswith("s3:")),
            losses=Losses(catalog),
            create_ownership=ownership,
            forget=forget,
        )
        self._jobs = Jobs(lambda: self.state.stopping, fatal, self.state.failures)
        self._disk = disk or PosixDisk()
        quarantine = SetAside(options.state_dir / SET_ASIDE, self._disk)
        self.publisher = Publisher(self.state, quarantine, local.tombstone_written)
        self.copying = Copying(self.state, self.publisher.is_told, self._on_uploaded, self._on_expired_before_upload)
        self.room = Room(options.disk_evict_bytes, clock, self._disk.free_bytes)
        self.integrity = IntegrityChecker(self.state, self.copying.wake)
        self.retention = Retention(self.state, self.publisher, self.integrity, self.room.scarce)
        self.reclaimer = SpaceReclaimer(self.state, self.retention, self.publisher)
        self.dropping = Dropping(self.state, self.copying, self.retention, self._disk)
        self.verbs = Verbs(self.state, self.copying, self.retention, self.publisher)
        self.rotation = Rotation(self.state)
        self.gaps = Gaps(self.state, self.copying, self.publisher)
        self.sweep = Sweep(self.state, self.retention.trouble)
        self.check = Check(self.state, self._disk, self.look_into)
        self._tasks: set[asyncio.Task[None]] = set()
        self._pause_lock = asyncio.Lock()
        self.state.failures.add_source(self._retention_failures)

    def schedule(self) -> None:
        """Start the periodic jobs."""
        options = self.state.options
        self._jobs.begin(
            (self._verify_ownership, options.owner_interval_ms),
            (self.publisher.tick, options.remote.head_interval_ms),
            (self.retention.tick, options.retention_interval_ms),
            (self.delete_expired, options.delete_interval_ms),
            (self.retention.room_tick, options.room_look_ms),
            (self.sweep.tick, options.sweep_look_ms),
            (self.check.tick, options.verify_look_ms),
            (self.dropping.tick, options.room_look_ms),
            (self._check_bucket_config, options.settings_look_ms),
        )

    def reconfigure(self, options: TiererOptions) -> None:
        """Apply reloaded settings. *options* differ from the current ones only in settings that can change at run
        time."""
        self.state.options = options
        self.room.limit_bytes = options.disk_evict_bytes
        self.dropping.limit_bytes = options.disk_drop_bytes

    async def _verify_ownership(self) -> None:
        """Detect a takeover even while there is nothing to upload, because the broker accepts writes until it is
        fenced."""
        await self.state.ownership.verify(self.state.options.owner_interval_ms // 2)

    async def delete_expired(self) -> None:
        await self.retention.deleting.tick()
        await self.reclaimer.tick()

    async def _check_bucket_config(self) -> None:
        if self.state.held:
            await look_at_settings(self.state)

    def _on_uploaded(self, part: PartitionId) -> None:
        self._spawn(self.retention.after_copy(part))

    def _on_expired_before_upload(self, part: PartitionId) -> None:
        self._spawn(self.retention.look_now(part))

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.ensure_future(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: "asyncio.Task[None]") -> None:
        self._tasks.discard(task)
        if task.cancelled():
            return
        if isinstance(error := task.exception(), DiskFull):
            log.warning("a background task failed for lack of disk space; a scheduled job repeats it: %s", error)
        elif isinstance(error, BUCKET_ERRORS):
            log.warning("a background task failed; a scheduled job repeats it: %s", error)
        else:
            task.result()

    def report_damage(self, part: PartitionId, key: str) -> None:
        """A read failed on the object *key*. Check it now; a consumer's retries wait for the periodic check."""
        if self.integrity.suspect_object(part, key):
            self._spawn(self.retention.look_now(part))

    def look_into(self, part: PartitionId, start: int, stop: int) -> int:
        """Check the segments of offsets [start, stop), which were reported corrupt, and upload the bad ones again.

        Returns the number of segments. The check runs in the background.
        """
        found = self.integrity.suspect_range(part, start, stop)
        if found:
            self._spawn(self.retention.look_now(part))
        return found

    def _retention_failures(self) -> Iterator[Failure]:
        if self.state.held and (suspended := self.retention.trouble()) is not None:
            yield Failure(operation=Operation.RETENTION, error=f"evictions and deletes are suspended: {suspended}")

    async def pause(self, pause: Pause | None, *, dry: bool) -> Paused:
        """Suspend all uploads, including those in progress, or resume them if *pause* is None.

        With *dry*, only report the effect. Raises DiskFull or OSError.
        """
        context = self.state
        tiered = [part for part, view in context.views.items() if view.settings.remote_storage_enable]
        waiting = [segment for part in tiered for segment in self.copying.uncopied(part)]
        size_bytes, in_progress = sum(segment.size_bytes for segment in waiting), self.copying.under_way
        async with (
            self._pause_lock
        ):  # keeps the pause file and the in-memory state consistent under concurrent requests
            before = context.paused
            after = before if before is not None and pause is not None else pause
            if not dry and after != before:
                path = context.options.state_dir / PAUSED
                await context.blocking(lambda: keep_pause(path, after, self._disk))
                context.paused = after
                self.copying.wake_all()
        return Paused(before=before, after=after, segments=len(waiting), bytes=size_bytes, under_way=in_progress)

    async def status(self) -> list[RemoteStatus]:
        return await statuses(self.state, self.copying, self.retention.trouble())

    def notes(self) -> list[str]:
        """Return the `tierd status` messages about the bucket, the disks and the upload backlog."""
        return sentences(self.state, self.copying, self.room, self.check.note())

    async def close(self) -> None:
        """Abandon uploads and close the store and the catalog. Idempotent.

        The catalog rows of abandoned uploads record the objects that they have left in the bucket.
        """
        if self.state.stopping:
            return
        await self.publisher.last_words()
        self.state.stopping = True
        self._jobs.end()
        await self._on_stopping()
        self.state.bucket.store.close()
        await self.copying.close()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._threads.shutdown(wait=False, cancel_futures=True)
        self.state.catalog.close()

    async def _on_stopping(self) -> None:
        """A hook that `close` calls after the last metadata writes and before it closes the store."""
