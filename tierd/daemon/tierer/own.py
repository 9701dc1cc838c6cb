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
from tierd.reader.catalog.remote_segment import TopicState
from tierd.remote.format.segment.keyring import load_writer_key_ring
from tierd.remote.format.views import Claim, RemotePartition, TopicOrigin
from tierd.storage.fs.database import DatabaseDamaged, quarantine_database
from tierd.storage.view import PartitionView
from tierd.tiering.engine.mirror_tierer import MirrorTierer
from tierd.tiering.engine.own_tierer import OwnTierer
from tierd.tiering.erase.key_eraser import KeyEraser
from tierd.tiering.erase.key_records import KeyErasureRecords
from tierd.tiering.erase.own_eraser import OwnEraser
from tierd.tiering.interface.command_results import CommandResult
from tierd.tiering.interface.options import OpenReport, OpenRequest, SourceState, TiererOptions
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
    eraser = OwnEraser(
        tierer.context,
        tierer.publisher,
        tierer.scheduler,
        purge_cache,
        tierer.wal_eraser,
        tierer.rewriter.replacer.cancel,
    )
    process.rpc.register(m.plan_erasure.handled_by(eraser.plan))
    register_erase_handlers(process, eraser)
    keys = KeyEraser(eraser, tierer.rewriter, tierer.retention.deleter, KeyErasureRecords(resources.bucket))
    tierer.context.find_erased_keys = keys.records.find_keys
    process.rpc.register(
        m.read_key_erasures.handled_by(keys.read_records),
        m.record_key_erasure.handled_by(keys.record),
        m.erase_keys.handled_with_call(lambda call, erasure, plain: keys.erase(erasure, plain, call.send_progress)),
    )


# --- RPC handlers for uploading tierd's own logs (own mode), and the calls back into the broker. Event loop only.
_RETRY_S = 1.0


class BrokerProxy:
    """Implements `LocalTier` with RPC calls to the broker."""

    def __init__(self, rpc: RpcPeer) -> None:
        self._rpc = rpc

    async def evict(self, part: PartitionId, local_start: int) -> int:
        return await self._rpc.call(m.evict_local(part, local_start))

    async def move_log_start(self, part: PartitionId, log_start: int) -> int:
        return await self._rpc.call(m.move_log_start(part, log_start))

    async def roll_segments(self, parts: tuple[PartitionId, ...]) -> None:
        await self._rpc.call(m.roll_segments(parts))

    def remote_changed(self, remote: RemotePartition) -> None:
        self._rpc.notify(m.remote_changed(remote))

    def claim_changed(self, claim: Claim) -> None:
        self._rpc.notify(m.claim_changed(claim))

    def topic_is_newer(self, topic_id: Uuid, settings: RevisedConfig, origin: TopicOrigin | None = None) -> None:
        self._rpc.notify(m.topic_is_newer(topic_id, settings, origin))

    def tombstone_written(self, topic_id: Uuid) -> None:
        self._rpc.notify(m.tombstone_written(topic_id))


class OwnModeHandlers:
    def __init__(self, process: TiererProcess, tierer: OwnTierer) -> None:
        self._process = process
        self._tierer = tierer
        self._deferred: dict[PartitionId | Uuid, Callable[[], None]] = {}
        self._retry_timer: asyncio.TimerHandle | None = None

    def register(self) -> None:
        tierer = self._tierer
        tierer.on_late_repairs = lambda repairs: self._process.rpc.notify(m.repairs_applied(repairs))
        self._process.rpc.register(
            m.open_bucket.handled_by(self._open),
            m.partition_changed.handled_by(self._on_partition_changed),
            m.topic_changed.handled_by(self._on_topic_changed),
            m.topic_removed.handled_by(tierer.topic_removed),
            m.copy.handled_with_call(self._copy),
            m.plan_copy.handled_by(tierer.copy_command.plan_copy),
            m.get_upload_totals.handled_by(lambda: (tierer.scheduler.totals.segments, tierer.scheduler.totals.bytes)),
            m.evict.handled_with_call(self._evict),
            m.get_producer_state.handled_by(tierer.seed),
            m.compare_segments.handled_by(tierer.compare_segments),
            m.record_deletion.handled_by(tierer.record_deletion),
            m.publish_head.handled_by(tierer.publish_head),
            m.upload_now.handled_by(tierer.scheduler.upload_now),
            m.hold_uploads.handled_by(tierer.scheduler.wait_until_idle),
            m.verify_range.handled_by(tierer.retention.verify_remote_range),
            m.write_backup.handled_by(tierer.backups.write),
            m.write_coverage.handled_by(tierer.backups.write_coverage),
            m.record_unverified.handled_by(tierer.context.unverified.record_all),
            m.store_findings.handled_by(tierer.store_findings),
            m.flush_metadata.handled_by(self._flush_metadata),
            m.read_backup.handled_by(tierer.backups.read),
            m.choose_resume_point.handled_by(tierer.backups.choose_resume_point),
            m.read_kafka_snapshot.handled_by(tierer.backups.read_kafka_snapshot),
        )

    async def _open(self, request: OpenRequest) -> OpenReport:
        try:
            report = await self._tierer.open(request)
        except DatabaseDamaged as error:  # opening the catalog has read only its schema
            kept = quarantine_database(self._tierer.context.options.state_dir / CATALOG)
            raise TierdError(
                f"{error}; it was moved to {kept}, and the next start rebuilds it from the bucket"
            ) from error
        if self._tierer.context.options.mirror is None:  # From here on, the broker has producers to serve.
            self._tierer.context.bucket.transfers.yield_cpu()
        self._tierer.schedule()
        return report

    async def _copy(self, call: Call, *, wait: bool, timeout_ms: int | None, roll: bool) -> CommandResult:
        """The broker has already applied *roll*."""
        command = self._tierer.copy_command
        return await command.copy(wait=wait, timeout_ms=timeout_ms, report=call.send_progress)

    async def _evict(self, call: Call, *, dry: bool) -> CommandResult:
        command = self._tierer.evict_command
        return await (command.plan_evict() if dry else command.evict(call.send_progress))

    async def _flush_metadata(self) -> None:
        if (error := await self._tierer.publisher.flush()) is not None:
            raise error

    def _on_partition_changed(self, view: PartitionView) -> None:
        self._apply_change(view.id, lambda: self._tierer.partition_changed(view))

    def _on_topic_changed(self, state: TopicState) -> None:
        self._apply_change(state.topic_id, lambda: self._tierer.topic_changed(state))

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
    async def report_source(state: SourceState, *, writes_report: bool) -> None:
        tierer.source_changed(state)
        if writes_report:
            await tierer.reporter.write(is_thorough=True)

    async def find_delete_retention(topic_id: Uuid, since_ms: int) -> int | None:
        history = tierer.context.delete_retention
        find = partial(history.find_lowest_ms, topic_id, since_ms)
        # During a bucket outage, all transfer threads may be waiting.
        return find() if history.is_loaded else await tierer.context.blocking(find)

    async def find_source_id(topic_id: Uuid) -> Uuid | None:
        topic = await tierer.context.blocking(partial(tierer.context.delete_retention.find_topic, topic_id))
        return None if topic is None else topic.kafka_topic_id or NO_ID

    async def resume_uploads(part: PartitionId) -> None:
        tierer.scheduler.wake(part)

    process.rpc.register(
        m.report_source.handled_by(report_source),
        m.begin_copy.handled_by(tierer.kafka_metadata.begin_copy),
        m.archive_source_metadata.handled_by(tierer.complete_copy),
        m.bind_source_cluster.handled_by(tierer.bind_source_cluster),
        m.get_recovery_point.handled_by(tierer.reporter.find_recovery_point),
        m.get_delete_retention.handled_by(find_delete_retention),
        m.get_source_topic_id.handled_by(find_source_id),
        m.get_kafka_topic.handled_by(lambda topic_id: read_kafka_topics(tierer.context.bucket, topic_id)),
        m.get_unverified.handled_by(tierer.notices.list_unverified),
        m.retire_topic.handled_by(tierer.retire_topic),
    )
    process.spawn(tierer.archive_metadata())
    process.spawn(tierer.archive_commits())
    if tierer.wal is not None:
        process.spawn(tierer.describe_source_in_wal())
    process.spawn(PurgeCheck(tierer.context, tierer.gaps, tierer, tierer.reporter.write, resume_uploads).run())
