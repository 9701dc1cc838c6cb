"""Promotion (`serve --promote`): continues a mirror's directory in own mode. It needs the bucket, but not the source.

`CutStep` has ended the logs at the cut by now.

An interrupted promotion can be repeated, and the registry records own mode last. Until then, no client is served,
and only `--promote` starts the directory again. Event loop thread only.
"""

import asyncio
import logging
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from threading import Event

from tierd.base.clock import Clock
from tierd.base.errors import RemoteUnavailable
from tierd.base.files import Disk, path_exists
from tierd.base.futures import shield
from tierd.base.ids import PartitionId
from tierd.base.text import printable
from tierd.broker.broker import Broker
from tierd.broker.disaster_recovery import restore_partitions
from tierd.broker.partitions.data_dirs import NO_DIRECTORY, DataDir
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.registry import Registry, TopicRow
from tierd.broker.topics.manager import accept_cluster_factors
from tierd.config.cleanup_policy import SourcePolicy
from tierd.config.listeners import AccessSettings
from tierd.config.state_files import CATALOG
from tierd.config.topic_precedence import TopicDefaults
from tierd.config.topic_settings import MAX_PARTITIONS
from tierd.daemon import registry_state
from tierd.daemon.reporting import MetadataBackupClient
from tierd.daemon.startup.data_directories import advise_lost, remove_markers
from tierd.daemon.startup.disaster_recovery import to_topic_state
from tierd.daemon.startup.kafka_metadata import (
    apply_topic_settings,
    import_access,
    keep_limits,
    publish_promotion,
    read_kafka_access,
    restore_archived_groups,
)
from tierd.daemon.startup.log_bounds import LogBoundsRecord
from tierd.daemon.startup.repair_reports import quarantine_batches, report_notes
from tierd.daemon.tierer.client import TiererClient
from tierd.mirror.saved_state import SavedState
from tierd.reader.inventory.archive_contents import has_recovery_points
from tierd.remote.errors import KeyMissing
from tierd.remote.format.claims import CutRecord, read_cut_record
from tierd.remote.format.kafka_snapshots import KafkaTopicSettings
from tierd.remote.format.topic_files import is_displaced
from tierd.remote.format.views import ClaimState
from tierd.remote.stores.factory import Bucket, open_bucket
from tierd.storage.logdir.log_directory import LogDirectory
from tierd.storage.segment.index_rebuild import LoadCancelled
from tierd.tiering.interface.options import OpenRequest, Role, TiererOptions
from tierd.tiering.interface.repairs import LogBounds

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
            state = to_topic_state(row)
            assert tierer.local_state is not None
            tierer.local_state.record_adopted([state])
            tierer.local_state.topic_changed(state)

    def _plan_row(self, row: TopicRow, source: KafkaTopicSettings | None, defaults: TopicDefaults) -> TopicRow:
        """The cleanup policy applies, because the archived history is not compacted. Retention stays the mirror's."""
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


# --- Ends the archive of a Kafka cluster at the cut, before own mode continues it, and fits the local state to that.
# `recovery/promotion/procedure.py` explains the rule. This precedes the startup comparison, and runs in threads of
# the broker's process, because the tierer has not opened the bucket yet.
_ATTEMPTS = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class CutStep:
    """The partitions must not be loaded yet. The views of *request* are the logs in the *directories*."""

    options: TiererOptions
    request: OpenRequest
    disk: Disk
    clock: Clock
    registry: Registry
    directories: Sequence[LogDirectory]
    bounds: LogBoundsRecord
    is_wanted: bool
    """If not, only a cut that has begun to truncate the logs is completed."""
    _stopped: Event = field(default_factory=Event)

    async def run(self) -> bool:
        """Return whether the logs end at the cut. Raise TierdError or OSError."""
        work = asyncio.ensure_future(asyncio.to_thread(self._run))
        try:
            return await shield(work)
        except asyncio.CancelledError:  # the thread must end before the data directories are closed
            self._stopped.set()
            await asyncio.gather(work, return_exceptions=True)
            raise

    def _run(self) -> bool:
        remote = self.options.remote
        assert remote.url is not None
        with open_bucket(remote.url, remote, self.disk, self.clock, writable=True, with_keys=True) as bucket:
            return self._retry(bucket)

    def _retry(self, bucket: Bucket) -> bool:
        """Make a few attempts, unless the bucket takes the startup timeout to fail."""
        for attempt in range(1, _ATTEMPTS + 1):
            self._check_stop()
            started_ms = self.clock.monotonic_ms()
            try:
                return self._attempt(bucket)
            except KeyMissing:
                raise
            except RemoteUnavailable as error:
                if attempt == _ATTEMPTS or self.clock.monotonic_ms() - started_ms > self.options.startup_timeout_ms:
                    action = "promote the mirror of" if self.request.role is Role.PROMOTION else "take over"
                    cause = f"the bucket is unreachable: {printable(str(error))}"
                    raise RemoteUnavailable(f"cannot {action} {bucket.url}: {cause}") from error
                log.warning("cannot claim the bucket yet", extra={"detail": error})
            time.sleep(attempt * self.options.retry_ms / 1000)
        raise AssertionError("the last attempt returns or raises")

    def _attempt(self, bucket: Bucket) -> bool:
        if not has_recovery_points(bucket):  # a promotion may have been interrupted after its cut
            return self.request.role is Role.PROMOTION and read_cut_record(bucket.store, bucket.keys) is not None
        if not self.is_wanted and read_cut_record(bucket.store, bucket.keys) is None:
            return False
        from tierd.recovery.promotion.procedure import InPlaceCut

        return InPlaceCut(
            bucket=bucket,
            disk=self.disk,
            clock=self.clock,
            options=self.options,
            request=self.request,
            remove_local_logs=self._remove_local_logs,
            check_stop=self._check_stop,
        ).run()

    def _check_stop(self) -> None:
        if self._stopped.is_set():
            raise LoadCancelled("startup was interrupted while ending the logs at the cut")

    def _remove_local_logs(self, record: CutRecord) -> None:
        """Remove the logs that go beyond the cut, and whatever remembers their ends. They continue from the bucket.

        The catalog is a cache, and would take the deleted segments for lost ones.
        """
        self.bounds.save(_limit_bounds(self.bounds.bounds, record))
        if not record.truncated:
            return
        truncated = {item.part: item for item in record.truncated}
        for directory in self.directories:
            for name, local_log in list(directory.logs.items()):
                item = truncated.get(PartitionId(local_log.topic_id, name.partition))
                if item is not None and local_log.log_end > item.end:
                    if item.has_losses:
                        quarantine_batches(directory, local_log, local_log.log_start)
                    self.registry.place({item.part: NO_DIRECTORY})
                    directory.remove(name)
            directory.write_checkpoints()
        for suffix in ("-wal", "-shm", ""):
            if path_exists(path := self.options.state_dir / (CATALOG + suffix)):
                self.disk.unlink(path)
        self.disk.fsync_dir(self.options.state_dir)


def _limit_bounds(recorded: Mapping[PartitionId, LogBounds], record: CutRecord) -> dict[PartitionId, LogBounds]:
    first_appends = {topic.topic_id: topic.first_append for topic in record.topics}
    ends = {
        part: first_appends[part.topic_id].get(part.partition, 0) for part in recorded if part.topic_id in first_appends
    }
    ends |= {item.part: item.end for item in record.truncated}
    return {
        part: LogBounds(min(bounds.start, ends[part]), min(bounds.end, ends[part])) if part in ends else bounds
        for part, bounds in recorded.items()
    }
