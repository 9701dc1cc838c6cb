"""The ledger of one owner whose clients know the outcome of every request."""

import math
from collections import defaultdict
from dataclasses import dataclass, field

from simulation.kafka.formats import Record
from simulation.kernel import Violation, kernel
from simulation.ledger import Ledger

MARKER_BYTES = 78


@dataclass(eq=False)
class Transaction:
    entries: list = field(default_factory=list)
    group_offsets: dict = field(default_factory=dict)
    """By group, topic and partition."""
    markers: dict | None = None
    """By topic and partition, the offsets among which its marker is. None while it is open."""


@dataclass
class Log:
    entries: list = field(default_factory=list)
    """In offset order. That of a tombstone has no value."""
    batch_bytes: dict = field(default_factory=dict)
    """By base offset, without the markers."""
    start: int = 0
    """The highest log start offset that was seen or requested."""
    end: int = 0

    @property
    def last_stable(self):
        open_entries = (entry for entry in self.entries if entry.transaction and entry.transaction.markers is None)
        return max(self.start, next((entry.offset for entry in open_entries), self.end))

    def measure_after(self, offset):
        markers = self.end - offset - sum(entry.offset >= offset for entry in self.entries)
        return markers * MARKER_BYTES + sum(size for base, size in self.batch_bytes.items() if base > offset)


def to_record(entry):
    return Record(entry.offset, entry.timestamp_ms, entry.key, entry.value)


class ExactLedger(Ledger):
    def __init__(self):
        super().__init__()
        self.logs = defaultdict(Log)
        """By topic and partition."""
        self.retention_bytes = {}
        self.delete_retention_ms = 0
        self.group_offsets = {}
        """By group, topic and partition."""

    @property
    def places(self):
        return [(topic, partition) for topic, count in self.topics.items() for partition in range(count)]

    def append(self, entries, base, size_bytes):
        log = self.logs[entries[0].topic, entries[0].partition]
        if base < log.end:
            raise Violation(f"13: {entries[0]} was acknowledged at offset {base}, but the log had reached {log.end}")
        for offset, entry in enumerate(entries, base):
            entry.offset, entry.acknowledged_ms = offset, kernel.now_ms
            log.entries.append(entry if entry.value is None else self.add(entry))
        log.batch_bytes[base] = size_bytes
        log.end = base + len(entries)

    def has_expired(self, entry):
        limit_bytes = self.retention_bytes.get(entry.topic)
        log = self.logs[entry.topic, entry.partition]
        is_beyond_size = limit_bytes is not None and log.measure_after(entry.offset) >= limit_bytes
        return is_beyond_size or super().has_expired(entry)

    def may_be_compacted(self, entry):
        if entry.topic not in self.compacted:
            return False
        is_old_tombstone = entry.value is None and entry.appended_ms + self.delete_retention_ms <= kernel.now_ms
        return not entry.may_be_committed or is_old_tombstone or self._find_latest(entry) is not entry

    def _find_latest(self, entry):
        """Return the last entry of the same key that a consumer can read."""
        log = self.logs[entry.topic, entry.partition]
        later = range(entry.offset, log.last_stable)
        others = (other for other in reversed(log.entries) if other.key == entry.key and other.may_be_committed)
        return next((other for other in others if other.offset in later), entry)

    def check_log_start(self, place, start):
        log = self.logs[place]
        for entry in log.entries:
            is_passed = max(log.start, self.deleted_below[place]) <= entry.offset < start
            if is_passed and not self.has_expired(entry):
                raise Violation(f"1: the log start offset {start} has passed {entry}, which has not expired")
        if start < self.deleted_below[place]:
            raise Violation(f"7: {place} starts at {start}, but was deleted below {self.deleted_below[place]}")
        log.start = start

    def check_records(self, reader, place, records, start, stop=math.inf):
        """Check that *records* are the committed ones of the offsets [start, stop)."""
        log = self.logs[place]
        offsets = range(start, min(stop, log.last_stable))
        expected = {to_record(one): one for one in log.entries if one.offset in offsets and one.may_be_committed}
        found = set(records)
        if records != [record for record in expected if record in found]:
            wrong = [record for record in records if record not in expected] or "records twice or out of order"
            raise Violation(f"13: {reader} returned {wrong} for {offsets} of {place}")
        for record, entry in expected.items():
            if record not in found and not (self.may_be_compacted(entry) or entry.damaged_by):
                raise Violation(f"13: {reader} lacks {entry} in {offsets}")

    def check_final_values(self, reader, place, records):
        """*records* are all that the partition has. No value may outlast the tombstone of its key."""
        for record in {record.key: record for record in records}.values():
            if record.value is not None and self._find_latest(entry := self.entries[record.value]) is not entry:
                raise Violation(f"13: {reader} ends with {entry}, which {self._find_latest(entry)} has replaced")
