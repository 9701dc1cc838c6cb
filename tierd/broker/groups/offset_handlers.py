"""Handlers for OffsetCommit and OffsetFetch."""

import dataclasses
import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final
from uuid import UUID

from kio.index import load_request_schema

from tierd.base.errors import TierdError
from tierd.base.ids import NO_ID, TopicPartition
from tierd.broker.common.ports import NO_OFFSET, Fields, group_by_topic
from tierd.broker.common.tasks import iter_yielding
from tierd.broker.groups.consumer.state_machine import TopicIdPartition
from tierd.broker.groups.coordinator import GroupCoordinator
from tierd.broker.groups.shard import (
    Commits,
    CoordinatorNotAvailable,
    GroupMemoryFull,
    GroupRecordTooLarge,
    Shard,
    commit_bytes,
    offsets_growth_bytes,
    supersedes,
)
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.topics.manager import TopicLookup
from tierd.broker.transactions.coordinator import TransactionCoordinator
from tierd.broker.transactions.handlers import translate_error
from tierd.broker.transactions.ports import VerificationQuery
from tierd.config.topic_names import OFFSETS_TOPIC
from tierd.protocol.codes import ApiKey, ErrorCode
from tierd.protocol.generic_codec import field_specs
from tierd.protocol.offset_records import CommitKey, OffsetCommit
from tierd.protocol.primitives import RequestHeader
from tierd.storage.errors import ProducerFenced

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


# --- Topic id support for OffsetCommit and OffsetFetch. From version 10 these APIs use ids; the handlers use names.
_TOPIC_IDS_VERSION: Final = 10
_UNKNOWN_ID: Final = {"error_code": ErrorCode.UNKNOWN_TOPIC_ID}

MessageFields = dict[str, Any]
Handler = Callable[[RequestHeader, Any], Awaitable[Any]]


def _element_type(entity: type[Any], name: str) -> type[Any]:
    """Return the element class of the array field *name*."""
    element = next(spec.entity for spec in field_specs(entity) if spec.name == name)
    assert element is not None
    return element


_COMMIT_TOPIC: Final = _element_type(load_request_schema(ApiKey.OFFSET_COMMIT, _TOPIC_IDS_VERSION - 1), "topics")
_FETCH_GROUP: Final = _element_type(load_request_schema(ApiKey.OFFSET_FETCH, _TOPIC_IDS_VERSION - 1), "groups")
_FETCH_TOPIC: Final = _element_type(_FETCH_GROUP, "topics")


class OffsetTopicIdAdapter:
    """Wraps the offset handlers, translating topic ids to names in requests and back in responses."""

    def __init__(self, partitions: PartitionManager) -> None:
        self._partitions = partitions

    def wrap(self, table: Mapping[ApiKey, Handler]) -> dict[ApiKey, Handler]:
        return {
            **table,
            ApiKey.OFFSET_COMMIT: self._commit(table[ApiKey.OFFSET_COMMIT]),
            ApiKey.OFFSET_FETCH: self._fetch(table[ApiKey.OFFSET_FETCH]),
        }

    def _commit(self, handler: Handler) -> Handler:
        async def handle(header: RequestHeader, request: Any) -> Any:
            if header.version < _TOPIC_IDS_VERSION:
                return await handler(header, request)
            topics, unknown = self._with_names(request.topics, _COMMIT_TOPIC)
            fields: MessageFields = dict(await handler(header, dataclasses.replace(request, topics=topics)))
            return {**fields, "topics": [*self._with_ids(fields["topics"]), *map(_commit_errors, unknown)]}

        return handle

    def _fetch(self, handler: Handler) -> Handler:
        async def handle(header: RequestHeader, request: Any) -> Any:
            if hasattr(request, "groups"):  # drop duplicates, which could make the response huge
                unique = {(group.group_id, group.topics): group for group in request.groups}
                request = dataclasses.replace(request, groups=tuple(unique.values()))
            if header.version < _TOPIC_IDS_VERSION:
                return await handler(header, request)
            groups, unknown = [], {}
            for group in request.groups:
                topics = None
                if group.topics is not None:
                    topics, unknown[group.group_id] = self._with_names(group.topics, _FETCH_TOPIC)
                groups.append(dataclasses.replace(group, topics=topics))
            fields: MessageFields = dict(await handler(header, dataclasses.replace(request, groups=tuple(groups))))
            rows = [self._group_response(group, unknown.get(group["group_id"], ())) for group in fields["groups"]]
            return {**fields, "groups": rows}

        return handle

    def _group_response(self, group: MessageFields, unknown: Iterable[Any]) -> MessageFields:
        topics = self._with_ids(group["topics"])
        if not group["error_code"]:
            topics += map(_fetch_errors, unknown)
        return {**group, "topics": topics}

    def _with_names(self, topics: Iterable[Any], entity: type[Any]) -> tuple[tuple[Any, ...], list[Any]]:
        """Return the known *topics* in version 9 form, and separately those whose id is unknown."""
        named, unknown = [], []
        for topic in topics:
            name = None if topic.topic_id is None else self._partitions.names.get(topic.topic_id.bytes)
            if name is None:
                unknown.append(topic)
                continue
            others = {field.name: getattr(topic, field.name) for field in dataclasses.fields(topic)}
            del others["topic_id"]
            named.append(entity(name=name, **others))
        return tuple(named), unknown

    def _with_ids(self, rows: Iterable[MessageFields]) -> list[MessageFields]:
        """Add topic ids to response rows, and drop the rows of deleted topics."""
        pairs = [(row, self._partitions.topic(row["name"])) for row in rows]
        return [{**row, "topic_id": UUID(bytes=topic.id.raw)} for row, topic in pairs if topic is not None]


def _commit_errors(topic: Any) -> MessageFields:
    rows = [{"partition_index": part.partition_index, **_UNKNOWN_ID} for part in topic.partitions]
    return {"topic_id": topic.topic_id, "partitions": rows}


def _fetch_errors(topic: Any) -> MessageFields:
    rows = [{"partition_index": index, **NO_OFFSET, **_UNKNOWN_ID} for index in topic.partition_indexes]
    return {"topic_id": topic.topic_id, "partitions": rows}


# --- The TxnOffsetCommit handler, and the effect of transaction markers on the offsets that it writes.
class TransactionalOffsets:
    """Writes transactional offsets and applies transaction markers to them. Event loop thread only."""

    def __init__(self, coordinator: GroupCoordinator) -> None:
        self._coordinator = coordinator

    def commit(self, shard: Shard, group_id: str, commits: Commits, producer: tuple[int, int]) -> None:
        """Write *commits* in the transaction of *producer* (id, epoch).

        On ProducerFenced or any of the `groups.errors` exceptions, none of them is written.
        """
        self._coordinator.check_offset_count(group_id, len(commits))
        producer_id, _ = producer
        keys = {tp: CommitKey(group_id, *tp) for tp in commits}
        new_bytes = sum(commit_bytes(tp[0], commit) for tp, commit in commits.items())
        replaced = [(key, shard.pending.get(producer_id, key)) for key in keys.values()]
        growth_bytes = new_bytes - sum(commit_bytes(key.topic, old) for key, old in replaced if old is not None)
        self._coordinator.memory.reserve(growth_bytes, group_id)
        try:
            max_bytes = self._coordinator.max_batch_bytes
            rows = self._coordinator.commit_rows(group_id, commits)
            base_offset = self._coordinator.write(shard, rows, max_bytes, producer)
        except TierdError:
            self._coordinator.memory.held_bytes -= growth_bytes
            raise
        numbered = enumerate(commits.items(), base_offset)
        written = [(keys[tp], replace(commit, record_offset=offset)) for offset, (tp, commit) in numbered]
        shard.pending.put(producer_id, written)

    async def ready(self, partition: int) -> bool:
        """Load this partition of `__consumer_offsets` if necessary. Return False if that fails."""
        return await self._coordinator.try_load(partition) is not None

    def ended(self, partition: int, producer_id: int, *, commit: bool) -> None:
        """Apply or discard a transaction's offsets once its marker is in the log. The partition must be loaded."""
        shard = self._coordinator.loaded(partition)
        assert shard is not None
        for key, committed in shard.pending.take(producer_id).items():
            self._coordinator.memory.held_bytes -= commit_bytes(key.topic, committed)
            if commit:
                self._apply(shard, key, committed)

    def _apply(self, shard: Shard, key: CommitKey, committed: OffsetCommit) -> None:
        tp = key.topic, key.partition
        if supersedes(shard.commits.get(key.group, {}).get(tp), committed):
            growth_bytes = offsets_growth_bytes(key.group, shard.commits.get(key.group), {tp: committed})
            self._coordinator.memory.held_bytes += growth_bytes
            shard.commits.setdefault(key.group, {})[tp] = committed
            self._coordinator.note_change(shard, key.group, [tp])


_IMPLICIT_ADD_VERSION = 5


class TxnOffsetCommitHandler:
    def __init__(
        self, coordinator: GroupCoordinator, offsets: OffsetHandlers, verifier: TransactionCoordinator
    ) -> None:
        self._coordinator = coordinator
        self._offsets = offsets
        self._store = TransactionalOffsets(coordinator)
        self._verifier = verifier

    async def __call__(self, header: RequestHeader, request: Any) -> Fields:
        """Handle TxnOffsetCommit. An error from the group or the transaction applies to every valid partition."""
        validated = await self._offsets.validate(request)
        errors = validated.errors
        if validated.valid:
            commit_error = await self._commit(request, header.version, validated)
            errors = {tp: error or commit_error for tp, error in errors.items()}
        return {"topics": [await topic_result(topic, errors) for topic in request.topics]}

    async def _commit(self, request: Any, version: int, validated: ValidatedOffsets) -> ErrorCode:
        if not request.group_id:
            return ErrorCode.INVALID_GROUP_ID
        try:
            shard = await self._coordinator.shard(request.group_id)
        except CoordinatorNotAvailable:
            return ErrorCode.COORDINATOR_NOT_AVAILABLE
        error = await self._verify(shard, request, version)
        # Do not await between the verification and the append, or the transaction could end in between.
        if error is ErrorCode.NONE:
            error = self._check_member(shard, request)
        if error is not ErrorCode.NONE:
            return error
        self._offsets.recheck_topics(validated)
        producer = request.producer_id, request.producer_epoch
        try:
            self._store.commit(shard, request.group_id, validated.valid, producer)
        except ProducerFenced:
            return ErrorCode.INVALID_PRODUCER_EPOCH
        except (CoordinatorNotAvailable, GroupMemoryFull, GroupRecordTooLarge) as failure:
            return commit_error_code(failure, request.group_id)
        return ErrorCode.NONE

    async def _verify(self, shard: Shard, request: Any, version: int) -> ErrorCode:
        tp = TopicPartition(OFFSETS_TOPIC, shard.index)
        query = VerificationQuery(request.transactional_id, request.producer_id, request.producer_epoch, (tp,))
        if self._verifier.covers(query):
            return ErrorCode.NONE
        errors = await self._verifier.verify(query, add=version >= _IMPLICIT_ADD_VERSION)
        return translate_error(errors.get(tp, ErrorCode.NONE), ApiKey.TXN_OFFSET_COMMIT, version)

    def _check_member(self, shard: Shard, request: Any) -> ErrorCode:
        """Check group membership. Before version 3 the request has no member id, so it is accepted, as in Kafka."""
        group = shard.groups.get(request.group_id)
        generation = getattr(request, "generation_id_or_member_epoch", -1)
        member_id, instance_id = getattr(request, "member_id", ""), getattr(request, "group_instance_id", None)
        consumers = shard.consumers.get(request.group_id)
        if consumers is not None:
            return consumers.validate_txn_commit(member_id, generation)
        if group is None:
            return shard.validate_simple_commit(request.group_id, generation, ErrorCode.ILLEGAL_GENERATION)
        now_ms = self._coordinator.now_ms()
        return group.validate_commit(member_id, instance_id, generation, now_ms, in_transaction=True)
