"""Constructs the broker's components and wires them together, in dependency order."""

from concurrent.futures import ThreadPoolExecutor
from typing import Protocol

from tierd.base.clock import Clock
from tierd.base.clock_guard import ClockGuard
from tierd.base.errors import StartRefused
from tierd.base.ids import PartitionId, TopicPartition
from tierd.broker.api.topics import DeleteRecords
from tierd.broker.common.audit_log import AuditFileSink, AuditLogSink, Auditor, Denial
from tierd.broker.common.counters import Counters
from tierd.broker.common.ports import BatchValidator, RemoteTier, Worker
from tierd.broker.common.tasks import PeriodicBackup
from tierd.broker.fetch.handler import FetchHandler
from tierd.broker.fetch.remote_reads import RemoteReadManager
from tierd.broker.fetch.session import FetchSessionCache
from tierd.broker.groups.admin_handlers import OffsetExpiration
from tierd.broker.groups.classic_model import GroupLimits
from tierd.broker.groups.consumer_group_manager import ConsumerGroupManager
from tierd.broker.groups.coordinator import GroupCoordinator
from tierd.broker.groups.offset_backup import OffsetBackup, OffsetBackupStore, OffsetChanges
from tierd.broker.groups.offset_handlers import TransactionalOffsets
from tierd.broker.maintenance.file_monitor import SegmentRepairer
from tierd.broker.maintenance.housekeeping import DeletionUploader, Housekeeping
from tierd.broker.maintenance.log_cleaner import LogCleaner
from tierd.broker.maintenance.log_dir_moves import LogDirMover
from tierd.broker.maintenance.space_keeper import SpaceKeeper
from tierd.broker.network.sasl.scram import CredentialStore
from tierd.broker.partitions.bucket_commit import BucketCommitter
from tierd.broker.partitions.disk_throttle import DiskThrottle
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.registry import Registry
from tierd.broker.produce import DeferredAppendQueue, DeferredResult, ProduceHandler, ThreadValidator
from tierd.broker.quotas.manager import ClientQuotaManager
from tierd.broker.security.acl_handlers import AccessBackup, AccessBackupStore
from tierd.broker.security.authorizer import Authorizer
from tierd.broker.topics.internal_topic import InternalTopic
from tierd.broker.topics.manager import TopicLookup, TopicManager
from tierd.broker.topics.mirror_mode import MirroredLogs
from tierd.broker.transactions.coordinator import TransactionCoordinator, TransactionLimits
from tierd.broker.transactions.markers import BucketTransactions, CommitMarkerTracker, MarkerWriter
from tierd.broker.transactions.ports import ProducerIdManager
from tierd.broker.transactions.recovery import TransactionRecovery
from tierd.broker.wal.cutter import WalCutter
from tierd.config.model import Settings
from tierd.config.modes import mode_of, writes_wal
from tierd.config.topic_names import OFFSETS_TOPIC, TRANSACTIONS_TOPIC
from tierd.remote.format.topic_files import find_origin


class MetadataBackupTier(OffsetBackupStore, AccessBackupStore, Protocol):
    """Stores backups of group offsets, ACLs and quotas in the bucket, for recovery after the disks are lost."""


class BrokerComponents:
    """Constructs and holds all components of the broker. `Broker` starts and stops them."""

    def __init__(
        self,
        settings: Settings,
        registry: Registry,
        partitions: PartitionManager,
        tier: RemoteTier | None,
        clock: Clock,
        *,
        worker: Worker | None,
        validator: BatchValidator | None,
        backup_tier: MetadataBackupTier | None = None,
    ) -> None:
        self.settings, self.partitions, self.tier, self._clock = settings, partitions, tier, clock
        self.counters = Counters()
        self.clock_guard = ClockGuard(clock)
        self.read_threads = ThreadPoolExecutor(4, "reads")
        self.lookup_threads = ThreadPoolExecutor(2, "lookups")
        self._legacy_values = any(directory.zookeeper_mode for directory in partitions.directories)
        self._build_maintenance()
        self._build_topics(worker)
        self._build_access_control(registry)
        self._build_fetch()
        self._build_groups(registry, backup_tier)
        self._build_transactions(registry)
        self._build_produce(validator)

    def _build_maintenance(self) -> None:
        self.space_keeper = SpaceKeeper(
            self.partitions, evict_bytes=_evict_bytes(self.settings), reserve_bytes=self.settings.disk_reserve_bytes
        )
        self.housekeeping = Housekeeping(
            self.partitions,
            self.tier,
            self._clock,
            self.clock_guard,
            self.space_keeper,
            self.counters,
            retention_check_ms=self.settings.retention_check_ms,
            producer_expiry_ms=self.settings.transactions.producer_expiry_ms,
        )
        self.wal = self._create_wal_cutter()
        self.segment_repairer = SegmentRepairer(self.partitions, self.tier, self.housekeeping.fail)
        self.commits = self.housekeeping.commits
        self.bucket_commits = self._create_bucket_committer()

    def _build_topics(self, worker: Worker | None) -> None:
        uploader = DeletionUploader(self.housekeeping, self.tier, None if self.wal is None else self.wal.sync)
        self.topics = TopicManager(self.partitions, self.tier, self._clock, uploader)
        self.mirrored_logs = MirroredLogs(
            self.partitions, self.topics, self.tier, appended=self.housekeeping.appended, flush=self.housekeeping.flush
        )
        self.moves = LogDirMover(self.partitions, self.tier, self.commits)
        self.delete_records = DeleteRecords(self.partitions, self.tier, uploader)
        self.log_cleaner = None if worker is None else self._create_log_cleaner(worker)

    def _build_access_control(self, registry: Registry) -> None:
        self.users = CredentialStore(registry)
        self.audit = _audit(self.settings, self._clock)
        self.authorizer = self._authorizer(registry)
        self.quotas = ClientQuotaManager(
            registry,
            self._clock,
            windows=self.settings.access.quota_windows,
            window_s=self.settings.access.quota_window_s,
        )

    def _build_fetch(self) -> None:
        self.remote_reads = None if self.tier is None else RemoteReadManager(self.tier, self._clock, self.counters)
        self.fetch_sessions = FetchSessionCache(self._clock, self.settings.fetch_session_slots, self.partitions.names)
        self.fetch = FetchHandler(
            self.partitions, self.remote_reads, self.counters, self.authorizer, self.fetch_sessions
        )

    def _build_groups(self, registry: Registry, backup_tier: MetadataBackupTier | None) -> None:
        self.topic_ids = TopicLookup(self.partitions)
        self.offsets = self._internal(OFFSETS_TOPIC, self.settings.offsets_topic_partitions)
        self.coordinator = GroupCoordinator(
            self.offsets, self._clock, limits=_group_limits(self.settings), legacy_values=self._legacy_values
        )
        self.consumer_groups = ConsumerGroupManager(self.coordinator, self.topic_ids)
        self.expiry = OffsetExpiration(
            self.coordinator,
            self.clock_guard,
            retention_ms=self.settings.groups.retention_minutes * 60_000,
            every_ms=self.settings.groups.expiry_check_ms,
        )
        self.exports = () if backup_tier is None else self._exports(registry, backup_tier)

    def _build_transactions(self, registry: Registry) -> None:
        self.producer_ids = ProducerIdManager(registry, self._clock, lambda: self.partitions.largest_producer_id)
        self.marker_tracker = self._create_marker_tracker()
        self.markers = MarkerWriter(
            self.partitions,
            self._clock,
            self.commits,
            TransactionalOffsets(self.coordinator),
            appended=self.housekeeping.appended,
            tracker=self.marker_tracker,
        )
        state_log = self._internal(TRANSACTIONS_TOPIC, self.settings.transactions.topic_partitions)
        self.transactions = self._transactions(state_log)
        self.transaction_recovery = TransactionRecovery(
            self.partitions, state_log, self.markers, self.transactions, self.producer_ids
        )

    def _build_produce(self, validator: BatchValidator | None) -> None:
        self.deferred_appends: DeferredAppendQueue[DeferredResult] = DeferredAppendQueue(validator or ThreadValidator())
        self.disk_throttle = DiskThrottle(
            self.partitions.data_dirs,
            self._clock,
            self.settings.disk_slow_bytes,
            self.settings.disk_reserve_bytes,
            is_default=self.settings.is_disk_slow_default,
        )
        self.produce = ProduceHandler(
            self.partitions,
            self._clock,
            self.counters,
            self.commits,
            self.deferred_appends,
            verifier=self.transactions,
            bucket=self.bucket_commits,
            appended=self.disk_throttle.wrap_append_callback(self.housekeeping.produced),
            authorizer=self.authorizer,
            is_mirror=mode_of(self.settings).mirrors_cluster,
        )

    def set_disk_thresholds(self, settings: Settings) -> None:
        self.space_keeper.evict_bytes = _evict_bytes(settings)
        self.disk_throttle.set_limit(settings.disk_slow_bytes, is_default=settings.is_disk_slow_default)

    def _create_wal_cutter(self) -> WalCutter | None:
        interval_ms = self.settings.remote.wal_interval_ms
        if self.tier is None or interval_ms is None or not writes_wal(self.settings):
            return None
        return WalCutter(self.partitions, self.housekeeping, self.tier, interval_ms)

    def _create_bucket_committer(self) -> BucketCommitter | None:
        if self.wal is None or self.tier is None or not self.partitions.defaults.has_own_wal:
            return None
        interval_ms = self.settings.remote.wal_acks_interval_ms
        committer = BucketCommitter(
            self.partitions, self.tier, self.wal, interval_ms=interval_ms, committed=self.housekeeping.appended
        )
        self.wal.listeners.append(committer)
        return committer

    def _create_marker_tracker(self) -> CommitMarkerTracker | None:
        if self.wal is None or self.tier is None or self.bucket_commits is None:
            return None
        tracker = CommitMarkerTracker(
            self.partitions, self.tier, self.bucket_commits, lambda: self.transactions.resume()
        )
        self.wal.listeners.append(tracker)
        return tracker

    def _create_log_cleaner(self, worker: Worker) -> LogCleaner:
        return LogCleaner(
            self.partitions,
            worker,
            self.housekeeping.flusher,
            self.tier,
            self._clock,
            self.counters,
            self.settings.cleaner,
            reserve_bytes=self.settings.disk_reserve_bytes,
            clock_guard=self.clock_guard,
            changed=self.housekeeping.appended,
        )

    def _authorizer(self, registry: Registry) -> Authorizer | None:
        access = self.settings.access
        if not access.authorizer:
            return None
        return Authorizer(
            registry,
            super_users=access.super_users,
            allow_without_acl=access.allow_without_acl,
            on_denied=self._on_denied,
            find_origin=self._find_origin,
        )

    def _find_origin(self, name: str) -> str | None:
        topic = self.partitions.topic(name)
        return None if topic is None else find_origin(name, topic.id)

    def _on_denied(self, denied: Denial) -> None:
        self.counters.denied += 1
        if self.audit is not None:
            self.audit.denied(denied)

    def _internal(self, name: str, default_partitions: int) -> InternalTopic:
        return InternalTopic(
            name,
            self.topics,
            self.partitions,
            self._clock,
            self.read_threads,
            appended=self.housekeeping.appended,
            commits=self.commits,
            default_partitions=default_partitions,
        )

    def _exports(self, registry: Registry, backup_tier: MetadataBackupTier) -> tuple[PeriodicBackup, ...]:
        every_ms, enforced = self.settings.remote.groups_interval_ms, bool(self.settings.access.authorizer)
        access = AccessBackup(registry, backup_tier, self._clock, every_ms, enforced=enforced)
        if mode_of(self.settings).mirrors_cluster:  # The bucket holds the source's groups.
            return (access,)
        bounds = self.partitions.list_ends, self.partitions.list_untiered_starts
        sync_wal = None if self.wal is None else self.wal.sync
        if self.wal is not None:
            self.wal.listeners.append(OffsetChanges(self.coordinator, self.offsets, self._list_offsets_topic_ends))
        return OffsetBackup(self.coordinator, self.offsets, backup_tier, every_ms, *bounds, sync_wal), access

    def _list_offsets_topic_ends(self) -> dict[PartitionId, int]:
        topic = self.partitions.topic(OFFSETS_TOPIC)
        return {} if topic is None else {partition.id: partition.log.log_end for partition in topic.partitions.values()}

    def _transactions(self, state_log: InternalTopic) -> TransactionCoordinator:
        config = self.settings.transactions
        bucket = self.bucket_commits
        return TransactionCoordinator(
            state_log,
            self.markers,
            self._clock,
            self.producer_ids.next_id,
            clock_guard=self.clock_guard,
            epoch=lambda: self.partitions.epoch,
            on_disk=self._on_disk,
            is_offline=self.partitions.is_offline,
            fenced_below=lambda: self.producer_ids.fenced_below,
            bucket=None if bucket is None else BucketTransactions(self.partitions, self.commits, bucket),
            limits=TransactionLimits(
                max_timeout_ms=config.max_timeout_ms, unused_ms=config.unused_ms, memory_bytes=config.memory_bytes
            ),
            legacy_values=self._legacy_values,
            on_fatal_error=self.housekeeping.fail,
        )

    def _on_disk(self, name: TopicPartition) -> bool:
        """Return whether the partition's acknowledged writes are durable."""
        found = self.partitions.get(name.topic, name.partition)
        return found is not None and found.log.commits


def _evict_bytes(settings: Settings) -> int | None:
    can_evict = mode_of(settings).owns_logs and settings.remote.url is not None
    return settings.disk_evict_bytes if can_evict else None


def _audit(settings: Settings, clock: Clock) -> Auditor | None:
    """Create the audit log writer, or return None if auditing is disabled.

    Raise StartRefused if the audit file cannot be opened.
    """
    sinks: list[AuditFileSink | AuditLogSink] = [AuditLogSink()] if settings.access.audit_log else []
    if settings.access.audit_file is not None:
        try:
            sinks.append(AuditFileSink(settings.access.audit_file))
        except OSError as error:
            raise StartRefused(f"cannot open tierd.audit.file: {error}") from error
    return Auditor(sinks, clock) if sinks else None


def _group_limits(settings: Settings) -> GroupLimits:
    groups = settings.groups
    return GroupLimits(
        initial_delay_ms=groups.initial_delay_ms,
        max_size=groups.max_size,
        offset_metadata=groups.offset_metadata,
        consumer_session_ms=groups.consumer_session_ms,
        consumer_heartbeat_ms=groups.consumer_heartbeat_ms,
        consumer_max_size=groups.consumer_max_size,
        memory_bytes=groups.memory_bytes,
    )
