"""The tierer without its process: everything that happens at the bucket for one daemon. Loop thread only.

`process` puts it behind the socket pair; tests drive it directly.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from tierd.base.clock import Clock
from tierd.base.disk import Disk
from tierd.base.errors import CorruptFile, DiskFull, RemoteUnavailable, StartRefused
from tierd.base.ids import PartitionId, Uuid
from tierd.config.state_files import PAUSED, SET_ASIDE
from tierd.remote.errors import ObjectArchived, RequestRefused
from tierd.remote.failures import BUCKET_ERRORS, Failure, Operation
from tierd.remote.keys import Series
from tierd.remote.open import Bucket
from tierd.remote.view import ClaimState, RemoteStatus
from tierd.storage.disk import PosixDisk
from tierd.storage.setaside import SetAside
from tierd.storage.view import PartitionView, Seed
from tierd.tiering.bucket_look import look_at_bucket, look_at_settings
from tierd.tiering.catalog import ARCHIVE, Catalog
from tierd.tiering.checking import Check
from tierd.tiering.claim_ownership import BucketClaimOwnership
from tierd.tiering.claiming import Claiming, Taken
from tierd.tiering.clockguard import ClockGuard
from tierd.tiering.copying import Copying
from tierd.tiering.dropping import Dropping
from tierd.tiering.gaps import Gaps
from tierd.tiering.integrity_checker import IntegrityChecker
from tierd.tiering.jobs import Job, Jobs
from tierd.tiering.keys import check_keys
from tierd.tiering.lifecycle import CopyState
from tierd.tiering.losses import Losses
from tierd.tiering.numbered_files import NumberedFiles, newest_access, newest_groups
from tierd.tiering.opening import Pulse, Survey, Surveyed
from tierd.tiering.options import OpenReport, OpenRequest, TiererOptions, TopicState
from tierd.tiering.ownership import Ownership
from tierd.tiering.pausing import Pause, Paused, keep_pause
from tierd.tiering.ports import LocalTier
from tierd.tiering.publish import Publisher
from tierd.tiering.retention import Retention
from tierd.tiering.room import Room
from tierd.tiering.rotation import Rotation
from tierd.tiering.seeds import seed_from, seed_of
from tierd.tiering.space_reclaimer import SpaceReclaimer
from tierd.tiering.state import TierState
from tierd.tiering.status import sentences, statuses
from tierd.tiering.sweep import Sweep
from tierd.tiering.topics_there import topics_there
from tierd.tiering.verbs import Verbs

log = logging.getLogger(__name__)

_THREADS = 8
_FILE_OPERATIONS = {Series.GROUPS: Operation.GROUP_FILE, Series.ACCESS: Operation.ACCESS_FILE}


class Tierer:
    """Call `open` once, then feed it changes; `schedule` begins what happens by the clock."""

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
        set_aside = SetAside(options.state_dir / SET_ASIDE, self._disk)
        self.publisher = Publisher(self.state, set_aside, local.tombstone_written)
        self.copying = Copying(self.state, self.publisher.is_told, self._copied, self._passed)
        self.room = Room(options.disk_evict_bytes, clock, self._disk.free_bytes)
        self.integrity = IntegrityChecker(self.state, self.copying.wake)
        self.retention = Retention(self.state, self.publisher, self.integrity, self.room.scarce)
        self.reclaimer = SpaceReclaimer(self.state, self.retention, self.publisher)
        self.dropping = Dropping(self.state, self.copying, self.retention, self._disk)
        self.verbs = Verbs(self.state, self.copying, self.retention, self.publisher)
        self.rotation = Rotation(self.state)
        self.gaps = Gaps(self.state, self.copying, self.publisher)
        self._files = {one: NumberedFiles(bucket, one, self.state.now_ms) for one in Series}
        self.sweep = Sweep(self.state, self.retention.trouble)
        self.check = Check(self.state, self._disk, self.look_into)
        self._claiming: Claiming | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._pausing = asyncio.Lock()
        self.state.failures.add_source(self._maintenance_failures)

    # --- start -------------------------------------------------------------------------------------------------------
    async def open(self, request: OpenRequest) -> OpenReport:
        """Steps 5 of the start. Raises StartRefused; a silent bucket gives a pending claim."""
        state, options = self.state, self.state.options
        check_keys(state.catalog, state.bucket.ring)
        for topic in request.topics:
            if not state.catalog.set_topic(topic) and topic.deleted_ms is not None:
                state.local.tombstone_written(topic.topic_id)  # the run that wrote it ended before it could say so
        for view in request.views:
            state.views.put(view)
        survey = Survey(state.bucket, state.catalog, state.clock, Pulse(state.clock), options.settle_ms)
        self._claiming = Claiming(
            survey,
            request,
            silence_ms=options.silence_ms,
            retry_ms=options.retry_ms,
            blocking=state.blocking,
            on_settled=self._settled,
            on_error=lambda error, epoch: state.claim_status.record_failure(state.bucket.url, error, epoch),
        )
        try:
            taken = await self._claiming.begin()
        except (CorruptFile, RequestRefused) as error:
            raise StartRefused(f"{state.bucket.url}: what makes it an archive cannot be read: {error}") from error
        if taken.surveyed is not None:
            check_keys(state.catalog, state.bucket.ring)  # of what was taken in, too
        state.claim_status.claim = taken.claim  # the report tells it
        self._settled(taken)
        if taken.surveyed is not None:  # before anybody hears that offsets are lost
            await self._commit_again(taken.surveyed)
        rows = state.catalog.partitions()
        known = topics_there(state.catalog) if request.lost_host else state.catalog.topics()
        topics = tuple(known) if taken.surveyed is not None else ()
        pending = taken.claim.state is not ClaimState.HELD
        archive_id = state.catalog.get(ARCHIVE)
        return OpenReport(
            claim=taken.claim,
            remotes={row.part: state.remote(row.part) for row in rows},
            topics=topics,
            waiting=taken.run.waiting if pending else (),
            outside=taken.surveyed.outside if taken.surveyed is not None else (),
            archive_id=None if archive_id is None else Uuid.parse(archive_id),
            claimed_ms=taken.surveyed.claimed_ms if taken.surveyed is not None else None,
        )

    def _settled(self, taken: Taken) -> None:
        """The claim is decided, now or after a silence of the bucket."""
        state = self.state
        state.claim_status.run = taken.run
        for part in taken.run.waiting if taken.claim.state is ClaimState.HELD else ():
            state.tell(part)  # before the claim: with it the broker begins them, behind what the bucket has
        state.claim_status.update(taken.claim)
        if taken.claim.state is not ClaimState.HELD:
            return
        if taken.surveyed is not None and taken.surveyed.losers:
            due_ms = state.now_ms() + state.options.age_guard_ms
            state.catalog.deleting(*taken.surveyed.losers, due_ms=due_ms)
        self._bury()
        if taken.surveyed is not None:
            state.rotten.update(taken.surveyed.rotten)
            self._note_losses(taken.surveyed)
        for topic in taken.surveyed.newer if taken.surveyed is not None else ():
            state.catalog.adopt_topic(topic)
            self._drop_views(topic.topic_id)  # with the older settings; the broker tells them again with these
            state.local.topic_is_newer(topic.topic_id, topic.config)
        for view in state.views.values():
            if view.settings.remote_storage_enable:
                self._know(view)
        if state.bucket.url.startswith("s3:"):  # what a directory can do is known
            self._spawn(look_at_bucket(self.state))
        self.copying.wake_all()

    async def _commit_again(self, surveyed: Surveyed) -> None:
        for one in surveyed.faulty:
            view = self.state.views.get(one.row.remote.part)
            if view is not None and await self.integrity.repair_manifest(view, one.row, one.why):
                self.state.losses.mended(view.id, [one.row])

    def _note_losses(self, surveyed: Surveyed) -> None:
        """A look at the whole bucket has shown segments that are not whole. Of those that do not count nobody cares."""
        losses = self.state.losses
        for loser in surveyed.losers:
            losses.mended(loser.remote.part, [loser])
        for one in surveyed.faulty:
            part, segment_id = one.row.remote.part, one.row.remote.segment_id
            if part in self.state.views:
                losses.note(part, self.state.views.name_of(part), [one.row], {segment_id: one.why})

    def _bury(self) -> None:
        """Topics that the broker has though the bucket says they are deleted: its registry is an older one."""
        buried = {topic.topic_id for topic in self.state.catalog.topics() if topic.deleted_ms is not None}
        for topic_id in buried & {part.topic_id for part in self.state.views}:
            self._drop_views(topic_id)
            self.state.local.tombstone_written(topic_id)

    def _drop_views(self, topic_id: Uuid) -> None:
        for part in [part for part in self.state.views if part.topic_id == topic_id]:
            self.dropping.leaving.changed(self.state.views.remove(part), None)
            self.copying.forget(part)

    def schedule(self, *others: tuple[Job, int]) -> None:
        """Begin what happens by the clock; *others* with the ms between their runs."""
        options = self.state.options
        self._jobs.begin(
            (self._look_at_owner, options.owner_interval_ms),
            (self.publisher.tick, options.remote.head_interval_ms),
            (self.retention.tick, options.retention_interval_ms),
            (self.delete_expired, options.delete_interval_ms),
            (self.retention.room_tick, options.room_look_ms),
            (self.sweep.tick, options.sweep_look_ms),
            (self.check.tick, options.verify_look_ms),
            (self.dropping.tick, options.room_look_ms),
            (self._look_at_settings, options.settings_look_ms),
            *others,
        )

    def reconfigure(self, options: TiererOptions) -> None:
        """What `config.reload` calls live counts from now on as *options* say; all else in them is as it was."""
        self.state.options = options
        self.room.limit_bytes = options.disk_evict_bytes
        self.dropping.limit_bytes = options.disk_drop_bytes

    async def _look_at_owner(self) -> None:
        """An owner that has nothing to copy learns of a take-over, too: until then it takes records."""
        await self.state.ownership.verify(self.state.options.owner_interval_ms // 2)

    async def delete_expired(self) -> None:
        await self.retention.deleting.tick()
        await self.reclaimer.tick()

    async def _look_at_settings(self) -> None:
        if self.state.held:
            await look_at_settings(self.state)

    # --- changes -----------------------------------------------------------------------------------------------------
    def partition_changed(self, view: PartitionView) -> None:
        self.dropping.leaving.changed(self.state.views.get(view.id), view)
        self.state.views.put(view)
        if view.settings.remote_storage_enable:
            self._know(view)
        self.copying.wake(view.id)
        if self.retention.has_lost(view):
            self._spawn(self.retention.look_now(view.id))

    def _know(self, view: PartitionView) -> None:
        row = self.state.catalog.partition(view.id)
        run = self.state.claim_status.run
        if row is None and not self.state.held and run is not None and view.id in run.waiting:
            return  # a row would say that the catalog knows how far the bucket is
        delay_ms = view.settings.tierd_delete_delay_ms
        if row is None or (row.topic, row.delete_delay_ms) != (view.name.topic, delay_ms):
            self.state.catalog.know(view.id, view.name.topic, delay_ms)
        if view.log_start > (row.log_start or 0 if row else 0):
            self.retention.log_start_is(view.id, view.log_start)

    def topic_changed(self, topic: TopicState) -> None:
        """Also tells again, after a restart, what the bucket has already."""
        dirty = self.state.catalog.set_topic(topic)
        if topic.deleted_ms is None:
            return
        self._drop_views(topic.topic_id)
        if not dirty:
            self.state.local.tombstone_written(topic.topic_id)

    def _copied(self, part: PartitionId) -> None:
        self._spawn(self.retention.after_copy(part))

    def _passed(self, part: PartitionId) -> None:
        self._spawn(self.retention.look_now(part))

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.ensure_future(work)
        self._tasks.add(task)
        task.add_done_callback(self._task_done)

    def _task_done(self, task: "asyncio.Task[None]") -> None:
        self._tasks.discard(task)
        if task.cancelled():
            return
        if isinstance(error := task.exception(), DiskFull):
            log.warning("what follows a change waits for room: %s", error)  # the jobs do it, too
        elif isinstance(error, BUCKET_ERRORS):
            log.warning("a background task failed; a scheduled job repeats it: %s", error)
        else:
            task.result()

    def report_damage(self, part: PartitionId, key: str) -> None:
        """A read failed on the object *key*. Check it now; a consumer's retries wait for the periodic check."""
        if self.integrity.suspect_object(part, key):
            self._spawn(self.retention.look_now(part))

    def look_into(self, part: PartitionId, start: int, stop: int) -> int:
        """Somebody found offsets [start, stop) damaged in the bucket: these segments are read now, and copied again
        when they are. How many they are."""
        found = self.integrity.suspect_range(part, start, stop)
        if found:
            self._spawn(self.retention.look_now(part))
        return found

    async def publish_head(self, part: PartitionId) -> None:
        """Write the head now. Raises RemoteUnavailable when that cannot be (yet)."""
        if not await self.state.ownership.verify() or not await self.publisher.heads([part]):
            why = (
                self.state.claim.detail
                or self.state.claim_status.verify_error
                or self.publisher.last_error
                or "try again"
            )
            raise RemoteUnavailable(f"the head of {self.state.views.name_of(part)} could not be written: {why}")

    async def keep_file(self, series: Series, raw: bytes) -> None:
        """Write the next file of a series. Raises RemoteUnavailable when that cannot be (yet)."""
        if not await self.state.ownership.verify():
            raise RemoteUnavailable(f"tierd/{series}/ could not be written: {self.state.claim_status.why_not_owned}")
        epoch = self.state.claim.epoch
        try:
            await self.state.blocking(lambda: self._files[series].keep(raw, epoch))
        except BUCKET_ERRORS as error:
            self.state.failures.failed(_FILE_OPERATIONS[series], error)
            raise
        self.state.failures.succeeded(_FILE_OPERATIONS[series])

    def _maintenance_failures(self) -> Iterator[Failure]:
        if self.state.held and (suspended := self.retention.trouble()) is not None:
            yield Failure(operation=Operation.RETENTION, error=f"evictions and deletes are suspended: {suspended}")
        for files in self._files.values():
            if files.delete_error is not None:
                yield Failure(operation=Operation.DELETE, error=str(files.delete_error))

    async def pause(self, pause: Pause | None, *, dry: bool) -> Paused:
        """Hold all copies, those under way too, or go on without *pause*; with *dry* only say what is. Raises DiskFull,
        OSError."""
        state = self.state
        tiered = [part for part, view in state.views.items() if view.settings.remote_storage_enable]
        waiting = [one for part in tiered for one in self.copying.uncopied(part)]
        size_bytes, under_way = sum(one.size_bytes for one in waiting), self.copying.under_way
        async with self._pausing:  # what is decided, written and remembered is the same, whoever else asks meanwhile
            before = state.paused
            after = before if before is not None and pause is not None else pause
            if not dry and after != before:
                path = state.options.state_dir / PAUSED
                await state.blocking(lambda: keep_pause(path, after, self._disk))
                state.paused = after
                self.copying.wake_all()
        return Paused(before=before, after=after, segments=len(waiting), bytes=size_bytes, under_way=under_way)

    # --- questions ---------------------------------------------------------------------------------------------------
    async def status(self) -> list[RemoteStatus]:
        return await statuses(self.state, self.copying, self.retention.trouble())

    def notes(self) -> list[str]:
        """Sentences about the bucket, the disks and what waits."""
        return sentences(self.state, self.copying, self.room, self.check.note())

    async def seed(self, part: PartitionId) -> Seed:
        """Snapshot and epochs at the copied end. Raises RemoteUnavailable."""
        segments = [row.remote for row in self.state.catalog.segments(part, CopyState.COPY_FINISHED)]
        try:
            return await self.state.blocking(lambda: seed_of(self.state.bucket, segments))
        except ObjectArchived as error:
            log.error("earlier producers are not known, and count as new ones: %s", error)
            return seed_from((), segments)

    async def kept_file(self, series: Series) -> bytes | None:
        """The newest file of a series. Raises CorruptFile, RemoteUnavailable."""
        newest = newest_groups if series is Series.GROUPS else newest_access
        return await self.state.blocking(lambda: newest(self.state.bucket))

    # --- stop --------------------------------------------------------------------------------------------------------
    async def close(self) -> None:
        """Give up uploads (their rows name what lies in the bucket) and let the store and the catalog go; once."""
        if self.state.stopping:
            return
        await self.publisher.last_words()
        self.state.stopping = True
        self._jobs.end()
        if self._claiming is not None:
            await self._claiming.close()
        self.state.bucket.store.close()
        await self.copying.close()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._threads.shutdown(wait=False, cancel_futures=True)
        self.state.catalog.close()
