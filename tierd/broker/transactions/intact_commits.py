"""Proves that a producer's commits after the cut have lost nothing, so that a recovery need not report them.

The coordinator's log names the partitions of each commit. A log loses only its end, so it has all records of a commit
whose marker it has. So each log must have one marker for each decision since that of the first marker. Whatever cannot
be read or does not match proves nothing. Event loop thread only.
"""

import logging
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence, Set

from tierd.base.errors import TierdError
from tierd.base.ids import TopicPartition
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.partition import Partition
from tierd.broker.topics.internal_topic_loader import iter_checked_records
from tierd.broker.transactions.log_scan import read_batches
from tierd.broker.transactions.metadata import State, TransactionMetadata
from tierd.broker.transactions.record_codec import decode_transaction
from tierd.config.topic_names import TRANSACTIONS_TOPIC
from tierd.storage.state.producer_state import CompletedTxn

log = logging.getLogger(__name__)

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
