"""The guarantees, checked against the ledger.

1. A record that was reported as archived stays readable, unless something was allowed to remove it.
2. No reader returns an aborted record as committed, a record at a wrong offset, or an erased record.
3. Once faults stop, everything reaches the bucket, and all readers agree.
4. `verify --deep` reports FAILURE exactly if a range is unreadable or damaged, and its loss was not accepted.
5. Every acknowledged record that `cat` or `restore` leaves out of its selection is covered by a note or an error.
6. A mirror's gaps are recorded and unavoidable, its histories are never mixed, and its recovery points are true.
7. After a mishap, every acknowledged record and group offset is there or reported, no offset is assigned again
   without a report, and what was deleted stays deleted.
"""

import math

from simulation import readers
from simulation.kernel import Violation, kernel


class Checker:
    def __init__(self, ledger, bucket, topic_of=lambda name, topic_id: name):
        self.ledger = ledger
        self.bucket = bucket
        self._topic_of = topic_of

    def check(self, read, *, is_current=True):
        """Call *read*, check the `Reading` that it returns, and return that. Faults may continue meanwhile.

        Without *is_current*, it reads from a daemon that may have been replaced, whose log is not the archive's.
        """
        ledger = self.ledger
        expected = {committed: ledger.expected(committed=committed) for committed in (False, True)}
        erased = {entry.value for entry in ledger.entries.values() if entry.is_erased and is_current}
        written = ledger.list_written()
        reading = self._identify(read())
        for place, value in reading.records.items():
            entry = ledger.entries.get(value)
            if entry is None or place[:2] != (entry.topic, entry.partition) or entry.offset not in (None, place[2]):
                raise Violation(f"2: {reading.reader} returned {entry or value} at {place}")
            if reading.is_committed and not entry.may_be_committed:
                raise Violation(f"2: {reading.reader} returned {entry} as committed, but it is not")
            if value in erased:
                raise Violation(f"2: {reading.reader} returned {entry}, which was erased")
        if is_current and not reading.errors:
            self._require(expected[reading.is_committed], reading)
            self._require_noted(written, reading)
        return reading

    def _identify(self, reading):
        reading.records = {place: self.ledger.identify(place[0], value) for place, value in reading.records.items()}
        return reading

    def _require_noted(self, entries, reading):
        found, starts = set(reading.records.values()), {}
        for topic, partition, offset in sorted(reading.records, reverse=True):
            starts[topic, partition] = offset
        for entry in entries if reading.noted_from_ms is not None else ():
            place = entry.topic, entry.partition
            if entry.value in found or not reading.selects(entry) or self.ledger.may_be_discarded(entry):
                continue
            if reading.is_committed and (entry.is_transactional or place in reading.open_from):
                continue  # its outcome is guarantee 2; the uncommitted read checks its presence
            if entry.offset < starts.get(place, math.inf) and entry.is_deleted_in_kafka:
                continue  # the archive starts later
            if entry.acknowledged_ms < min(reading.noted_from_ms[entry.topic], reading.until_ms or math.inf):
                raise Violation(
                    f"5: {reading.reader} lacks {entry}, acknowledged at {entry.acknowledged_ms}, without an error; "
                    f"its notes cover the time from {reading.noted_from_ms[entry.topic]}"
                )

    def _require(self, entries, reading):
        found = set(reading.records.values())
        entries = filter(reading.selects, entries)
        if lost := [entry for entry in entries if entry.value not in found and not self.ledger.is_removable(entry)]:
            raise Violation(
                f"1: {reading.reader} lacks {len(lost)} archived records, such as {lost[0]}, which was reported by "
                f"{lost[0].archived_by}. Its errors: {reading.errors or 'none'}"
            )

    def check_losses_reported(self, reading, reports):
        """*reading* has all records that are left. Only a request, retention or compaction excuses a silent loss."""
        found, assigned = set(reading.records.values()), {}
        for entry in self.ledger.list_written():
            place = entry.topic, entry.partition, entry.offset
            earlier = assigned.setdefault(place, entry)
            if reports.covers(*place):
                continue
            if earlier is not entry:
                raise Violation(f"7: {entry} has the offset of {earlier}. tierd reports {reports}")
            if entry.value not in found and not self.ledger.is_removable_on_request(entry):
                raise Violation(f"7: {entry} is lost. tierd reports {reports}")

    def check_reader(self, rng):
        """Run one reader against the live bucket."""
        topics = list(self.ledger.topics)
        flags = rng.choice([(), ("--isolation", "read_uncommitted"), None])
        if flags is None:
            self.check(lambda: readers.restore(self.bucket, self._topic_of))
        else:
            until_ms = kernel.now_ms - 30_000 if flags else None
            self.check(lambda: readers.cat(self.bucket, topics, *flags, until_ms=until_ms))

    def check_snapshot(self):
        """Check the bucket as it is now, without faults. Return the committed reading and the report of `verify`."""
        snapshot, topics = self.bucket.snapshot(), list(self.ledger.topics)
        expected = {committed: self.ledger.expected(committed=committed) for committed in (False, True)}
        frozen = Checker(_Frozen(self.ledger, expected), snapshot)
        everything = frozen.check(lambda: readers.cat(snapshot, topics, "--isolation", "read_uncommitted"))
        committed = frozen.check(lambda: readers.cat(snapshot, topics))
        if any(entry.is_erased for entry in self.ledger.entries.values()):
            frozen.check(lambda: readers.cat(snapshot, topics, "--include-deleted"))
        self._check_key_index(snapshot, topics, committed)
        self._require(expected[False], everything)
        self._require(expected[True], committed)
        report, accepted = readers.verify(snapshot), self.ledger.accepted_losses
        committed.errors += _read_failed_displaced(snapshot, report)
        errors = [line for line in everything.errors + committed.errors if line.split(": ")[1] not in accepted]
        if report is not None and (report["verdict"] == "FAILURE") != bool(errors):
            failures = [
                (self._topic_of(row["topic"], row["topic_id"]), row["partition"], found)
                for row in report["partitions"]
                for found in row["ranges"]
                if found["verdict"] == "FAILURE"
            ]
            if errors or report["problems"] or not all(self._is_hidden_damage(*one) for one in failures):
                raise Violation(
                    f"4: verify says {report['verdict']} {report['problems'] or failures}; cat says {errors}"
                )
        committed.errors += everything.errors  # such as a gap after the last stable offset
        return committed, report

    def _check_key_index(self, snapshot, topics, reference):
        if not snapshot.keys(".keys") or not reference.records or reference.errors:
            return
        entries = self.ledger.entries
        key = entries[max(reference.records.values())].key
        found = self._identify(readers.cat(snapshot, topics, "--key", key.decode()))
        expected = {place: value for place, value in reference.records.items() if entries[value].key == key}
        if found.errors or found.records != expected:
            raise Violation(f"3: {found.reader} differs in {found.records.items() ^ expected.items()} {found.errors}")

    def check_index_erased(self, keys_before, erased):
        """Check that no object of the key index has outlived an erasure of its offsets. *erased* is a result row."""
        for key in set(keys_before).intersection(self.bucket.keys(".keys")):
            _, _, topic, partition, name = key.split("/")
            is_selected = topic.endswith(erased["topic_id"]) and int(partition) == erased["partition"]
            if is_selected and int(name[:20]) < erased["erased_to"]:
                raise Violation(f"2: {key} has hashes of erased keys")

    def _is_hidden_damage(self, topic, partition, found):
        """Whether `verify` has rightly found what `cat` does not notice: a damaged manifest, or discarded records."""
        if all(text.partition(":")[0] in self.ledger.damaged_objects for text in found["reasons"]):
            return True
        return (topic, partition) in self.ledger.spliced_at and all("leader epoch" in text for text in found["reasons"])

    def check_agreement(self, *reads, is_expected=lambda error: False):
        """Check that `cat`, `restore`, `verify` and all of *reads* have the same records. Nothing may be changing.

        If `cat` has only errors that are expected, or `verify` has found a damaged manifest, the readers may differ in
        how far they get.
        """
        reference, report = self.check_snapshot()
        has_damage = self.ledger.damaged_objects and report["verdict"] == "FAILURE"
        if (reference.errors or has_damage) and all(map(is_expected, reference.errors)):
            for reading in map(self.check, reads):
                _require_same_prefix(reference, reading)
            return self.check(lambda: readers.restore(self.bucket, self._topic_of))
        for read in (lambda: reference, lambda: readers.restore(self.bucket, self._topic_of), *reads):
            reading = self.check(read)
            if reading.errors:
                raise Violation(f"3: {reading.reader} fails after the faults have stopped: {reading.errors}")
            different = sorted(reference.records.items() ^ reading.records.items())
            if different := [item for item in different if item[0][2] < reading.open_from.get(item[0][:2], 2**63)]:
                reader = "cat" if different[0] in reference.records.items() else reading.reader
                raise Violation(f"3: cat and {reading.reader} disagree; only {reader} has {different[0]}")
        verified = {
            (self._topic_of(row["topic"], row["topic_id"]), row["partition"]): row["ranges"]
            for row in (report["partitions"] if report else ())
        }
        for topic, partition, offset in reference.records:
            if not any(found["start"] <= offset < found["stop"] for found in verified.get((topic, partition), ())):
                raise Violation(f"3: verify did not check offset {offset} of {topic}-{partition}, which cat returns")
        return reference


def _read_failed_displaced(snapshot, report):
    """Return the errors of `cat` in the displaced topics that fail verification. The ledger does not name them."""
    rows = (row for row in (report["partitions"] if report else ()) if ".displaced-" in row["topic"])
    failed = {row["topic"] for row in rows if any(found["verdict"] == "FAILURE" for found in row["ranges"])}
    return readers.cat(snapshot, sorted(failed)).errors if failed else []


def _require_same_prefix(reference, reading):
    """Check that *reading* has not skipped a record of *reference* in any partition."""
    last = {place[:2]: place[2] for place in sorted(reading.records)}
    for place in reference.records:
        if place[2] < last.get(place[:2], 0) and place not in reading.records:
            raise Violation(f"3: {reading.reader} skips {place}, which cat returns")


class _Frozen:
    """The ledger, without the reports that are newer than a snapshot of the bucket."""

    def __init__(self, ledger, expected):
        self.entries, self.identify, self.is_removable = ledger.entries, ledger.identify, ledger.is_removable
        written = ledger.list_written()
        self.list_written, self.may_be_discarded = lambda: written, ledger.may_be_discarded
        self.expected = lambda *, committed: expected[committed]
