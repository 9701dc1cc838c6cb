"""The ledgers that follow the history of the Kafka model. They import nothing of tierd."""

import json
import math
from abc import ABC, abstractmethod
from collections import defaultdict
from functools import cache

from kit.checkers.compressed_objects import decompress_log
from simulation.head_pages import list_entries
from simulation.kafka.cluster import Removal
from simulation.kafka.formats import decode_batches
from simulation.kernel import Violation, kernel
from simulation.ledger import Entry, Ledger
from simulation.reports import Reports

_CLOCK_LIMIT_MS = 300_000
_BATCH_HEADER_BYTES = 61
_MAX_GROWTH_BYTES = 60
"""Compaction can enlarge a batch, because its timestamps become relative to its delete horizon."""
_REWINDING = "an unclean election, until the new leader's tierd has uploaded the valid part of its segment again"
_parse = cache(json.loads)


def qualify(name, topic_id):
    """Return the ledger's name of a topic, which is unambiguous after a re-creation. None for displaced records."""
    if ".displaced-" in name:
        return None
    return f"{name.partition('.')[0]}.{topic_id}"


class ClusterLedger(Ledger, ABC):
    """What watch and mirror mode share. It has the acknowledged records, so a reader that returns another one fails.

    A topic of Kafka can have several histories in the archive, and a record has an entry in each.
    """

    compacts_archive = False
    """Whether the seed sets `tierd.archive.compact`."""

    def __init__(self, cluster, bucket):
        super().__init__()
        self.cluster, self._bucket = cluster, bucket
        self.sources = {}
        """Kafka's topic for each history that has been seen."""
        self.items = {}
        """The `Written` of each entry."""
        self.followed = {}
        """The keys are the partitions whose archiving is known to have begun."""
        self.undated = set()
        """The topics for which no record is left of when their archiving began."""
        self.has_begun = False
        """Whether every later partition must be archived from offset 0."""
        self.first_starts = {}
        """The log start offsets of the partitions that existed when archiving began, if that time is known exactly."""
        self.removed_before_start = set()
        """The `Written` that Kafka may have deleted before archiving began."""
        self.erasing = []
        """The names in the erasures that are in progress, or whose outcome is unknown."""
        self.is_settled = False
        """Whether tierd has caught up with the last election."""
        self.own_bytes = 0
        """How much tierd itself may have appended to a partition."""
        self.are_batches_split = False
        """Whether the source may send each record in a batch of its own."""
        self._limits = {}
        self._listed = set()
        self._heads = {}
        """The last head under each key whose segments have been recorded."""
        self._manifests = set()
        self._uploaded = set()
        """The entries of the segments that have had a manifest."""
        self._acknowledged_ms = {}
        self._max_starts = defaultdict(int)

    # --- requests ----------------------------------------------------------------------------------------------------
    def retain(self, name, unit, limit):
        """Record tierd's retention in "ms" or "bytes". The name "*" covers the topics that are not only compacted."""
        self._limits[name, unit] = limit

    def _find_limit(self, topic, unit):
        general = self._limits.get(("*", unit)) if topic.has_retention else None
        return self._limits.get((topic.name, unit), general)

    def had_transactions(self, history):
        """A transaction may have only tombstones, which have no entry."""
        partitions = self.sources[history].partitions if history in self.sources else ()
        has_one = any(item.transaction is not None for partition in partitions for item in partition.written)
        return has_one or super().had_transactions(history)

    def has_retention(self, history):
        return any(self._find_limit(self.sources[history], unit) is not None for unit in ("ms", "bytes"))

    def has_expired(self, entry):
        topic = self.sources[entry.topic]
        if (limit := self._find_limit(topic, "bytes")) is not None:
            later = (batch for batch in topic.partitions[entry.partition].appended if batch.base > entry.offset)
            if sum(self._find_largest_size(topic, batch) for batch in later) >= limit - self.own_bytes:
                return True
        return super().has_expired(entry)

    def _find_largest_size(self, topic, batch):
        """Return the most bytes that the records of *batch* can take in tierd's log."""
        added_headers = max(len(batch.records) - 1, 0) if self.are_batches_split else 0
        return len(batch.raw) + _MAX_GROWTH_BYTES * topic.is_compacted + _BATCH_HEADER_BYTES * added_headers

    def may_be_compacted(self, entry):
        """A tombstone may go, because `SourceAudit` and guarantee 30 notice a value that returns."""
        topic = self.sources.get(entry.topic)
        if not (self.compacts_archive and topic is not None and topic.is_compacted):
            return super().may_be_compacted(entry)
        if (item := self.items.get(entry)) is None:
            return True
        if item.transaction is not None and item.transaction.is_committed is False:
            return True
        partition = topic.partitions[entry.partition]
        same_key = (other for other in partition.written if other.record.key == entry.key and other.is_committed)
        later = (other for other in same_key if other.record.offset > entry.offset)
        return any(partition.is_current(other) or self._is_unverified(entry) for other in later)

    def is_removable(self, entry):
        return super().is_removable(entry) or entry.topic.partition(".")[0] in self.erasing

    # --- Kafka -------------------------------------------------------------------------------------------------------
    def begin(self):
        """Record that tierd has seen all partitions, and that Kafka has not changed since tierd first started."""
        self.follow_cluster()
        for partition in self.cluster.partitions:
            self._note_followed(partition)
        self.note_first_starts()

    def note_first_starts(self):
        """Record that archiving begins now, unless an import has begun it."""
        for partition in self.cluster.partitions:
            self.first_starts.setdefault(partition, min(replica.log_start for replica in partition.replicas.values()))

    def _note_followed(self, partition):
        self.follow_cluster()
        self.followed[partition] = None
        self.has_begun |= all(other in self.followed for other in self.cluster.partitions)

    def list_histories(self, topic):
        return [qualify(topic.name, topic.id)]

    def is_out_of_reach(self, partition, item):
        """Whether tierd may have been unable to read the record."""
        return not item.removed_by.isdisjoint({Removal.RETENTION, Removal.DELETION})

    def is_lost_without_trace(self, partition, item):
        """Whether no request to Kafka could have shown that the record ever existed."""
        return False

    def find_removed_end(self, history, partition):
        """Return the offset below which tierd may have been unable to read the partition."""
        if partition.topic.is_deleted:
            return max((batch.stop for batch in partition.appended), default=0)
        return self._max_starts[partition]

    def _find_start(self, replica):
        return replica.log_start

    def follow_cluster(self):
        self.sources |= {qualify(topic.name, topic.id): topic for topic in self.cluster.topics}
        for history, topic in self.sources.items():
            self.topics[history] = len(topic.partitions)
            if (retention_ms := self._find_limit(topic, "ms")) is not None:
                self.retention_ms[history] = retention_ms
            for partition in topic.partitions:
                self._follow_partition(history, partition)

    def _follow_partition(self, history, partition):
        starts = map(self._find_start, partition.replicas.values())
        self._max_starts[partition] = max([self._max_starts[partition], *starts])
        if not (self.has_begun or partition in self.followed):
            deleted = (item for item in partition.written if item.removed_by & {Removal.RETENTION, Removal.DELETION})
            self.removed_before_start.update(deleted)
        for item in partition.written:
            if item.is_acknowledged and item.record.value is not None:
                self._follow_record(history, partition, item)

    def _follow_record(self, history, partition, item):
        if (entry := self.entries.get(self.identify(history, item.record.value))) is None:
            entry = self.add(self.describe(history, partition, item))
            entry.acknowledged_ms = self._acknowledged_ms.setdefault(item, max(kernel.now_ms, partition.created_ms))
            self.items[entry] = item
        entry.is_deleted_in_kafka = bool(item.removed_by) or self.is_out_of_reach(partition, item)
        entry.is_committed = entry.may_be_committed = item.is_committed
        return entry

    def describe(self, history, partition, item):
        """Return the entry of a record. That of a tombstone is not kept."""
        offset, timestamp_ms, key, value = item.record
        value = b"the tombstone of " + key if value is None else self.identify(history, value)
        if value in self.entries:
            return self.entries[value]
        # An open transaction hides other records before it is known, so all count as transactional.
        entry = Entry(history, partition.number, key, value, timestamp_ms, offset, is_transactional=True)
        entry.transaction = item.transaction
        entry.appended_ms = item.appended_ms
        return entry

    def may_be_discarded(self, entry):
        """`SourceAudit` has the same rules."""
        if self.is_removable(entry):
            return True
        if (item := self.items.get(entry)) is None:
            return False
        partition = self.sources[entry.topic].partitions[entry.partition]
        if item in self.removed_before_start or item.removed_by & {Removal.COMPACTION, Removal.ELECTION}:
            return True
        if self.is_lost_without_trace(partition, item) or self.is_in_doubt(partition, entry):
            return True
        return self.is_out_of_reach(partition, item) and self._is_unverified(entry)

    def is_in_doubt(self, partition, entry):
        """Whether the archive may have a discarded record at the entry's offset, and tierd reports that."""
        is_reused = (
            partition.is_rewound and sum(item.base <= entry.offset < item.stop for item in partition.appended) > 1
        )
        return is_reused and self._is_unverified(entry)

    def _is_unverified(self, entry):
        unverified, notices = Reports(qualify), self._read_documents("tierd/notices/").values()
        rows = (notice | notice["unverified"] for notice in notices if notice.get("unverified"))
        unverified.add_unverified(row | {"stop": None} if row.get("has_unknown_end") else row for row in rows)
        return unverified.covers(entry.topic, entry.partition, entry.offset)

    def _read_documents(self, prefix):
        """Return the JSON objects by key. An unchanged one is not parsed again, so the caller must not modify it."""
        objects = self._bucket.store._objects
        keys = sorted(key for key in objects if key.startswith(prefix) and key.endswith(".json"))
        return {key: _parse(objects[key].data) for key in keys}

    # --- reports -----------------------------------------------------------------------------------------------------
    def follow_heads(self):
        """Record the segments that the heads list now. They count as archived, because nodes then drop their copies.

        Also check what the heads and the node reports claim. A later upload or expiry would hide that it was false.
        """
        self._follow_uploads()
        log_starts = {}
        for key, head in self._read_documents("tierd/partitions/").items():
            log_starts[qualify(head["topic"], head["topic_id"]), head["partition"]] = head["log_start"]
            if self._heads.get(key) is not head:
                self._heads[key] = head
                self._follow_head(head)
        self._check_log_starts(log_starts)
        self._check_recovery_points()

    def _follow_head(self, head):
        store, folder = self._bucket.store, f"{head['topic']}-{head['topic_id']}/{head['partition']}"
        for row in list_entries(store, head):
            if row["size_bytes"] and row["segment_id"] not in self._listed and row["next_base"] > head["log_start"]:
                self._listed.add(row["segment_id"])
                if (key := f"{folder}/{row['base']:020}-{row['segment_id']}.log") in store._objects:
                    self._report_segment(head, key)

    @abstractmethod
    def _report_segment(self, head, key):
        """Record that *head* lists the `.log` object *key* for the first time."""

    @abstractmethod
    def read_segment(self, key):
        """Return the entries of a `.log` object."""

    def _follow_uploads(self):
        keys = self._bucket.store._objects
        for key in sorted(key for key in keys if key.endswith(".rsm-manifest") and key not in self._manifests):
            if (log := key.replace(".rsm-manifest", ".log")) in keys:
                self._manifests.add(key)
                self._uploaded.update(self.read_segment(log))

    def _check_log_starts(self, log_starts):
        for entry in self.items:
            is_below = entry.offset < log_starts.get((entry.topic, entry.partition), 0)
            if is_below and entry.archived_by and not self.is_removable(entry):
                raise Violation(f"1: the log start offset has passed {entry}, which has not expired")

    def list_recovery_points(self):
        """Return the latest time by topic and partition. Readers ignore one in the future; guarantee 5 checks that."""
        times_ms = defaultdict(int)
        reports = self._read_documents("tierd/nodes/").values()
        for point in (point for report in reports for point in report.get("recovery_points") or ()):
            for number in point["partitions"] if point["time_ms"] <= kernel.now_ms + _CLOCK_LIMIT_MS else ():
                place = qualify(point["topic"], point["topic_id"]), number
                times_ms[place] = max(times_ms[place], point["time_ms"])
        return times_ms

    def _check_recovery_points(self):
        times_ms = self.list_recovery_points()
        for entry in self.items:
            time_ms = times_ms[entry.topic, entry.partition]
            if entry.acknowledged_ms >= time_ms or entry in self._uploaded or entry.is_deleted_in_kafka:
                continue
            partition = self.sources[entry.topic].partitions[entry.partition]
            if not self.is_removable(entry) and not self.is_in_doubt(partition, entry):
                times = [kernel.format_time(1000 * ms) for ms in (time_ms, entry.acknowledged_ms)]
                raise Violation(f"6: the recovery point {times[0]} lacks {entry}, acknowledged at {times[1]}")

    def report_archived(self, entries, reporter):
        entries = [entry for entry in entries if entry.archived_by is None]
        if not self._uploaded.issuperset(entries):
            self._follow_uploads()
        for entry in entries:
            if entry not in self._uploaded and not self.is_removable(entry):
                raise Violation(f"1: by {reporter}, {entry} is archived, but it has never been uploaded")
        super().report_archived(entries, reporter)

    def report_log(self, partition, stop, stable_to, reporter):
        """Record that the leader's log is archived up to *stop*, with the markers of the records below *stable_to*."""
        self._note_followed(partition)
        for entry in self.of(self.list_histories(partition.topic)[-1], partition.number):
            item = self.items[entry]
            is_kept = Removal.COMPACTION not in item.removed_by and not self.is_out_of_reach(partition, item)
            if (
                is_kept
                and entry.offset < stop
                and partition.is_current(item)
                and not self.is_in_doubt(partition, entry)
            ):
                self.report_archived([entry], reporter)
                entry.is_stable |= item.is_committed and entry.offset < stable_to


class WatchLedger(ClusterLedger):
    def __init__(self, cluster, bucket):
        super().__init__(cluster, bucket)
        self._spliced_at = defaultdict(int)
        """By partition, the offset below which the archive may have records that an election discarded."""
        self._erased_to = defaultdict(int)
        self._segments = defaultdict(list)
        """By partition, the last batch and the entries of each uploaded segment."""
        self._split = set()
        """The entries of the uploaded segments whose end an election has discarded."""
        self._reused_from = {}
        """By partition, the first offset that an election has discarded."""
        self.observers.append(self.follow_cluster)  # an unverified range may be reported after Kafka's last change

    def record_erasure(self, history, number, stop):
        for entry in self.of(history, number):
            entry.is_erased |= entry.offset < stop
        self._erased_to[history, number] = max(self._erased_to[history, number], stop)
        self.follow_cluster()

    def is_out_of_reach(self, partition, item):
        return item.is_offloaded or super().is_out_of_reach(partition, item)

    def _find_start(self, replica):
        return replica.local_start

    def has_hidden_damage(self, topic, partition, start, stop):
        """`verify` notices leader epochs that contradict each other."""
        return topic is not None and start <= self._spliced_at[self.sources[topic].partitions[partition]] > 0

    def _follow_partition(self, history, partition):
        if partition.is_rewound:
            self._follow_truncations(history, partition)
        self._follow_lost_epochs(history, partition)
        if partition.topic.is_deleted:
            self._follow_last_records(history, partition)
        if erased_to := self._erased_to[history, partition.number]:
            # After a truncation, a batch that spans the offset is in a displaced topic. The next one may span its end.
            start = erased_to
            for batch in partition.appended if partition.is_rewound else ():
                start = max(start, batch.stop) if batch.base < start else start
            self.deleted_below[history, partition.number] = start
        super()._follow_partition(history, partition)

    def _follow_last_records(self, history, partition):
        """The archive may have an unacknowledged record of a deleted topic, but only in an unverified range."""
        for item in (item for item in partition.written if not item.is_acknowledged and item.record.value is not None):
            if self._is_unverified(self.describe(history, partition, item)):
                self._follow_record(history, partition, item).removed_by = Removal.DELETION.value

    def _follow_truncations(self, history, partition):
        discarded = (batch.base for batch in partition.appended if not partition.has_batch(batch))
        self._reused_from[partition] = min([self._reused_from.get(partition, math.inf), *discarded])
        for last_batch, entries in self._segments[history, partition.number]:
            if not partition.has_batch(last_batch):
                self._split.update(entries)

    def _follow_lost_epochs(self, history, partition):
        """Retention has passed an election before any later record was archived. `SourceAudit` requires a report."""
        lineage = partition.lineages[partition.state.leader]
        start = max(
            (one.log_start for n, one in partition.replicas.items() if partition.lineages[n] == lineage), default=0
        )
        for epoch, elected_at in (entry for entry in lineage if entry[1] < start):
            truncated = [
                item for item in partition.written if item.leader_epoch < epoch and item.record.offset >= elected_at
            ]
            later = (self.entries.get(item.record.value) for item in partition.written if item.leader_epoch >= epoch)
            if truncated and not any(entry and entry.archived_by for entry in later):
                if partition.is_rewound:
                    self._spliced_at[partition] = start
                for item in truncated:
                    if not item.is_acknowledged and item.record.value is not None and item.record.offset < start:
                        self._follow_record(history, partition, item).removed_by = Removal.ELECTION.value

    def _follow_record(self, history, partition, item):
        entry = super()._follow_record(history, partition, item)
        entry.may_be_committed |= entry.offset < self._spliced_at[partition]
        if partition.is_rewound and entry.removed_by in (None, _REWINDING):
            entry.removed_by = self._explain_displacement(partition, entry)
        return entry

    def _explain_displacement(self, partition, entry):
        """Return why the record may have left its topic. `DisplacedChecker` requires that a displaced one has it."""
        if Removal.ELECTION in self.items[entry].removed_by:
            return Removal.ELECTION.value
        is_rewinding = not self.is_settled or partition.topic.is_deleted
        awaits_offset = entry.archived_by is None and entry.offset >= self._reused_from[partition]
        return _REWINDING if is_rewinding and (awaits_offset or entry in self._split) else None

    def read_segment(self, key):
        self.follow_cluster()
        raw = self._bucket.read_log(key)
        entries = [self.entries[value] for _, value in read_values(raw) if value in self.entries]
        if entries:
            *_, last_batch = decode_batches(decompress_log(raw))
            self._segments[entries[0].topic, entries[0].partition].append((last_batch, entries))
        return entries

    def _report_segment(self, head, key):
        values = [value for offset, value in read_values(self._bucket.store.get(key)) if offset >= head["log_start"]]
        if unknown := [value for value in values if value not in self.entries]:
            raise Violation(f"2: {key} has {unknown[0]}, which Kafka has never acknowledged")
        self.report_archived(map(self.entries.get, values), f"the head of broker {head['node']}")


def read_values(raw):
    """Return the offset and value of each data record of a log, except tombstones."""
    batches = decode_batches(decompress_log(raw))
    records = (record for batch in batches if not batch.is_control for record in batch.records)
    return [(record.offset, record.value) for record in records if record.value is not None]
