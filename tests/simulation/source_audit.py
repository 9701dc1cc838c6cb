"""Guarantee 11: compares an archive that has come to rest with the whole history of the Kafka model.

A record may be absent only if the user asked for that, or if tierd reports its offset and Kafka has removed it or
reused that offset. A report alone is not enough, so a range that is too wide hides nothing. These need no report:

- Those that Kafka had deleted before archiving began.
- Those that compaction removed before their upload. The final value of each key must still be right.
- Those that an election discarded before their upload. Kafka gives their offsets to other records.
- Those of a partition that was created and deleted before a head or a topic file named it.
- Those that were written just before their topic was deleted, while a mirror's Fetch request was waiting for them.
"""

import json
import math

from simulation import readers
from simulation.kafka.cluster import Removal
from simulation.kernel import START_US, Violation, kernel
from simulation.reports import Reports
from simulation.watch_ledger import qualify


class SourceAudit:
    """*contents* is a checked snapshot. *stranded* has the pins that the nodes report, by plain topic name."""

    def __init__(self, ledger, contents, stranded=()):
        self._ledger = ledger
        self._committed = contents.committed
        self._uncommitted = contents.uncommitted
        status = readers.status(contents.snapshot)
        self._unverified = contents.uncommitted.unverified
        self._in_status = Reports(qualify)
        self._in_status.add_unverified(status["unverified"])
        self._reported = Reports()
        self._reported.update([*contents.missing, *self._unverified])
        self._elsewhere = Reports()
        """The offsets whose records are kept outside their topic, by its plain name."""
        self._elsewhere.update(stranded)
        for row in (row for row in status["problems"] if row["kind"] == "displaced"):
            self._elsewhere.add(row["topic"], row["partition"], *row["offsets"], "displaced")
        self._log_starts = _read_log_starts(contents.snapshot)
        # No read can show the reports about a partition that the archive does not have, or about expired offsets.
        self._reported.update(
            item
            for item in self._in_status
            if item.stop <= self._log_starts.get((item.topic, item.partition), math.inf)
        )

    def check(self):
        kernel.count("audit of the source")
        for partition in (partition for topic in self._ledger.cluster.topics for partition in topic.partitions):
            histories = self._ledger.list_histories(partition.topic)
            if partition.topic.is_deleted and not self._has_trace(partition, histories):
                continue
            self._check_presence(partition, histories)
            self._check_discarded(partition, histories[-1])
            if partition.topic.is_compacted:
                self._check_final_values(partition, histories[-1])
        if unlisted := [report for report in self._unverified if report not in set(self._in_status)]:
            raise Violation(f"11: readers report {unlisted[0]}, but `status --remote` only {self._in_status}")
        self._reported.update(self._in_status)
        for report in self._reported:
            kernel.count(f"reported: {report.kind}")
            if report.topic is not None and not has_cause(self._ledger, report):
                raise Violation(f"11: false alarm: nothing in Kafka explains {report}")

    def _has_trace(self, partition, histories):
        is_known = any((history, partition.number) in self._log_starts for history in histories)
        return is_known or partition in self._ledger.followed

    def _is_reported(self, partition, histories, offset):
        is_elsewhere = self._elsewhere.covers(partition.topic.name, partition.number, offset)
        if is_elsewhere or any(self._reported.covers(name, partition.number, offset) for name in histories):
            return True
        return self._is_reused_before_unknown_end(partition, histories, offset)

    def _is_reused_before_unknown_end(self, partition, histories, offset):
        """The last records of a deleted topic may have had offsets that were archived before an unclean election."""
        is_reused = partition.is_rewound and sum(batch.base <= offset < batch.stop for batch in partition.appended) > 1
        ends = (report for report in self._unverified if report.kind == "unknown end")
        return is_reused and any(end.is_in(history, partition.number) for end in ends for history in histories)

    def _has(self, reading, history, partition, item):
        offset, timestamp_ms, key, value = item.record
        place = history, partition.number, offset
        if value is None:  # after an unclean election, another tombstone can have the same offset and key
            return place in reading.tombstones and reading.contents[place] == (key, timestamp_ms)
        return reading.records.get(place) == self._ledger.identify(history, value)

    def _check_presence(self, partition, histories):
        ledger = self._ledger
        has_started = False
        for item in _list_current(partition):
            entries = [ledger.describe(history, partition, item) for history in histories]
            holders = [history for history in histories if self._has(self._uncommitted, history, partition, item)]
            has_started |= bool(holders)
            if holders:
                self._check_outcome(partition, holders[-1], item)
            if holders or any(map(ledger.is_removable, entries)) or Removal.COMPACTION in item.removed_by:
                continue
            if item in ledger.removed_before_start and not has_started:
                continue
            if ledger.is_lost_without_trace(partition, item) or ledger.is_in_doubt(partition, entries[-1]):
                continue
            if not ledger.is_out_of_reach(partition, item):
                raise Violation(f"11: the archive lacks {entries[-1]}, which Kafka still has")
            if not self._is_reported(partition, histories, item.record.offset):
                causes = sorted(cause.value for cause in item.removed_by) or "Kafka's tiered storage"
                raise Violation(
                    f"11: {entries[-1]} was lost to {causes}, but tierd reports only {self._reported}, and "
                    f"{self._elsewhere} as kept elsewhere"
                )

    def _check_outcome(self, partition, history, item):
        """A transaction stays open in the archive only if Kafka has deleted its topic."""
        place = history, partition.number, item.record.offset
        if self._has(self._committed, history, partition, item) == item.is_committed or self._reported.covers(*place):
            return
        if not (
            item.is_committed and partition.topic.is_deleted and self._committed.is_behind_open_transaction(*place)
        ):
            outcome = "committed" if item.is_committed else "aborted"
            raise Violation(f"11: {place} was {outcome}, but is not read so. tierd reports {self._reported}")

    def _check_discarded(self, partition, history):
        """The archive of a deleted topic may have either side of an election."""
        for item in partition.written if not partition.topic.is_deleted else ():
            place = history, partition.number, item.record.offset
            is_kept = item.record.value is not None and self._has(self._uncommitted, history, partition, item)
            if is_kept and not partition.is_current(item) and not self._unverified.covers(*place):
                raise Violation(f"11: an election has discarded {place}, but tierd reports only {self._reported}")

    def _check_final_values(self, partition, history):
        """No key may keep a value that Kafka has replaced or deleted. Other checks find values that are absent."""
        reading = self._committed
        finals = {}
        for place in sorted(place for place in reading.contents if place[:2] == (history, partition.number)):
            finals[reading.contents[place][0]] = place
        committed = [item for item in _list_current(partition) if item.is_committed]
        committed = [item for item in committed if not self._ledger.is_lost_without_trace(partition, item)]
        for key, place in finals.items():
            later = [item for item in committed if item.record.key == key and item.record.offset > place[2]]
            if place not in reading.records or not later:
                continue
            offsets = [item.record.offset for item in later]
            if any(self._is_reported(partition, [history], offset) for offset in offsets):
                continue
            if reading.is_behind_open_transaction(history, partition.number, offsets[-1]):
                continue
            # The cleaner has replaced the last value by one that an election then discarded.
            if not (later[-1].record.value is not None and partition.is_rewound):
                raise Violation(
                    f"11: key {key} has the value of {place}, but Kafka has replaced it by {later[-1].record}. "
                    f"tierd reports {self._reported}"
                )


def _read_log_starts(bucket):
    """Return the log start offset of each partition that a head or a topic file names."""
    starts = {}
    for key in (key for key in bucket.keys(".json") if key.startswith(("tierd/topics/", "tierd/partitions/"))):
        file = json.loads(bucket.store.get(key))
        numbers = [file["partition"]] if "partition" in file else range(file["partitions"])
        for place in ((qualify(file["topic"], file["topic_id"]), number) for number in numbers):
            starts[place] = max(starts.get(place, 0), file.get("log_start", 0))
    return starts


def _list_current(partition):
    items = (item for item in partition.written if item.is_acknowledged and partition.is_current(item))
    return sorted(items, key=lambda item: item.record.offset)


def has_cause(ledger, report):
    """Whether something has happened in Kafka that explains a gap, an unreadable range or an unverified range."""
    partitions = ledger.sources[report.topic].partitions
    if report.partition is None or report.partition >= len(partitions):
        return False
    partition = partitions[report.partition]
    items = [item for item in partition.written if report.start <= item.record.offset < report.stop]
    removed_end = ledger.find_removed_end(report.topic, partition)
    has_removals = removed_end > 0 or any(item.removed_by for item in partition.written)
    match report.kind:
        case "gap" | "unknown start":
            return ledger.first_starts.get(partition, 0) < report.stop <= removed_end
        case "unknown end":
            return partition.topic.is_deleted
        case "truncated":
            return partition.is_rewound
        case "continuity":
            has_expired = all(ledger.is_removable(ledger.describe(report.topic, partition, item)) for item in items)
            return has_removals or (has_expired and partition.state.epoch > 0)  # one side has nothing to compare
        case "tombstones":
            is_old_enough = kernel.now_ms - START_US // 1000 >= ledger.cluster.delete_retention_ms
            has_unknown_age = kernel.has_had_wrong_clock or partition.topic in ledger.undated
            has_unknown_retention = partition.topic.is_deleted  # Kafka no longer describes it
            may_seem_old = is_old_enough or has_unknown_age or has_unknown_retention
            return partition.topic.is_compacted and may_seem_old and has_removals
        case "transaction_unknown" | "transaction outcome":
            return has_removals and any(item.transaction is not None for item in items)
        case "transaction end":
            earlier = (item for item in partition.written if item.record.offset < report.start)
            return partition.topic.is_compacted and any(item.transaction and item.removed_by for item in earlier)
    return False
