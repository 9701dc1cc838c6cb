"""The tierer of own mode and mirror mode: its assembly and its RPC handlers."""

import asyncio
import logging
from collections.abc import Callable
from functools import partial

from tierd.base.errors import DiskFull, TierdError
from tierd.base.ids import NO_ID, PartitionId, Uuid
from tierd.config.state_files import CATALOG
from tierd.config.topic_changes import RevisedConfig
from tierd.daemon.tierer import messages as m
from tierd.daemon.tierer.admin_handlers import register_uploader_handlers
from tierd.daemon.tierer.assembly import (
    ReadHandlers,
    connect_outages,
    open_reader,
    read_kafka_topics,
    register_erase_handlers,
    serve_recovery_status,
)
from tierd.daemon.tierer.indexer.schedule import ScheduledIndexer
from tierd.daemon.tierer.process import TiererProcess
from tierd.daemon.tierer.wal import register_wal_handlers
from tierd.ipc.rpc import Call, RpcPeer
from tierd.remote.format.segment.keyring import load_writer_key_ring
from tierd.remote.format.views import Claim, RemotePartition, TopicOrigin
from tierd.storage.fs.database import DatabaseDamaged, quarantine_database
from tierd.tiering.engine.mirror_tierer import MirrorTierer
from tierd.tiering.engine.own_tierer import OwnTierer
from tierd.tiering.erase.own_eraser import OwnEraser
from tierd.tiering.interface.command_results import CommandResult
from tierd.tiering.interface.options import OpenReport, TiererOptions
from tierd.tiering.repair.purge_check import PurgeCheck

log = logging.getLogger(__name__)


# --- Assembles the tierer of own mode and mirror mode.
async def assemble_own_mode(process: TiererProcess, options: TiererOptions) -> None:
    """Build own mode, or mirror mode if *options* describe a source."""
    ring = load_writer_key_ring(options.remote.encryption)
    resources = await process.open_resources(options, ring)
    reader = open_reader(
        process, options, resources.bucket, resources.catalog, resources.catalog.is_known_gap, skip_gaps=False
    )
    tierer = (OwnTierer if options.mirror is None else MirrorTierer)(
        options,
        process.clock,
        resources.bucket,
        resources.catalog,
        BrokerProxy(process.rpc),
        disk=process.disk,
        drop_cached=reader.forget,
        fatal=process.fatal,
    )
    process.cleanup.push_async_callback(tierer.close)
    reader.pages = tierer.context.pages
    ReadHandlers(reader, on_corrupt=tierer.recheck_object).register(process.rpc)
    register_uploader_handlers(process, tierer)
    connect_outages(resources, tierer)
    OwnModeHandlers(process, tierer).register()
    if tierer.wal is not None:
        register_wal_handlers(process.rpc, tierer.wal, tierer.scheduler)
    if isinstance(tierer, MirrorTierer):
        register_mirror_handlers(process, tierer)
        serve_recovery_status(
            process,
            options,
            resources.bucket,
            resources.catalog,
            list_scanned=lambda: (),
            describe_own=tierer.describe_stored_report,
        )
    process.spawn(ScheduledIndexer(tierer.context, tierer.recheck_range).run())
    purge_cache = partial(reader.purge, resources.catalog.find_committed)
    eraser = OwnEraser(tierer.context, tierer.publisher, tierer.scheduler, purge_cache, tierer.wal_eraser)
    process.rpc.register(m.PlanErasure.handled_by(lambda plan, _: eraser.plan(plan.target, plan.before_ms, plan.local)))
    register_erase_handlers(process, eraser)


# --- RPC handlers for uploading tierd's own logs (own mode), and the calls back into the broker. Event loop only.
_RETRY_S = 1.0


class BrokerProxy:
    """Implements `LocalTier` with RPC calls to the broker."""

    def __init__(self, rpc: RpcPeer) -> None:
        self._rpc = rpc

    async def evict(self, part: PartitionId, local_start: int) -> int:
        return await self._rpc.call(m.EvictLocal(part, local_start))

    async def move_log_start(self, part: PartitionId, log_start: int) -> int:
        return await self._rpc.call(m.MoveLogStart(part, log_start))

    async def roll_segments(self, parts: tuple[PartitionId, ...]) -> None:
        await self._rpc.call(m.RollSegments(parts))

    def remote_changed(self, remote: RemotePartition) -> None:
        self._rpc.notify(m.RemoteChanged(remote))

    def claim_changed(self, claim: Claim) -> None:
        self._rpc.notify(m.ClaimChanged(claim))

    def topic_is_newer(self, topic_id: Uuid, settings: RevisedConfig, origin: TopicOrigin | None = None) -> None:
        self._rpc.notify(m.TopicIsNewer(topic_id, settings, origin))

    def tombstone_written(self, topic_id: Uuid) -> None:
        self._rpc.notify(m.TombstoneWritten(topic_id))


class OwnModeHandlers:
    def __init__(self, process: TiererProcess, tierer: OwnTierer) -> None:
        self._process = process
        self._tierer = tierer
        self._deferred: dict[PartitionId | Uuid, Callable[[], None]] = {}
        self._retry_timer: asyncio.TimerHandle | None = None

    def register(self) -> None:
        tierer = self._tierer
        tierer.on_late_repairs = lambda repairs: self._process.rpc.notify(m.RepairsApplied(repairs))
        self._process.rpc.register(
            m.Open.handled_by(self._open),
            m.PartitionChanged.handled_by(self._on_partition_changed),
            m.TopicChanged.handled_by(self._on_topic_changed),
            m.TopicRemoved.handled_by(lambda notice: tierer.topic_removed(notice.topic_id)),
            m.Copy.handled_by(self._copy),
            m.PlanCopy.handled_by(lambda request, _: tierer.copy_command.plan_copy(roll=request.roll)),
            m.GetUploadTotals.handled_by(self._read_upload_totals),
            m.Evict.handled_by(self._evict),
            m.GetProducerState.handled_by(lambda request, _: tierer.seed(request.part)),
            m.CompareSegments.handled_by(lambda request, _: tierer.compare_segments(request.view)),
            m.RecordDeletion.handled_by(lambda request, _: tierer.record_deletion(request.part, request.offset)),
            m.PublishHead.handled_by(lambda request, _: tierer.publish_head(request.part)),
            m.UploadNow.handled_by(lambda request, _: tierer.scheduler.upload_now(request.ends)),
            m.HoldUploads.handled_by(lambda request, _: tierer.scheduler.wait_until_idle(request.part)),
            m.VerifyRange.handled_by(self._verify_range),
            m.WriteBackup.handled_by(lambda request, _: tierer.backups.write(request.series, request.raw)),
            m.WriteCoverage.handled_by(lambda request, _: tierer.backups.write_coverage(request.report)),
            m.RecordUnverified.handled_by(lambda request, _: tierer.context.unverified.record_all(request.ranges)),
            m.StoreFindings.handled_by(lambda request, _: tierer.store_findings()),
            m.FlushMetadata.handled_by(self._flush_metadata),
            m.ReadBackup.handled_by(lambda request, _: tierer.backups.read(request.series)),
            m.ChooseResumePoint.handled_by(lambda request, _: tierer.backups.choose_resume_point(request.logs)),
            m.ReadKafkaSnapshot.handled_by(lambda request, _: tierer.backups.read_kafka_snapshot(request.series)),
        )

    async def _open(self, message: m.Open, _: Call) -> OpenReport:
        try:
            report = await self._tierer.open(message.request)
        except DatabaseDamaged as error:  # opening the catalog has read only its schema
            kept = quarantine_database(self._tierer.context.options.state_dir / CATALOG)
            raise TierdError(
                f"{error}; it was moved to {kept}, and the next start rebuilds it from the bucket"
            ) from error
        if self._tierer.context.options.mirror is None:  # From here on, the broker has producers to serve.
            self._tierer.context.bucket.transfers.yield_cpu()
        self._tierer.schedule()
        return report

    async def _copy(self, request: m.Copy, call: Call) -> CommandResult:
        command = self._tierer.copy_command
        return await command.copy(
            wait=request.wait, roll=request.roll, timeout_ms=request.timeout_ms, report=call.send_progress
        )

    async def _read_upload_totals(self, _request: m.GetUploadTotals, _: Call) -> tuple[int, int]:
        totals = self._tierer.scheduler.totals
        return totals.segments, totals.bytes

    async def _evict(self, request: m.Evict, call: Call) -> CommandResult:
        command = self._tierer.evict_command
        return await (command.plan_evict() if request.dry else command.evict(call.send_progress))

    async def _flush_metadata(self, request: m.FlushMetadata, _: Call) -> None:
        if (error := await self._tierer.publisher.flush()) is not None:
            raise error

    async def _verify_range(self, request: m.VerifyRange, _: Call) -> bool:
        return await self._tierer.retention.verify_remote_range(request.part, request.start, request.stop)

    def _on_partition_changed(self, change: m.PartitionChanged) -> None:
        self._apply_change(change.view.id, lambda: self._tierer.partition_changed(change.view))

    def _on_topic_changed(self, change: m.TopicChanged) -> None:
        self._apply_change(change.state.topic_id, lambda: self._tierer.topic_changed(change.state))

    def _apply_change(self, subject: PartitionId | Uuid, apply: Callable[[], None]) -> None:
        """Apply a change. While the catalog's disk is full, retry the latest change to each partition or topic."""
        if self._process.stopping:
            return
        self._deferred.pop(subject, None)
        try:
            apply()
        except DiskFull as error:
            if not self._deferred:
                log.warning("cannot record a partition or topic change in the catalog; retrying: %s", error)
            self._deferred[subject] = apply
            if self._retry_timer is None:
                self._retry_timer = asyncio.get_running_loop().call_later(_RETRY_S, self._retry_deferred)

    def _retry_deferred(self) -> None:
        self._retry_timer = None
        for subject, apply in list(self._deferred.items()):
            self._apply_change(subject, apply)


# --- The RPC handlers that mirror mode adds to those of own mode. Event loop only.
def register_mirror_handlers(process: TiererProcess, tierer: MirrorTierer) -> None:
    async def report_source(request: m.ReportSource, _: Call) -> None:
        tierer.source_changed(request.state)
        if request.writes_report:
            await tierer.reporter.write(is_thorough=True)

    async def archive_metadata(request: m.ArchiveSourceMetadata, _: Call) -> CommandResult:
        return await tierer.complete_copy(request.result, request.timeout_ms, required=request.required)

    async def find_delete_retention(request: m.GetDeleteRetention, _: Call) -> int | None:
        history = tierer.context.delete_retention
        find = partial(history.find_lowest_ms, request.topic_id, request.since_ms)
        # During a bucket outage, all transfer threads may be waiting.
        return find() if history.is_loaded else await tierer.context.blocking(find)

    async def find_source_id(request: m.GetSourceTopicId, _: Call) -> Uuid | None:
        topic = await tierer.context.blocking(partial(tierer.context.delete_retention.find_topic, request.topic_id))
        return None if topic is None else topic.kafka_topic_id or NO_ID

    async def resume_uploads(part: PartitionId) -> None:
        tierer.scheduler.wake(part)

    process.rpc.register(
        m.ReportSource.handled_by(report_source),
        m.BeginCopy.handled_by(lambda request, _: tierer.kafka_metadata.begin_copy(request.timeout_ms)),
        m.ArchiveSourceMetadata.handled_by(archive_metadata),
        m.BindSourceCluster.handled_by(lambda request, _: tierer.bind_source_cluster(request.cluster_id)),
        m.GetRecoveryPoint.handled_by(lambda request, _: tierer.reporter.find_recovery_point(request.part)),
        m.GetDeleteRetention.handled_by(find_delete_retention),
        m.GetSourceTopicId.handled_by(find_source_id),
        m.GetKafkaTopic.handled_by(lambda request, _: read_kafka_topics(tierer.context.bucket, request.topic_id)),
        m.GetUnverified.handled_by(lambda *_: tierer.notices.list_unverified()),
        m.RetireTopic.handled_by(lambda request, _: tierer.retire_topic(request.topic_id)),
    )
    process.spawn(tierer.archive_metadata())
    process.spawn(tierer.archive_commits())
    if tierer.wal is not None:
        process.spawn(tierer.describe_source_in_wal())
    process.spawn(PurgeCheck(tierer.context, tierer.gaps, tierer, tierer.reporter.write, resume_uploads).run())
