"""Handlers for OffsetCommit and OffsetFetch."""

import logging
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final

from tierd.base.errors import TierdError
from tierd.base.ids import NO_ID
from tierd.broker.common.coordinator_ports import NO_OFFSET, Fields, TopicLookup, group_by_topic
from tierd.broker.common.tasks import iter_yielding
from tierd.broker.groups.consumer.model import TopicIdPartition
from tierd.broker.groups.coordinator import GroupCoordinator
from tierd.broker.groups.errors import CoordinatorNotAvailable, GroupMemoryFull, GroupRecordTooLarge
from tierd.broker.groups.shard import Shard
from tierd.wire.errors import ErrorCode
from tierd.wire.header import RequestHeader
from tierd.wire.offset_records import CommitKey, OffsetCommit

log = logging.getLogger(__name__)

Errors = dict[tuple[str, int], ErrorCode]
"""Error codes by (topic, partition)."""

_YIELD_EVERY: Final = 500
"""Request elements processed before yielding to the event loop."""
_NOT_FOUND_VERSION: Final = 9
"""Earlier versions of OffsetCommit report an unknown group as ILLEGAL_GENERATION."""
_GROUP_ERROR_VERSION: Final = 2
"""Earlier versions of OffsetFetch report a group-level error on each partition."""


@dataclass(frozen=True, slots=True)
class ValidatedOffsets:
    errors: Errors
    valid: dict[tuple[str, int], OffsetCommit]
    """The offsets of the partitions that have no error."""


class OffsetHandlers:
    """Commits and fetches offsets for groups of both protocols."""

    def __init__(self, coordinator: GroupCoordinator, topics: TopicLookup) -> None:
        self._coordinator = coordinator
        self._topics = topics

    async def commit(self, header: RequestHeader, request: Any) -> Fields:
        """Commit offsets. If the group rejects the member, every partition gets that error."""
        validated = await self.validate(request)
        shard = None
        try:
            shard = await self._coordinator.shard(request.group_id)
            error = self._check_member(shard, request, header.version)
        except CoordinatorNotAvailable:
            error = ErrorCode.COORDINATOR_NOT_AVAILABLE
        # Do not await between the membership check and the append, or the check could become stale.
        self.recheck_topics(validated)
        errors = validated.errors if not error else dict.fromkeys(validated.errors, error)
        accepted = {} if error else validated.valid
        if accepted and shard is not None:
            try:
                self._coordinator.commit(shard, request.group_id, accepted)
            except (CoordinatorNotAvailable, GroupMemoryFull, GroupRecordTooLarge) as failure:
                errors |= dict.fromkeys(accepted, commit_error_code(failure, request.group_id))
        return {"topics": [await topic_result(topic, errors) for topic in request.topics]}

    def _check_member(self, shard: Shard, request: Any, version: int) -> ErrorCode:
        group = shard.groups.get(request.group_id)
        generation = request.generation_id_or_member_epoch
        if group is None:
            consumers = shard.consumers.get(request.group_id)
            if consumers is not None:
                return consumers.validate_commit(request.member_id, generation, version, self._partition_ids(request))
            has_not_found = version >= _NOT_FOUND_VERSION
            no_group = ErrorCode.GROUP_ID_NOT_FOUND if has_not_found else ErrorCode.ILLEGAL_GENERATION
            return shard.validate_simple_commit(request.group_id, generation, no_group)
        instance_id = getattr(request, "group_instance_id", None)
        error = group.validate_commit(request.member_id, instance_id, generation, self._coordinator.now_ms())
        self._coordinator.schedule(shard, group)
        return error

    def _partition_ids(self, request: Any) -> Iterator[TopicIdPartition]:
        """Yield the request's partitions by topic id. Unknown ones are skipped because they get their own errors."""
        for topic in request.topics:
            for part in topic.partitions:
                topic_id = self._topics.topic_id(topic.name, part.partition_index)
                if topic_id is not None:
                    yield topic_id, part.partition_index

    async def validate(self, request: Any) -> ValidatedOffsets:
        """Validate each partition of an OffsetCommit or TxnOffsetCommit request. Group membership is not checked."""
        validated = ValidatedOffsets({}, {})
        now_ms = self._coordinator.wall_ms()
        retention = getattr(request, "retention_time", None)
        retention_ms = -1 if retention is None else round(retention.total_seconds() * 1000)
        expire_ms = None if retention_ms < 0 else now_ms + retention_ms
        for topic in request.topics:
            async for part in iter_yielding(topic.partitions, _YIELD_EVERY):
                tp = topic.name, part.partition_index
                error = validated.errors[tp] = self._check(topic.name, part)
                if error is ErrorCode.NONE:
                    validated.valid[tp] = self._commit_of(topic.name, part, now_ms, expire_ms)
                else:
                    validated.valid.pop(tp, None)
        return validated

    def _commit_of(self, topic: str, part: Any, now_ms: int, expire_ms: int | None) -> OffsetCommit:
        epoch = getattr(part, "committed_leader_epoch", -1)
        return OffsetCommit(
            offset=part.committed_offset,
            leader_epoch=None if epoch < 0 else epoch,
            metadata=part.committed_metadata or "",
            commit_ms=now_ms,
            topic_id=self._topics.topic_id(topic, part.partition_index),
            expire_ms=expire_ms,
        )

    def recheck_topics(self, validated: ValidatedOffsets) -> None:
        """Fail the partitions of topics that were deleted or re-created since validation."""
        sample_by_topic = {tp[0]: tp for tp in validated.valid}
        for topic, tp in sample_by_topic.items():
            if self._topics.topic_id(*tp) != validated.valid[tp].topic_id:
                for deleted in [tp for tp in validated.valid if tp[0] == topic]:
                    del validated.valid[deleted]
                    validated.errors[deleted] = ErrorCode.UNKNOWN_TOPIC_OR_PARTITION

    def _check(self, topic: str, part: Any) -> ErrorCode:
        if len(part.committed_metadata or "") > self._coordinator.limits.offset_metadata:
            return ErrorCode.OFFSET_METADATA_TOO_LARGE
        if self._topics.topic_id(topic, part.partition_index) is None:
            return ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
        return ErrorCode.NONE

    async def fetch(self, header: RequestHeader, request: Any) -> Fields:
        """Fetch the offsets of one group or, from version 8, several. A null topic list selects all offsets."""
        stable = getattr(request, "require_stable", False)
        if header.version >= 8:
            groups = iter_yielding(request.groups, _YIELD_EVERY)
            return {"groups": [await self._fetch_group(group, stable=stable) async for group in groups]}
        fields = await self._fetch_group(request, stable=stable)
        del fields["group_id"]
        if fields["error_code"] and header.version < _GROUP_ERROR_VERSION:
            fields["topics"] = [_topic_error(topic, fields["error_code"]) for topic in request.topics]
        return fields

    async def _fetch_group(self, request: Any, *, stable: bool) -> Fields:
        """Return the OffsetFetch response entry of one group.

        If *stable* is set, a partition with a pending transactional commit gets UNSTABLE_OFFSET_COMMIT.
        """
        group_id, topics = request.group_id, request.topics
        error = ErrorCode.NONE
        try:
            shard = await self._coordinator.shard(group_id)
            if group_id in shard.consumers:
                identity = getattr(request, "member_id", None), getattr(request, "member_epoch", -1)
                error = shard.consumers[group_id].validate_fetch(*identity)
        except CoordinatorNotAvailable:
            error = ErrorCode.COORDINATOR_NOT_AVAILABLE
        if error is not ErrorCode.NONE:
            return _group_row(group_id, {}, error)
        known = shard.commits.get(group_id, {})
        if topics is None:
            requested = group_by_topic(known)
        else:
            requested = {topic.name: list(topic.partition_indexes) for topic in topics}
        rows = {
            name: [
                _empty_row(index, ErrorCode.UNSTABLE_OFFSET_COMMIT)
                if stable and CommitKey(group_id, name, index) in shard.pending
                else self._offset_row(name, index, known.get((name, index)))
                async for index in iter_yielding(indexes, _YIELD_EVERY)
            ]
            for name, indexes in requested.items()
        }
        return _group_row(group_id, rows, ErrorCode.NONE)

    def _offset_row(self, topic: str, index: int, commit: OffsetCommit | None) -> Fields:
        if commit is None or self._is_stale(topic, index, commit):
            return _empty_row(index, ErrorCode.NONE)
        return {
            "partition_index": index,
            "committed_offset": commit.offset,
            "committed_leader_epoch": -1 if commit.leader_epoch is None else commit.leader_epoch,
            "metadata": commit.metadata,
            "error_code": ErrorCode.NONE,
        }

    def _is_stale(self, topic: str, index: int, commit: OffsetCommit) -> bool:
        """Return whether *commit* belongs to a deleted topic of the same name. A re-created topic has no offsets."""
        current = self._topics.topic_id(topic, index)
        return not {None, NO_ID} & {current, commit.topic_id} and current != commit.topic_id


def commit_error_code(error: TierdError, group_id: str) -> ErrorCode:
    """Return the error code for offsets that could not be written, and log it if a limit was exceeded."""
    if isinstance(error, CoordinatorNotAvailable):
        return ErrorCode.COORDINATOR_NOT_AVAILABLE
    log.warning("offset commit rejected", extra={"group": group_id, "why": str(error)})
    return ErrorCode.POLICY_VIOLATION if isinstance(error, GroupMemoryFull) else ErrorCode.UNKNOWN_SERVER_ERROR


async def topic_result(topic: Any, errors: Mapping[tuple[str, int], ErrorCode]) -> Fields:
    rows: list[Fields] = []
    async for part in iter_yielding(topic.partitions, _YIELD_EVERY):
        index = part.partition_index
        rows.append({"partition_index": index, "error_code": errors[topic.name, index]})
    return {"name": topic.name, "partitions": rows}


def _empty_row(index: int, error: object) -> Fields:
    return {"partition_index": index, **NO_OFFSET, "error_code": error}


def _topic_error(topic: Any, error: object) -> Fields:
    return {"name": topic.name, "partitions": [_empty_row(index, error) for index in topic.partition_indexes]}


def _group_row(group_id: str, rows: Mapping[str, list[Fields]], error: ErrorCode) -> Fields:
    topics = [{"name": name, "partitions": partitions} for name, partitions in rows.items()]
    return {"group_id": group_id, "topics": topics, "error_code": error}
