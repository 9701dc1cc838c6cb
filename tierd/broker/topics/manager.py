"""Creates, deletes, grows and reconfigures topics.

A change is first made durable in the topic database (the registry), then applied to the directories, and then reported
to the child process that accesses the bucket (the tierer). Blocking work runs in threads.
"""

import asyncio
import logging
import sqlite3
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from tierd.base.clock import Clock
from tierd.base.errors import DiskFull, TierdError
from tierd.base.ids import NO_ID, Uuid
from tierd.broker.common.ports import ApiError, RemoteTier, TopicLayout, is_fenced
from tierd.broker.maintenance.housekeeping import DeletionUploader
from tierd.broker.partitions.bucket_commit import try_probe
from tierd.broker.partitions.manager import PartitionManager, Topic
from tierd.broker.partitions.partition import Partition
from tierd.broker.partitions.registry import Registry, TopicRow
from tierd.config.model import Settings
from tierd.config.topic_definitions import TopicConfigError
from tierd.config.topic_names import collision_key, find_name_error
from tierd.config.topic_precedence import is_internal
from tierd.config.topic_settings import MAX_PARTITIONS
from tierd.protocol.codes import ErrorCode
from tierd.remote.object_keys import MAX_PORTABLE_TOPIC_CHARS
from tierd.storage.fs.node_and_topic_ids import generate_id
from tierd.storage.log.log import Log

log = logging.getLogger(__name__)

_CREATE_BATCH = 64
"""Partitions that are created concurrently and then served."""
_NAME_CHECK_S = 10


class TopicError(ApiError):
    """A topic operation was rejected."""


class TopicManager:
    """Validates and applies topic changes. Event loop thread only."""

    def __init__(
        self, partitions: PartitionManager, tier: RemoteTier | None, clock: Clock, uploader: DeletionUploader
    ) -> None:
        self._partitions = partitions
        self._uploader = uploader
        self._tier = tier
        self._clock = clock
        self._changes = partitions.changes

    async def resume(self) -> None:
        """At startup, report all topics and all unconfirmed deletions to the tierer."""
        registry = self._partitions.registry
        for topic in self._partitions.topics():
            topic.notify_tierer(self._tier)
        for row in await self._changes.in_thread(registry.deleted):
            await self._report_deleted(row)

    def check_name(self, name: str) -> None:
        """Raise TopicError if the name of a new topic is invalid or in use."""
        if (reason := find_name_error(name)) is not None:
            raise TopicError(ErrorCode.INVALID_TOPIC_EXCEPTION, reason)
        if self._partitions.topic(name) is not None:
            raise TopicError(ErrorCode.TOPIC_ALREADY_EXISTS, f"Topic '{name}' already exists.")

    def check(self, name: str, partitions: int, config: Mapping[str, str]) -> dict[str, str]:
        """Validate a new topic and return its normalized config. Raise TopicError."""
        self.check_name(name)
        key = collision_key(name)
        for topic in self._partitions.topics():
            if collision_key(topic.name) == key:
                raise TopicError(
                    ErrorCode.INVALID_TOPIC_EXCEPTION, f"Topic '{name}' collides with existing topic: {topic.name}"
                )
        if not 0 < partitions <= MAX_PARTITIONS:
            raise TopicError(
                ErrorCode.INVALID_PARTITIONS, f"Number of partitions must be 1 to {MAX_PARTITIONS}, got {partitions}."
            )
        try:
            return self._partitions.defaults.check(name, config)
        except TopicConfigError as error:
            raise TopicError(ErrorCode.INVALID_CONFIG, str(error)) from error

    async def check_archivable(self, name: str) -> None:
        """Raise TopicError if the name is too long for the object store's keys.

        If the store cannot be asked, the name is allowed; a later failure to upload the topic is reported in status.
        """
        if self._tier is None or len(name) <= MAX_PORTABLE_TOPIC_CHARS or find_name_error(name) is not None:
            return
        try:
            async with asyncio.timeout(_NAME_CHECK_S):
                reason = await self._tier.check_topic_name(name)
        except (TierdError, TimeoutError) as error:
            fields = {"topic": name, "error": str(error) or "timed out"}
            log.warning("cannot check whether the object store accepts a long topic name", extra=fields)
            return
        if reason is not None:
            message = f"Topic name is invalid: it has {len(name)} characters, but {reason}"
            log.warning("topic not created: %s", reason, extra={"topic": name})
            raise TopicError(ErrorCode.INVALID_TOPIC_EXCEPTION, message)

    async def _probe_store_for(self, config: Mapping[str, str]) -> None:
        if self._partitions.defaults.has_own_wal and config.get("tierd.acks.durability") == "bucket":
            await try_probe(self._partitions, self._tier)

    async def create(
        self, name: str, partitions: int, config: Mapping[str, str], topic_id: Uuid | None = None
    ) -> Topic:
        """Create the topic. Raise TopicError, DiskFull or OSError, leaving nothing behind.

        A topic with a given *topic_id* stays incomplete instead, because a deletion would put a tombstone on that id.
        """
        if self._partitions.topic(name) is None:
            await self.check_archivable(name)
            await self._probe_store_for(config)
        return await self._changes.run_shielded(self._create(name, partitions, config, topic_id))

    async def _create(self, name: str, partitions: int, config: Mapping[str, str], topic_id: Uuid | None) -> Topic:
        registry = self._partitions.registry
        async with self._changes.lock:
            checked = self.check(name, partitions, config)
            row = TopicRow(
                id=topic_id or generate_id(),
                name=name,
                partitions=partitions,
                created_ms=self._clock.now_ms(),
                config=checked,
            )
            try:
                await self._changes.in_thread(registry.add, row)
            except sqlite3.IntegrityError as error:
                reason = f"the registry already has a topic with the name {name} or the id {row.id}"
                raise TopicError(ErrorCode.TOPIC_ALREADY_EXISTS, reason) from error
            topic = self._partitions.add(row)
            try:
                await self._create_partitions(topic, range(partitions))
            except DiskFull, OSError:
                if topic_id is not None:
                    topic.notify_tierer(self._tier)
                    raise
                await self._remove(topic)
                await self._changes.in_thread(registry.mark_deleted, row.id, self._clock.now_ms())
                await self._changes.in_thread(registry.forget, row.id)
                raise
            topic.notify_tierer(self._tier)
            log.info("topic created", extra={"topic": name, "topic_id": str(row.id), "partitions": partitions})
            return topic

    async def _create_partitions(self, topic: Topic, numbers: Sequence[int]) -> None:
        """Create partitions. Raise DiskFull or OSError, keeping those that were created."""
        registry = self._partitions.registry
        for at in range(0, len(numbers), _CREATE_BATCH):
            jobs = self._partitions.plan_creation(topic, numbers[at : at + _CREATE_BATCH])
            done = await asyncio.gather(*(self._changes.in_thread(job.run) for job in jobs), return_exceptions=True)
            created = [result for result in done if isinstance(result, Log)]
            failed = [result for result in done if isinstance(result, BaseException)]
            try:
                await self._changes.in_thread(registry.place, self._partitions.placements_of(topic, created))
            finally:
                self._partitions.add_logs(topic, created, self._tier)
            if self._partitions.topic(topic.name) is not topic:
                await self._remove(topic)
                raise TopicError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"Topic '{topic.name}' was deleted meanwhile.")
            if failed:
                raise failed[0]

    async def _remove(self, topic: Topic) -> None:
        removed = await self._changes.in_thread(self._partitions.withdraw(topic).run)
        await self._changes.in_thread(self._partitions.registry.unplace, removed)

    async def close(self) -> None:
        """Wait for the changes in progress."""
        await self._changes.close()

    async def ensure(self, name: str, partitions: int, config: Mapping[str, str] | None = None) -> Topic:
        """Return the topic, creating it if necessary. Raise the errors of `create`."""
        known = self._partitions.topic(name)
        if known is not None and known.is_complete:
            return known
        try:
            return await self.create(name, partitions, config or {})
        except TopicError as error:
            known = self._partitions.topic(name)
            if error.code is ErrorCode.TOPIC_ALREADY_EXISTS and known is not None:
                return known
            raise

    def check_deletable(self, topic: Topic) -> None:
        """Raise TopicError if the topic is internal or read-only."""
        if is_internal(topic.name):
            raise TopicError(ErrorCode.INVALID_REQUEST, f"{topic.name} is an internal topic and cannot be deleted")
        self._check_writable(topic)

    def _check_writable(self, topic: Topic) -> None:
        if topic.read_only:
            raise TopicError(ErrorCode.POLICY_VIOLATION, f"topic {topic.name} is read-only because it has no topic id")
        if is_fenced(self._tier):
            reason = f"topic {topic.name} is read-only because another instance has claimed the bucket; change it there"
            raise TopicError(ErrorCode.POLICY_VIOLATION, reason)

    async def delete(self, topic: Topic) -> None:
        """Upload the topic's records and delete it. Raise TopicError if it is internal, read-only or already deleted.

        Most records are uploaded without the lock. The others, which arrive meanwhile or follow an open transaction,
        are uploaded once the deletion is durable.
        """
        self.check_deletable(topic)
        await self._uploader.upload(_list_log_ends(topic), is_last_attempt=False)
        self.check_deletable(topic)
        await self._changes.run_shielded(self._delete(topic))

    async def _delete(self, topic: Topic) -> None:
        registry = self._partitions.registry
        async with self._changes.lock:
            if self._partitions.topic(topic.name) is not topic:
                raise TopicError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"Topic '{topic.name}' is already deleted.")
            now_ms = self._clock.now_ms()
            await self._changes.in_thread(registry.mark_deleted, topic.id, now_ms)
            for partition in topic.partitions.values():
                partition.is_being_deleted = True
            await self._uploader.upload(_list_log_ends(topic))
            await self._remove(topic)
            for row in await self._changes.in_thread(registry.deleted):
                if row.id == topic.id:
                    await self._report_deleted(row)
            log.info("topic deleted", extra={"topic": topic.name, "topic_id": str(topic.id)})

    async def retire(self, topic: Topic) -> None:
        """Remove the topic from the disk, but not from the bucket. Raise StorageFailed, DiskFull or OSError.

        After a crash in between, startup recreates the missing partitions at the bucket's end offsets.
        """
        await self._changes.run_shielded(self._retire(topic))

    async def _retire(self, topic: Topic) -> None:
        async with self._changes.lock:
            if self._partitions.topic(topic.name) is not topic:
                return
            await self._partitions.retire(topic)
            if self._tier is not None:
                self._tier.topic_removed(topic.id)

    async def add_partitions(self, name: str, partitions: int, *, check_only: bool = False) -> None:
        """Increase the partition count. Raise TopicError, DiskFull or OSError, keeping the partitions already
        created."""
        await self._changes.run_shielded(self._grow(name, partitions, check_only))

    async def _grow(self, name: str, partitions: int, check_only: bool) -> None:
        async with self._changes.lock:
            topic = self._partitions.topic(name)
            if topic is None:
                raise TopicError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"The topic '{name}' does not exist.")
            self._check_writable(topic)
            if (reason := _growth_problem(topic, partitions)) is not None:
                raise TopicError(ErrorCode.INVALID_PARTITIONS, reason)
            if check_only:
                return
            old_count = topic.row.partitions
            numbers = [*_missing_partitions(topic), *range(old_count, partitions)]
            # Update the registry first: after a crash, startup creates the missing partitions.
            await self._changes.in_thread(self._partitions.registry.set_partitions, topic.id, partitions)
            topic.row = replace(topic.row, partitions=partitions)
            await self._create_partitions(topic, numbers)
            topic.notify_tierer(self._tier)
            log.info("partitions added", extra={"topic": name, "partitions": partitions, "before": old_count})

    async def reconfigure(
        self,
        topic: Topic,
        config: Mapping[str, str],
        *,
        check_only: bool = False,
        replaces: Mapping[str, str] | None = None,
    ) -> None:
        """Replace all config overrides of the topic, but with *replaces*, only if those are still its overrides.

        Raise TopicError, DiskFull or OSError.
        """
        await self._probe_store_for(config)
        await self._changes.run_shielded(self._reconfigure(topic, config, check_only, replaces))

    async def _reconfigure(
        self, topic: Topic, config: Mapping[str, str], check_only: bool, replaces: Mapping[str, str] | None
    ) -> None:
        async with self._changes.lock:
            if self._partitions.topic(topic.name) is not topic:
                raise TopicError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"Topic '{topic.name}' was deleted.")
            self._check_writable(topic)
            if replaces is not None and replaces != topic.row.config:
                raise TopicError(ErrorCode.INVALID_REQUEST, f"Topic '{topic.name}' was reconfigured meanwhile.")
            defaults = self._partitions.defaults
            try:
                checked = defaults.check(topic.name, config, adopted=topic.row.adopted)
            except TopicConfigError as error:
                raise TopicError(ErrorCode.INVALID_CONFIG, str(error)) from error
            self._check_tiering_kept(topic, checked)
            if check_only:
                return
            settings = topic.row.settings.revise(checked, self._clock.now_ms())
            await self._changes.in_thread(self._partitions.registry.set_config, topic.id, settings)
            # Newer settings may have arrived from the bucket meanwhile.
            self._partitions.configure(topic, settings.merge_later(topic.row.settings), self._tier)
            topic.notify_tierer(self._tier)
            log.info("settings changed", extra={"topic": topic.name, "config": checked})

    def _check_tiering_kept(self, topic: Topic, config: Mapping[str, str]) -> None:
        """Raise TopicError if *config* disables remote storage, which would make evicted records unreadable."""
        new_settings = self._partitions.defaults.resolve(topic.name, config, adopted=topic.row.adopted)
        if topic.settings.remote_storage_enable and not new_settings.remote_storage_enable:
            raise TopicError(
                ErrorCode.INVALID_CONFIG,
                "Invalid value false for configuration remote.storage.enable: tiering cannot be disabled on a tiered "
                "topic, not even with remote.log.delete.on.disable=true, because its remote data would become "
                "unreadable. Set remote.log.copy.disable=true to stop uploads, or delete the topic.",
            )

    async def _report_deleted(self, row: TopicRow) -> None:
        """Report a deleted topic to the tierer or, without a bucket, remove it from the registry immediately.

        With a bucket, the registry keeps the id until the tierer calls `tombstone_written`.
        """
        if self._tier is None:
            await self._changes.in_thread(self._partitions.registry.forget, row.id)
        else:
            assert row.deleted_ms is not None
            self._tier.topic_deleted(row.name, row.id, row.partitions, row.deleted_ms)


def _list_log_ends(topic: Topic) -> dict[Partition, int]:
    return {partition: partition.log.log_end for partition in topic.partitions.values()}


def _missing_partitions(topic: Topic) -> list[int]:
    """Return the partitions that an earlier request failed to create; a retry or the next startup creates them. Those
    that an adopted topic lacks are excluded, because they may be on another broker."""
    expected = () if topic.row.adopted else range(topic.row.partitions)
    return [number for number in expected if number not in topic.partitions and number not in topic.offline]


def _growth_problem(topic: Topic, partitions: int) -> str | None:
    if topic.internal:
        return f"{topic.name} is an internal topic; its partition count cannot be changed."
    if partitions < topic.row.partitions or (partitions == topic.row.partitions and not _missing_partitions(topic)):
        phrase = "already has" if partitions == topic.row.partitions else "currently has"
        return f"The topic {topic.name} {phrase} {topic.row.partitions} partition(s); the count can only be increased."
    if partitions > MAX_PARTITIONS:
        return f"Number of partitions must be 1 to {MAX_PARTITIONS}, got {partitions}."
    return None


class TopicLookup:
    """The coordinators' read-only access to the topic metadata."""

    def __init__(self, partitions: PartitionManager) -> None:
        self._partitions = partitions

    def topic_id(self, topic: str, partition: int) -> Uuid | None:
        """Return the topic's id: NO_ID if it is read-only for lack of an id, None if the partition does not exist."""
        state = self._partitions.get(topic, partition)
        if state is None:
            return None
        return state.id.topic_id if state.has_id else NO_ID

    def layout(self, topic: str) -> TopicLayout | None:
        entry = self._partitions.topic(topic)
        return None if entry is None else TopicLayout(entry.id, entry.row.partitions)

    def names(self) -> list[str]:
        """Return the names of all topics, including internal ones."""
        return [topic.name for topic in self._partitions.topics()]

    def name_of(self, topic_id: Uuid) -> str | None:
        entry = self._partitions.topic_by_id(topic_id)
        return None if entry is None else entry.name


# --- Validates the replication that a client requests for new partitions. tierd always keeps one replica.
_REMEDY = "tierd keeps one replica; set tierd.accept.any.replication.factor=true to accept such requests."
_REPLACES_KAFKA = "replaces.kafka"


def accept_cluster_factors(registry: Registry) -> None:
    """Record that this broker replaces a Kafka cluster, whose applications keep their replication factors."""
    registry.put(_REPLACES_KAFKA, "true")


def replaces_kafka(registry: Registry) -> bool:
    return bool(registry.get(_REPLACES_KAFKA))


@dataclass(frozen=True, slots=True)
class ReplicaPolicy:
    """Accepts one replica on this node or, with *accepts_any*, whatever a large enough Kafka cluster would accept."""

    node_id: int
    accepts_any: bool

    @classmethod
    def of(cls, settings: Settings, registry: Registry) -> ReplicaPolicy:
        return cls(settings.node_id, settings.accept_any_replication_factor or replaces_kafka(registry))

    def check(self, factor: int, assignments: Sequence[Sequence[int]]) -> None:
        """Raise TopicError if the request is refused. A *factor* of -1 means the default."""
        if factor < 1 and factor != -1:
            reason = "Replication factor must be larger than 0, or -1 to use the default value."
            raise TopicError(ErrorCode.INVALID_REPLICATION_FACTOR, reason)
        if factor > 1 and not self.accepts_any:
            reason = f"Replication factor: {factor} larger than available brokers: 1. {_REMEDY}"
            raise TopicError(ErrorCode.INVALID_REPLICATION_FACTOR, reason)
        for replicas in assignments:
            if not replicas or min(replicas) < 0 or len(set(replicas)) < len(replicas):
                reason = "Each partition needs at least one replica, with distinct node ids that are not negative."
            elif list(replicas) != [self.node_id] and not self.accepts_any:
                reason = f"Replicas can only be assigned to node {self.node_id}. {_REMEDY}"
            elif len(replicas) != len(assignments[0]):
                reason = "All partitions must have the same number of replicas."
            else:
                continue
            raise TopicError(ErrorCode.INVALID_REPLICA_ASSIGNMENT, reason)
