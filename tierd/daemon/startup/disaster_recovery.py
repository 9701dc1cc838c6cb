"""Disaster recovery (`serve --recover`): starts from the bucket alone after the host that wrote it was lost.

A marker in the registry lasts until the recovery is complete. A startup that finds the marker continues the recovery
and serves no clients until then. Topics are recovered first, then their logs, which start at the remote end offset, and
finally consumer group offsets.
"""

import logging
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from tierd.archive.catalog.topic_state import TopicState
from tierd.base.clock import format_utc
from tierd.base.errors import RemoteUnavailable, StartRefused
from tierd.broker.broker import Broker
from tierd.broker.disaster_recovery import restore_groups, restore_partitions, restore_topics
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.registry import INHERITED, Registry, TopicRow
from tierd.broker.topics.replication import accept_cluster_factors
from tierd.daemon.metadata_backups import MetadataBackupClient
from tierd.daemon.startup.kafka_settings import apply_kafka_settings
from tierd.remote.metadata.group_offset_files import GroupFile, GroupOffset
from tierd.remote.status.views import ClaimState
from tierd.storage.logdir.log_directory import LogDirectory
from tierd.tierer.client import TiererClient
from tierd.tiering.metadata.kafka_restore_policy import clamp_offset, merge_group_files
from tierd.tiering.model.options import OpenReport
from tierd.tiering.model.repairs import Repair, RepairKind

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
        if settings is not None:
            accept_cluster_factors(self.registry)
        archived = _live_topics(report.topics)
        configured = apply_kafka_settings(archived, settings, partitions.defaults, apply_retention=self.apply_retention)
        rows = [
            new.with_settings(old.settings.revise(new.config, partitions.clock.now_ms()))
            for old, new in zip(archived, configured, strict=True)
        ]
        await restore_topics(partitions, rows)

    async def finish(self, broker: Broker, tierer: TiererClient) -> None:
        """Restore the consumer group offsets and mark the recovery complete. Raise TierdError or OSError."""
        if not self.is_mirror:
            await restore_archived_groups(broker, tierer, await MetadataBackupClient(tierer).newest_groups())
            self.registry.put(INHERITED, "recovery")
        self.registry.put(_MARKER, _DONE)
        log.info("recovered from the bucket", extra={"partitions": len(broker.partitions)})


async def restore_archived_groups(broker: Broker, tierer: TiererClient, own: GroupFile | None) -> None:
    """Commit the group offsets in *own* and those archived from Kafka. Raise TierdError or OSError."""
    partitions, coordinator = broker.partitions, broker.components.coordinator
    archived = await MetadataBackupClient(tierer).newest_kafka_groups()
    file = merge_group_files(own, _adapt_kafka_offsets(archived, partitions, coordinator.wall_ms()))
    if file is None:
        log.warning("the bucket has no consumer group offsets: consumers will use auto.offset.reset")
        return
    restored = await restore_groups(file, coordinator, partitions)
    fields = {"groups": restored.groups, "offsets": restored.offsets, "as_of": format_utc(file.taken_ms)}
    log.info("restored consumer group offsets from the bucket", extra=fields)
    if restored.clamped or restored.dropped:
        fields = {"lowered": restored.clamped, "dropped": restored.dropped}
        log.warning(
            "some group offsets were past the end of the bucket's logs or belonged to deleted topics", extra=fields
        )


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
    unfinished = registry.get(_MARKER) == _IN_PROGRESS
    if not requested and not unfinished:
        return None
    if url is None:
        raise StartRefused("an unfinished recovery must complete before clients are served: start with --remote")
    if not unfinished:
        _require_empty(registry, directories)
        registry.put(_MARKER, _IN_PROGRESS)
    log.warning("resuming the recovery from the bucket" if unfinished else "recovering from the bucket")
    return DisasterRecovery(registry, apply_retention, is_mirror)


def _require_empty(registry: Registry, directories: Iterable[LogDirectory]) -> None:
    for directory in directories:
        if directory.logs or directory.read_only:
            raise StartRefused(
                f"{directory.path} holds partitions: --recover needs an empty data directory and is for the loss of "
                "all data directories; start without it (if one disk of several is lost, use --lost DIR)"
            )
    if topics := registry.topics():
        raise StartRefused(
            f"the state directory (--state) has topics, such as {topics[0].name}: --recover needs an empty one; if "
            "only the disks are lost, start with --lost DIR for each former data directory"
        )


def _adapt_kafka_offsets(file: GroupFile | None, partitions: PartitionManager, now_ms: int) -> GroupFile | None:
    """Fit Kafka's offsets to the recovered logs. `restore_groups` then lowers and counts those beyond the log end.

    Their expiry starts again, because Kafka kept them while their group had members, however old they were.
    """
    if file is None:
        return None

    def adapt(group: str, entry: GroupOffset) -> GroupOffset:
        if (partition := partitions.get(entry.topic, entry.partition)) is not None:
            # The epoch that this recovery has begun is empty, and Kafka's logs may have had one with the same number.
            starts = {e.epoch: e.start_offset for e in partition.log.epochs if e.start_offset < partition.log.log_end}
            entry, lowered = clamp_offset(group, entry, partition.log.log_start, entry.offset, starts)
            if lowered is not None:
                log.warning("%s", lowered)
        return replace(entry, commit_ms=now_ms, expire_ms=None)

    groups = (replace(g, offsets=tuple(adapt(g.group, entry) for entry in g.offsets)) for g in file.groups)
    return replace(file, groups=tuple(groups))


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
