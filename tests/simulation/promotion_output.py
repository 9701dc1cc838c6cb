"""Checks that a promotion lets no group skip input whose output is missing. It imports nothing of tierd."""

from collections import defaultdict

from simulation.kernel import Violation, kernel


class GroupOutput:
    """Any record that was committed before a group's commit may be the output of what the group had read."""

    def __init__(self, cluster):
        self._cluster = cluster
        self._commits = defaultdict(list)
        """By group and partition: each offset, with the last stable offsets of all partitions at its commit."""

    def add_commit(self, group, partition, offset):
        ends = {other: other.leader.last_stable for other in self._cluster.partitions}
        self._commits[group, partition].append((offset, ends))

    def require_present(self, where, group, position, archive, served):
        """The promoted *archive* must have the output of the input below *position*, in its *served* topics."""
        topic, number, offset = position
        sources = archive.ledger.sources
        commits = self._commits[group, sources[topic.ledger_name].partitions[number]]
        ends = next((ends for committed, ends in commits if committed >= offset), {})
        promoted = {id(sources[one.ledger_name]): one for one in archive.topics if one.id in served}
        for partition, end in ends.items():
            if partition.topic.is_deleted or partition.is_rewound:
                continue
            kept = (item.record for item in partition.written if item.is_committed and not item.removed_by)
            output = [record for record in kept if record.offset < end and record.value is not None]
            for record in _find_missing(output, promoted.get(id(partition.topic)), partition.number):
                place = f"{partition.topic.name}-{partition.number}"
                raise Violation(f"10: {where}, but its earlier output {record} is missing from {place}")
            kernel.count("promotion: output of a group")


def _find_missing(records, topic, number):
    """Return the *records* that the promotion has aborted or whose offsets it has reused. `checker` covers the rest."""
    if topic is None or number not in topic.offsets:
        return records
    stored = {record.offset: record.value for record in topic.read(is_committed=False).records[number]}
    visible = {record.offset for record in topic.read().records[number]}
    own = (offset for offset, value in stored.items() if value == b"promoted%d" % number)
    mirrored_end = min(own, default=topic.offsets[number].stop)
    aborted = stored.keys() - visible
    return [record for record in records if record.offset >= mirrored_end or record.offset in aborted]


def list_rewound(node):
    """Return the groups and partitions that a promotion has reported as continuing before their archived offsets."""
    return {(record.group, record.partition) for record in node.list_log_records("group", "partition", "newest")}
