"""Finds the transactions that a recovery can commit in a lost log, although it has lost their marker.

With `tierd.acks.durability=bucket`, a batch is acknowledged only once the bucket has it, and a transaction is complete
only once the bucket has its markers. If such a log has a transaction open at the cut, its producer has therefore begun
no later one. A COMMIT marker of that producer after the cut, in any surviving log, ends this very transaction, and the
lost log has all its records. Event loop thread only; `recovery.py` explains the terms.
"""

import logging
from collections.abc import Iterable, Iterator

from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.partition import Partition
from tierd.broker.transactions.log_scan import list_committers
from tierd.storage.format.snapshot_file import ProducerEntry
from tierd.tiering.model.options import LastCut
from tierd.tiering.model.repairs import Repair

log = logging.getLogger(__name__)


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
