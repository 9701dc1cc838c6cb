"""The RPC handlers that mirror mode adds to those of own mode. Event loop only."""

from functools import partial

from tierd.base.ids import NO_ID, PartitionId, Uuid
from tierd.ipc.rpc import Call
from tierd.tierer import messages as m
from tierd.tierer.kafka_topics import read_kafka_topics
from tierd.tierer.process import TiererProcess
from tierd.tiering.engine.mirror_tierer import MirrorTierer
from tierd.tiering.model.command_results import CommandResult
from tierd.tiering.repair.purge_check import PurgeCheck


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
