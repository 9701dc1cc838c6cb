"""Assembles the tierer of own mode, and is the entry point for the broker's requests. Event loop only."""

import asyncio
import logging
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import cached_property, partial

from tierd.base.errors import RemoteUnavailable
from tierd.base.ids import PartitionId, Uuid
from tierd.config.topic_settings import TopicSettings
from tierd.reader.catalog.partition_loader import END_SEGMENTS
from tierd.reader.catalog.remote_segment import RemoteSegment, TopicState
from tierd.reader.catalog.segment_queries import MAX_OFFSET
from tierd.reader.catalog.segment_totals import HAS_RECORDS
from tierd.reader.segments.producer_state import build_seed, load_seed, read_recent_batches
from tierd.remote.errors import ObjectArchived
from tierd.remote.format.failures import BUCKET_ERRORS, Failure, Operation, is_unavailability
from tierd.remote.format.node_reports import COVERAGE, CoverageReport, group_archived_ends
from tierd.remote.object_keys import KafkaSeries, Series
from tierd.storage.state.producer_state import RETAINED_BATCHES
from tierd.storage.view import ComparedSegment, LogSeed, PartitionView
from tierd.tiering.context.fan_out import require_ownership
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.engine.base_tierer import BaseTierer, Job
from tierd.tiering.engine.own_startup import LocalLogs, OwnStartup
from tierd.tiering.erase.wal_eraser import WalEraser
from tierd.tiering.interface.options import ContinuedLog, OpenReport, OpenRequest, ResumePoint
from tierd.tiering.interface.repairs import Repair
from tierd.tiering.key_rotation import WalKeyRotation
from tierd.tiering.repair.segment_comparison import compare_segments
from tierd.tiering.snapshots.backups import BackupWriter, has_promotion_backup, read_access_backup, read_groups_backup
from tierd.tiering.snapshots.kafka_series import read_newest_snapshot
from tierd.tiering.snapshots.resume_point import choose_resume_point
from tierd.tiering.wal.record_keeper import WalGroupTracker, WalRecordKeeper
from tierd.tiering.wal.releaser import CoverageReader, StoredObjects, WalCleaner, WalReleaser
from tierd.tiering.wal.segment_repair import WalSegmentRepair
from tierd.tiering.wal.writer import RECORD_POLL_MS, WalWriter

log = logging.getLogger(__name__)

# --- Writes and reads the broker's backups of group offsets and ACLs, and its coverage report. Event loop only.
# A recovery or promotion also reads the snapshots of Kafka's metadata here.
_FILE_OPERATIONS = {Series.GROUPS: Operation.GROUP_FILE, Series.ACCESS: Operation.ACCESS_FILE}


class OwnBackups:
    def __init__(
        self, context: TiererContext, wal_groups: WalGroupTracker, retired: Mapping[Uuid, int], *, writes_wal: bool
    ) -> None:
        self._context = context
        self._wal_groups = wal_groups
        self._retired = retired
        self._writes_wal = writes_wal
        self._writers = {
            series: BackupWriter(context.bucket, series, context.now_ms, context.clock_guard) for series in Series
        }

    async def write(self, series: Series, raw: bytes) -> None:
        """Write the next group offset or ACL backup. Raises RemoteUnavailable if that is not possible yet."""
        context = self._context
        if not await context.ownership.verify():
            cause = context.claim_status.why_not_owned
            raise RemoteUnavailable(f"cannot write to tierd/{series}/ in the bucket: {cause}")
        epoch = context.claim.epoch
        try:
            await context.blocking(lambda: self._writers[series].write(raw, epoch))
        except BUCKET_ERRORS as error:
            context.failures.failed(_FILE_OPERATIONS[series], error)
            raise
        context.failures.succeeded(_FILE_OPERATIONS[series])
        if series is Series.GROUPS:
            self._wal_groups.on_file_stored(raw, epoch, writes_wal=self._writes_wal)

    async def write_coverage(self, report: CoverageReport) -> None:
        """Write a report that was built before this call. If a takeover follows the check, it is therefore still true.

        Raises RemoteUnavailable and the other errors of a write.
        """
        context = self._context
        ends = await context.blocking(context.catalog.list_archived_ends)
        report = replace(report, archived_ends=group_archived_ends(ends))
        if not await context.ownership.verify():
            raise RemoteUnavailable(context.claim_status.why_not_owned)
        await context.blocking(lambda: COVERAGE.put(context.bucket.store, context.bucket.keys.coverage, report))

    async def read(self, series: Series) -> bytes | None:
        """Return the newest group offset or ACL backup. Raises CorruptFile or RemoteUnavailable."""
        if series is Series.GROUPS and self._wal_groups.recovered is not None:
            return await asyncio.to_thread(self._wal_groups.recovered.encode)
        read_newest = read_groups_backup if series is Series.GROUPS else read_access_backup
        return await self._context.blocking(lambda: read_newest(self._context.bucket))

    async def read_kafka_snapshot(self, series: KafkaSeries) -> bytes | None:
        """Return the newest snapshot, unless a promotion has replaced it. Raises NewerFormat or RemoteUnavailable."""
        context = self._context
        raw = await context.blocking(lambda: read_newest_snapshot(context.bucket, series))
        if raw is None:
            return None
        is_replaced = await context.blocking(lambda: has_promotion_backup(context.bucket))
        return None if is_replaced else raw

    async def choose_resume_point(self, logs: tuple[ContinuedLog, ...]) -> ResumePoint:
        """Return where Kafka's groups continue on *logs*. Raises NewerFormat or RemoteUnavailable."""
        context = self._context
        choose = partial(choose_resume_point, context.bucket, logs, context.catalog.topics(), set(self._retired))
        return await context.blocking(choose)

    def list_failures(self) -> Iterator[Failure]:
        """Yield the errors from deleting old backups."""
        for writer in self._writers.values():
            error = writer.delete_error
            if error is not None:
                yield Failure(operation=Operation.DELETE, error=str(error), awaits_bucket=is_unavailability(error))


class MirrorBackups(OwnBackups):
    """Discards what would describe the mirror instead of its source."""

    async def write(self, series: Series, raw: bytes) -> None:
        """Discard the offsets of the mirror's own consumers, because readers would prefer them to the source's."""
        if series is not Series.GROUPS:
            await super().write(series, raw)

    async def write_coverage(self, report: CoverageReport) -> None:
        """Discard a report that knows only the local logs. The node report has the recovery points."""


# --- The tierer and its entry points.
class OwnTierer(BaseTierer):
    """The tierer of own mode, in which tierd is the broker: it claims the bucket and uploads the broker's logs.

    Call `open` once, then report changes. `tierd import` also uses this class, without a broker.
    """

    on_late_repairs: Callable[[tuple[Repair, ...]], None] = staticmethod(lambda repairs: None)
    """Receives the repairs that were applied when a pending claim succeeded. Set it before `open`."""
    _backups_class = OwnBackups
    _startup: OwnStartup | None = None

    @cached_property
    def logs(self) -> LocalLogs:
        return LocalLogs(
            context=self.context,
            publisher=self.publisher,
            scheduler=self.scheduler,
            retention=self.retention,
            dropper=self.dropper,
            spawn=self._spawn,
        )

    @cached_property
    def backups(self) -> OwnBackups:
        return self._backups_class(self.context, self.wal_groups, self.logs.retired, writes_wal=self.wal is not None)

    @cached_property
    def wal_record(self) -> WalRecordKeeper:
        return WalRecordKeeper(self.context)

    @cached_property
    def wal(self) -> WalWriter | None:
        """None if the write-ahead log is turned off."""
        has_wal = self.context.options.remote.wal_interval_ms is not None
        return WalWriter(self.context, self.publisher, self.wal_record) if has_wal else None

    @cached_property
    def wal_groups(self) -> WalGroupTracker:
        tracker = WalGroupTracker()
        if self.wal is not None:
            self.wal.providers.append(tracker)
        return tracker

    @cached_property
    def wal_cleaner(self) -> WalCleaner:
        releaser = WalReleaser(
            context=self.context,
            keeper=self.wal_record,
            writer=self.wal,
            objects=StoredObjects(self.context, self.wal_record),
            coverage=CoverageReader(self.context, self.logs.retired, has_writer=self.wal is not None),
            publisher=self.publisher,
            scheduler=self.scheduler,
            read_notices=self.notices.read_open,
            section_holds=[self.wal_groups.is_needed],
        )
        return WalCleaner(releaser)

    @cached_property
    def wal_eraser(self) -> WalEraser:
        return WalEraser(self.wal_cleaner.releaser)

    @cached_property
    def wal_keys(self) -> WalKeyRotation:
        return WalKeyRotation(self.wal_cleaner)

    @cached_property
    def wal_repair(self) -> WalSegmentRepair:
        return WalSegmentRepair(self.context, self._disk, self.wal_record, self.scheduler)

    def schedule(self, *extra_jobs: tuple[Job, int]) -> None:
        wal_jobs = [] if self.wal is None else [(self.wal.update_record, RECORD_POLL_MS)]
        for job in (self.wal_keys.check_keys, self.wal_cleaner.tick, self.wal_eraser.tick):
            wal_jobs.append((job, self.context.options.delete_interval_ms))
        options = self.context.options
        self.rewriter.start()
        rewrites = self.rewriter.tick, options.cleaner.backoff_ms
        super().schedule((self.context.pages.tick, options.owner_interval_ms), rewrites, *wal_jobs, *extra_jobs)

    async def _find_recovery_point_ms(self) -> int | None:
        """Return when the oldest record was appended that neither a segment nor the write-ahead log has."""
        context, newest = self.context, self.wal_record.newest
        is_logging = self.wal is not None and (self.wal.last_failed_ms or 0) <= (newest.cut_ms or 0)
        times_ms = [context.clock.now_ms()]
        for part, view in context.views.items():
            logged = newest.state.get(part) if is_logging else None
            if not view.settings.is_uploaded or (logged is not None and logged.logged_end >= logged.log_end):
                continue
            if waiting := self.scheduler.planner.uncopied(part):
                last = context.catalog.last(part)
                times_ms.append(waiting[0].first_append_ms or (0 if last is None else last.remote.append_ms))
            elif view.active_append_ms is not None:
                times_ms.append(view.active_append_ms)
        return min(times_ms)

    def recheck_range(self, part: PartitionId, start: int, stop: int) -> int:
        """The offsets that only the WAL has count as one segment."""
        return super().recheck_range(part, start, stop) + self.wal_cleaner.suspect_range(part, start, stop)

    def _schedule_repair(self, part: PartitionId) -> None:
        super()._schedule_repair(part)
        if self.scheduler.planner.list_unrepairable(part):
            self._spawn(self.wal_repair.repair(part))

    # --- startup ------------------------------------------------------------------------------------------------------
    async def open(self, request: OpenRequest) -> OpenReport:
        """Reconcile the catalog with the bucket and claim it.

        Raises StartRefused. If the bucket is unreachable, returns with the claim pending.
        """
        self.context.failures.add_source(self.backups.list_failures)
        self.rotation = self.wal_keys
        self.rewriter.find_recovery_point_ms = self._find_recovery_point_ms
        self.gaps.list_logged = self.wal_repair.list_logged
        self.sweeper.on_wal_objects = self.wal_cleaner.on_sweep
        self._startup = OwnStartup(
            context=self.context,
            disk=self._disk,
            logs=self.logs,
            publisher=self.publisher,
            scheduler=self.scheduler,
            integrity=self.integrity,
            notices=self.notices,
            wal_record=self.wal_record,
            wal_groups=self.wal_groups,
            spawn=self._spawn,
            on_late_repairs=self.on_late_repairs,
        )
        return await self._startup.open(request)

    async def store_findings(self) -> bool:
        """Return whether the bucket has all unverified ranges. See `OwnStartup.store_findings`."""
        assert self._startup is not None
        await self._startup.store_findings()
        return not self.context.unverified.pending

    async def _on_stopping(self) -> None:
        if self._startup is not None:
            await self._startup.close()

    # --- changes reported by the broker -------------------------------------------------------------------------------
    def partition_changed(self, view: PartitionView) -> None:
        self.logs.partition_changed(view)

    def topic_changed(self, topic: TopicState) -> None:
        self.logs.topic_changed(topic)

    def topic_removed(self, topic_id: Uuid) -> None:
        """Forget the local logs of a retired topic, which stays in the bucket."""
        self.logs.drop_views(topic_id)

    # --- requests from the broker -------------------------------------------------------------------------------------
    async def record_deletion(self, part: PartitionId, offset: int) -> None:
        """Record that a client has deleted the records below *offset*, so that no retention limit keeps them."""
        await asyncio.to_thread(self.context.catalog.expiries.finalize, part, offset, self.context.now_ms())
        await self.retention.finish_release(part)

    async def publish_head(self, part: PartitionId) -> None:
        """Write the partition's head now. Raises RemoteUnavailable if that is not possible yet."""
        context = self.context
        if await context.ownership.verify() and await self.publisher.write_heads([part]):
            return
        cause = context.claim.detail or context.claim_status.verify_error or self.publisher.last_error or "try again"
        raise RemoteUnavailable(f"cannot write the head of {context.views.name_of(part)}: {cause}")

    async def seed(self, part: PartitionId) -> LogSeed:
        """Return the producer snapshot and leader epochs at the remote end offset. Raises RemoteUnavailable."""
        context = self.context

        def list_last(count: int) -> list[RemoteSegment]:
            return context.pages.read(partial(context.catalog.find_last, part, condition=HAS_RECORDS, limit=count))

        list_all = partial(list_last, MAX_OFFSET)
        try:
            seed = await context.blocking(lambda: load_seed(context.bucket, list_last(END_SEGMENTS), list_all=list_all))
        except ObjectArchived as error:
            log.error("cannot restore the producer state; existing producers are treated as new ones: %s", error)
            return replace(build_seed((), await context.blocking(list_all)), needs_thaw=True)
        if not self._resolve_durability(part.topic_id).waits_for_bucket:
            return seed
        recent = await context.blocking(
            lambda: read_recent_batches(context.bucket, list_last(RETAINED_BATCHES), seed.snapshot)
        )
        return replace(seed, recent_headers=recent)

    async def compare_segments(self, view: PartitionView) -> tuple[ComparedSegment, ...]:
        """Return what the bucket lacks of each local segment. Raises RemoteUnavailable."""
        confirmed = await self.retention.evictor.check_copies(view, view.local_start, view.log_end)
        compared = await compare_segments(self.context, view, [row.remote for row in confirmed])
        await require_ownership(self.context)
        return compared

    def _resolve_durability(self, topic_id: Uuid) -> TopicSettings:
        """Return settings that have the topic's durability, but not its other overrides.

        A recovered partition has no view yet, and the other settings in its topic file may be invalid.
        """
        stored = self.context.catalog.topic(topic_id)
        if stored is None:
            return TopicSettings()
        topic, _ = stored
        configured = self.context.options.topics.resolve(topic.topic)
        durability = topic.config.get("tierd.acks.durability", configured.tierd_acks_durability)
        return replace(configured, tierd_acks_durability=durability)
