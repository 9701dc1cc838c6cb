"""Ends the transactions of earlier runs after a loss. `daemon/startup/recovery.py` explains the whole procedure.

After a loss, the coordinator's state says nothing reliable about a producer. A log may have seen later epochs, may have
lost a part of an open transaction, or may have a COMMIT marker for which the producer is still waiting. So none of that
state continues:

1. All producer ids issued so far are fenced (`producer_ids.py`).
2. Commits that were decided are completed in the surviving logs, because they may have been acknowledged.
3. The transactional ids are removed. Their producers then get PRODUCER_FENCED, which is fatal and claims no outcome. A
   new producer gets a new producer id, so no log has seen its epochs or sequence numbers.
4. Commits that only the surviving logs show are completed in the lost ones, if those have all their records
   (`daemon/startup/unconfirmed_commits.py`).
5. The remaining open transactions are aborted.
"""

import asyncio
import logging
from collections.abc import Container, Iterable
from dataclasses import dataclass, field, replace

from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId, TopicPartition
from tierd.broker.partitions.log_startup import flush_log
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.partition import Partition
from tierd.broker.topics.internal_topic_loader import replay_partition
from tierd.broker.transactions.coordinator import TransactionCoordinator
from tierd.broker.transactions.log_scan import has_marker_since
from tierd.broker.transactions.metadata import State, TransactionMetadata
from tierd.broker.transactions.ports import FINAL_MARKER_CODES, Marker, MarkerChannel, StateLog
from tierd.broker.transactions.producer_ids import ProducerIdManager
from tierd.broker.transactions.record_codec import encode_transaction
from tierd.broker.transactions.state_store import TransactionReplay, encode_state_batch
from tierd.config.topic_names import TRANSACTIONS_TOPIC
from tierd.storage.format.snapshot_file import ProducerEntry
from tierd.storage.state.fetched_outcomes import is_mirrored

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class RemovalResult:
    transactional_ids: dict[int, str] = field(default_factory=dict)
    """By producer id."""
    unavailable: list[int] = field(default_factory=list)
    """The partitions of `__transaction_state` that are offline or corrupt. The next startup must try them again."""


@dataclass(frozen=True, slots=True)
class TransactionRecovery:
    """Event loop thread only. Each method is durable and can be repeated, and raises TierdError or OSError."""

    partitions: PartitionManager
    state: StateLog
    markers: MarkerChannel
    coordinator: TransactionCoordinator
    producer_ids: ProducerIdManager

    def list_state_partitions(self) -> range:
        return range(self.state.count() or 0)

    async def remove_transactional_ids(self, indexes: Iterable[int], replaced: Container[PartitionId]) -> RemovalResult:
        """Do steps 2 and 3 for these partitions of `__transaction_state`, which the coordinator must not have loaded.

        No commit is completed in the *replaced* logs.
        """
        result = RemovalResult()
        for index in indexes:
            partition = self.partitions.get(TRANSACTIONS_TOPIC, index)
            transactions = None if partition is None else await self._try_read(partition)
            if partition is None or transactions is None:
                result.unavailable.append(index)
                continue
            for transactional_id, txn in transactions.items():
                result.transactional_ids[txn.producer_id] = transactional_id
                await self._remove(index, transactional_id, txn, replaced)
            await flush_log(partition)
        if count := len(result.transactional_ids):
            log.warning("fenced the transactional producers, which must be restarted", extra={"producers": count})
        return result

    async def _try_read(self, partition: Partition) -> dict[str, TransactionMetadata] | None:
        replay = TransactionReplay(str(partition))
        try:
            await replay_partition(self.state, partition.id.partition, replay, "transactional ids")
        except CorruptFile:  # it is reported as a load error
            return None
        return replay.transactions

    async def _remove(
        self, index: int, transactional_id: str, txn: TransactionMetadata, replaced: Container[PartitionId]
    ) -> None:
        """An id whose commit cannot be completed yet stays. The coordinator does that, and changes its producer id."""
        value = None
        if txn.state is State.PREPARE_COMMIT and (remaining := await self._complete_commit(txn, replaced)):
            value = encode_transaction(replace(txn, partitions=remaining, next_producer_id=self.producer_ids.next_id()))
        batch = encode_state_batch([(transactional_id, value)], self.partitions.clock.now_ms())
        if (written := self.state.append(index, batch, durable=False)) is not None:
            await written

    async def _complete_commit(
        self, txn: TransactionMetadata, replaced: Container[PartitionId]
    ) -> frozenset[TopicPartition]:
        """Write the missing markers, and return the partitions that cannot take theirs now."""
        names = [name for name in sorted(txn.partitions) if await self._lacks_marker(txn, name, replaced)]
        epoch = self.partitions.epoch
        marker = Marker(txn.producer_id, txn.producer_epoch, epoch, commit=True, from_local_coordinator=True)
        codes = await self.markers.write(marker, names)
        for partition in filter(None, (self.partitions.get(name.topic, name.partition) for name in names)):
            await flush_log(partition)
        return frozenset(name for name, code in codes.items() if code not in FINAL_MARKER_CODES)

    async def _lacks_marker(
        self, txn: TransactionMetadata, name: TopicPartition, replaced: Container[PartitionId]
    ) -> bool:
        """Return whether *txn* is open in the partition, and not an earlier or a later transaction of its producer."""
        partition = self.partitions.get(name.topic, name.partition)
        if partition is None:  # offline or deleted, which the marker's error code distinguishes
            return True
        first_offset = next((first for one, first in _list_open(partition) if one.producer_id == txn.producer_id), None)
        if first_offset is None or partition.id in replaced:
            return False
        is_from_bucket = first_offset < min(partition.log.local_start, partition.copied_to or 0)
        if is_from_bucket:
            return False
        decided_ms = max(txn.changed_ms, (txn.started_ms or 0) + 1)  # the previous marker may have the start time
        return not await has_marker_since(partition.log, txn.producer_id, decided_ms)

    async def end_open(self, partition: Partition, producer: ProducerEntry, *, commit: bool) -> None:
        """Write the marker of one open transaction, for step 4 or 5."""
        marker = Marker(producer.producer_id, producer.epoch, 0, commit=commit, from_local_coordinator=True)
        codes = await self.markers.write(marker, [partition.name])
        outcome = "is committed, as in the surviving logs" if commit else "is aborted"
        if codes[partition.name]:
            outcome = "stays open"
        fields = {"partition": str(partition), "producer": producer.producer_id, "first": producer.txn_first_offset}
        log.warning("restored transaction without an end marker %s", outcome, extra=fields)
        await flush_log(partition)

    async def abort_orphaned(self) -> None:
        """Do step 5. Call it whenever logs have begun, because some may have been unavailable during the recovery.

        A mirrored log then becomes an ordinary one.
        """
        for partition in self.partitions:
            if partition.id in self.partitions.waiting:
                continue
            was_mirrored = is_mirrored(partition.log.directory)
            if partition.log.first_open is not None:
                await self._abort_orphaned_in(partition, was_mirrored=was_mirrored)
            if was_mirrored and partition.log.first_open is None:
                await flush_log(partition)
                await asyncio.to_thread(partition.log.end_mirroring)

    async def _abort_orphaned_in(self, partition: Partition, *, was_mirrored: bool) -> None:
        """Abort the partition's open transactions that the coordinator will not end.

        Only suspects are looked up, so that an ordinary startup does not wait for the coordinator to load.
        """
        for producer, first_offset in _list_open(partition):
            is_fenced = producer.producer_id < self.producer_ids.fenced_below
            has_lost_marker = first_offset < (partition.copied_to or 0)  # only decided transactions are uploaded
            is_suspect = is_fenced or has_lost_marker or was_mirrored
            if not is_suspect or await self.coordinator.may_end_transaction(producer.producer_id, partition.name):
                continue
            await self.end_open(partition, producer, commit=False)


def _list_open(partition: Partition) -> list[tuple[ProducerEntry, int]]:
    """Return the producers that have an open transaction, each with its first offset."""
    return [(one, one.txn_first_offset) for one in partition.log.producers if one.txn_first_offset is not None]
