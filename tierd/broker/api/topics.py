"""Handlers for CreateTopics, DeleteTopics, CreatePartitions and DeleteRecords."""

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any
from uuid import UUID

from tierd.base.errors import DiskFull, TierdError
from tierd.base.ids import Uuid
from tierd.broker.common.ports import Handler, RemoteTier
from tierd.broker.groups.shard import CoordinatorNotAvailable
from tierd.broker.maintenance.housekeeping import DeletionUploader
from tierd.broker.partitions.manager import PartitionManager, Topic
from tierd.broker.partitions.partition import Partition
from tierd.broker.topics.manager import ReplicaPolicy, TopicError, TopicManager
from tierd.config.model import Settings
from tierd.config.topic_names import is_repartition_topic
from tierd.config.topic_precedence import Source
from tierd.protocol.codes import ApiKey, ErrorCode
from tierd.protocol.primitives import RequestHeader

log = logging.getLogger(__name__)

# --- Handlers for CreateTopics, DeleteTopics and CreatePartitions.
_CONFIG_SOURCE = {Source.TOPIC: 1, Source.BUILT_IN: 5}
_STATIC = 4
_BOTH = "You may not specify both topic name and topic id."


class TopicHandlers:
    def __init__(
        self,
        topics: TopicManager,
        partitions: PartitionManager,
        settings: Settings,
        on_deleted: Callable[[str, Uuid], Awaitable[object]],
    ) -> None:
        """*on_deleted* is called for every deleted topic, so that groups can drop their offsets for it."""
        self._topics = topics
        self._partitions = partitions
        self._replicas = ReplicaPolicy.of(settings, partitions.registry)
        self._default_partitions = settings.num_partitions
        self._on_deleted = on_deleted

    def table(self) -> dict[ApiKey, Handler]:
        return {
            ApiKey.CREATE_TOPICS: self.create,
            ApiKey.DELETE_TOPICS: self.delete,
            ApiKey.CREATE_PARTITIONS: self.create_partitions,
        }

    async def create(self, header: RequestHeader, request: Any) -> dict[str, object]:
        """Create topics. The replication factor is always 1."""
        name_counts = Counter(topic.name for topic in request.topics)
        rows = []
        for requested in {topic.name: topic for topic in request.topics}.values():
            name = requested.name
            await asyncio.sleep(0)  # Yield, because each topic takes a while.
            try:
                if name_counts[name] > 1:
                    raise TopicError(ErrorCode.INVALID_REQUEST, f"Duplicate topic name: {name}")
                rows.append(await self._create(requested, request.validate_only))
            except TopicError as error:
                rows.append(_create_error_row(name, error.code, str(error)))
            except (DiskFull, OSError) as error:
                log.error("cannot create topic", extra={"topic": name, "why": str(error)})
                rows.append(_create_error_row(name, ErrorCode.KAFKA_STORAGE_ERROR, str(error)))
        return {"topics": rows}

    async def _create(self, requested: Any, validate_only: bool) -> dict[str, object]:
        try:
            partitions = self._partition_count(requested)
        except TopicError:
            self._topics.check_name(requested.name)  # this error wins, as in Kafka; Connect relies on that
            raise
        config = _config(requested)
        if validate_only:
            checked = self._topics.check(requested.name, partitions, config)
            await self._topics.check_archivable(requested.name)
            return self._created_row(requested.name, None, partitions, checked)
        topic = await self._topics.create(requested.name, partitions, config)
        return self._created_row(topic.name, topic.id, partitions, topic.row.config)

    def _partition_count(self, requested: Any) -> int:
        assigned = {row.partition_index: row.broker_ids for row in requested.assignments}
        if assigned and (requested.num_partitions != -1 or requested.replication_factor != -1):
            raise TopicError(
                ErrorCode.INVALID_REQUEST,
                "With a manual assignment, partitions and replication factor must both be -1.",
            )
        if sorted(assigned) != list(range(len(assigned))) or len(assigned) != len(requested.assignments):
            raise TopicError(ErrorCode.INVALID_REPLICA_ASSIGNMENT, "Partitions must be numbered from 0 without gaps.")
        self._replicas.check(requested.replication_factor, list(assigned.values()))
        if assigned:
            return len(assigned)
        return self._default_partitions if requested.num_partitions == -1 else int(requested.num_partitions)

    def _created_row(
        self, name: str, topic_id: Uuid | None, partitions: int, config: Mapping[str, str]
    ) -> dict[str, object]:
        configs = [
            {
                "name": setting.name,
                "value": setting.text,
                "read_only": False,
                "config_source": _CONFIG_SOURCE.get(setting.source, _STATIC),
                "is_sensitive": False,
            }
            for setting in self._partitions.defaults.in_force(name, config)
        ]
        return {
            "name": name,
            "topic_id": None if topic_id is None else UUID(bytes=topic_id.raw),
            "error_code": 0,
            "error_message": None,
            "num_partitions": partitions,
            "replication_factor": 1,
            "configs": configs,
        }

    async def delete(self, header: RequestHeader, request: Any) -> dict[str, object]:
        """Delete topics by name or by id."""
        deletions = (self._delete(name, topic_id) for name, topic_id in _requested_topics(request))
        return {"responses": await asyncio.gather(*deletions)}  # concurrently, because each waits for uploads

    async def _delete(self, name: str | None, topic_id: UUID | None) -> dict[str, object]:
        if (name is None) is (topic_id is None):  # With both, one could be authorized and the other deleted.
            reason = "Neither topic name nor id were specified." if name is None else _BOTH
            return _delete_row(name, topic_id, ErrorCode.INVALID_REQUEST, reason)
        topic = self._find(name, topic_id)
        if topic is None:
            code = ErrorCode.UNKNOWN_TOPIC_OR_PARTITION if topic_id is None else ErrorCode.UNKNOWN_TOPIC_ID
            return _delete_row(name, topic_id, code, "This server does not host this topic.")
        try:
            await self._topics.delete(topic)
        except TopicError as error:
            return _delete_row(topic.name, UUID(bytes=topic.id.raw), error.code, str(error))
        except (DiskFull, OSError) as error:
            log.error("cannot delete topic", extra={"topic": topic.name, "why": str(error)})
            return _delete_row(topic.name, topic_id, ErrorCode.KAFKA_STORAGE_ERROR, str(error))
        await delete_group_offsets(topic, self._on_deleted)
        return _delete_row(topic.name, UUID(bytes=topic.id.raw), ErrorCode.NONE, None)

    def _find(self, name: str | None, topic_id: UUID | None) -> Topic | None:
        if topic_id is not None:
            return self._partitions.topic_by_id(Uuid(topic_id.bytes))
        return None if name is None else self._partitions.topic(name)

    async def create_partitions(self, header: RequestHeader, request: Any) -> dict[str, object]:
        """Add partitions to a topic. The partition count can never decrease."""
        name_counts = Counter(requested.name for requested in request.topics)
        rows = []
        for requested in {requested.name: requested for requested in request.topics}.values():
            code, message = ErrorCode.NONE, None
            try:
                if name_counts[requested.name] > 1:
                    raise TopicError(ErrorCode.INVALID_REQUEST, f"Duplicate topic name: {requested.name}")
                self._replicas.check(-1, [row.broker_ids for row in requested.assignments or ()])
                await self._topics.add_partitions(requested.name, requested.count, check_only=request.validate_only)
            except TopicError as error:
                code, message = error.code, str(error)
            except (DiskFull, OSError) as error:
                log.error("cannot create partitions", extra={"topic": requested.name, "why": str(error)})
                code, message = ErrorCode.KAFKA_STORAGE_ERROR, str(error)
            rows.append({"name": requested.name, "error_code": code, "error_message": message})
        return {"results": rows}


async def delete_group_offsets(topic: Topic, delete_offsets: Callable[[str, Uuid], Awaitable[object]]) -> None:
    """Drop the committed offsets of a deleted topic. A failure is harmless, because topic ids are never reused."""
    try:
        await delete_offsets(topic.name, topic.id)
    except CoordinatorNotAvailable as error:
        log.warning("cannot delete the topic's group offsets", extra={"topic": topic.name, "why": str(error)})


def _requested_topics(request: Any) -> list[tuple[str | None, UUID | None]]:
    """Return the distinct (name, id) pairs of the request."""
    if hasattr(request, "topics"):
        wanted = [(topic.name, topic.topic_id) for topic in request.topics]
    else:
        wanted = [(name, None) for name in request.topic_names]
    return list(dict.fromkeys(wanted))


def _config(requested: Any) -> dict[str, str]:
    for row in requested.configs:
        if row.value is None:
            raise TopicError(ErrorCode.INVALID_CONFIG, f"Null value not supported for topic configs: {row.name}")
    return {row.name: row.value for row in requested.configs}


def _create_error_row(name: str, code: ErrorCode, message: str) -> dict[str, object]:
    return {
        "name": name,
        "topic_id": None,
        "error_code": code,
        "error_message": message,
        "num_partitions": -1,
        "replication_factor": -1,
        "configs": (),
    }


def _delete_row(name: str | None, topic_id: UUID | None, code: ErrorCode, message: str | None) -> dict[str, object]:
    return {"name": name, "topic_id": topic_id, "error_code": code, "error_message": message}


# --- The DeleteRecords handler: moves log start offsets durably, then waits until the bucket has recorded them.
# In the bucket, only the partition's head (its metadata object) stores the log start offset. Without it, a recovered
# host would serve the deleted records again.
_HIGH_WATERMARK = -1
_RETRY_DELAY_S = 5.0


class DeleteRecords:
    """Handles DeleteRecords requests. `close` cancels the pending writes of the new log start offsets to the bucket."""

    def __init__(self, partitions: PartitionManager, tier: RemoteTier | None, uploader: DeletionUploader) -> None:
        self._uploader = uploader
        self._partitions = partitions
        self._tier = tier
        self._publishing: dict[Partition, asyncio.Task[None]] = {}
        self._unrecorded: dict[Partition, int] = {}
        """The requested offsets that the tierer has not recorded yet."""

    async def __call__(self, header: RequestHeader, request: Any) -> dict[str, object]:
        rows: list[tuple[str, int, Partition | ErrorCode]] = []
        targets: dict[Partition, int] = {}
        for topic in request.topics:
            for requested in topic.partitions:
                index = requested.partition_index
                partition, target = self._resolve_target(topic.name, index, requested.offset)
                rows.append((topic.name, index, partition))
                if isinstance(partition, Partition):
                    targets[partition] = max(target, targets.get(partition, 0))
        # Kafka Streams purges what it has consumed every 30 seconds, which is no mistake that anyone would take back.
        await self._uploader.upload({p: end for p, end in targets.items() if not is_repartition_topic(p.name.topic)})
        passed = [partition for partition, target in targets.items() if 0 < target <= partition.log.log_start]
        failed = await self._move(targets)
        moved = {partition: target for partition, target in targets.items() if partition not in failed}
        await self._publish(moved, request.timeout.total_seconds())
        failed |= await self._confirm([partition for partition in passed if partition in moved])
        response: dict[str, list[dict[str, object]]] = {topic.name: [] for topic in request.topics}
        for name, index, partition in rows:
            code = partition if isinstance(partition, ErrorCode) else failed.get(partition, ErrorCode.NONE)
            low = partition.log.log_start if isinstance(partition, Partition) and code is ErrorCode.NONE else -1
            response[name].append({"partition_index": index, "low_watermark": low, "error_code": code})
        return {"topics": [{"name": name, "partitions": found} for name, found in response.items()]}

    async def close(self) -> None:
        for task in self._publishing.values():
            task.cancel()
        await asyncio.gather(*self._publishing.values(), return_exceptions=True)

    def _resolve_target(self, topic: str, index: int, offset: int) -> tuple[Partition | ErrorCode, int]:
        """Return the partition and its new log start offset, or an error code."""
        partition = self._partitions.serving(topic, index)
        if partition is None:
            return self._partitions.missing_error(topic, index), 0
        if partition.log.read_only is not None or not partition.log.settings.deletes:
            return ErrorCode.POLICY_VIOLATION, 0
        end = partition.log.high_watermark
        target = end if offset == _HIGH_WATERMARK else offset
        if not 0 <= target <= end:
            return ErrorCode.OFFSET_OUT_OF_RANGE, 0
        return partition, target

    async def _move(self, targets: Mapping[Partition, int]) -> dict[Partition, ErrorCode]:
        """Move the log start offsets durably. Return the error code of each partition that failed."""
        errors = {}
        moving = {partition: target for partition, target in targets.items() if target > partition.log.log_start}
        failed = await self._partitions.log_starts.move(moving) if moving else {}
        for partition in targets:
            if partition.deleted:
                errors[partition] = ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
            elif partition.offline or partition in failed:
                reason = str(failed.get(partition, "its data directory is offline"))
                log.error("cannot move the log start offset", extra={"partition": str(partition), "why": reason})
                errors[partition] = ErrorCode.KAFKA_STORAGE_ERROR
            else:
                partition.notify_tierer(self._tier)
        return errors

    async def _publish(self, moved: Mapping[Partition, int], timeout_s: float) -> None:
        """Wait up to the request timeout until the bucket has recorded the new log start offsets.

        Writes that take longer continue in the background and show in `tierd status`.
        """
        if self._tier is None:
            return
        waiting = [self._publish_task(partition, to, self._tier) for partition, to in moved.items() if partition.tiered]
        if waiting:
            await asyncio.wait(waiting, timeout=timeout_s)

    async def _confirm(self, passed: Sequence[Partition]) -> dict[Partition, ErrorCode]:
        """Fail the partitions whose log start had *passed* the requested offset, unless the tierer records it.

        Nothing else would show that their expired records must no longer be kept.
        """
        if self._tier is not None:
            with suppress(TierdError, TimeoutError):
                async with asyncio.timeout(_RETRY_DELAY_S):
                    for partition in passed:
                        await self._record(partition, self._tier)
        return {partition: ErrorCode.REQUEST_TIMED_OUT for partition in passed if partition in self._unrecorded}

    async def _record(self, partition: Partition, tier: RemoteTier) -> None:
        while (offset := self._unrecorded.get(partition)) is not None:
            await tier.record_deletion(partition.id, offset)
            if self._unrecorded.get(partition) == offset:
                del self._unrecorded[partition]

    def _publish_task(self, partition: Partition, offset: int, tier: RemoteTier) -> asyncio.Task[None]:
        self._unrecorded[partition] = max(offset, self._unrecorded.get(partition, 0))
        partition.unpublished_start = partition.log.log_start
        task = self._publishing.get(partition)
        if task is None:
            task = self._publishing[partition] = asyncio.ensure_future(self._until_published(partition, tier))
        return task

    async def _until_published(self, partition: Partition, tier: RemoteTier) -> None:
        try:
            while partition.unpublished_start is not None and not partition.deleted:
                start = partition.unpublished_start
                try:
                    await self._record(partition, tier)
                    await tier.publish_head(partition.id)
                except TierdError as error:
                    log.info("head update failed, will retry", extra={"partition": str(partition), "why": str(error)})
                    await asyncio.sleep(_RETRY_DELAY_S)
                    continue
                if partition.unpublished_start == start and partition not in self._unrecorded:
                    partition.unpublished_start = None
        finally:
            self._publishing.pop(partition, None)
            if partition.deleted:
                self._unrecorded.pop(partition, None)
