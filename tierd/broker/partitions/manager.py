"""The table of all topics and partitions: lookup, loading at startup, and applying changes."""

import asyncio
import logging
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from tierd.base.clock import Clock
from tierd.base.errors import DiskFull, RemoteUnavailable, StartRefused, TierdError
from tierd.base.ids import NO_ID, PartitionId, TopicPartition, Uuid
from tierd.broker.common.error_codes import error_code_for
from tierd.broker.common.ports import RemoteTier, is_fenced
from tierd.broker.partitions.adoption import (
    check_duplicate_topic_ids,
    check_unregistered_partitions,
    checkpointed_partitions,
    infer_partition_count,
    log_nonzero_starts,
    topics_without_id,
)
from tierd.broker.partitions.data_dirs import DataDir, DataDirs, OfflinePartition, OfflinePartitions
from tierd.broker.partitions.log_startup import (
    UNCORRECTED,
    GapResolver,
    LogCorrection,
    begin_partition,
    check_tiering_not_disabled,
    defer_startup,
    is_behind_remote,
)
from tierd.broker.partitions.partition import Partition
from tierd.broker.partitions.registry import Registry, TopicRow
from tierd.broker.partitions.repair_log import RepairLog
from tierd.broker.partitions.topic_changes import (
    LogCreation,
    LogRemoval,
    LogStartUpdater,
    TopicChangeQueue,
    create_log,
    plan_removal,
)
from tierd.config.topic_changes import RevisedConfig
from tierd.config.topic_precedence import TopicDefaults, is_internal
from tierd.config.topic_settings import TopicSettings
from tierd.protocol.codes import ErrorCode
from tierd.remote.format.views import ClaimState, RemotePartition
from tierd.remote.transfer.scheduler import run_concurrently
from tierd.storage.errors import StorageFailed
from tierd.storage.format.file_names import LOG_START_CHECKPOINT
from tierd.storage.log.log import Log
from tierd.storage.logdir.log_directory import LogDirectory

log = logging.getLogger(__name__)

OnMissing = Callable[[Iterable[PartitionId]], None]
"""Receives the partitions of one topic whose directories have disappeared, before they are created again."""
_CONCURRENT_STARTS = 32
"""A partition that is behind the bucket needs about a dozen round trips to begin."""


@dataclass(slots=True)
class Topic:
    """A live topic. If tierd found it on disk instead of creating it, it may lack partitions below `row.partitions`."""

    row: TopicRow
    settings: TopicSettings
    partitions: dict[int, Partition] = field(default_factory=dict)
    offline: dict[int, OfflinePartition] = field(default_factory=dict)
    """The partitions in offline data directories. The others are still served."""
    read_only: bool = False
    """The topic is not in the registry and cannot be changed: it has no topic id, or is in archive or watch mode."""

    @property
    def name(self) -> str:
        return self.row.name

    @property
    def id(self) -> Uuid:
        return self.row.id

    @property
    def internal(self) -> bool:
        return is_internal(self.row.name)

    @property
    def is_complete(self) -> bool:
        """Whether every partition exists or is offline. False while the topic is being created."""
        return len(self.partitions) + len(self.offline) >= self.row.partitions

    def notify_tierer(self, tier: RemoteTier | None) -> None:
        """Send the topic's settings and partition count, unless it has no topic file."""
        if tier is not None and not self.internal and not self.read_only:
            tier.topic_changed(self.name, self.id, self.row.partitions, self.row.settings, self.row.created_ms)


class PartitionManager:
    """Owns all topics and partitions. At startup, call `load` and then `begin`. Event loop thread only."""

    def __init__(
        self,
        registry: Registry,
        directories: Sequence[LogDirectory],
        defaults: TopicDefaults,
        clock: Clock,
        *,
        node_id: int = 1,
        unusable: Iterable[DataDir] = (),
    ) -> None:
        """*directories* are open; the *unusable* ones could not be opened."""
        self.registry = registry
        self.repair_log = RepairLog(registry)
        self.defaults = defaults
        self.data_dirs = DataDirs(directories, unusable)
        self.log_starts = LogStartUpdater(self.data_dirs)
        self.offline_partitions = OfflinePartitions(registry, self.data_dirs)
        self.clock = clock
        self._node_id = node_id
        self._topics: dict[str, Topic] = {}
        self.names: dict[bytes, str] = {}
        """Topic names by topic id. Topics without an id are not included."""
        self._by_name: dict[tuple[str, int], Partition] = {}
        self._by_id: dict[PartitionId, Partition] = {}
        self._checkpointed_starts: set[TopicPartition] = set()
        self.waiting: set[PartitionId] = set()
        """Partitions that have not begun, because the bucket may have later records and is unreachable."""
        self.may_be_rolled_back = False
        """Whether this run began without the bucket, and without other proof that its logs are the latest."""
        self.known_outdated: set[PartitionId] = set()
        """Partitions that a client has shown to be outdated. They are not served again until the next startup."""
        self._tier: RemoteTier | None = None
        self._corrections: Mapping[PartitionId, LogCorrection] = {}
        self.changes = TopicChangeQueue()
        self._begin_lock = asyncio.Lock()
        """Keeps a partition from beginning twice when the claim succeeds while `begin` is still running."""
        self.generation = 0
        """Incremented whenever a topic is created, deleted or changed."""
        self.epoch = 0
        """The leader epoch of this run. Set by `begin`."""

    def get(self, topic: str, partition: int) -> Partition | None:
        """Return the partition even if its log is outdated. Requests use `serving`."""
        return self._by_name.get((topic, partition))

    def serving(self, topic: str, partition: int) -> Partition | None:
        """Return the partition if its log may be read and written. Otherwise, `missing_error` has the error code.

        The log may be outdated while the partition waits for the bucket or is behind a client, and once another
        instance owns the bucket. Any answer from it could then send a consumer back, or fail an idempotent producer.
        """
        found = self._by_name.get((topic, partition))
        if found is None or is_fenced(self._tier) or (self.waiting and found.id in self.waiting):
            return None
        return None if self.known_outdated and found.id in self.known_outdated else found

    def has_unconfirmed_end(self, partition: Partition) -> bool:
        """Return whether the bucket may still show later records of an earlier run, and this one has appended none.

        A snapshot that was put back looks like a reboot. To wait after each reboot would turn a bucket's outage into
        the broker's, so the log is served until a client turns out to be ahead of it.
        """
        local_log = partition.log
        return self._awaits_comparison(partition) and local_log.epoch_at(local_log.log_end - 1) != self.epoch

    def note_client_ahead(self, partition: Partition) -> bool:
        """Record that a client's offset or sequence number is beyond the log. Return whether that client must wait."""
        if self.has_unconfirmed_end(partition) and partition.id not in self.known_outdated:
            log.warning("a client is ahead of the log; waiting for the bucket", extra={"partition": str(partition)})
            self.known_outdated.add(partition.id)
        return self._awaits_comparison(partition)

    def _awaits_comparison(self, partition: Partition) -> bool:
        is_pending = self._tier is not None and self._tier.claim.state is ClaimState.PENDING
        return self.may_be_rolled_back and is_pending and partition.tiered

    def by_id(self, part: PartitionId) -> Partition | None:
        return self._by_id.get(part)

    def topic(self, name: str) -> Topic | None:
        return self._topics.get(name)

    def topic_by_id(self, topic_id: Uuid) -> Topic | None:
        return self._topics.get(self.names.get(topic_id.raw, ""))

    def topics(self) -> list[Topic]:
        return list(self._topics.values())

    def list_topic_ids(self) -> set[str]:
        return {str(topic.id) for topic in self._topics.values()}

    def topic_name(self, key: str | bytes) -> str | None:
        """Resolve a request's topic name or topic id to a name. Return None for an unknown id."""
        return self.names.get(key) if isinstance(key, bytes) else key

    def __iter__(self) -> Iterator[Partition]:
        """Iterate over the writable partitions. `get` also finds the read-only ones."""
        return iter(list(self._by_id.values()))

    @property
    def read_only(self) -> list[Partition]:
        """The partitions of read-only topics."""
        return [part for topic in self._topics.values() if topic.read_only for part in topic.partitions.values()]

    def __len__(self) -> int:
        return len(self._by_id)

    def list_ends(self) -> dict[PartitionId, int]:
        """Return the end offset of each internal log, and the high watermark of each other one that has records."""
        ends = {one.id: one.log.log_end for one in self._by_id.values() if one.internal}
        return {one.id: end for one in self._by_id.values() if (end := one.log.high_watermark)} | ends

    def list_untiered_starts(self) -> dict[PartitionId, int]:
        """Return the log start offsets above 0 of the users' logs without remote storage."""
        untiered = (one for one in self._by_id.values() if not one.internal and not one.tiered)
        return {one.id: one.log.log_start for one in untiered if one.log.log_start}

    @property
    def largest_producer_id(self) -> int | None:
        ids = (partition.log.largest_producer_id for partition in self)
        return max((largest for largest in ids if largest is not None), default=None)

    @property
    def directories(self) -> tuple[LogDirectory, ...]:
        """The online data directories."""
        return self.data_dirs.online

    def leader_of(self, topic: Topic, partition: int) -> int | None:
        """Return the leader's node id, or None if the partition is not served."""
        is_served = partition in topic.partitions and self.serving(topic.name, partition) is not None
        return self._node_id if is_served else None

    def exists(self, part: PartitionId) -> bool:
        """Return whether the partition is online or offline, and not deleted."""
        return self.by_id(part) is not None or self.offline_partitions.get(part) is not None

    def is_offline(self, name: TopicPartition) -> bool:
        """Return whether the partition exists, but its data directory is offline."""
        topic = self.topic(name.topic)
        return topic is not None and name.partition in topic.offline

    def missing_error(self, topic: str, partition: int) -> ErrorCode:
        """Return the error code for a partition that `serving` does not return."""
        if self.get(topic, partition) is not self.serving(topic, partition):
            return ErrorCode.NOT_LEADER_OR_FOLLOWER
        if self.is_offline(TopicPartition(topic, partition)):
            return ErrorCode.KAFKA_STORAGE_ERROR
        return ErrorCode.UNKNOWN_TOPIC_OR_PARTITION

    def load(self, on_missing: OnMissing | None = None, internal_counts: Mapping[str, int] | None = None) -> None:
        """Reconcile the registry with the data directories: finish deletions, adopt topics, create missing logs.

        Partitions that may be in an offline directory are not recreated. Raise OSError, or StartRefused if a topic has
        two ids or a partition has two directories. *internal_counts* has the configured partitions of internal topics.
        """
        self._resume_deletions()
        self.offline_partitions.recover_moves()
        self._checkpointed_starts = {
            name for log_dir in self.directories for name in checkpointed_partitions(log_dir, LOG_START_CHECKPOINT)
        }
        rows = {row.name: row for row in self.registry.topics()}
        found: dict[str, dict[int, Log]] = {}
        for directory in self.directories:
            for name, local_log in list(directory.logs.items()):
                if self.offline_partitions.is_authoritative(PartitionId(local_log.topic_id, name.partition)):
                    found.setdefault(name.topic, {})[name.partition] = local_log
        check_duplicate_topic_ids(rows, found)
        check_unregistered_partitions(self.registry, self.data_dirs, found)
        for topic, logs in found.items():
            rows[topic] = self._row_for(topic, logs, rows.get(topic), internal_counts or {})
        for row in rows.values():
            self.open_topic(row, found.get(row.name, {}), on_missing=on_missing)
        self.offline_partitions.save_placements((partition.id, partition.log) for partition in self)
        for row, logs in topics_without_id(self.directories, self._topics, self.clock.now_ms()):
            self.open_topic(row, logs, read_only=True)

    def _resume_deletions(self) -> None:
        deleted = {row.id for row in self.registry.deleted()}
        for directory in self.directories:
            for name, local_log in list(directory.logs.items()):
                if local_log.topic_id in deleted:
                    log.info("deletion resumed", extra={"partition": str(name)})
                    directory.remove(name)

    def _row_for(
        self, name: str, logs: Mapping[int, Log], row: TopicRow | None, internal_counts: Mapping[str, int]
    ) -> TopicRow:
        ids = {local_log.topic_id for local_log in logs.values()} | ({row.id} if row is not None else set())
        if len(ids) > 1:
            raise StartRefused(
                f"topic {name} has several ids: {', '.join(sorted(map(str, ids)))}; a partition directory or the "
                "state directory belongs to another topic of that name; move it away, or pass the matching --state"
            )
        if row is None:
            count = max(logs) + 1
            if name in internal_counts:
                has_empty_disk = any(not directory.logs for directory in self.directories)
                count = infer_partition_count(logs, internal_counts[name], has_empty_disk=has_empty_disk)
            row = TopicRow(
                id=ids.pop(),
                name=name,
                partitions=count,
                created_ms=self.clock.now_ms(),
                adopted=not is_internal(name),
            )
            self.registry.add(row)
            if not row.adopted:  # An internal topic is the same whether tierd or Kafka has created it.
                return row
            log.info("topic adopted", extra={"topic": name, "topic_id": str(row.id), "partitions": sorted(logs)})
            if not self.defaults.tiering:
                log_nonzero_starts(name, logs)
        elif max(logs, default=-1) >= row.partitions:
            row = replace(row, partitions=max(logs) + 1)
            self.registry.set_partitions(row.id, row.partitions)
        return row

    def open_topic(
        self, row: TopicRow, logs: Mapping[int, Log], *, read_only: bool = False, on_missing: OnMissing | None = None
    ) -> Topic:
        topic = Topic(row, self.defaults.resolve(row.name, row.config, adopted=row.adopted), read_only=read_only)
        logs, tiered = dict(logs), topic.settings.remote_storage_enable
        missing = []
        for number in range(row.partitions):
            if number in logs:
                continue
            part = PartitionId(row.id, number)
            if (outage := self.offline_partitions.find_offline(part)) is not None:
                topic.offline[number] = outage
            # An internal topic needs all its partitions, even if it was adopted.
            elif not row.adopted or topic.internal or self.offline_partitions.is_lost(part, tiered=tiered):
                missing.append(part)
        if missing and on_missing is not None:
            on_missing(filter(self.offline_partitions.has_placement, missing))
        for part in missing:
            logs[part.partition] = self._create_missing_log(topic, part.partition)
        for number, local_log in sorted(logs.items()):
            self.add_partition(topic, number, local_log)
        return self._register(topic)

    def _register(self, topic: Topic) -> Topic:
        self._topics[topic.name] = topic
        if topic.id != NO_ID:
            self.names[topic.id.raw] = topic.name
        self.generation += 1
        return topic

    async def begin(
        self,
        epoch: int,
        remotes: Mapping[PartitionId, RemotePartition],
        tier: RemoteTier | None,
        *,
        waiting: Iterable[PartitionId] = (),
        diverged: Collection[PartitionId] = (),
        corrections: Mapping[PartitionId, LogCorrection] | None = None,
    ) -> None:
        """Begin leader epoch *epoch* in every partition, at or above its remote end offset. Logs then accept appends.

        The *waiting* partitions, and those for which the bucket fails now, are left to `begin_waiting`. The local log
        of a *diverged* partition is discarded; for these, a bucket failure raises RemoteUnavailable.
        Also raise StartRefused.
        """

        async def begin_one(partition: Partition) -> None:
            partition.remote = remotes.get(partition.id)
            if partition.offline:
                return
            if tier is not None and tier.claim.state is not ClaimState.HELD and is_behind_remote(partition):
                self.waiting.add(partition.id)  # Its producer state must come from the bucket.
            if partition.id not in self.waiting:
                await self._begin_now(partition, tier, diverged=partition.id in diverged)
            if partition.id in self.waiting:
                await defer_startup(partition, self._corrections.get(partition.id, UNCORRECTED))
                partition.notify_tierer(tier)

        async with self._begin_lock:
            check_tiering_not_disabled(self, remotes)
            self.epoch, self._tier = epoch, tier
            self.waiting = set(waiting)
            self._corrections = corrections or {}
            await run_concurrently(self, begin_one, lambda: _CONCURRENT_STARTS)
            for directory in self.directories:  # A log may continue below its old recovery point.
                await asyncio.to_thread(directory.recovery_points_job())

    async def _begin_now(self, partition: Partition, tier: RemoteTier | None, *, diverged: bool) -> None:
        try:
            await self._try_begin(partition, tier, diverged=diverged)
        except RemoteUnavailable as error:
            if diverged:
                raise
            log.warning("cannot initialize partition from the bucket: %s", error, extra={"partition": str(partition)})
            self.waiting.add(partition.id)

    async def begin_waiting(self, tier: RemoteTier) -> None:
        """Begin the leader epoch in the partitions for which `begin` had to wait for the bucket.

        Call this once this instance holds the claim (owns the bucket prefix) and the remote state is known. All
        partitions are tried, and then the first TierdError or OSError is raised. Call again to retry those that failed.
        """
        failed: list[TierdError | OSError] = []

        async def begin_one(part: PartitionId) -> None:
            partition = self.by_id(part)
            if partition is not None and not partition.offline:
                partition.remote = tier.remote_partition(part)
                try:
                    await self._try_begin(partition, tier)
                except (TierdError, OSError) as error:
                    failed.append(error)
                    return
                log.info("partition is now served", extra={"partition": str(partition)})
            self.waiting.discard(part)

        async with self._begin_lock:
            await run_concurrently(sorted(self.waiting), begin_one, lambda: _CONCURRENT_STARTS)
        if failed:
            raise failed[0]

    async def _try_begin(self, partition: Partition, tier: RemoteTier | None, *, diverged: bool = False) -> None:
        try:
            known = partition.name in self._checkpointed_starts
            correction = self._corrections.get(partition.id, UNCORRECTED)
            await begin_partition(
                partition, self.epoch, tier, diverged=diverged, start_known=known, correction=correction
            )
        except (DiskFull, OSError) as error:
            if partition.offline:  # Another partition has found the same failure meanwhile.
                return
            data_dir = self.data_dirs.of(partition.log)
            if data_dir.directory is None or len(self.directories) == 1:
                raise
            data_dir.directory.health.fail(str(error))
            self.take_offline(data_dir)
        partition.wake()

    def add(self, row: TopicRow) -> Topic:
        """Add a registered topic without partitions. They follow through `plan_creation` and `add_logs`."""
        return self._register(Topic(row, self.defaults.resolve(row.name, row.config, adopted=row.adopted)))

    def configure(self, topic: Topic, revised: RevisedConfig, tier: RemoteTier | None) -> None:
        """Replace the topic's config overrides in memory. Raise TopicConfigError, without changing anything."""
        settings = self.defaults.resolve(topic.name, revised.config, adopted=topic.row.adopted)
        topic.row = topic.row.with_settings(revised)
        topic.settings = settings
        for partition in topic.partitions.values():
            partition.log.settings = settings
            partition.wake()
            partition.notify_tierer(tier)
        self.generation += 1

    def plan_creation(self, topic: Topic, numbers: Sequence[int]) -> list[LogCreation]:
        """Return the jobs that create new partitions in threads. Pass their results to `add_logs`."""
        return [
            LogCreation(TopicPartition(topic.name, number), topic.id, topic.settings, self.epoch, data_dirs)
            for number, data_dirs in zip(numbers, self.data_dirs.emptiest_first(len(numbers)), strict=True)
        ]

    def placements_of(self, topic: Topic, logs: Iterable[Log]) -> dict[PartitionId, str]:
        """Return the registry entries that record which data directory holds each newly created log."""
        return {PartitionId(topic.id, new.name.partition): self.data_dirs.of(new).id or "" for new in logs}

    def add_logs(self, topic: Topic, logs: Iterable[Log], tier: RemoteTier | None) -> None:
        """Start serving newly created logs whose placements are in the registry."""
        for local_log in logs:
            data_dir = self.data_dirs.of(local_log)
            assert data_dir.directory is not None
            data_dir.directory.adopt(local_log)
            partition = self.add_partition(topic, local_log.name.partition, local_log)
            GapResolver(partition, tier).start_watching()
            if data_dir.reason is not None:  # The directory went offline meanwhile.
                self._take_partition_offline(partition, data_dir)
            partition.notify_tierer(tier)
        self.generation += 1

    def withdraw(self, topic: Topic) -> LogRemoval:
        """Stop serving a topic, and return the job that removes its directories."""
        if self._topics.get(topic.name) is topic:
            del self._topics[topic.name]
            self.names.pop(topic.id.raw, None)
        self.generation += 1
        removed = []
        for number, partition in topic.partitions.items():
            partition.deleted = True
            self._by_name.pop((topic.name, number), None)
            self._by_id.pop(partition.id, None)
            partition.wake()
            if partition.archived:
                continue  # It has no directory.
            directory = self.data_dirs.of(partition.log).directory
            assert directory is not None
            removed.append((directory, partition))
        for number in topic.offline:
            self.offline_partitions.forget(PartitionId(topic.id, number))
        return plan_removal(removed)

    async def retire(self, topic: Topic) -> None:
        """Remove *topic* from the disk and the registry, without a tombstone. Hold the lock of `changes` if clients are
        served. Raise StorageFailed, DiskFull or OSError."""
        removed = await self.changes.in_thread(self.withdraw(topic).run)
        if len(removed) < len(topic.partitions) + len(topic.offline):
            raise StorageFailed(f"cannot remove all partitions of topic {topic.name}; restart to try again")
        await self.changes.in_thread(self.registry.remove, topic.id)
        log.info(
            "removed a topic from the disk; it stays in the bucket",
            extra={"topic": topic.name, "topic_id": str(topic.id)},
        )

    def check_disk_error(self, partition: Partition, error: BaseException) -> None:
        """Take the partition's data directory offline if *error* indicates a disk failure."""
        directory = self.data_dirs.of(partition.log).directory
        if directory is not None:
            directory.health.note(error)

    def handle_error(self, partition: Partition, error: TierdError | OSError, event: str) -> ErrorCode:
        """Log *error* as *event*, check for disk failure, and return the error code."""
        log.error(event, extra={"partition": str(partition), "why": str(error)})
        self.check_disk_error(partition, error)
        return error_code_for(error)

    def take_offline(self, data_dir: DataDir) -> None:
        """Take all partitions of a data directory offline. They have no leader until the next startup."""
        if data_dir.directory is None or data_dir.reason is not None:
            return
        data_dir.reason = data_dir.directory.health.reason or "disk failure"
        self.generation += 1
        for partition in (*self, *self.read_only):
            if self.data_dirs.of(partition.log) is data_dir:
                self._take_partition_offline(partition, data_dir)
        log.error("partitions are offline", extra={"directory": str(data_dir.path), "why": data_dir.reason})

    def _take_partition_offline(self, partition: Partition, data_dir: DataDir) -> None:
        name = partition.name
        topic = self._topics[name.topic]
        del topic.partitions[name.partition]
        del self._by_name[name.topic, name.partition]
        self._by_id.pop(partition.id, None)
        topic.offline[name.partition] = self.offline_partitions.add(partition.id, data_dir, partition.log)
        partition.offline = True
        partition.wake()

    def add_partition(self, topic: Topic, number: int, local_log: Log) -> Partition:
        partition = Partition(local_log, PartitionId(topic.id, number), internal=topic.internal)
        topic.partitions[number] = partition
        self._by_name[topic.name, number] = partition
        if not topic.read_only:
            self._by_id[partition.id] = partition
            if self.defaults.has_own_wal and partition.tiered and local_log.has_transactions:
                local_log.uncut_start = local_log.log_start  # The last run may have ended between two markers.
        return partition

    def _create_missing_log(self, topic: Topic, number: int) -> Log:
        (data_dirs,) = self.data_dirs.emptiest_first()
        directory, created = create_log(data_dirs, TopicPartition(topic.name, number), topic.id, topic.settings)
        directory.adopt(created)
        return created
