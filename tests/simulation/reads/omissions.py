"""Guarantee 5: a command reports the very offset or time of each selected record that its result lacks."""

import math
from collections import defaultdict
from dataclasses import replace
from itertools import combinations, pairwise

from simulation.kernel import Violation, kernel


def require_reported(reader, topic, selection, report):
    """Check *report* against the selected records that the reference lacks too."""
    reference = topic.read(is_committed=selection.is_committed)
    found = {(partition, record.offset) for partition, records in reference.records.items() for record in records}
    for entry in topic.list_written():
        partition, offset = place = entry.partition, entry.offset
        if place in found or not selection.depends_on(partition, entry) or report.is_missing(*place):
            continue
        if reference.report.is_missing(*place):
            raise Violation(f"5: {reader} does not report that {entry} is unreadable. It reports {report}")
        if partition not in topic.offsets and selection.to_offset is not None:
            continue  # offsets select from the partitions that the archive has
        if offset >= topic.offsets.get(partition, range(0)).stop:
            require_end_noted(reader, topic, entry, selection.until, report)
        elif offset >= reference.report.open_from.get(partition, math.inf) and partition not in report.open_from:
            raise Violation(f"5: {reader} does not report that an open transaction hides {entry}. It reports {report}")
    _require_split_reported(reader, topic, selection, report)


def _require_split_reported(reader, topic, selection, report):
    """A read by key or without isolation never promises whole transactions."""
    if selection.until is None or selection.key is not None or not selection.is_committed:
        return
    without_end = replace(selection, until=None).apply(topic)
    for partition, records in selection.apply(topic).items():
        if any(missing.partition == partition for missing in report.missing):
            continue  # the read may have ended there
        begun = {entry.transaction for entry in map(topic.find_entry, records) if entry} - {None}
        later = (topic.find_entry(record) for record in without_end[partition] if record.offset > records[-1].offset)
        if begun and (cut := next((entry for entry in later if entry and entry.transaction in begun), None)):
            kernel.count("read that ends inside a transaction")
            if partition not in report.split:
                raise Violation(f"5: {reader} has a part of the transaction of {cut}. It reports {report}")


def require_unreadable_reported(reader, topics, selection, report, end_offsets):
    """Check *report* against the records before *end_offsets* that none of *topics* can read."""
    for entry in topics[0].list_written():
        place = entry.partition, entry.offset
        is_needed = entry.offset < end_offsets.get(entry.partition, 0) and selection.depends_on(entry.partition, entry)
        if (
            is_needed
            and all(topic.read().report.is_missing(*place) for topic in topics)
            and not report.is_missing(*place)
        ):
            raise Violation(f"5: {reader} does not report that {entry} is unreadable. It reports {report}")


def require_end_noted(reader, topic, entry, until_ms, report):
    """*entry* is after the archive's end. One that was written after *until_ms* needs no note, whatever its date."""
    ends_ms = report.end_ms
    end_ms = ends_ms.get(entry.partition, math.inf)
    if entry.partition not in topic.offsets:
        end_ms = min(ends_ms.values(), default=math.inf) if report.has_all_partitions else 0
    if entry.acknowledged_ms < min(end_ms, until_ms or math.inf) and not entry.is_deleted_in_kafka:
        raise Violation(
            f"5: {reader} lacks {entry}, which was acknowledged at {entry.acknowledged_ms} and is not archived yet; "
            f"its notes cover the time from {end_ms}"
        )


def require_no_false_alarm(reader, topics, selection, report):
    """Each reported range must be one that the reference of one of *topics* lacks too."""
    for partition, start, stop in report.missing:
        references = [topic.read(is_committed=selection.is_committed) for topic in topics]
        known = (one for reference in references for one in reference.report.missing if one.partition == partition)
        archived = [topic.offsets.get(partition, range(0)) for topic in topics]
        is_deleted = len(topics) > 1 and any(start < offsets.start for offsets in archived)
        is_truncated = archived[-1].stop <= start < archived[0].stop  # between two runs
        if not (is_deleted or is_truncated) and not any(one.start < stop and start < one.stop for one in known):
            raise Violation(f"5: {reader} cannot read {topics[-1]}-{partition} from offset {start}, but cat can")
    for partition in report.replaced:
        kernel.count("resumed after replaced offsets")
        if not any(_has_diverged(earlier, later, partition) for earlier, later in combinations(topics, 2)):
            raise Violation(f"5: {reader} reports replaced offsets in {topics[-1]}-{partition}, but cat shows none")


def _has_diverged(earlier, later, partition):
    """Return whether the archive has become shorter, or has other records at offsets that both can read."""
    before, after = (topic.offsets.get(partition, range(0)) for topic in (earlier, later))
    first, second = references = [topic.read(is_committed=False) for topic in (earlier, later)]
    changed = set(first.records.get(partition, ())) ^ set(second.records.get(partition, ()))
    offsets = (record.offset for record in changed if record.offset in before and record.offset in after)
    readable = (not any(one.report.is_missing(partition, offset) for one in references) for offset in offsets)
    return after.stop < before.stop or any(readable)


class Output:
    """The records that all runs of one export or replay must have written for a topic, while the archive changes."""

    def __init__(self, reader, selection):
        self._reader = reader
        self._selection = selection
        self._topics = []
        self.selected = defaultdict(set)
        """By partition, the records that any run may have read."""

    def add_run(self, topic):
        if topic not in self._topics:
            self._topics.append(topic)
            for partition, records in self._selection.apply(topic).items():
                self.selected[partition].update(records)

    def add_hidden(self, topic):
        """A consistent replay may pass an open transaction, and send the committed records after its start."""
        for partition, start in topic.read().report.open_from.items():
            for record in topic.read(is_committed=False).records[partition]:
                if record.offset >= start and (record.value is None or topic.find_entry(record).may_be_committed):
                    self.selected[partition].add(record)

    def check_written(self, written):
        """*written* has the records by partition, in the order of the output."""
        for partition, records in written.items():
            where = f"{self._topics[-1]}-{partition}"
            for record in records:
                if record not in self.selected[partition]:
                    raise Violation(f"2: {self._reader} wrote {record} of {where}, which it has not selected")
            for before, record in pairwise(records):
                if before.offset >= record.offset:
                    raise Violation(f"8: {self._reader} wrote {record} of {where} after {before}")

    def _was_rewritten(self, partition, record):
        """Whether a run has had an archive with the offset, from which a rewrite had removed the record."""
        reads = (
            topic.read(is_committed=False)
            for topic in self._topics
            if record.offset in topic.offsets.get(partition, ())
        )
        return any(
            record not in read.records[partition] and not read.report.is_missing(partition, record.offset)
            for read in reads
        )

    def check_complete(self, written, report):
        """Check the output after a run that has ended with *report*."""
        topic = self._topics[-1]
        for partition, records in self._selection.apply(topic).items():
            found = set(written.get(partition, ()))
            deleted = range(min((record.offset for record in found), default=2**63), topic.offsets[partition].start)
            earlier = [record for record in self.selected[partition] if record.offset in deleted]
            earlier = [record for record in earlier if not self._was_rewritten(partition, record)]
            for record in sorted({*records, *earlier} - found, key=lambda record: record.offset):
                if not report.is_missing(partition, record.offset) and partition not in report.replaced:
                    raise Violation(f"8: {self._reader} lacks {record} of {topic}-{partition}. It reports {report}")
        require_no_false_alarm(self._reader, self._topics, self._selection, report)
        require_reported(self._reader, topic, self._selection, report)
