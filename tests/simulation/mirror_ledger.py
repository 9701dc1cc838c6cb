"""The ledger of mirror mode, which follows the history of the Kafka model. It imports nothing of tierd."""

import math
from collections import defaultdict

from simulation.kafka.cluster import Removal
from simulation.kernel import Violation, kernel
from simulation.watch_ledger import ClusterLedger, qualify, read_values
from tierd.mirror.fetch_limits import MAX_WAIT_MS

_FETCH_DELAY_MS = 400


class MirrorLedger(ClusterLedger):
    """`tierd refetch` gives a topic of the source a further history in the archive.

    *list_history_ids* returns the ids that the histories of a source topic can have, in order.
    """

    def __init__(self, cluster, bucket, list_history_ids):
        super().__init__(cluster, bucket)
        self._list_history_ids = list_history_ids
        self.abandoned = set()
        """The histories that need not get further records: after `tierd refetch`, or a promotion."""
        self.has_lost_files = False
        """Whether the mirror's disk has lost records that it had fetched."""
        self._lineages = defaultdict(set)
        self._listed_items = defaultdict(list)

    def begin(self):
        """A mirror keeps its first batch whole, so it can also lose the offsets of it that Kafka had deleted."""
        super().begin()
        for partition, start in self.first_starts.items():
            self.first_starts[partition] = min([start, *(batch.base for batch in partition.leader.read(start))])

    def forget_unpublished_starts(self):
        """Without its disk and a head, a mirror must expect a partition from offset 0."""
        keys = self._bucket.keys(".json")
        for partition in list(self.first_starts):
            if f"tierd/partitions/{partition.topic.name}-{partition.topic.id}/{partition.number}.json" not in keys:
                del self.first_starts[partition]

    def note_lost_disk(self):
        """Only the topic file shows a successor when the topic was first fetched."""
        keys = self._bucket.keys(".json")
        self.undated.update(t for t in self.cluster.topics if f"tierd/topics/{t.name}-{t.id}.json" not in keys)

    def identify(self, topic, value):
        return value if b"@" in value else value + b"@" + topic.encode()

    def may_be_discarded(self, entry):
        """A later history lacks what the source had deleted by then. `SourceAudit` looks for that in all of them."""
        is_in_earlier = entry.is_deleted_in_kafka and entry.topic != self.list_histories(self.sources[entry.topic])[0]
        return entry.topic in self.abandoned or is_in_earlier or super().may_be_discarded(entry)

    def add_history(self, name, topic_id):
        """Return the ledger's name for a topic that the mirror or the bucket has."""
        if (history := qualify(name, topic_id)) not in self.sources:
            topics = [topic for topic in self.cluster.topics if topic_id in self._list_history_ids(topic.id)]
            if not topics or not history.startswith(f"{topics[0].name}."):
                raise Violation(f"6: the source has never had {history}")
            self.sources[history] = topics[0]
            self.follow_cluster()
        return history

    def list_histories(self, topic):
        return [history for history in self.list_possible_histories(topic) if history in self.sources]

    def list_possible_histories(self, topic):
        return [qualify(topic.name, topic_id) for topic_id in self._list_history_ids(topic.id)]

    def is_lost_without_trace(self, partition, item):
        """Kafka deleted the topic before it answered the Fetch request that was waiting for the record."""
        deleted_ms = partition.topic.deleted_ms
        if deleted_ms is None:
            return False
        acknowledged_ms = self._acknowledged_ms.get(item, item.appended_ms)
        was_waiting = partition.fetched_ms > deleted_ms - _FETCH_DELAY_MS
        was_followed = partition.answered_ms > deleted_ms - MAX_WAIT_MS - _FETCH_DELAY_MS
        # A record in an open transaction does not end the wait.
        last_seen_ms = partition.answered_ms if was_followed else partition.fetched_ms
        return was_waiting and acknowledged_ms >= last_seen_ms

    def find_removed_end(self, history, partition):
        """What the disk has lost is not fetched again into a history that has ended."""
        is_given_up = self.has_lost_files and history in self.abandoned
        return math.inf if is_given_up else super().find_removed_end(history, partition)

    def report_held(self, entries, reporter):
        """Record that what the mirror has had on its disk is archived.

        After the loss of a file, it fetches the later offsets again, and gets only what compaction has left of them.
        """
        compacted = {entry for entry, item in self.items.items() if Removal.COMPACTION in item.removed_by}
        self.report_archived(entries - compacted if self.has_lost_files else entries, reporter)

    def find_source(self, value):
        return next((self.sources[entry.topic] for entry in self.items if entry.value.startswith(value + b"@")), None)

    def _follow_partition(self, history, partition):
        self._lineages[partition].update(map(tuple, partition.lineages.values()))
        super()._follow_partition(history, partition)

    def find_entries(self, history, partition, values, where):
        """Return the entries of the offsets and values that were found in a partition of the mirror."""
        self.follow_cluster()
        entries = [self.entries.get(self.identify(history, value)) for _, value in values]
        for (offset, value), entry in zip(values, entries, strict=True):
            if entry is None or (entry.partition, entry.offset) != (partition, offset):
                raise Violation(f"2: {where} has {value} at offset {offset}, where the source has never had it")
        return entries

    def read_segment(self, key):
        folder, partition, _ = key.split("/")
        history = self.add_history(folder[:-23], folder[-22:])
        return self.find_entries(history, int(partition), read_values(self._bucket.store.get(key)), key)

    def _report_segment(self, head, key):
        self.report_archived(entries := self.read_segment(key), "a head")
        history = qualify(head["topic"], head["topic_id"])
        listed = self._listed_items[history, head["partition"]]
        listed += (self.items[entry] for entry in entries if entry in self.items)
        self._check_lineage(history, self.sources[history].partitions[head["partition"]], listed)

    def _check_recovery_points(self):
        """A consistent recovery relies on a point for all topics, so none may pass a record of an unknown partition."""
        super()._check_recovery_points()
        latest_ms = max(self.list_recovery_points().values(), default=0)
        for partition in self.cluster.partitions:
            times_ms = (self._acknowledged_ms.get(item, math.inf) for item in partition.written)
            if not partition.is_listed and min(times_ms, default=math.inf) < latest_ms:
                point = kernel.format_time(1000 * latest_ms)
                raise Violation(f"6: the recovery point {point} is after a record of {partition}, which is unknown")

    def _check_lineage(self, history, partition, items):
        """One replica must have had all the records, unless the source has removed those that would show otherwise.

        `SourceAudit` then requires a report.
        """
        if self._share_lineage(partition, items):
            return
        items.sort(key=lambda item: item.record.offset)
        offsets = range(items[0].record.offset, items[-1].record.offset)
        kept = (item for item in partition.written if item.record.value and item.removed_by <= {Removal.ELECTION})
        lacking = (item for item in kept if item.record.offset in offsets and item not in items)
        for item in (item for item in lacking if self._share_lineage(partition, [item, items[-1]])):
            entry = self.describe(history, partition, item)
            if not (self.is_removable(entry) or self._is_unverified(entry)):
                found = [(item.record.offset, item.leader_epoch) for item in items]
                raise Violation(f"6: {history}-{partition.number} mixes histories; its offsets and epochs are {found}")

    def _share_lineage(self, partition, items):
        def has(lineage, item):
            return [epoch for epoch, start in lineage if start <= item.record.offset][-1:] == [item.leader_epoch]

        return any(all(has(lineage, item) for item in items) for lineage in self._lineages[partition])

    def allow_compaction(self):
        """A promoted mirror compacts both tiers, and may have aborted the transactions whose markers it lacked."""
        self.compacts_archive = True
        self._follow_uploads()
        for entry, item in self.items.items():
            if self.sources[entry.topic].is_compacted and not (entry in self._uploaded and entry.is_stable):
                partition = self.sources[entry.topic].partitions[entry.partition]
                later = (one.record for one in partition.written if one.record.offset > entry.offset)
                if item.transaction is not None or any(record.key == entry.key for record in later):
                    entry.removed_by = "compaction after the promotion"

    def report_stable(self, history, partition, stop):
        """Record that the archive has the markers below *stop*, so that no record before an open one may be hidden."""
        for entry in self.of(history, partition.number):
            item = self.items.get(entry)
            if item is None or not item.is_committed or not entry.archived_by:
                continue
            if item.transaction is None:
                entry.is_stable = True
            elif not (item.removed_by or partition.is_rewound):
                entry.is_stable |= max(item.transaction.markers.get(partition, [stop])) < stop
