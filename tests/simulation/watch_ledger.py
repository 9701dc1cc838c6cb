"""The ledger of watch mode, which follows the history of the Kafka model. It imports nothing of tierd."""

import json
from collections import Counter

from simulation.kafka.cluster import Removal
from simulation.kafka.formats import decode_batches
from simulation.kernel import Violation, kernel
from simulation.ledger import Entry, Ledger

_REWINDING = "an unclean election, until the new leader's tierd has uploaded the valid records again"


def qualify(name, topic_id):
    """Return the ledger's name of a topic, which is unambiguous after a re-creation. None for displaced records."""
    if ".displaced-" in name:
        return None
    return f"{name.partition('.')[0]}.{topic_id}"


class WatchLedger(Ledger):
    """Has only acknowledged records, except under the manual's limits, so a reader that returns another one fails.

    A record counts as archived once a head lists it, because every node then drops its pin, or once a command says so.
    """

    def __init__(self, cluster, bucket):
        super().__init__()
        self._cluster, self._bucket = cluster, bucket
        self._listed = set()
        self._archived_retention_ms = {}
        self.erasing = []
        """The names in the erasures that are in progress, or whose outcome is unknown."""
        self.is_settled = False
        """Whether every leader's tierd has caught up with the last election."""

    def retain(self, name, retention_ms):
        """Record tierd's retention for all topics of this name."""
        self._archived_retention_ms[name] = retention_ms

    def is_removable(self, entry):
        return super().is_removable(entry) or entry.topic.partition(".")[0] in self.erasing

    def list_written(self):
        """The manual's limit: until its head or the topic file is written, readers do not know of a partition."""
        counts, store = Counter(), self._bucket.store
        for info in (*store.list("tierd/partitions/"), *store.list("tierd/topics/")):
            file = json.loads(store.get(info.key))
            name = qualify(file["topic"], file["topic_id"])
            counts[name] = max(counts[name], file.get("partitions") or file["partition"] + 1)
        return [entry for entry in super().list_written() if self.is_settled or entry.partition < counts[entry.topic]]

    def follow_cluster(self):
        for topic in self._cluster.topics:
            name = qualify(topic.name, topic.id)
            self.topics[name] = len(topic.partitions)
            if topic.name in self._archived_retention_ms:
                self.retention_ms[name] = self._archived_retention_ms[topic.name]
            for partition in topic.partitions:
                self._follow_lost_epochs(name, partition)
                for item in partition.written:
                    if item.is_acknowledged and item.record.value is not None:
                        self._follow_record(name, partition, item)

    def _follow_lost_epochs(self, name, partition):
        """The manual's limit: retention has passed an election before any later record was archived."""
        lineage = partition.lineages[partition.state.leader]
        start = max(
            (one.log_start for n, one in partition.replicas.items() if partition.lineages[n] == lineage), default=0
        )
        for epoch, elected_at in lineage:
            truncated = [
                item for item in partition.written if item.leader_epoch < epoch and item.record.offset >= elected_at
            ]
            later = (self.entries.get(item.record.value) for item in partition.written if item.leader_epoch >= epoch)
            if truncated and elected_at < start and not any(entry and entry.archived_by for entry in later):
                if partition.is_rewound:
                    self.spliced_at[name, partition.number] = start
                for item in truncated:
                    if not item.is_acknowledged and item.record.value is not None and item.record.offset < start:
                        self._follow_record(name, partition, item)
                        self.entries[item.record.value].removed_by = Removal.ELECTION.value

    def _follow_record(self, name, partition, item):
        offset, timestamp_ms, key, value = item.record
        if (entry := self.entries.get(value)) is None:  # an open transaction hides other records before it is known
            entry = self.add(Entry(name, partition.number, key, value, timestamp_ms, offset, is_transactional=True))
            entry.acknowledged_ms = kernel.now_ms
        entry.is_deleted_in_kafka = bool(item.removed_by)
        entry.is_compacted_in_kafka = Removal.COMPACTION in item.removed_by
        entry.may_be_committed = item.is_committed or offset < self.spliced_at.get((name, partition.number), 0)
        if partition.is_rewound and entry.removed_by in (None, _REWINDING):
            causes = item.removed_by & {Removal.ELECTION, Removal.COMPACTION}
            is_rewinding = not self.is_settled or partition.topic.is_deleted
            entry.removed_by = min(cause.value for cause in causes) if causes else _REWINDING if is_rewinding else None

    def follow_heads(self):
        """Record the segments that the heads list now."""
        store = self._bucket.store
        for info in store.list("tierd/partitions/"):
            head = json.loads(store.get(info.key))
            for row in head["entries"]:
                if row["size_bytes"] and row["segment_id"] not in self._listed and row["next_base"] > head["log_start"]:
                    self._listed.add(row["segment_id"])
                    self._report_segment(head, row)

    def _report_segment(self, head, row):
        key = f"{head['topic']}-{head['topic_id']}/{head['partition']}/{row['base']:020}-{row['segment_id']}.log"
        if [*self._bucket.store.list(key)]:
            values = [
                value for offset, value in read_values(self._bucket.store.get(key)) if offset >= head["log_start"]
            ]
            if unknown := [value for value in values if value not in self.entries]:
                raise Violation(f"2: {key} has {unknown[0]}, which Kafka has never acknowledged")
            self.report_archived(map(self.entries.get, values), f"the head of broker {head['node']}")

    def list_discarded(self):
        """Return the values that an election has discarded, as far as the leader still has the epochs to prove it."""
        return [
            item.record.value
            for partition in self._cluster.partitions
            for item in partition.written
            if not partition.is_current(item) and item.record.offset >= partition.leader.epochs[0][1]
        ]

    def report_log(self, partition, stop, stable_to, reporter):
        """Record that the leader's log is archived up to *stop*, with the markers of the records below *stable_to*."""
        for item in partition.written:
            # The tierd of an earlier leader may have skipped a record that its replica no longer had.
            entry, is_kept = self.entries.get(item.record.value), item.removed_by <= {Removal.ELECTION}
            if entry and is_kept and entry.offset < stop and partition.is_current(item):
                self.report_archived([entry], reporter)
                entry.is_stable |= item.is_committed and entry.offset < stable_to


def read_values(raw):
    """Return the offset and value of each data record of a log, except tombstones."""
    records = (record for batch in decode_batches(raw) if not batch.is_control for record in batch.records)
    return [(record.offset, record.value) for record in records if record.value is not None]
