"""Keeps transactions atomic in the bucket when there is a write-ahead log ("Durability" in storage/ENGINE.md)."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator

from tierd.base.ids import PartitionId, TopicPartition
from tierd.broker.common.cut_listener import CutDemands, CutListener
from tierd.broker.common.ports import RemoteTier
from tierd.broker.partitions.bucket_commit import BucketCommitter
from tierd.broker.partitions.group_commit import GroupCommitter
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.partition import Partition
from tierd.broker.transactions.ports import BUCKET_WAIT_S
from tierd.broker.transactions.state_machine import TransactionError
from tierd.storage.errors import StorageFailed
from tierd.wire.errors import ErrorCode

log = logging.getLogger(__name__)


class CommitMarkerTracker(CutListener):
    """Reports missing COMMIT markers to each cut, and holds segments back until a cut has passed their markers.

    Event loop thread only.
    """

    def __init__(
        self,
        partitions: PartitionManager,
        tier: RemoteTier,
        bucket: BucketCommitter,
        resume: Callable[[], Awaitable[bool]],
    ) -> None:
        """*resume* is `TransactionCoordinator.resume`."""
        self._partitions = partitions
        self._tier = tier
        self._bucket = bucket
        self._resume = resume
        self._has_resumed = False
        self._missing: dict[int, Collection[TopicPartition]] = {}
        """The partitions that lack the COMMIT marker of a decided transaction, by producer id."""
        self._held = {partition: None for partition in partitions if partition.log.uncut_start is not None}
        self._starts_since_cut: dict[Partition, int] = {}

    def add_marker(self, partition: Partition, stable_before: int, *, is_required: bool) -> None:
        """Record a COMMIT marker. Its transaction starts at or after the offset *stable_before*."""
        if is_required and (partition.internal or partition.tiered):
            self._bucket.request(partition, is_required=True)
        if not partition.tiered:
            return
        self._starts_since_cut.setdefault(partition, stable_before)
        self._held[partition] = None
        if partition.log.uncut_start is None:
            partition.log.uncut_start = stable_before

    def set_missing(self, producer_id: int, names: Collection[TopicPartition]) -> None:
        if names:
            self._missing[producer_id] = names
        else:
            self._missing.pop(producer_id, None)

    async def prepare_cut(self) -> None:
        if not self._has_resumed:
            self._has_resumed = await self._resume()

    def on_cut(self, *, is_full: bool) -> CutDemands:
        self._starts_since_cut = {}
        return CutDemands(incomplete=frozenset(self._list_incomplete()))

    def _list_incomplete(self) -> Iterator[PartitionId]:
        for names in self._missing.values():
            for name in names:
                topic = self._partitions.topic(name.topic)
                if topic is not None and topic.settings.remote_storage_enable:
                    yield PartitionId(topic.id, name.partition)
        if not self._has_resumed:  # A transaction of an earlier run may be committed without the coordinator knowing.
            for partition in self._partitions:
                if partition.tiered and partition.log.decided_end < partition.log.loaded_end:
                    yield partition.id

    def on_confirmed(self, logged_end: Callable[[PartitionId], int], position: object) -> None:
        for partition in self._held:
            partition.log.uncut_start = self._starts_since_cut.get(partition)
            if partition.needs_notification:
                partition.notify_tierer(self._tier)
        self._held = dict.fromkeys(self._starts_since_cut)


class BucketTransactions:
    """The `BucketGate`: a transaction waits for the bucket if a participant does. Event loop thread only."""

    def __init__(self, partitions: PartitionManager, commits: GroupCommitter, bucket: BucketCommitter) -> None:
        self._partitions = partitions
        self._commits = commits
        self._bucket = bucket

    def applies_to(self, names: Iterable[TopicPartition]) -> bool:
        topics = (self._partitions.topic(name.topic) for name in names)
        return any(topic is not None and topic.settings.waits_for_bucket for topic in topics)

    async def prepare_commit(self, names: Collection[TopicPartition]) -> None:
        participants = self._find_participants(names)
        for partition in participants:
            if not partition.internal and not partition.tiered:
                reason = f"{partition} is not archived, but another participant has tierd.acks.durability=bucket"
                log.warning("refusing to commit a transaction: %s; set remote.storage.enable=true", reason)
                raise TransactionError(ErrorCode.POLICY_VIOLATION, reason)
        await self._wait_for_cut(filter(self._bucket.is_behind, participants))
        # The decision is fsynced, so a power failure must not leave it without some of the records.
        unflushed = (partition for partition in participants if partition.log.recovery_point < partition.log.log_end)
        try:
            await asyncio.gather(*map(self._commits.wait, unflushed))
        except StorageFailed as error:
            raise TransactionError(ErrorCode.COORDINATOR_NOT_AVAILABLE, str(error)) from error

    async def confirm(self, names: Collection[TopicPartition], *, is_commit: bool) -> None:
        participants = self._find_participants(names)
        if is_commit:
            await self._wait_for_cut(partition for partition in participants if partition.internal or partition.tiered)
        else:  # A recovery aborts the transaction wherever its marker is missing.
            await self._wait_for_cut(partition for partition in participants if partition.log.waits_for_bucket)

    def _find_participants(self, names: Iterable[TopicPartition]) -> list[Partition]:
        """Return the partitions that are not deleted. Raise TransactionError if one is offline."""
        found = []
        for name in sorted(names):
            if (partition := self._partitions.get(name.topic, name.partition)) is not None:
                found.append(partition)
            elif self._partitions.missing_error(name.topic, name.partition) is ErrorCode.KAFKA_STORAGE_ERROR:
                raise TransactionError(ErrorCode.COORDINATOR_NOT_AVAILABLE, f"{name} is offline")
        return found

    async def _wait_for_cut(self, partitions: Iterable[Partition]) -> None:
        ends = {partition: self._bucket.request(partition) for partition in partitions}
        for partition, error in (await self._bucket.wait(ends, BUCKET_WAIT_S)).items():
            if not partition.deleted:
                raise TransactionError(ErrorCode.COORDINATOR_NOT_AVAILABLE, f"{partition}: {error}")
