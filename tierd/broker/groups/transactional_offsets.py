"""The TxnOffsetCommit handler, and the effect of transaction markers on the offsets that it writes."""

from dataclasses import replace
from typing import Any

from tierd.base.errors import TierdError
from tierd.base.ids import TopicPartition
from tierd.broker.common.coordinator_ports import Fields
from tierd.broker.groups.coordinator import GroupCoordinator
from tierd.broker.groups.errors import CoordinatorNotAvailable, GroupMemoryFull, GroupRecordTooLarge
from tierd.broker.groups.memory_limit import Commits, commit_bytes, offsets_growth_bytes
from tierd.broker.groups.offset_handlers import OffsetHandlers, ValidatedOffsets, commit_error_code, topic_result
from tierd.broker.groups.pending_offsets import supersedes
from tierd.broker.groups.shard import Shard
from tierd.broker.transactions.error_translation import translate_error
from tierd.broker.transactions.ports import TransactionVerifier, VerificationQuery
from tierd.config.topic_names import OFFSETS_TOPIC
from tierd.storage.errors import ProducerFenced
from tierd.wire.api_versions import ApiKey
from tierd.wire.errors import ErrorCode
from tierd.wire.header import RequestHeader
from tierd.wire.offset_records import CommitKey, OffsetCommit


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
        try:
            await self._coordinator.load(partition)
        except CoordinatorNotAvailable:
            return False
        return True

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
    def __init__(self, coordinator: GroupCoordinator, offsets: OffsetHandlers, verifier: TransactionVerifier) -> None:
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
