"""Stores what the broker knows in the bucket: recovery points, and backups of group offsets and ACLs."""

import asyncio
import logging
from dataclasses import dataclass

from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId, Uuid
from tierd.broker.broker import Broker
from tierd.broker.partitions.partition import Partition
from tierd.daemon.status.queries import find_excluded_topics
from tierd.daemon.tierer import messages as m
from tierd.daemon.tierer.client import TiererClient
from tierd.remote.format.acl_quota_files import AccessFile, parse_access
from tierd.remote.format.group_offsets import GroupFile, parse_groups
from tierd.remote.format.kafka_snapshots import KafkaAccessFile, KafkaTopicFile, parse_kafka_access, parse_kafka_topics
from tierd.remote.format.node_reports import CoverageReport, StoppedTopic, group_recovery_points
from tierd.remote.format.views import Claim
from tierd.remote.object_keys import KafkaSeries, Series

log = logging.getLogger(__name__)


# --- Writes each partition's recovery point, the time through which it is completely archived, to the bucket.
# It runs when tierd is the broker (own mode), on the event loop only.
@dataclass(slots=True)
class CoverageReporter:
    """Builds the report in the broker, which alone knows for certain that a partition has no new record."""

    broker: Broker
    tierer: TiererClient
    _written: object = None
    """The state that the last report described, apart from the time."""

    async def run(self) -> None:
        """Run until cancelled. A daemon without uploads writes nothing."""
        while True:
            await asyncio.sleep(self.broker.settings.remote.groups_interval_ms / 1000)
            await self.write(only_if_changed=True)

    async def write(self, *, only_if_changed: bool = False) -> None:
        """A failure is not an error: readers then assume that the archive ends earlier."""
        reasons = {excluded.topic: excluded.detail for excluded in find_excluded_topics(self.broker)}
        state = reasons, sum(part.remote.copied_to or 0 for part in self.broker.partitions if part.remote)
        if only_if_changed and (state == self._written or not state[1]):
            return
        try:
            await self.tierer.call(m.write_coverage(self._build_report(reasons)))
        except (TierdError, OSError) as error:
            log.debug("cannot write the recovery points to tierd/coverage.json: %s", error)
        else:
            self._written = state

    def _build_report(self, reasons: dict[str, str]) -> CoverageReport:
        now_ms = self.broker.partitions.clock.now_ms()
        points: dict[PartitionId, tuple[str, int]] = {}
        stopped: dict[Uuid, StoppedTopic] = {}
        for partition in self.broker.partitions:
            topic, topic_id = partition.log.name.topic, partition.id.topic_id
            if topic in reasons:
                if partition.remote is not None and partition.remote.copied_to:
                    stopped[topic_id] = StoppedTopic(
                        topic=topic, topic_id=topic_id, reason=reasons[topic], seen_ms=now_ms
                    )
            elif (time_ms := _find_recovery_point_ms(partition, now_ms)) is not None:
                points[partition.id] = topic, time_ms
        return CoverageReport(recovery_points=group_recovery_points(points), stopped_topics=tuple(stopped.values()))


def _find_recovery_point_ms(partition: Partition, now_ms: int) -> int | None:
    """Return a time before which all appends are archived. If closed segments wait, the last archived one shows it."""
    local_log, remote = partition.log, partition.remote
    if partition.offline or partition.deleted or not partition.has_id:
        return None
    end = max(local_log.log_start, 0 if remote is None else remote.copied_to or 0)
    if end >= local_log.log_end:
        return now_ms
    active = local_log.active_view()
    if active is None or end < active.base:
        return None
    # For a segment of an earlier run, the time of the first append is an estimate that may be too late.
    is_from_this_run = local_log.epoch_at(active.base) == local_log.leader_epoch
    return local_log.active_first_append_ms if is_from_this_run else None


# --- Writes and reads the bucket's backups of consumer group offsets and ACLs, by RPC to the process that accesses it.
class MetadataBackupClient:
    """The broker's OffsetBackupStore and AccessBackupStore. Event loop thread only. Methods raise RemoteUnavailable."""

    def __init__(self, tierer: TiererClient) -> None:
        self._tierer = tierer

    @property
    def claim(self) -> Claim:
        return self._tierer.claim

    async def save_groups(self, raw: bytes) -> None:
        await self._tierer.call(m.write_backup(Series.GROUPS, raw))

    async def newest_groups(self) -> GroupFile | None:
        """Return the newest intact group offset backup, or None."""
        raw = await self._tierer.call(m.read_backup(Series.GROUPS))
        return None if raw is None else parse_groups(raw, "the newest backup of the group offsets")

    async def newest_kafka_access(self) -> KafkaAccessFile | None:
        """Return the newest ACLs and quotas that were archived from Kafka, or None. Raise CorruptFile."""
        raw = await self._tierer.call(m.read_kafka_snapshot(KafkaSeries.ACCESS))
        return None if raw is None else parse_kafka_access(raw, "Kafka's newest ACLs and quotas")

    async def newest_kafka_topics(self) -> KafkaTopicFile | None:
        raw = await self._tierer.call(m.read_kafka_snapshot(KafkaSeries.TOPICS))
        return None if raw is None else parse_kafka_topics(raw, "Kafka's newest topic settings")

    async def save_access(self, raw: bytes) -> None:
        await self._tierer.call(m.write_backup(Series.ACCESS, raw))

    async def newest_access(self) -> AccessFile | None:
        """Return the newest ACL and quota backup, or None. Raise CorruptFile if it cannot be parsed."""
        raw = await self._tierer.call(m.read_backup(Series.ACCESS))
        return None if raw is None else parse_access(raw, "the newest backup of the ACLs and quotas")
