"""Guarantee 12: a loss that pins could have prevented is a failure, even if tierd reports it.

What a node must have pinned follows from the Kafka model alone, never from the node's files.
"""

from collections import defaultdict

from simulation.kafka.cluster import Removal
from simulation.kernel import Violation, kernel


class PinAudit:
    def __init__(self, ledger):
        self._ledger = ledger
        self._pinned = defaultdict(dict)
        """By node, the partition of each `Written` that it has had time to pin."""
        self._confirmed = defaultdict(set)
        """By node, those of them that it has also had time to confirm."""

    def record_poll(self, node, expired):
        """Record that *node* has run for a whole round in which Kafka did not change.

        *expired* is an earlier result of `list_stable`, whose files Kafka has at most renamed since.
        """
        self._pinned[node] |= expired
        for partition in self._ledger.cluster.partitions:
            stable = list_stable(partition, node.broker)
            self._pinned[node] |= stable
            self._confirmed[node].update(stable)

    def forget(self, node):
        """Record that a mishap has destroyed the node's pins."""
        self._pinned.pop(node, None)
        self._confirmed.pop(node, None)

    def check(self, reading, stranded_values):
        """*reading* has all records of an archive that has come to rest."""
        archived = set(reading.records.values())
        for node, pinned in self._pinned.items():
            for item, partition in pinned.items():
                entry = self._ledger.entries.get(item.record.value)
                is_superseded = item.removed_by & {Removal.COMPACTION, Removal.ELECTION}
                if entry is None or is_superseded or self._ledger.is_removable(entry):
                    continue
                # The cleaner or a new replica can replace a confirmed file by one that is never confirmed.
                may_be_replaced = partition.state.epoch > 0 or partition.topic.is_compacted
                may_be_stranded = may_be_replaced or item not in self._confirmed[node]
                if may_be_stranded and entry.value in stranded_values:
                    kernel.count("pinned record that is stranded")
                elif entry.value not in archived:
                    raise Violation(f"12: the archive lacks {entry}, although {node.name} had time to pin it")


def list_stable(partition, broker):
    """Return the partition by `Written`, for the records below the last stable offset in an in-sync replica's files."""
    if not broker.is_connected or broker.id not in partition.state.in_sync:
        return {}
    offsets = range(partition.replicas[broker.id].local_start, partition.leader.last_stable)
    items = (item for item in partition.written if item.record.offset in offsets and partition.is_current(item))
    return dict.fromkeys(items, partition)
