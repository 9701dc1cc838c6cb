"""Promotion (`serve --promote`): continues a mirror's directory in own mode. It needs the bucket, but not the source.

`cut_step.py` has ended the logs at the cut by now.

An interrupted promotion can be repeated, and the registry records own mode last. Until then, no client is served,
and only `--promote` starts the directory again. Event loop thread only.
"""

import asyncio
import logging
from collections.abc import Sequence
from dataclasses import dataclass, replace

from tierd.archive.catalog.topic_state import TopicState
from tierd.base.disk import Disk
from tierd.base.errors import RemoteUnavailable
from tierd.base.ids import PartitionId
from tierd.broker.broker import Broker
from tierd.broker.disaster_recovery import restore_partitions
from tierd.broker.partitions.data_dirs import DataDir
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.registry import Registry, TopicRow
from tierd.broker.topics.replication import accept_cluster_factors
from tierd.config.authorization import AccessSettings
from tierd.config.source_policy import SourcePolicy
from tierd.config.topic_precedence import TopicDefaults
from tierd.config.topic_settings import MAX_PARTITIONS
from tierd.daemon import registry_state
from tierd.daemon.metadata_backups import MetadataBackupClient
from tierd.daemon.startup.archived_groups import publish_promotion, restore_archived_groups
from tierd.daemon.startup.data_directories import advise_lost
from tierd.daemon.startup.kafka_access import import_access, read_kafka_access
from tierd.daemon.startup.kafka_settings import apply_topic_settings, keep_limits
from tierd.daemon.startup.mirror_marker import remove_markers
from tierd.daemon.startup.repair_reports import report_notes
from tierd.mirror.saved_state import SavedState
from tierd.remote.metadata.displaced_topics import is_displaced
from tierd.remote.metadata.kafka_topic_settings import KafkaTopicSettings
from tierd.remote.status.views import ClaimState
from tierd.tierer.client import TiererClient

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Promotion:
    disk: Disk
    apply_retention: bool
    """Whether topics get the source's retention limits."""

    async def configure_topics(self, partitions: PartitionManager, tierer: TiererClient) -> None:
        """Give the topics the source's archived settings and partition counts. Raise TierdError or OSError."""
        if tierer.claim.state is not ClaimState.HELD:
            raise RemoteUnavailable(
                f"cannot promote: {tierer.claim.detail}; the consumer groups are in the bucket, so repeat --promote "
                "once it is reachable"
            )
        registry_state.begin_promotion(partitions.registry)
        accept_cluster_factors(partitions.registry)
        warn_of_outdated_topics(partitions.registry)
        file = await MetadataBackupClient(tierer).newest_kafka_topics()
        archived = {} if file is None else file.by_id()
        for topic in [topic for topic in partitions.topics() if not topic.internal and not topic.read_only]:
            if is_displaced(topic.name, topic.id):  # it keeps everything, and the source has no settings for it
                continue
            if (source := archived.get(topic.id)) is not None:  # it may have partitions that the mirror has not seen
                await restore_partitions(partitions, topic, min(source.partitions, MAX_PARTITIONS))
            row = self._plan_row(topic.row, source, partitions.defaults)
            row = row.with_settings(topic.row.settings.revise(row.config, partitions.clock.now_ms()))
            if row != topic.row:
                await asyncio.to_thread(partitions.registry.update, row)
                topic.row = row
                partitions.configure(topic, row.settings, None)
            state = TopicState(
                topic=row.name,
                topic_id=row.id,
                partitions=row.partitions,
                config=dict(row.config),
                created_ms=row.created_ms,
                adopted=False,
                revisions=dict(row.revisions),
            )
            assert tierer.local_state is not None
            tierer.local_state.record_adopted([state])
            tierer.local_state.topic_changed(state)

    def _plan_row(self, row: TopicRow, source: KafkaTopicSettings | None, defaults: TopicDefaults) -> TopicRow:
        """Own mode never compacts what is uploaded, so the cleanup policy applies. Retention stays the mirror's."""
        row = replace(row, adopted=False)
        policy = SourcePolicy.UNKNOWN if source is None else source.source_policy
        mirrored = defaults.apply_source_policy(row.name, replace(defaults, mirrored=True).resolve(row.name), policy)
        if source is None:
            log.warning("the bucket does not have the source's settings of a topic", extra={"topic": row.name})
        else:
            row = replace(
                row, config=apply_topic_settings(row, source, self.apply_retention, keeps_compaction=True).config
            )
        return keep_limits(row, mirrored, defaults)

    async def configure_access(
        self, partitions: PartitionManager, tierer: TiererClient, access: AccessSettings
    ) -> None:
        """Import the source's ACLs and quotas, before the broker is built. Raise TierdError or OSError."""
        if registry_state.has_promoted_groups(partitions.registry):
            return
        archived = await read_kafka_access(MetadataBackupClient(tierer))
        notes = await asyncio.to_thread(import_access, partitions.registry, archived, access)
        report_notes(partitions.repair_log, notes, partitions.clock.now_ms())

    async def restore_groups(self, broker: Broker, tierer: TiererClient) -> None:
        """Commit the source's group offsets, and publish them before an ABORT marker can reach the bucket."""
        registry = broker.partitions.registry
        if not registry_state.has_promoted_groups(registry):
            await restore_archived_groups(broker, tierer, None)
            registry_state.record_promoted_groups(registry)
        await publish_promotion(broker, tierer)

    async def complete(self, broker: Broker) -> None:
        """Record own mode. Call this once the open transactions are aborted."""
        registry = broker.partitions.registry
        directories = [directory.path for directory in broker.partitions.directories]
        await asyncio.to_thread(remove_markers, self.disk, [*directories, broker.settings.state_dir])
        registry_state.complete_promotion(registry)
        log.warning("promoted to own mode; from the next start, omit --mode mirror and the mirror settings")


def warn_of_outdated_topics(registry: Registry) -> None:
    """Name the topics whose logs the source has replaced. A refusal would leave no way on once the source is lost."""
    state = SavedState(registry)
    for row in registry.topics():
        if row.id in state.retired or any(str(PartitionId(row.id, n)) in state.stopped for n in range(row.partitions)):
            log.warning(
                "promoting a topic with records that the source has truncated or deleted, and without those that "
                "followed; check the offsets of its consumer groups",
                extra={"topic": row.name},
            )


def require_all_online(offline: Sequence[DataDir]) -> None:
    """Raise StartRefused if a data directory is offline, because its transactions and group offsets would be missed."""
    if paths := [data_dir.path for data_dir in offline]:
        raise advise_lost(f"cannot promote while {paths[0]} is offline: repair it", paths)
