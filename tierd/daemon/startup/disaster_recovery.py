"""The steps that `serve --recover` adds to a recovery (`recovery.py`), for a bucket that may have any mode's archive.

A marker in the registry lasts until the topics and the groups are restored. A startup that finds the marker continues
as if it had the flag, and needs the bucket.
"""

import asyncio
import logging
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from tierd.base.errors import RemoteUnavailable, StartRefused, WrongStartOptions
from tierd.broker.broker import Broker
from tierd.broker.disaster_recovery import restore_partitions, restore_topics
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.registry import Registry, TopicRow
from tierd.broker.topics.manager import accept_cluster_factors
from tierd.config.listeners import AccessSettings
from tierd.daemon import registry_state
from tierd.daemon.reporting import MetadataBackupClient
from tierd.daemon.startup.kafka_metadata import (
    apply_kafka_settings,
    import_access,
    publish_promotion,
    read_kafka_access,
    restore_archived_groups,
)
from tierd.daemon.startup.repair_reports import report_notes
from tierd.daemon.tierer.client import TiererClient
from tierd.reader.catalog.remote_segment import TopicState
from tierd.remote.format.views import ClaimState
from tierd.storage.logdir.log_directory import LogDirectory
from tierd.tiering.interface.options import OpenReport
from tierd.tiering.interface.repairs import Repair, RepairKind
from tierd.tiering.snapshots.restore_policy import ArchivedAccess

log = logging.getLogger(__name__)

_MARKER, _IN_PROGRESS, _DONE = "recovery", "under way", ""


@dataclass(frozen=True, slots=True)
class DisasterRecovery:
    """A recovery in progress. Event loop thread only."""

    registry: Registry
    apply_retention: bool = False
    """Whether topics that were archived from Kafka get its retention limits."""
    is_mirror: bool = False
    """Whether the bucket is a mirror's. Only a promotion then applies Kafka's topic settings and group offsets."""

    async def create_topics(self, partitions: PartitionManager, report: OpenReport, tierer: TiererClient) -> None:
        """Create the topics that the bucket has. Raise RemoteUnavailable, DiskFull or OSError."""
        if report.claim.state is not ClaimState.HELD:
            raise RemoteUnavailable(f"cannot claim the bucket: {report.claim.detail}; restart to continue the recovery")
        settings = None if self.is_mirror else await MetadataBackupClient(tierer).newest_kafka_topics()
        if settings is not None or report.was_mirrored:
            accept_cluster_factors(self.registry)
        archived = _live_topics(report.topics)
        configured = apply_kafka_settings(archived, settings, partitions.defaults, apply_retention=self.apply_retention)
        rows = [
            new.with_settings(old.settings.revise(new.config, partitions.clock.now_ms()))
            for old, new in zip(archived, configured, strict=True)
        ]
        await restore_topics(partitions, rows)

    async def configure_access(
        self, partitions: PartitionManager, tierer: TiererClient, access: AccessSettings
    ) -> None:
        """Import Kafka's ACLs and quotas from a bucket of watch mode. Raise TierdError or OSError."""
        backups = MetadataBackupClient(tierer)
        if self.is_mirror or await backups.newest_groups() is not None:
            return
        if (archived := await read_kafka_access(backups)) != ArchivedAccess():
            notes = await asyncio.to_thread(import_access, partitions.registry, archived, access)
            report_notes(partitions.repair_log, notes, partitions.clock.now_ms())

    async def restore_groups(self, broker: Broker, tierer: TiererClient) -> None:
        """Restore the consumer group offsets. Raise TierdError or OSError."""
        if self.is_mirror:
            return
        backups = MetadataBackupClient(tierer)
        own = await backups.newest_groups()
        continues_kafka = await restore_archived_groups(broker, tierer, own)
        if continues_kafka and own is None:  # another recovery would mistake tierd's records for Kafka's missing ones
            await publish_promotion(broker, tierer)

    def complete(self, partitions: PartitionManager) -> None:
        """Call this before any marker is appended, after which the groups must not be restored again."""
        self.registry.put(_MARKER, _DONE)
        log.info("recovered from the bucket", extra={"partitions": len(partitions)})


async def create_missing_topics(partitions: PartitionManager, repairs: Iterable[Repair], tierer: TiererClient) -> None:
    """Create the topics and partitions that only the bucket has, in place of any that a mirror has retired. Raise
    StorageFailed, DiskFull or OSError."""
    for repair in repairs:
        if repair.kind is RepairKind.RETIRE_TOPIC and repair.topic_id is not None:
            if (retired := partitions.topic_by_id(repair.topic_id)) is not None:
                await partitions.retire(retired)
                tierer.topic_removed(retired.id)
        elif repair.kind is RepairKind.RESTORE_TOPIC and repair.state is not None:
            await restore_topics(partitions, _live_topics([repair.state]))
        elif repair.kind is RepairKind.RESTORE_PARTITIONS and repair.topic_id is not None:
            topic = partitions.topic_by_id(repair.topic_id)
            if topic is not None and await restore_partitions(partitions, topic, repair.stop):
                topic.notify_tierer(tierer)


def begin_recovery(
    registry: Registry,
    directories: Sequence[LogDirectory],
    url: str | None,
    *,
    requested: bool,
    apply_retention: bool = False,
    is_mirror: bool = False,
) -> DisasterRecovery | None:
    """Start or resume a recovery, and record it in the registry. Return None if none is requested or unfinished.

    Call this before any partition is loaded or created. Raise StartRefused if there is no bucket *url*, or if a
    recovery is requested although local data exists.
    """
    unfinished = is_unfinished(registry)
    if not requested and not unfinished:
        return None
    only_promotion_remains = registry.get(_MARKER) == _DONE and registry_state.is_promoting(registry)
    if only_promotion_remains:  # `--promote --recover` was interrupted between its two parts, and is repeated
        return None
    if url is None:
        raise StartRefused("an unfinished recovery must complete before clients are served: start with --remote")
    if not unfinished:
        require_empty(registry, directories)
        registry.put(_MARKER, _IN_PROGRESS)
    is_resumed = bool(registry.topics())  # a start that was refused has only set the marker
    log.warning("resuming the recovery from the bucket" if is_resumed else "recovering from the bucket")
    return DisasterRecovery(registry, apply_retention, is_mirror)


def is_unfinished(registry: Registry) -> bool:
    return registry.get(_MARKER) == _IN_PROGRESS


def require_empty(registry: Registry, directories: Iterable[LogDirectory]) -> None:
    for directory in directories:
        if directory.logs or directory.read_only:
            raise WrongStartOptions(
                f"{directory.path} holds partitions: --recover needs an empty data directory and is for the loss of "
                "all data directories (if one disk of several is lost, add --lost DIR). To start without it",
                remove=["--recover", "--take-over"],
            )
    if topics := registry.topics():
        raise WrongStartOptions(
            f"the state directory (--state) has topics, such as {topics[0].name}: --recover needs an empty one. To "
            "keep that state and continue its partitions from the bucket",
            remove=["--recover", "--take-over"],
        )


def _live_topics(topics: Iterable[TopicState]) -> list[TopicRow]:
    """Return the topics that are not deleted. One without a topic file counts as adopted, so it has no retention."""
    return [
        TopicRow(
            id=topic.topic_id,
            name=topic.topic,
            partitions=topic.partitions,
            created_ms=topic.created_ms,
            config=topic.config,
            adopted=topic.adopted is not False,
            revisions=topic.revisions,
        )
        for topic in topics
        if topic.deleted_ms is None
    ]


def to_topic_state(row: TopicRow) -> TopicState:
    return TopicState(
        topic=row.name,
        topic_id=row.id,
        partitions=row.partitions,
        config=dict(row.config),
        created_ms=row.created_ms,
        deleted_ms=row.deleted_ms,
        adopted=row.adopted,
        revisions=dict(row.revisions),
    )
