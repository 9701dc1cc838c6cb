"""The ledger of mirror mode, which follows the history of the Kafka model. It imports nothing of tierd."""

import json
from collections import defaultdict
from itertools import pairwise

from simulation.kafka.cluster import Removal
from simulation.kernel import Violation, kernel
from simulation.ledger import Entry
from simulation.watch_ledger import WatchLedger, qualify, read_values

_CLOCK_LIMIT_MS = 300_000


class MirrorLedger(WatchLedger):
    """`tierd refetch` gives a topic of the source a further history in the archive, so a record has an entry in each.

    *list_history_ids* returns the ids that the histories of a source topic can have, in order.
    """

    def __init__(self, cluster, bucket, list_history_ids):
        super().__init__(cluster, bucket)
        self._list_history_ids = list_history_ids
        self.sources = {}
        """The source's topic for each history that has been seen."""
        self.abandoned = set()
        """The histories that need not get further records: after `tierd refetch`, or a promotion."""
        self._items = {}
        """The `Written` of each entry."""
        self._acknowledged_ms = {}
        self._lineages = defaultdict(set)
        self._max_log_start = defaultdict(int)
        self._listed_items = defaultdict(list)
        self._undecided = set()
        """The transactional entries whose marker may have been lost with the mirror's disk."""
        self._uploaded = {}
        """The entries of each segment that has had a manifest."""

    def identify(self, topic, value):
        return value if b"@" in value else value + b"@" + topic.encode()

    def may_be_discarded(self, entry):
        causes = self._items[entry].removed_by if entry in self._items else ()
        return entry.topic in self.abandoned or Removal.ELECTION in causes or super().may_be_discarded(entry)

    def add_history(self, name, topic_id):
        """Return the ledger's name for a topic that the mirror or the bucket has."""
        if (history := qualify(name, topic_id)) not in self.sources:
            topics = [topic for topic in self._cluster.topics if topic_id in self._list_history_ids(topic.id)]
            if not topics or not history.startswith(f"{topics[0].name}."):
                raise Violation(f"6: the source has never had {history}")
            self.sources[history] = topics[0]
            self.follow_cluster()
        return history

    def find_latest_history(self, topic):
        histories = (qualify(topic.name, topic_id) for topic_id in self._list_history_ids(topic.id))
        return [history for history in histories if history in self.sources][-1]

    def find_source(self, value):
        return next((self.sources[entry.topic] for entry in self._items if entry.value.startswith(value + b"@")), None)

    def follow_cluster(self):
        self.sources |= {qualify(topic.name, topic.id): topic for topic in self._cluster.topics}
        for history, topic in self.sources.items():
            self.topics[history] = len(topic.partitions)
            for partition in topic.partitions:
                self._lineages[partition].update(map(tuple, partition.lineages.values()))
                starts = (replica.log_start for replica in partition.replicas.values())
                self._max_log_start[partition] = max([self._max_log_start[partition], *starts])
                for item in partition.written:
                    if item.is_acknowledged and item.record.value is not None:
                        self._follow_record(history, partition, item)

    def _follow_record(self, history, partition, item):
        offset, timestamp_ms, key, value = item.record
        if (entry := self.entries.get(value := self.identify(history, value))) is None:
            entry = self.add(Entry(history, partition.number, key, value, timestamp_ms, offset, is_transactional=True))
            entry.acknowledged_ms = self._acknowledged_ms.setdefault(item, kernel.now_ms)
            self._items[entry] = item
        entry.is_deleted_in_kafka = bool(item.removed_by)
        entry.is_compacted_in_kafka = Removal.COMPACTION in item.removed_by
        entry.may_be_committed = item.is_committed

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

    def _report_segment(self, head, row):
        key = f"{head['topic']}-{head['topic_id']}/{head['partition']}/{row['base']:020}-{row['segment_id']}.log"
        self.report_archived(entries := self.read_segment(key), "a head")
        history = qualify(head["topic"], head["topic_id"])
        listed = self._listed_items[history, head["partition"]]
        listed += (self._items[entry] for entry in entries if entry in self._items)
        self._check_lineage(history, self.sources[history].partitions[head["partition"]], listed)

    def _check_lineage(self, history, partition, items):
        """One replica must have had all the records, unless the source has removed those that would show otherwise."""
        if self._share_lineage(partition, items):
            return
        items.sort(key=lambda item: item.record.offset)
        offsets = range(items[0].record.offset, items[-1].record.offset)
        kept = (item for item in partition.written if item.record.value and item.removed_by <= {Removal.ELECTION})
        lacking = (item for item in kept if item.record.offset in offsets and item not in items)
        if any(self._share_lineage(partition, [item, items[-1]]) for item in lacking):
            found = [(item.record.offset, item.leader_epoch) for item in items]
            raise Violation(f"6: {history}-{partition.number} mixes histories; its offsets and epochs are {found}")

    def _share_lineage(self, partition, items):
        def has(lineage, item):
            return [epoch for epoch, start in lineage if start <= item.record.offset][-1:] == [item.leader_epoch]

        return any(all(has(lineage, item) for item in items) for lineage in self._lineages[partition])

    def follow_heads(self):
        """Also check the recovery points."""
        super().follow_heads()
        store = self._bucket.store
        for key in self._bucket.keys(".rsm-manifest"):
            if key not in self._uploaded and [*store.list(log := key.replace(".rsm-manifest", ".log"))]:
                self._uploaded[key] = self.read_segment(log)
        uploaded = {entry for entries in self._uploaded.values() for entry in entries}
        for point in self.list_recovery_points():
            history = self.add_history(point["topic"], point["topic_id"])
            # The manual's limit: a mirror believes a replaced leader until it learns of the new one.
            partitions = self.sources[history].partitions
            numbers = [number for number in point["partitions"] if partitions[number].misled_ms < point["time_ms"]]
            for entry, item in self._items.items():
                is_covered = entry.topic == history and entry.partition in numbers
                if (
                    is_covered
                    and entry.acknowledged_ms < point["time_ms"]
                    and not (item.removed_by or entry in uploaded)
                ):
                    times = (kernel.format_time(1000 * ms) for ms in (point["time_ms"], entry.acknowledged_ms))
                    raise Violation(
                        "6: the recovery point {} lacks {}, committed at {}".format(next(times), entry, *times)
                    )

    def list_recovery_points(self):
        """Readers ignore a point in the future; guarantee 5 checks that."""
        store = self._bucket.store
        reports = [json.loads(store.get(info.key)) for info in store.list("tierd/nodes/")]
        points = [point for report in reports for point in report.get("recovery_points") or ()]
        return [point for point in points if point["time_ms"] <= kernel.now_ms + _CLOCK_LIMIT_MS]

    def report_log(self, partition, stop, stable_to, reporter):
        history = self.find_latest_history(partition.topic)
        for entry in self.of(history, partition.number):
            item = self._items[entry]
            if item.removed_by <= {Removal.ELECTION} and entry.offset < stop and partition.is_current(item):
                self.report_archived([entry], reporter)
                entry.is_stable |= item.is_committed and entry.offset < stable_to

    def report_disk_loss(self):
        self.follow_cluster()
        self._undecided |= {entry for entry, item in self._items.items() if item.transaction and not entry.is_stable}

    def report_stable(self, history):
        """Record that every archived transaction of *history* has ended, so that no committed record may be hidden."""
        for entry, item in self._items.items():
            if not (entry in self._undecided and item.removed_by):  # nothing shows that it was committed
                entry.is_stable |= entry.topic == history and bool(entry.archived_by) and item.is_committed

    def check_gaps(self, report):
        """Compare the ranges that `verify` fails with the source's retention, and with what the archive lacks."""
        for row in report["partitions"] if report else ():
            history = self.add_history(row["topic"], row["topic_id"])
            partition = self.sources[history].partitions[row["partition"]]
            gaps = [range(found["start"], found["stop"]) for found in row["ranges"] if found["verdict"] == "FAILURE"]
            avoidable = [gap for gap in gaps if gap.stop > self._max_log_start[partition]]
            if avoidable and not partition.topic.is_deleted:
                raise Violation(
                    f"6: the source has never deleted {avoidable[0]} of {history}-{partition.number}: {row}"
                )
            entries = [entry for entry in self.of(history, partition.number) if entry in self._items]
            entries.sort(key=lambda entry: entry.offset)
            for before, after in pairwise(entry for entry in entries if entry.archived_by):
                for entry in (entry for entry in entries if before.offset < entry.offset < after.offset):
                    is_explained = entry.is_compacted_in_kafka or any(entry.offset in gap for gap in gaps)
                    if not is_explained and self._share_lineage(partition, [self._items[entry], self._items[after]]):
                        raise Violation(f"6: the archive lacks {entry}, and has recorded no gap: {row}")
