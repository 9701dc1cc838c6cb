"""Ends the transactions of earlier runs after a loss. `daemon/startup/recovery.py` explains the whole procedure.

After a loss, the coordinator's state says nothing reliable about a producer. A log may have seen later epochs, may have
lost a part of an open transaction, or may have a COMMIT marker for which the producer is still waiting. So none of that
state continues:

1. All producer ids issued so far are fenced (`ports.py`).
2. Commits that were decided are completed in the surviving logs, because they may have been acknowledged.
3. The transactional ids are removed. Their producers then get PRODUCER_FENCED, which is fatal and claims no outcome. A
   new producer gets a new producer id, so no log has seen its epochs or sequence numbers.
4. Commits that only the surviving logs show are completed in the lost ones, if those have all their records
   (`daemon/startup/kept_tails.py`).
5. The remaining open transactions are aborted.
"""

import asyncio
import logging
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Container, Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, field, replace

from tierd.base.errors import CorruptFile, TierdError
from tierd.base.ids import PartitionId, TopicPartition
from tierd.base.offset_ranges import Span
from tierd.broker.common.tasks import iter_yielding
from tierd.broker.partitions.log_startup import flush_log
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.partition import Partition
from tierd.broker.topics.internal_topic import InternalTopic, iter_checked_records, replay_partition
from tierd.broker.transactions.coordinator import TransactionCoordinator
from tierd.broker.transactions.markers import MarkerWriter
from tierd.broker.transactions.ports import FINAL_MARKER_CODES, Marker, ProducerIdManager
from tierd.broker.transactions.state_machine import State, TransactionMetadata
from tierd.broker.transactions.state_store import (
    TransactionReplay,
    decode_transaction,
    encode_state_batch,
    encode_transaction,
)
from tierd.config.topic_names import TRANSACTIONS_TOPIC
from tierd.storage.format.batch import is_commit_marker
from tierd.storage.format.batch_header import BatchHeader
from tierd.storage.format.snapshot_file import ProducerEntry
from tierd.storage.log.log import Log
from tierd.storage.state.fetched_outcomes import is_mirrored
from tierd.storage.state.producer_state import CompletedTxn, apply_batch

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
    state: InternalTopic
    markers: MarkerWriter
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


# --- Proves that a producer's commits after the cut have lost nothing, so that a recovery need not report them.
# The coordinator's log names the partitions of each commit. A log loses only its end, so it has all records of a commit
# whose marker it has. So each log must have one marker for each decision since that of the first marker. Whatever
# cannot be read or does not match proves nothing. Event loop thread only.
_MAX_MARKER_DELAY_MS = 60_000
"""How long before the first marker the search for its decision begins."""

MarkerTimes = Mapping[TopicPartition, Sequence[int]]
"""The times of one producer's COMMIT markers, in log order."""


async def find_intact_producers(
    partitions: PartitionManager, committed: Mapping[Partition, Sequence[CompletedTxn]], lost: Set[TopicPartition]
) -> set[int]:
    """Return the producers of the *committed* transactions whose commits are complete in all *lost* logs."""
    try:
        markers = await _read_marker_times(committed)
        first_ms = min((times[0] for by_name in markers.values() for times in by_name.values()), default=0)
        histories = await _read_commit_states(partitions, first_ms - _MAX_MARKER_DELAY_MS) if markers else {}
    except (TierdError, OSError) as error:
        log.warning("cannot check which of the last transactions are complete: %s", error)
        return set()
    in_bucket = {one.name for one in partitions if one.log.settings.waits_for_bucket and not one.internal}
    return {
        producer
        for producer, times in markers.items()
        if is_intact(times, histories.get(producer, ()), lost, in_bucket)
    }


def is_intact(
    markers: MarkerTimes,
    history: Sequence[TransactionMetadata],
    lost: Set[TopicPartition],
    in_bucket: Set[TopicPartition] = frozenset(),
) -> bool:
    """Return whether a producer's commits have all their markers.

    *history* has the producer's PREPARE_COMMIT and COMPLETE_COMMIT states, in log order. Pure.

    The recovery writes the markers of a commit that is not complete. In a lost log, such a marker proves nothing unless
    the log is *in_bucket*, which has every acknowledged record.
    """
    times_ms = [state.changed_ms for state in history]
    if not history or times_ms != sorted(times_ms):
        return False
    if not history[-1].is_complete and (history[-1].partitions & lost) - in_bucket:
        return False
    first_ms = min(min(times) for times in markers.values())
    last_ms = max(max(times) for times in markers.values())
    decisions = [state for state in history if state.state is State.PREPARE_COMMIT]
    since_ms = max((state.changed_ms for state in decisions if state.changed_ms <= first_ms), default=None)
    lacks_last_decision = history[-1].is_complete and times_ms[-1] < last_ms
    if since_ms is None or lacks_last_decision:
        return False
    expected = Counter(name for state in decisions if state.changed_ms >= since_ms for name in state.partitions)
    return all(len(markers.get(name, ())) == expected[name] for name in {*markers, *(expected.keys() & lost)})


async def _read_marker_times(committed: Mapping[Partition, Sequence[CompletedTxn]]) -> Mapping[int, MarkerTimes]:
    """Return them by producer id, without the producers of which a marker is no longer local."""
    found: dict[int, dict[TopicPartition, list[int]]] = defaultdict(dict)
    unknown: set[int] = set()
    for partition, transactions in committed.items():
        unread = {(txn.marker_offset, txn.producer_id) for txn in transactions}
        async for header, _ in read_batches(partition.log, min(unread)[0], max(unread)[0] + 1):
            if header.control and (marker := (header.base_offset, header.producer_id)) in unread:
                unread.remove(marker)
                found[header.producer_id].setdefault(partition.name, []).append(header.max_timestamp_ms)
        unknown.update(producer_id for _, producer_id in unread)
    return {producer_id: times for producer_id, times in found.items() if producer_id not in unknown}


async def _read_commit_states(partitions: PartitionManager, since_ms: int) -> dict[int, list[TransactionMetadata]]:
    """Return them by producer id. Only the active segments are read, because compaction removes earlier states."""
    found: dict[int, list[TransactionMetadata]] = defaultdict(list)
    for partition in partitions:
        if partition.name.topic != TRANSACTIONS_TOPIC or (active := partition.log.active_view()) is None:
            continue
        where = str(partition)
        async for header, batch in read_batches(partition.log, active.base):
            if header.max_timestamp_ms < since_ms:
                continue
            for _, record in iter_checked_records(batch, where):
                if record.value is not None and (state := decode_transaction(record.value, where)).is_commit:
                    found[state.producer_id].append(state)
    return found


# --- Reads the outcomes of recent transactions from a local log, for a recovery. Event loop thread only.
_BATCHES_PER_YIELD = 256


def read_batches(local_log: Log, start: int, stop: int | None = None) -> AsyncIterator[tuple[BatchHeader, bytes]]:
    """Like `Log.batches`, but let other tasks run meanwhile."""
    return iter_yielding(local_log.batches(start, stop), _BATCHES_PER_YIELD)


async def find_committed(local_log: Log, span: Span) -> list[CompletedTxn]:
    """Return the committed transactions that were open anywhere from the start to the end of *span*.

    If those offsets cannot be read locally, assume that every transactional producer had one.
    """
    start, stop = span
    if stop < local_log.log_start:
        return []
    start = max(start, local_log.log_start)
    try:
        if start >= local_log.local_start:
            return await _read_committed(local_log, start, stop)
    except (TierdError, OSError) as error:
        log.error("cannot read the last transactions: %s", error, extra={"partition": str(local_log.name)})
    last = max(start, stop - 1)
    producers = (producer for producer in local_log.producers if producer.coordinator_epoch is not None)
    return [CompletedTxn(producer.producer_id, start, last, False, stop) for producer in producers]


async def _read_committed(local_log: Log, start: int, stop: int) -> list[CompletedTxn]:
    replay_from, producers = local_log.load_producers_before(start)
    committed = []
    async for header, batch in read_batches(local_log, replay_from):
        oldest = producers.first_open
        stable_end = header.base_offset if oldest is None else oldest[0]
        if stable_end >= stop:
            break
        txn = apply_batch(producers, header, batch, seen_ms=0)
        if txn is not None and not txn.aborted and start <= txn.marker_offset and txn.first_offset < stop:
            committed.append(txn)
    return committed


async def list_committers(local_log: Log, start: int, time_ms: int) -> set[int]:
    """Return the producers with a COMMIT marker from offset *start* and *time_ms* on. Raise TierdError or OSError."""
    found = set()
    async for header, batch in read_batches(local_log, start):
        is_late = header.base_offset >= start and header.max_timestamp_ms >= time_ms
        if is_late and is_commit_marker(header, batch):
            found.add(header.producer_id)
    return found


async def has_marker_since(local_log: Log, producer_id: int, time_ms: int) -> bool:
    """Return whether the log has a marker of the producer from *time_ms* or later. Raise TierdError or OSError."""
    older = (segment.next_base for segment in local_log.closed() if segment.append_ms < time_ms)
    async for header, _ in read_batches(local_log, max(older, default=0)):
        if header.control and header.producer_id == producer_id and header.max_timestamp_ms >= time_ms:
            return True
    return False
