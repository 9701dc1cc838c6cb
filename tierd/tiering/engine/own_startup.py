"""Opens the bucket in own and mirror mode: has it claimed, and passes what was found to the tierer's components.

`tiering/fencing/ownership.py` explains claims. If the claim is still pending when `open` returns, its result is applied
later. Event loop only.
"""

import asyncio
import logging
import shutil
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from tierd.base.clock import format_utc
from tierd.base.errors import ArchiveNotFound, CorruptFile, DiskFull
from tierd.base.files import Disk
from tierd.base.ids import PartitionId, Uuid
from tierd.config.state_files import WAL_STAGING
from tierd.reader.catalog.catalog import ARCHIVE_ID
from tierd.reader.catalog.partition_loader import FaultySegment
from tierd.reader.catalog.remote_segment import TopicState
from tierd.reader.wal.tail import WalTail
from tierd.remote.errors import RequestRefused
from tierd.remote.features.server import describe_backend
from tierd.remote.format.claims import OwnerClaim
from tierd.remote.format.failures import BUCKET_ERRORS, Operation
from tierd.remote.format.notices import UnverifiedOffsets, UnverifiedReason
from tierd.remote.format.views import ClaimState, TopicOrigin
from tierd.remote.stores.factory import Bucket
from tierd.storage.view import PartitionView
from tierd.tiering.context.bucket_probe import report_capabilities
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.fencing.claim_acquirer import ClaimAcquirer, ClaimResult
from tierd.tiering.fencing.claim_policy import ClaimRetries, ResponseTimer
from tierd.tiering.interface.options import LastCut, OpenReport, OpenRequest
from tierd.tiering.interface.repairs import Repair, RepairKind, list_added_logs, select_repairs
from tierd.tiering.key_rotation import warn_of_missing_kept_keys
from tierd.tiering.repair.checker import IntegrityChecker
from tierd.tiering.retention.emergency_drop import EmergencyDropper
from tierd.tiering.retention.manager import RetentionManager
from tierd.tiering.snapshots.backups import describe_access_backup, describe_groups_backup
from tierd.tiering.snapshots.report_writer import NoticeTracker
from tierd.tiering.startup.bucket_reconciler import BucketReconciler, Reconciliation, recover_topics
from tierd.tiering.startup.owner_check import require_key_ids
from tierd.tiering.startup.witnesses import NEVER
from tierd.tiering.upload.publisher import MetadataPublisher
from tierd.tiering.upload.scheduler import UploadScheduler
from tierd.tiering.wal.record_keeper import WalGroupTracker, WalRecordKeeper

log = logging.getLogger(__name__)


# --- The tierer's knowledge of the broker's logs and topics in own and mirror mode. Event loop only.
# The broker sends a *view*, a snapshot of a log's segments and offsets, whenever the log changes. Uploads and evictions
# work only on partitions that have a view, so dropping a view stops both.
@dataclass(slots=True, kw_only=True)
class LocalLogs:
    """Passes each change that the broker reports to the catalog and to the components that act on it."""

    context: TiererContext
    publisher: MetadataPublisher
    scheduler: UploadScheduler
    retention: RetentionManager
    dropper: EmergencyDropper
    spawn: Callable[[Coroutine[Any, Any, None]], None]
    diverged: frozenset[PartitionId] = frozenset()
    """The partitions whose local records must not be uploaded or evicted. They have no view until they are reset."""
    retired: dict[Uuid, int] = field(default_factory=dict)
    """When each topic was retired by a mirror. It stays in the bucket, but has no local logs."""

    def partition_changed(self, view: PartitionView) -> None:
        if self.awaits_reset(view):
            return
        self.dropper.pending_deletes.changed(self.context.views.get(view.id), view)
        self.context.views.put(view)
        if view.settings.remote_storage_enable:
            self.record_partition(view)
        self.scheduler.wake(view.id)
        if self.retention.detect_local_truncation(view):
            self.spawn(self.retention.apply_now(view.id))

    def awaits_reset(self, view: PartitionView) -> bool:
        """Return whether the log has diverged from the bucket, and the broker has not quarantined its records yet."""
        return view.id in self.diverged and not self.context.ownership.is_log_reconciled(view)

    def record_partition(self, view: PartitionView) -> None:
        """Bring the catalog's row of a tiered partition up to date."""
        context = self.context
        row = context.catalog.partition(view.id)
        if row is None and self._is_waiting(view.id):
            return  # a row would imply that the catalog knows the remote end offset
        delay_ms = view.settings.tierd_delete_delay_ms
        if row is None or (row.topic, row.delete_delay_ms) != (view.name.topic, delay_ms):
            context.catalog.ensure_partition(view.id, view.name.topic, delay_ms)
        if row is None and context.held:  # startup has created a row for every head in the bucket
            self.publisher.remember(view.id, None)
        recorded_start = 0 if row is None else row.log_start or 0
        if view.log_start > recorded_start:
            self.retention.record_log_start(view.id, view.log_start)

    def _is_waiting(self, part: PartitionId) -> bool:
        run = self.context.claim_status.run
        return not self.context.held and run is not None and part in run.waiting

    def topic_changed(self, topic: TopicState) -> None:
        """Record a topic's state. For a deleted topic whose tombstone is already in the bucket, confirm that again."""
        is_dirty = self.context.catalog.set_topic(topic)
        if topic.deleted_ms is None:
            return
        self.drop_views(topic.topic_id)
        if not is_dirty:
            self.context.local.tombstone_written(topic.topic_id)

    def drop_views(self, topic_id: Uuid) -> None:
        for part in [part for part in self.context.views if part.topic_id == topic_id]:
            self.dropper.pending_deletes.changed(self.context.views.remove(part), None)
            self.scheduler.forget(part)


# --- The steps of the startup.
_PUBLISH_ATTEMPTS = 3


@dataclass(frozen=True, slots=True)
class _CatalogTopics:
    """The topics of which the catalog has later settings or more partitions than the broker's registry."""

    repairs: tuple[Repair, ...]
    registered: Mapping[Uuid, TopicState]
    """All topics, as the registry has them."""
    merged: Mapping[Uuid, TopicState]
    """Those that the repairs change."""

    @property
    def current(self) -> tuple[TopicState, ...]:
        return tuple({**self.registered, **self.merged}.values())


@dataclass(slots=True, kw_only=True)
class OwnStartup:
    context: TiererContext
    disk: Disk
    logs: LocalLogs
    publisher: MetadataPublisher
    scheduler: UploadScheduler
    integrity: IntegrityChecker
    notices: NoticeTracker
    wal_record: WalRecordKeeper
    wal_groups: WalGroupTracker
    spawn: Callable[[Coroutine[Any, Any, None]], None]
    on_late_repairs: Callable[[tuple[Repair, ...]], None]
    _acquirer: ClaimAcquirer | None = None
    _has_repaired_topic_files: bool = False

    async def open(self, request: OpenRequest) -> OpenReport:
        """Raises StartRefused. If the bucket is unreachable, returns with the claim pending."""
        self._prepare_state_directory()
        self.context.pages.repair = self._repair_manifests
        timer = ResponseTimer(self.context.bucket, self.context.clock)
        reconciler = self._create_reconciler(timer.bucket)

        # The catalog is about to get the registry's topics, so it must first contribute its own settings.
        from_catalog = _compare_topics_with_catalog(reconciler, request)
        missing = (*request.host.missing, *list_added_logs(from_catalog.repairs))
        request = replace(request, topics=from_catalog.current, host=replace(request.host, missing=missing))
        self._record_local_state(request)

        result = await self._acquire_claim(reconciler, request, timer)
        self.context.claim_status.claim = result.claim  # without a notification, because the report contains the claim
        self._apply_claim_result(result)
        self._report_merged_topics(from_catalog)

        if result.reconciliation is not None:
            await self._repair_manifests(result.reconciliation.faulty)  # before any offsets are reported as lost
            await self._record_reused_offsets(result.repairs)
            await self._report_wal(result.reconciliation.wal.tail)
        return self._build_report(request, result, from_catalog)

    async def store_findings(self) -> None:
        """Write the unverified ranges, repaired topic files and tombstones of which only the state directory knows.

        It waits at most for the startup timeout. The periodic job writes whatever remains.
        """
        context = self.context
        has_tombstones = any(topic.deleted_ms is not None for topic in context.catalog.topics(dirty=True))
        has_findings = bool(context.unverified.pending) or self._has_repaired_topic_files or has_tombstones
        if not has_findings or not context.held:
            return
        finished = asyncio.Event()
        self.spawn(self._publish(finished))  # the timeout must not cancel a write, which holds its object's lock
        with suppress(TimeoutError):
            async with asyncio.timeout(context.options.startup_timeout_ms / 1000):
                await finished.wait()

    async def _publish(self, finished: asyncio.Event) -> None:
        with suppress(DiskFull, *BUCKET_ERRORS):
            for _ in range(_PUBLISH_ATTEMPTS):
                if await self.publisher.catch_up():
                    break
        finished.set()

    async def close(self) -> None:
        """Stop the attempts of a pending claim."""
        if self._acquirer is not None:
            await self._acquirer.close()

    # --- before the claim ---------------------------------------------------------------------------------------------
    def _prepare_state_directory(self) -> None:
        context = self.context
        require_key_ids(context.catalog, context.bucket.ring)
        warn_of_missing_kept_keys(context.catalog, context.bucket.ring)
        staging = context.options.state_dir / WAL_STAGING
        shutil.rmtree(staging, ignore_errors=True)  # a crash may have left records there

    def _create_reconciler(self, bucket: Bucket) -> BucketReconciler:
        context = self.context
        return BucketReconciler(
            bucket,
            context.catalog,
            context.clock,
            context.options.settle_ms,
            topic_defaults=context.options.topics,
            is_mirror=context.options.mirror is not None,
            read_group_backup=partial(describe_groups_backup, bucket),
            read_access_backup=partial(describe_access_backup, bucket),
            pages=context.pages,
        )

    def _record_local_state(self, request: OpenRequest) -> None:
        context = self.context
        for topic in request.topics:
            is_dirty = context.catalog.set_topic(topic)
            if topic.deleted_ms is not None and not is_dirty:
                context.local.tombstone_written(topic.topic_id)  # the previous run exited before it could report this
        for view in request.views:
            context.views.put(view)

    # --- the claim ----------------------------------------------------------------------------------------------------
    async def _acquire_claim(
        self, reconciler: BucketReconciler, request: OpenRequest, timer: ResponseTimer
    ) -> ClaimResult:
        context = self.context
        retries = ClaimRetries(timer, context.options, context.blocking, self._on_claim_error)
        self._acquirer = ClaimAcquirer(
            reconciler, request, context.views, retries, self._recover_wal, self._on_late_claim_result
        )
        try:
            result = await self._acquirer.acquire()
        except (CorruptFile, RequestRefused) as error:
            raise ArchiveNotFound(f"cannot read the archive metadata in {context.bucket.url}: {error}") from error
        if result.claim.state is ClaimState.HELD:
            self._acquirer = None  # it has nothing left to do, and holds the first view of every partition
        if result.reconciliation is not None:
            require_key_ids(context.catalog, context.bucket.ring)  # again, for the segments just loaded from the bucket
        return result

    def _recover_wal(self, found: Reconciliation) -> None:
        """Upload the records that only the write-ahead log has as segments. Blocking."""
        from tierd.tiering.repair.wal_recovery import WalRecovery

        WalRecovery(self.context, self.disk, found, self.publisher.quarantine_head).run()

    def _on_claim_error(self, error: BaseException, full_bucket_epoch: int | None) -> None:
        context = self.context
        context.claim_status.full_bucket_epoch = full_bucket_epoch
        if context.claim_status.run is None:  # do not notify the broker yet: `open` reports the claim
            context.failures.failed(Operation.CLAIM, error)
        else:
            context.claim_status.record_failure(context.bucket.url, error)

    def _on_late_claim_result(self, result: ClaimResult) -> None:
        self._apply_claim_result(result)
        for view in self.context.views.values():
            self.context.notify_broker(view.id)  # the catalog may have been behind the bucket when `open` reported it
        self.spawn(self.store_findings())
        if result.repairs:
            self.on_late_repairs(result.repairs)

    def _apply_claim_result(self, result: ClaimResult) -> None:
        """Apply the result of a claim attempt, either at startup or when the bucket has become reachable."""
        context = self.context
        is_held = result.claim.state is ClaimState.HELD
        context.claim_status.run = result.run
        if is_held:
            # Send these first: when the claim arrives, the broker starts these logs at the remote end offset.
            for part in result.run.waiting:
                context.notify_broker(part)
        context.claim_status.update(result.claim)
        self._drop_deleted_topics(result.repairs)
        if not is_held:
            return
        if result.reconciliation is not None:
            self._apply_reconciliation(result.reconciliation)
        self._begin_uploads()

    def _drop_deleted_topics(self, repairs: tuple[Repair, ...]) -> None:
        orphaned = {repair.topic_id for repair in select_repairs(repairs, RepairKind.KEEP_ORPHANED_RECORDS)}
        for repair in select_repairs(repairs, RepairKind.DELETE_TOPIC):
            assert repair.topic_id is not None
            self.logs.drop_views(repair.topic_id)
            if repair.topic_id not in orphaned:  # otherwise the broker deletes it after the quarantine
                self.context.local.tombstone_written(repair.topic_id)

    def _begin_uploads(self) -> None:
        context = self.context
        for view in context.views.values():
            if view.settings.remote_storage_enable:
                self.logs.record_partition(view)
        if describe_backend(context.bucket.url).needs_probe:
            self.spawn(report_capabilities(context))
        self.scheduler.wake_all()

    # --- what the bucket contains -------------------------------------------------------------------------------------
    def _apply_reconciliation(self, found: Reconciliation) -> None:
        context = self.context
        if found.superseded:
            context.schedule_superseded(found.superseded)
        self._record_losses(found)
        self.wal_record.claims = context.pages.claims = found.claims
        self.wal_groups.load(found, context.claim.epoch)
        self._drop_retired_topics(found)
        self._drop_diverged_logs(found)
        context.corrupt_heads.update(found.corrupt_heads)
        for part, stored in found.heads.known.items():
            self.publisher.remember(part, stored)
        self._repair_topics(found)

    def _drop_retired_topics(self, found: Reconciliation) -> None:
        self.logs.retired.update(found.retired)
        for repair in select_repairs(found.repairs, RepairKind.RETIRE_TOPIC):
            assert repair.topic_id is not None
            self.logs.drop_views(repair.topic_id)

    def _drop_diverged_logs(self, found: Reconciliation) -> None:
        views = self.context.views
        self.logs.diverged = frozenset(repair.part for repair in select_repairs(found.repairs, RepairKind.DISCARD_LOG))
        for view in [view for view in views.values() if self.logs.awaits_reset(view)]:
            log.warning("quarantining local records that diverge from the bucket", extra={"partition": str(view.name)})
            views.remove(view.id)

    def _repair_topics(self, found: Reconciliation) -> None:
        for repair in select_repairs(found.repairs, RepairKind.REWRITE_TOPIC_FILE):
            assert repair.topic_id is not None
            self.context.catalog.mark_topic_dirty(repair.topic_id)
            self._has_repaired_topic_files = True
        for repair in select_repairs(found.repairs, RepairKind.TAKE_SETTINGS):
            assert repair.state is not None
            self._take_settings(repair.state)

    def _take_settings(self, topic: TopicState) -> None:
        known = self.context.catalog.topic(topic.topic_id)
        if known is not None and known[0].deleted_ms is None:
            merged = topic.with_settings(topic.settings.merge_later(known[0].settings))  # a client may have been faster
            self.context.catalog.set_topic(merged)  # dirty: the file may lack some partitions or settings
            self._report_newer_topic(known[0], merged)

    def _report_newer_topic(self, old: TopicState, new: TopicState) -> None:
        """Make the broker replace its state *old* of a topic with *new*."""
        if new.deleted_ms is not None:
            return
        if (old.config, old.adopted) != (new.config, new.adopted):
            self.logs.drop_views(new.topic_id)  # they have the old settings; the broker resends them
        origin = TopicOrigin(created_ms=new.created_ms, adopted=new.adopted is not False, partitions=new.partitions)
        is_readopted = old.created_ms != new.created_ms
        self.context.local.topic_is_newer(new.topic_id, new.settings, origin if is_readopted else None)

    async def _repair_manifests(self, faulty: Sequence[FaultySegment]) -> None:
        for segment in faulty:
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

    # --- reporting ----------------------------------------------------------------------------------------------------
    def _report_merged_topics(self, from_catalog: _CatalogTopics) -> None:
        for topic_id in from_catalog.merged:
            current, _ = self.context.catalog.topic(topic_id) or (None, False)
            if current is not None:
                self._report_newer_topic(from_catalog.registered[topic_id], current)

    async def _record_reused_offsets(self, repairs: tuple[Repair, ...]) -> None:
        await self.context.unverified.record_all(
            UnverifiedOffsets(str(repair.topic), repair.part, repair.start, repair.stop, UnverifiedReason.REUSED)
            for repair in select_repairs(repairs, RepairKind.REPORT_REUSED_OFFSETS)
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

    def _build_report(self, request: OpenRequest, result: ClaimResult, from_catalog: _CatalogTopics) -> OpenReport:
        context = self.context
        rows = context.catalog.partitions()
        topics: list[TopicState] = []
        claims: tuple[OwnerClaim, ...] = ()
        tail = WalTail()
        if result.reconciliation is not None:
            tail = result.reconciliation.wal.tail
            topics = recover_topics(context.catalog, result.reconciliation.partition_counts)
            claims = result.reconciliation.claims
        earlier_claims = [claim for claim in claims if claim.incarnation != request.identity.incarnation]
        last_run = next((claim for claim in reversed(earlier_claims) if claim.wal_last is not None), None)
        last_cut, had_offline_logs = None, False
        backlogged: tuple[PartitionId, ...] = ()
        if result.reconciliation is not None and result.repairs and last_run is not None:
            last_cut = _describe_last_cut(tail, last_run)
            backlogged = _list_backlogged(tail)
            had_offline_logs = _had_offline_logs(result.reconciliation, last_run)
        last_segments = [context.catalog.last(row.part) for row in rows] if request.lost_host else []
        archive_id = context.catalog.get(ARCHIVE_ID)
        return OpenReport(
            claim=result.claim,
            remotes={row.part: context.remote(row.part) for row in rows},
            topics=tuple(topic for topic in topics if topic.topic_id not in self.logs.retired),
            waiting=() if result.claim.state is ClaimState.HELD else result.run.waiting,
            repairs=(*from_catalog.repairs, *result.repairs),
            archive_id=None if archive_id is None else Uuid.parse(archive_id),
            claimed_ms=max((claim.claimed_ms for claim in earlier_claims), default=None),
            has_cut=last_run is not None and bool(last_run.writes_wal),
            had_offline_logs=had_offline_logs,
            backlogged=backlogged,
            last_cut=last_cut,
            wal_end_ms=_find_wal_end_ms(tail, earlier_claims),
            last_appends_ms={row.remote.part: row.remote.append_ms for row in last_segments if row is not None},
            was_mirrored=any(claim.mirror for claim in claims),
        )


def _describe_last_cut(tail: WalTail, last_run: OwnerClaim) -> LastCut | None:
    if tail.cut_ms is None or tail.has_unknown_end or tail.state_position.epoch != last_run.epoch:
        return None
    return LastCut(tail.cut_ms, {part: state.logged_end for part, state in tail.state.items()})


def _find_wal_end_ms(tail: WalTail, claims: Sequence[OwnerClaim]) -> int | None:
    later_runs = (claim for claim in claims if claim.epoch > tail.state_position.epoch and not claim.is_fence)
    return tail.cut_ms if all(run.writes_wal for run in later_runs) else None


def _list_backlogged(tail: WalTail) -> tuple[PartitionId, ...]:
    return tuple(part for part, state in tail.state.items() if state.log_end > state.logged_end)


def _had_offline_logs(found: Reconciliation, last_run: OwnerClaim) -> bool:
    was_offline = any(NEVER in topic.first_append.values() for topic in last_run.topics)
    lacks_groups = found.wal_groups is not None and found.wal_groups.has_offline_partitions
    return was_offline or lacks_groups


def _compare_topics_with_catalog(reconciler: BucketReconciler, request: OpenRequest) -> _CatalogTopics:
    all_repairs = reconciler.compare_locally(replace(request, views=()))
    repairs = (
        *select_repairs(all_repairs, RepairKind.TAKE_SETTINGS),
        *select_repairs(all_repairs, RepairKind.RESTORE_PARTITIONS),
    )
    return _CatalogTopics(
        repairs=repairs,
        registered={topic.topic_id: topic for topic in request.topics},
        merged={repair.state.topic_id: repair.state for repair in repairs if repair.state is not None},
    )
