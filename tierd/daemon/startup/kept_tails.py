"""Describes the transactions that committed after the cut, in the logs that survived a loss. Event loop thread only.

`recovery.py` explains the terms. Each of these may have had records or offsets in a lost log, unless the coordinator's
log disproves that (`broker/transactions/recovery.py`). Two kinds of unverified range report it:

- A *kept tail* has their records. They may be incomplete, or a group that returned to the cut may write them again.
- A *group ahead* has the input whose offsets they committed. Its results may be lost, and the group does not repeat it.

An open transaction whose marker or decision may be lost has an unknown *transaction outcome*.
"""

import logging
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence

from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId
from tierd.broker.broker import Broker
from tierd.broker.groups.log_replay import OffsetAdvance, read_offset_advances
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.partition import Partition
from tierd.broker.transactions.recovery import find_committed, find_intact_producers, list_committers
from tierd.config.topic_names import OFFSETS_TOPIC, TRANSACTIONS_TOPIC
from tierd.daemon.startup.recovery_journal import RecoveryJournal
from tierd.remote.format.notices import UnverifiedOffsets, UnverifiedReason
from tierd.storage.format.snapshot_file import ProducerEntry
from tierd.storage.state.producer_state import CompletedTxn
from tierd.tiering.interface.options import LastCut
from tierd.tiering.interface.repairs import Repair

log = logging.getLogger(__name__)


async def describe_kept_tails(
    broker: Broker, journal: RecoveryJournal, transactional_ids: Mapping[int, str], *, has_one_history: bool
) -> list[UnverifiedOffsets]:
    """Return the unverified ranges for the transactions that committed after the cut.

    *transactional_ids* has the id of each producer, unless the coordinator has lost it.

    Without *has_one_history*, another host may have repeated even the complete transactions.
    """
    partitions = broker.partitions
    lost = list(filter(None, map(partitions.by_id, journal.lost)))
    committed = await _read_tails(partitions, journal) if lost else {}
    if has_one_history:
        intact = await find_intact_producers(partitions, committed, {partition.name for partition in lost})
        committed = _exclude_producers(committed, intact)
    if not committed:
        return []
    advances = await _read_advances(partitions, committed)
    groups_of: dict[int, set[str]] = defaultdict(set)
    for found in advances.values():
        for advance in found:
            groups_of[advance.producer_id].add(advance.key.group)

    ranges = []
    may_lack_results = any(partition.name.topic != OFFSETS_TOPIC for partition in lost)
    restored_groups = journal.groups
    for partition, transactions in committed.items():
        if not partition.internal:
            groups = {group for txn in transactions for group in groups_of.get(txn.producer_id, restored_groups)}
            ranges.append(_describe_tail(partition, transactions, groups, transactional_ids))
        elif may_lack_results:
            in_tail = (advance for advance in advances.get(partition, ()) if advance.is_selected)
            ranges += _describe_groups_ahead(partitions, in_tail, transactional_ids)
    return ranges


def describe_unknown_outcomes(
    partitions: PartitionManager, journal: RecoveryJournal, with_unknown_end: Container[PartitionId]
) -> list[UnverifiedOffsets]:
    """Return the open transactions whose commit may have been acknowledged. Call it before their abort.

    The log may have lost the marker. Or the coordinator's log has lost the decision, which is acknowledged before the
    markers are written. Neither is possible if the topic waits for the bucket.
    """
    lost = set(filter(None, map(partitions.by_id, journal.lost)))
    may_lack_decisions = any(partition.name.topic == TRANSACTIONS_TOPIC for partition in lost)

    def is_unknown(partition: Partition) -> bool:
        if partition.log.first_open is None or partition.internal or partition.log.settings.waits_for_bucket:
            return False
        has_later_gap = any(start > partition.log.decided_end for start, _ in partition.log.gaps)
        may_lack_marker = partition in lost and (has_later_gap or partition.id in with_unknown_end)
        return may_lack_decisions or may_lack_marker

    reason = UnverifiedReason.TRANSACTION_OUTCOME
    return [
        UnverifiedOffsets(partition.name.topic, partition.id, partition.log.decided_end, partition.log.log_end, reason)
        for partition in filter(is_unknown, partitions)
    ]


async def _read_tails(partitions: PartitionManager, journal: RecoveryJournal) -> dict[Partition, list[CompletedTxn]]:
    committed: dict[Partition, list[CompletedTxn]] = {}
    for part, tail in journal.tails:
        partition = partitions.by_id(part)
        if partition is not None and (found := await find_committed(partition.log, tail)):
            committed.setdefault(partition, []).extend(found)
    return committed


def _exclude_producers(
    committed: Mapping[Partition, Sequence[CompletedTxn]], producer_ids: Container[int]
) -> dict[Partition, list[CompletedTxn]]:
    return {
        partition: kept
        for partition, transactions in committed.items()
        if (kept := [txn for txn in transactions if txn.producer_id not in producer_ids])
    }


async def _read_advances(
    partitions: PartitionManager, committed: Mapping[Partition, Sequence[CompletedTxn]]
) -> dict[Partition, list[OffsetAdvance]]:
    """Return the transactional commits in each partition of `__consumer_offsets`, with those in a tail selected."""
    advances = {}
    for partition in partitions:
        if partition.name.topic != OFFSETS_TOPIC or not partition.log.has_transactions:
            continue
        try:
            advances[partition] = await read_offset_advances(partition.log, committed.get(partition, ()))
        except (TierdError, OSError) as error:  # `tierd status` reports a partition that the coordinator cannot load
            log.error(
                "cannot check whether groups are ahead of the WAL: %s", error, extra={"partition": str(partition)}
            )
    return advances


def _describe_tail(
    partition: Partition, transactions: Sequence[CompletedTxn], groups: Iterable[str], names: Mapping[int, str]
) -> UnverifiedOffsets:
    return UnverifiedOffsets(
        partition.name.topic,
        partition.id,
        min(txn.first_offset for txn in transactions),
        max(txn.marker_offset for txn in transactions) + 1,
        UnverifiedReason.KEPT_TAIL,
        groups=tuple(sorted(groups)),
        transactions=_name_producers((txn.producer_id for txn in transactions), names),
    )


def _describe_groups_ahead(
    partitions: PartitionManager, advances: Iterable[OffsetAdvance], names: Mapping[int, str]
) -> list[UnverifiedOffsets]:
    ranges = []
    for advance in advances:
        source = partitions.topic(advance.key.topic)
        if source is not None and advance.start < advance.stop:
            ranges.append(
                UnverifiedOffsets(
                    source.name,
                    PartitionId(source.id, advance.key.partition),
                    advance.start,
                    advance.stop,
                    UnverifiedReason.GROUP_AHEAD,
                    groups=(advance.key.group,),
                    transactions=_name_producers([advance.producer_id], names),
                )
            )
    return ranges


def _name_producers(producer_ids: Iterable[int], names: Mapping[int, str]) -> tuple[str, ...]:
    return tuple(sorted({names.get(producer_id, f"producer id {producer_id}") for producer_id in producer_ids}))


# --- Finds the transactions that a recovery can commit in a lost log, although it has lost their marker.
# With `tierd.acks.durability=bucket`, a batch is acknowledged only once the bucket has it, and a transaction is
# complete only once the bucket has its markers. If such a log has a transaction open at the cut, its producer has
# therefore begun no later one. A COMMIT marker of that producer after the cut, in any surviving log, ends this very
# transaction, and the lost log has all its records. Event loop thread only; `recovery.py` explains the terms.
async def find_unconfirmed_commits(
    partitions: PartitionManager, lost: Iterable[PartitionId], tails: Iterable[Repair], cut: LastCut
) -> list[tuple[Partition, ProducerEntry]]:
    """Return the transactions that are open in a lost log, but that a surviving log shows as committed.

    *tails* must begin at this *cut*. Those in the journal may be older, and have earlier commits.
    """
    logs = filter(None, map(partitions.by_id, sorted(lost)))
    candidates = [(partition, producer) for partition in logs for producer in _iter_open_at_cut(partition, cut)]
    committers: set[int] = set()
    for tail in tails if candidates else ():
        if (survivor := partitions.by_id(tail.part)) is None:
            continue
        try:
            committers |= await list_committers(survivor.log, tail.start, cut.time_ms)
        except (TierdError, OSError) as error:
            log.error("cannot read the last transactions: %s", error, extra={"partition": str(survivor)})
    return [(partition, producer) for partition, producer in candidates if producer.producer_id in committers]


def _iter_open_at_cut(partition: Partition, cut: LastCut) -> Iterator[ProducerEntry]:
    """Leave out a transaction that has begun in a segment after the cut, or whose records a gap may have had."""
    local_log = partition.log
    if not local_log.settings.waits_for_bucket:
        return
    for producer in local_log.producers:
        if (first_offset := producer.txn_first_offset) is None:
            continue
        has_later_gap = any(stop > first_offset for _, stop in local_log.gaps)
        if first_offset < cut.logged_ends.get(partition.id, 0) and not has_later_gap:
            yield producer
