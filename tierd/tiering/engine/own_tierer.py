"""Uploads the logs of tierd's own broker (own mode), after fencing the bucket's earlier writers. Event loop only."""

import asyncio
import logging
import shutil
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import cached_property, partial

from tierd.archive.catalog.catalog import ARCHIVE_ID
from tierd.archive.catalog.segment_lifecycle import CopyState
from tierd.archive.catalog.topic_state import TopicState
from tierd.archive.segments.producer_state import build_seed, load_seed
from tierd.archive.segments.recent_batches import read_recent_batches
from tierd.archive.wal.tail import WalTail
from tierd.base.clock import format_utc
from tierd.base.errors import ArchiveNotFound, CorruptFile, RemoteUnavailable
from tierd.base.ids import PartitionId, Uuid
from tierd.config.state_files import WAL_STAGING
from tierd.remote.backends import describe_backend
from tierd.remote.errors import ObjectArchived, RequestRefused
from tierd.remote.metadata.coverage_report import COVERAGE, CoverageReport, group_archived_ends
from tierd.remote.object_keys import KafkaSeries, Series
from tierd.remote.status.failures import BUCKET_ERRORS, Failure, Operation, is_unavailability
from tierd.remote.status.unverified import UnverifiedOffsets, UnverifiedReason
from tierd.remote.status.views import ClaimState, TopicOrigin
from tierd.storage.view import LogSeed, PartitionView
from tierd.tiering.admin.wal_keys import WalKeyRotation
from tierd.tiering.core.bucket_probe import report_capabilities
from tierd.tiering.engine.base_tierer import BaseTierer
from tierd.tiering.engine.periodic_jobs import Job
from tierd.tiering.erase.wal_eraser import WalEraser
from tierd.tiering.metadata.group_and_acl_backups import (
    BackupWriter,
    describe_access_backup,
    describe_groups_backup,
    is_promoted,
    read_access_backup,
    read_groups_backup,
)
from tierd.tiering.metadata.kafka_snapshot_series import read_newest_snapshot
from tierd.tiering.metadata.resume_point import choose_resume_point
from tierd.tiering.metadata.wal_group_tracker import WalGroupTracker
from tierd.tiering.model.kafka_resume import ContinuedLog, ResumePoint
from tierd.tiering.model.options import OpenReport, OpenRequest
from tierd.tiering.model.repairs import Repair, RepairKind, select_repairs
from tierd.tiering.startup.bucket_reconciler import BucketReconciler, Reconciliation, recover_topics
from tierd.tiering.startup.claim_acquirer import ClaimAcquirer, ClaimResult
from tierd.tiering.startup.encryption_key_check import require_key_ids
from tierd.tiering.startup.response_timer import ResponseTimer
from tierd.tiering.wal.cleaner import WalCleaner
from tierd.tiering.wal.coverage import CoverageReader
from tierd.tiering.wal.record_keeper import WalRecordKeeper
from tierd.tiering.wal.releaser import WalReleaser
from tierd.tiering.wal.stored_objects import StoredObjects
from tierd.tiering.wal.writer import RECORD_POLL_MS, WalWriter

log = logging.getLogger(__name__)

_FILE_OPERATIONS = {Series.GROUPS: Operation.GROUP_FILE, Series.ACCESS: Operation.ACCESS_FILE}


class OwnTierer(BaseTierer):
    """The tierer of own mode, in which tierd is the broker: it claims the bucket and uploads the broker's logs.

    Call `open` once, then report changes. `tierd import` also uses this class, without a broker.
    """

    on_late_repairs: Callable[[tuple[Repair, ...]], None] = staticmethod(lambda repairs: None)
    """Receives the repairs that were applied when a pending claim succeeded."""
    _claim_acquirer: ClaimAcquirer | None = None
    _diverged: frozenset[PartitionId] = frozenset()
    """The partitions whose local records must not be uploaded or evicted. They have no view until they are reset."""

    @cached_property
    def _retired(self) -> dict[Uuid, int]:
        """When each topic was retired by a mirror. It stays in the bucket, but has no local logs."""
        return {}

    @cached_property
    def _backup_writers(self) -> dict[Series, BackupWriter]:
        context = self.context
        return {series: BackupWriter(context.bucket, series, context.now_ms, context.clock_guard) for series in Series}

    @cached_property
    def wal_record(self) -> WalRecordKeeper:
        return WalRecordKeeper(self.context)

    @cached_property
    def wal(self) -> WalWriter | None:
        """None without `remote.wal.interval.ms`."""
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
            coverage=CoverageReader(self.context, self._retired, has_writer=self.wal is not None),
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

    def schedule(self, *extra_jobs: tuple[Job, int]) -> None:
        wal_jobs = [] if self.wal is None else [(self.wal.update_record, RECORD_POLL_MS)]
        for job in (self.wal_keys.check_keys, self.wal_cleaner.tick, self.wal_eraser.tick):
            wal_jobs.append((job, self.context.options.delete_interval_ms))
        super().schedule(*wal_jobs, *extra_jobs)

    def recheck_range(self, part: PartitionId, start: int, stop: int) -> int:
        """The offsets that only the WAL has count as one segment."""
        return super().recheck_range(part, start, stop) + self.wal_cleaner.suspect_range(part, start, stop)

    # --- startup ------------------------------------------------------------------------------------------------------
    async def open(self, request: OpenRequest) -> OpenReport:
        """Reconcile the catalog with the bucket and claim it.

        Raises StartRefused. If the bucket is unreachable, returns with the claim pending.
        """
        context, options = self.context, self.context.options
        context.failures.add_source(self._backup_failures)
        self.rotation = self.wal_keys
        self.sweeper.on_wal_objects = self.wal_cleaner.on_sweep
        require_key_ids(context.catalog, context.bucket.ring)
        shutil.rmtree(options.state_dir / WAL_STAGING, ignore_errors=True)  # a crash may have left records there
        reconciler = BucketReconciler(
            context.bucket,
            context.catalog,
            context.clock,
            ResponseTimer(context.clock),
            options.settle_ms,
            topic_defaults=options.topics,
            is_mirror=options.mirror is not None,
            read_group_backup=partial(describe_groups_backup, context.bucket),
            read_access_backup=partial(describe_access_backup, context.bucket),
        )
        # The catalog is about to get the registry's topics, so it must first contribute its own settings.
        registered = {topic.topic_id: topic for topic in request.topics}
        of_topics = reconciler.compare_locally(replace(request, views=()))
        from_catalog = select_repairs(of_topics, RepairKind.TAKE_SETTINGS) + select_repairs(
            of_topics, RepairKind.RESTORE_PARTITIONS
        )
        merged = {repair.state.topic_id: repair.state for repair in from_catalog if repair.state is not None}
        request = replace(request, topics=tuple((registered | merged).values()))
        for topic in request.topics:
            if not context.catalog.set_topic(topic) and topic.deleted_ms is not None:
                context.local.tombstone_written(topic.topic_id)  # the previous run exited before it could report this
        for view in request.views:
            context.views.put(view)
        self._claim_acquirer = ClaimAcquirer(
            reconciler,
            request,
            timeout_ms=options.startup_timeout_ms,
            retry_ms=options.retry_ms,
            fence_wait_ms=options.fence_wait_ms,
            blocking=context.blocking,
            writes_wal=self.wal is not None,
            recover_wal=self._recover_wal,
            on_result=self._on_late_claim_result,
            on_error=self._on_claim_error,
        )
        try:
            result = await self._claim_acquirer.acquire()
        except (CorruptFile, RequestRefused) as error:
            raise ArchiveNotFound(f"cannot read the archive metadata in {context.bucket.url}: {error}") from error
        if result.claim.state is ClaimState.HELD:
            self._claim_acquirer = None  # it has nothing left to do, and holds the first view of every partition
        if result.reconciliation is not None:
            require_key_ids(context.catalog, context.bucket.ring)  # again, for the segments just loaded from the bucket
        context.claim_status.claim = result.claim  # without a notification, because the report contains the claim
        self._on_claim_result(result)
        for topic_id in merged:
            if (stored := context.catalog.topic(topic_id)) is not None:
                self._report_newer_topic(registered[topic_id], stored[0])
        if result.reconciliation is not None:  # repair what is possible before reporting offsets as lost
            await self._repair_manifests(result.reconciliation)
            await context.unverified.record_all(
                UnverifiedOffsets(str(kept.topic), kept.part, kept.start, kept.stop, UnverifiedReason.KEPT_TAIL)
                for kept in select_repairs(result.repairs, RepairKind.REPORT_KEPT_TAIL)
            )
            await self._report_wal(result.reconciliation.wal.tail)
        rows = context.catalog.partitions()
        found = result.reconciliation
        topics = () if found is None else tuple(recover_topics(context.catalog, found.partition_counts))
        pending = result.claim.state is not ClaimState.HELD
        archive_id, incarnation = context.catalog.get(ARCHIVE_ID), request.identity.incarnation
        claims = () if result.reconciliation is None else result.reconciliation.claims
        return OpenReport(
            claim=result.claim,
            remotes={row.part: context.remote(row.part) for row in rows},
            topics=tuple(topic for topic in topics if topic.topic_id not in self._retired),
            waiting=result.run.waiting if pending else (),
            repairs=(*from_catalog, *result.repairs),
            archive_id=None if archive_id is None else Uuid.parse(archive_id),
            claimed_ms=max((one.claimed_ms for one in claims if one.incarnation != incarnation), default=None),
            was_mirrored=any(one.mirror for one in claims),
            fences=sum(one.incarnation == incarnation for one in claims),
        )

    async def _report_wal(self, tail: WalTail) -> None:
        """Log where the WAL ends, and load the notices of its recovery, so that the first status has them."""
        for error in tail.errors:
            log.error("the write-ahead log is damaged: %s", error)
        if tail.cut_ms is not None:
            log.info("found a write-ahead log", extra={"last": str(tail.last), "as_of": format_utc(tail.cut_ms)})
        if tail.cut_ms is not None or tail.has_unknown_end:
            with suppress(TimeoutError, *BUCKET_ERRORS):  # a periodic job repeats it
                async with asyncio.timeout(self.context.options.startup_timeout_ms / 1000):
                    await self.notices.tick()

    def _recover_wal(self, found: Reconciliation) -> None:
        """Blocking."""
        from tierd.tiering.repair.wal_recovery import WalRecovery

        WalRecovery(self.context, self._disk, found, self.publisher.quarantine_head).run()

    def _on_claim_error(self, error: BaseException, full_bucket_epoch: int | None) -> None:
        context = self.context
        context.claim_status.full_bucket_epoch = full_bucket_epoch
        if context.claim_status.run is None:  # do not notify the broker yet: `open` reports the claim
            context.failures.failed(Operation.CLAIM, error)
        else:
            context.claim_status.record_failure(context.bucket.url, error)

    def _on_late_claim_result(self, result: ClaimResult) -> None:
        self._on_claim_result(result)
        if result.repairs:
            self.on_late_repairs(result.repairs)

    def _on_claim_result(self, result: ClaimResult) -> None:
        """Apply the result of a claim attempt, either at startup or when the bucket has become reachable."""
        context = self.context
        context.claim_status.run = result.run
        if result.claim.state is ClaimState.HELD:
            # Send these first: when the claim arrives, the broker starts these logs at the remote end offset.
            for part in result.run.waiting:
                context.notify_broker(part)
        context.claim_status.update(result.claim)
        orphaned = {repair.topic_id for repair in select_repairs(result.repairs, RepairKind.KEEP_ORPHANED_RECORDS)}
        for repair in select_repairs(result.repairs, RepairKind.DELETE_TOPIC):
            assert repair.topic_id is not None
            self._drop_views(repair.topic_id)
            if repair.topic_id not in orphaned:  # otherwise the broker deletes it after the quarantine
                context.local.tombstone_written(repair.topic_id)
        if result.claim.state is not ClaimState.HELD:
            return
        if result.reconciliation is not None:
            self._apply_reconciliation(result.reconciliation)
        for view in context.views.values():
            if view.settings.remote_storage_enable:
                self._record_partition(view)
        if describe_backend(context.bucket.url).needs_probe:
            self._spawn(report_capabilities(self.context))
        self.scheduler.wake_all()

    def _apply_reconciliation(self, reconciliation: Reconciliation) -> None:
        context = self.context
        if reconciliation.superseded:
            due_ms = context.now_ms() + context.options.age_guard_ms
            context.catalog.mark_delete_started(*reconciliation.superseded, due_ms=due_ms)
        self._record_losses(reconciliation)
        self.wal_record.claims = reconciliation.claims
        self.wal_groups.load(reconciliation, context.claim.epoch)
        self._retired.update(reconciliation.retired)
        for repair in select_repairs(reconciliation.repairs, RepairKind.RETIRE_TOPIC):
            assert repair.topic_id is not None
            self._drop_views(repair.topic_id)
        self._diverged = frozenset(
            repair.part for repair in select_repairs(reconciliation.repairs, RepairKind.DISCARD_LOG)
        )
        for view in [view for view in context.views.values() if self._awaits_reset(view)]:
            log.warning("quarantining local records that diverge from the bucket", extra={"partition": str(view.name)})
            context.views.remove(view.id)
        context.corrupt_heads.update(reconciliation.corrupt_heads)
        for part, stored in reconciliation.heads.known.items():
            self.publisher.remember(part, stored)
        for repair in select_repairs(reconciliation.repairs, RepairKind.REWRITE_TOPIC_FILE):
            assert repair.topic_id is not None
            context.catalog.mark_topic_dirty(repair.topic_id)
        for repair in select_repairs(reconciliation.repairs, RepairKind.TAKE_SETTINGS):
            assert repair.state is not None
            self._take_settings(repair.state)

    def _take_settings(self, topic: TopicState) -> None:
        known = self.context.catalog.topic(topic.topic_id)
        if known is not None and known[0].deleted_ms is None:
            merged = topic.with_settings(topic.settings.merge_later(known[0].settings))  # a client may have been faster
            self.context.catalog.set_topic(merged)  # dirty: the file may lack some partitions or settings
            self._report_newer_topic(known[0], merged)

    def _awaits_reset(self, view: PartitionView) -> bool:
        return view.id in self._diverged and not self.context.ownership.is_log_reconciled(view)

    def _report_newer_topic(self, old: TopicState, new: TopicState) -> None:
        """Make the broker replace its state *old* of a topic with *new*."""
        if new.deleted_ms is not None:
            return
        if (old.config, old.adopted) != (new.config, new.adopted):
            self._drop_views(new.topic_id)  # they have the old settings; the broker resends them
        origin = TopicOrigin(created_ms=new.created_ms, adopted=new.adopted is not False, partitions=new.partitions)
        is_readopted = old.created_ms != new.created_ms
        self.context.local.topic_is_newer(new.topic_id, new.settings, origin if is_readopted else None)

    async def _repair_manifests(self, reconciliation: Reconciliation) -> None:
        for segment in reconciliation.faulty:
            view = self.context.views.get(segment.row.remote.part)
            if view is not None and await self.integrity.repair_manifest(view, segment.row, segment.fault):
                self.context.losses.clear(view.id, [segment.row])

    def _record_losses(self, reconciliation: Reconciliation) -> None:
        """Record the incomplete segments that the startup scan found. Superseded segments are not losses."""
        losses = self.context.losses
        for superseded in reconciliation.superseded:
            losses.clear(superseded.remote.part, [superseded])
        for segment in reconciliation.faulty:
            part, segment_id = segment.row.remote.part, segment.row.remote.segment_id
            if part in self.context.views:
                losses.record_listing(
                    part, self.context.views.name_of(part), [segment.row], {segment_id: segment.fault}
                )

    def topic_removed(self, topic_id: Uuid) -> None:
        """Forget the local logs of a retired topic, which stays in the bucket."""
        self._drop_views(topic_id)

    def _drop_views(self, topic_id: Uuid) -> None:
        for part in [part for part in self.context.views if part.topic_id == topic_id]:
            self.dropper.pending_deletes.changed(self.context.views.remove(part), None)
            self.scheduler.forget(part)

    async def _on_stopping(self) -> None:
        if self._claim_acquirer is not None:
            await self._claim_acquirer.close()

    # --- changes reported by the broker -------------------------------------------------------------------------------
    def partition_changed(self, view: PartitionView) -> None:
        if self._awaits_reset(view):
            return
        self.dropper.pending_deletes.changed(self.context.views.get(view.id), view)
        self.context.views.put(view)
        if view.settings.remote_storage_enable:
            self._record_partition(view)
        self.scheduler.wake(view.id)
        if self.retention.detect_local_truncation(view):
            self._spawn(self.retention.apply_now(view.id))

    def _record_partition(self, view: PartitionView) -> None:
        row = self.context.catalog.partition(view.id)
        run = self.context.claim_status.run
        if row is None and not self.context.held and run is not None and view.id in run.waiting:
            return  # a row would imply that the catalog knows the remote end offset
        delay_ms = view.settings.tierd_delete_delay_ms
        if row is None or (row.topic, row.delete_delay_ms) != (view.name.topic, delay_ms):
            self.context.catalog.ensure_partition(view.id, view.name.topic, delay_ms)
        if row is None and self.context.held:  # startup has created a row for every head in the bucket
            self.publisher.remember(view.id, None)
        if view.log_start > (row.log_start or 0 if row else 0):
            self.retention.record_log_start(view.id, view.log_start)

    def topic_changed(self, topic: TopicState) -> None:
        """Record a topic's state. For a deleted topic whose tombstone is already in the bucket, confirm that again."""
        dirty = self.context.catalog.set_topic(topic)
        if topic.deleted_ms is None:
            return
        self._drop_views(topic.topic_id)
        if not dirty:
            self.context.local.tombstone_written(topic.topic_id)

    # --- requests from the broker -------------------------------------------------------------------------------------
    async def record_deletion(self, part: PartitionId, offset: int) -> None:
        """Record that a client has deleted the records below *offset*, so that no retention limit keeps them."""
        await asyncio.to_thread(self.context.catalog.expiries.finalize, part, offset, self.context.now_ms())

    async def publish_head(self, part: PartitionId) -> None:
        """Write the partition's head now. Raises RemoteUnavailable if that is not possible yet."""
        if not await self.context.ownership.verify() or not await self.publisher.write_heads([part]):
            cause = (
                self.context.claim.detail
                or self.context.claim_status.verify_error
                or self.publisher.last_error
                or "try again"
            )
            raise RemoteUnavailable(f"cannot write the head of {self.context.views.name_of(part)}: {cause}")

    async def write_backup(self, series: Series, raw: bytes) -> None:
        """Write the next group offset or ACL backup. Raises RemoteUnavailable if that is not possible yet."""
        if not await self.context.ownership.verify():
            raise RemoteUnavailable(
                f"cannot write to tierd/{series}/ in the bucket: {self.context.claim_status.why_not_owned}"
            )
        epoch = self.context.claim.epoch
        try:
            await self.context.blocking(lambda: self._backup_writers[series].write(raw, epoch))
        except BUCKET_ERRORS as error:
            self.context.failures.failed(_FILE_OPERATIONS[series], error)
            raise
        self.context.failures.succeeded(_FILE_OPERATIONS[series])
        if series is Series.GROUPS:
            self.wal_groups.on_file_stored(raw, epoch, writes_wal=self.wal is not None)

    async def write_coverage(self, report: CoverageReport) -> None:
        """Write a report that was built before this call. If a takeover follows the check, it is therefore still true.

        Raises RemoteUnavailable and the other errors of a write.
        """
        context, bucket = self.context, self.context.bucket
        ends = await context.blocking(context.catalog.list_archived_ends)
        report = replace(report, archived_ends=group_archived_ends(ends))
        if not await context.ownership.verify():
            raise RemoteUnavailable(context.claim_status.why_not_owned)
        await context.blocking(lambda: COVERAGE.put(bucket.store, bucket.keys.coverage, report))

    async def read_backup(self, series: Series) -> bytes | None:
        """Return the newest group offset or ACL backup. Raises CorruptFile or RemoteUnavailable."""
        if series is Series.GROUPS and self.wal_groups.recovered is not None:
            return await asyncio.to_thread(self.wal_groups.recovered.encode)
        newest = read_groups_backup if series is Series.GROUPS else read_access_backup
        return await self.context.blocking(lambda: newest(self.context.bucket))

    async def read_kafka_snapshot(self, series: KafkaSeries) -> bytes | None:
        """Return the newest snapshot, unless a promotion has replaced it. Raises NewerFormat or RemoteUnavailable."""
        bucket = self.context.bucket
        raw = await self.context.blocking(lambda: read_newest_snapshot(bucket, series))
        return None if raw is None or await self.context.blocking(lambda: is_promoted(bucket)) else raw

    async def choose_resume_point(self, logs: tuple[ContinuedLog, ...]) -> ResumePoint:
        """Return where Kafka's groups continue on *logs*. Raises NewerFormat or RemoteUnavailable."""
        context = self.context
        choose = partial(choose_resume_point, context.bucket, logs, context.catalog.topics(), set(self._retired))
        return await context.blocking(choose)

    async def seed(self, part: PartitionId) -> LogSeed:
        """Return the producer snapshot and leader epochs at the remote end offset. Raises RemoteUnavailable."""
        segments = [row.remote for row in self.context.catalog.segments(part, CopyState.COPY_FINISHED)]
        try:
            seed = await self.context.blocking(lambda: load_seed(self.context.bucket, segments))
        except ObjectArchived as error:
            log.error("cannot restore the producer state; existing producers are treated as new ones: %s", error)
            return replace(build_seed((), segments), needs_thaw=True)
        if not self._waits_for_bucket(part.topic_id):
            return seed
        read = partial(read_recent_batches, self.context.bucket, segments, seed.snapshot)
        return replace(seed, recent_headers=await self.context.blocking(read))

    def _waits_for_bucket(self, topic_id: Uuid) -> bool:
        """A recovered partition has no view yet, and the other settings in its topic file may be invalid."""
        topic, _ = self.context.catalog.topic(topic_id) or (None, False)
        if topic is None:
            return False
        default = self.context.options.topics.resolve(topic.topic).tierd_acks_durability
        return topic.config.get("tierd.acks.durability", default) == "bucket"

    def _backup_failures(self) -> Iterator[Failure]:
        for files in self._backup_writers.values():
            if files.delete_error is not None:
                error = files.delete_error
                yield Failure(operation=Operation.DELETE, error=str(error), awaits_bucket=is_unavailability(error))
