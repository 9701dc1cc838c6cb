"""RPC handlers for uploading tierd's own logs (own mode), and the calls back into the broker. Event loop only."""

import asyncio
import logging
from collections.abc import Callable

from tierd.base.errors import DiskFull, TierdError
from tierd.base.ids import PartitionId, Uuid
from tierd.config.setting_revisions import RevisedConfig
from tierd.config.state_files import CATALOG
from tierd.ipc.rpc import Call, RpcPeer
from tierd.remote.status.views import Claim, RemotePartition, TopicOrigin
from tierd.storage.fs.database import DatabaseDamaged, quarantine_database
from tierd.tierer import messages as m
from tierd.tierer.process import TiererProcess
from tierd.tiering.engine.own_tierer import OwnTierer
from tierd.tiering.model.command_results import CommandResult
from tierd.tiering.model.options import OpenReport

log = logging.getLogger(__name__)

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
