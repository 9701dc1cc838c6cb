"""What an export or replay with `--latest-per-key` must have written, while the archive changes."""

import math
from collections import Counter, defaultdict
from itertools import pairwise

from simulation.kernel import Violation, kernel
from simulation.reads.omissions import require_no_false_alarm, require_reported, require_unreadable_reported


class StateOutput:
    """The counterpart of `Output`. The state ends with the archive of the first run that has stored progress.

    Each run has a state of its own up to there, which differs from the others only if records were lost, repaired or
    deleted in between. The output then has at least what all of them share.
    """

    def __init__(self, reader, selection, flags, has_progress):
        self._reader = reader
        self._selection = selection
        self._skips_missing = "--skip-missing" in flags
        self._has_progress = has_progress
        self._end_offsets = {}
        self._states = {}
        """By topic of a run, and by partition."""
        self._written = {}
        self._written_earlier = {}
        """What the runs on earlier archives have written."""
        self.selected = defaultdict(set)

    def add_run(self, topic):
        if topic in self._states:
            return
        if not self._has_progress():
            self._end_offsets = _find_end_offsets(topic)
            self._states.clear()
            self.selected.clear()
        self._written_earlier = self._written
        self._states[topic] = self._selection.apply(topic, self._end_offsets)
        for partition, records in self._states[topic].items():
            self.selected[partition].update(records)

    def check_written(self, written):
        self._written = written
        for partition, records in written.items():
            if others := set(records) - self.selected[partition]:
                self._fail(f"wrote {min(others)}, which is not in the state", partition)
            if any(before.offset >= record.offset for before, record in pairwise(records)):
                self._fail(f"wrote records out of order: {records}", partition)
            for key, count in Counter(record.key for record in records).items():
                if count > 1:
                    self._fail(f"wrote a key twice: {[one for one in records if one.key == key]}", partition)

    def check_complete(self, written, report):
        """Check the output after a run that has ended with *report*."""
        topics = list(self._states)
        for partition in topics[-1].offsets:
            records = written.get(partition, [])
            if partition in report.unaccepted and not self._skips_missing:
                self._require_held_back(partition, records)
            elif partition in report.moved and report.unaccepted and not self._skips_missing:
                kernel.count("state: partition that shares keys may be held back")
            else:
                self._require_state(partition, set(records), report)
        require_no_false_alarm(self._reader, topics, self._selection, report)
        if len(topics) == 1:
            require_reported(self._reader, topics[0], self._selection, report)
        else:
            require_unreadable_reported(self._reader, topics, self._selection, report, self._end_offsets)
            self._require_fixed_end_noted(topics[-1], report)

    def _require_held_back(self, partition, records):
        kernel.count("state: partition with missing records is held back")
        if records != self._written_earlier.get(partition, []):
            self._fail(f"wrote {records[-1:]} in spite of missing records", partition)

    def _require_state(self, partition, records, report):
        """Unless the report has a missing range or moved keys, a run that could not read the state had no effect."""
        intact = [topic for topic in self._states if all(self._is_state_readable(topic, n) for n in topic.offsets)]
        topics = intact if intact and not (report.missing or partition in report.moved) else self._states
        states = [set(self._states[topic].get(partition, ())) for topic in topics]
        if lacking := set.intersection(*states) - records:
            self._fail(f"lacks {min(lacking)}, and reports {report}", partition)
        if outdated := records - set.union(*states):
            self._fail(f"has the outdated {min(outdated)}, and reports {report}", partition)

    def _is_state_readable(self, topic, partition):
        """Missing records outside the selection do not affect the state."""
        selection, report = self._selection, topic.read().report
        start = selection.from_offset or 0
        stop = min(
            self._end_offsets.get(partition, 0), math.inf if selection.to_offset is None else selection.to_offset
        )
        if not any(one.partition == partition and start < one.stop and one.start < stop for one in report.missing):
            return True
        if selection.since is None and selection.until is None:
            return False
        written = (one for one in topic.archive.written if (one.topic, one.partition) == (topic.ledger_name, partition))
        lost = (entry for entry in written if entry.offset < stop and report.is_missing(partition, entry.offset))
        return not any(selection.depends_on(partition, entry) for entry in lost)

    def _require_fixed_end_noted(self, topic, report):
        for partition, records in self._selection.apply(topic).items():
            if records and records[-1].offset >= self._end_offsets.get(partition, 0):
                kernel.count("state: resumed on a later archive")
                if not report.has_fixed_end:
                    self._fail(f"does not report that it leaves out {records[-1]}", partition)

    def _fail(self, text, partition):
        raise Violation(f"8: {self._reader} {text} (partition {partition}, end offsets {self._end_offsets})")


def _find_end_offsets(topic):
    """Return, by partition, the offset after the last record or missing range of the reference."""
    reference = topic.read()
    ends = {partition: records[-1].offset + 1 for partition, records in reference.records.items() if records}
    for partition, _, stop in reference.report.missing:
        if stop != math.inf:
            ends[partition] = max(ends.get(partition, 0), stop)
    return ends
