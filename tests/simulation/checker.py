"""The guarantees, checked against the ledger.

1. A record that was reported as archived stays readable, unless something was allowed to remove it.
2. No reader returns an aborted record as committed, a record at a wrong offset, or an erased record.
3. Once faults stop, everything reaches the bucket, and all readers agree.
4. `verify --deep` reports FAILURE exactly if a range is unreadable or damaged, and its loss was not accepted.
5. Every acknowledged record that a reader leaves out of its selection is in a range that it reports, or after the
   time at which a note says that the archive ends.
6. A mirror's gaps are recorded and unavoidable, its histories are never mixed, and its recovery points are true.
7. After a mishap, every acknowledged record and group offset is there or reported, no offset is assigned again
   without a report, and what was deleted stays deleted.
11. In the end, every offset that Kafka had since archiving began is archived, removed on request, or reported. Every
    key of a compacted topic has its final value. Every report has a cause. See `source_audit.py`.

Guarantees 8 to 10 are in `operations.py`, 12 in `watch_pins.py`, 13 in `clients`, 14 in `applications`, and 15 to 17
in `versions`. Guarantee 18 is in `retention/checks.py`, 19 to 23 are in `wal`, 24 to 26 in `survivors`, 27 in
`promise_monitor.py`, 28 in `progress.py`, 29 in `routine.py`, 30 in `rewriting.py`, and 31 in `key_erasing.py`. Only
typed fields count as reports, never the text of a message.
"""

import math
from typing import NamedTuple

from simulation import readers
from simulation.kernel import Violation, kernel
from simulation.reports import Reports


class Contents(NamedTuple):
    """A checked snapshot of the bucket."""

    snapshot: object
    committed: readers.Reading
    uncommitted: readers.Reading
    verification: dict | None

    @property
    def missing(self):
        """A gap after the last stable offset is missing only from the uncommitted reading."""
        missing = Reports()
        missing.update([*self.committed.missing, *self.uncommitted.missing])
        return missing


class Checker:
    def __init__(self, ledger, bucket, topic_of=lambda name, topic_id: name):
        self.ledger = ledger
        self.bucket = bucket
        self.topic_of = topic_of

    def check(self, read, *, is_current=True):
        """Call *read*, check the `Reading` that it returns, and return that. Faults may continue meanwhile.

        Without *is_current*, it reads from a daemon that may have been replaced, whose log is not the archive's.
        """
        ledger = self.ledger
        expected = {committed: ledger.expected(committed=committed) for committed in (False, True)}
        erased = {entry.value for entry in ledger.entries.values() if entry.is_erased and is_current}
        written = ledger.list_written()
        reading = self._identify(read())
        ledger.refresh()
        for place, value in reading.records.items():
            entry = ledger.entries.get(value)
            if entry is None or place[:2] != (entry.topic, entry.partition) or entry.offset not in (None, place[2]):
                raise Violation(f"2: {reading.reader} returned {entry or value} at {place}")
            if reading.contents.get(place) not in (None, (entry.key, entry.timestamp_ms)):
                raise Violation(f"2: {reading.reader} returned {entry} with key and time {reading.contents[place]}")
            if reading.is_committed and not entry.may_be_committed:
                raise Violation(f"2: {reading.reader} returned {entry} as committed, but it is not")
            if value in erased:
                raise Violation(f"2: {reading.reader} returned {entry}, which was erased")
        if is_current:
            self._require(_list_unreported(expected[reading.is_committed], reading), reading)
            self._require_noted(_list_unreported(written, reading), reading)
        return reading

    def _identify(self, reading):
        reading.records = {place: self.ledger.identify(place[0], value) for place, value in reading.records.items()}
        return reading

    def _require_noted(self, entries, reading):
        found = set(reading.records.values())
        for entry in entries if reading.ends is not None else ():
            place = entry.topic, entry.partition
            if entry.value in found or not reading.selects(entry) or self.ledger.may_be_discarded(entry):
                continue
            is_uncommitted = entry.is_transactional and not entry.is_committed
            if reading.is_committed and (is_uncommitted or _is_noted_as_hidden(entry, reading)):
                continue
            if entry.acknowledged_ms < min(reading.find_pending_ms(*place), reading.until_ms or kernel.now_ms):
                raise Violation(
                    f"5: {reading.reader} lacks {entry}, acknowledged at {entry.acknowledged_ms}. It reports "
                    f"{reading.missing} as missing, and its notes cover the time from {reading.find_pending_ms(*place)}"
                )

    def _require(self, entries, reading):
        found = set(reading.records.values())
        entries = [entry for entry in entries if reading.selects(entry) and not _awaits_other_marker(entry, reading)]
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
            if earlier is not entry and entry.topic not in self.ledger.deleted_topics:
                raise Violation(f"7: {entry} has the offset of {earlier}. tierd reports {reports}")
            if entry.value not in found and not self.ledger.is_removable_on_request(entry):
                raise Violation(f"7: {entry} is lost. tierd reports {reports}")

    def check_reader(self, rng):
        """Run one reader against the live bucket."""
        bucket, topics = self.bucket, list(self.ledger.topics)
        reads = (
            lambda: readers.restore(bucket, self.topic_of),
            lambda: readers.cat(bucket, topics),
            lambda: readers.read(bucket, topics),
            lambda: readers.read(bucket, topics, committed=False, until_ms=kernel.now_ms - 30_000),
        )
        self.check(rng.choice(reads))

    def check_snapshot(self):
        """Check the bucket as it is now, without faults. Return the committed reading and the report of `verify`."""
        contents = self.check_contents()
        return contents.committed, contents.verification

    def check_contents(self):
        """Like `check_snapshot`, but return the `Contents`."""
        snapshot, topics = self.bucket.snapshot(), list(self.ledger.topics)
        expected = {committed: self.ledger.expected(committed=committed) for committed in (False, True)}
        frozen = Checker(_Frozen(self.ledger, expected), snapshot)
        uncommitted = frozen.check(lambda: readers.read(snapshot, topics, committed=False))
        committed = frozen.check(lambda: readers.read(snapshot, topics))
        if any(entry.is_erased for entry in self.ledger.entries.values()):
            frozen.check(lambda: readers.read(snapshot, topics, include_deleted=True))
        self._check_key_index(snapshot, topics, committed)
        self._require(expected[False], uncommitted)
        self._require(expected[True], committed)
        contents = Contents(snapshot, committed, uncommitted, readers.verify(snapshot))
        self._check_verification(contents)
        return contents

    def _check_verification(self, contents):
        report = contents.verification
        if report is None:
            if contents.uncommitted.ends:
                raise Violation("4: verify does not complete, although the bucket has topics")
            return
        failures = [
            (row, found) for row in report["partitions"] for found in row["ranges"] if found["verdict"] == "FAILURE"
        ]
        failed = Reports(self.topic_of)
        failed.add_verification(report)
        unaccepted = self._list_unaccepted(contents)
        for missing in unaccepted:
            if not (failed.concerns(missing.topic, missing.partition) or report["problems"]):
                raise Violation(f"4: verify says {report['verdict']} and fails {failed}, but reads lack {missing}")
        if (report["verdict"] == "FAILURE") != bool(failures or report["problems"]):
            raise Violation(f"4: verify says {report['verdict']}, but fails {failed}")
        if report["problems"] and not unaccepted:
            raise Violation(f"4: verify reports {report['problems']}, but reads are complete")
        for row, found in failures:
            place = self.topic_of(row["topic"], row["topic_id"]), row["partition"]
            if place[0] is None:  # the ledger does not name displaced topics
                is_unreadable = bool(readers.read(contents.snapshot, [row["topic"]]).missing)
            else:
                is_unreadable = any(missing.is_in(*place) for missing in unaccepted)
            is_unreadable = is_unreadable or _is_gap_after_end(contents.snapshot, row, found)
            if not is_unreadable and not self.ledger.has_hidden_damage(*place, found["start"], found["stop"]):
                raise Violation(f"4: verify fails {found} of {place}, but reads lack {contents.missing}")

    def _list_unaccepted(self, contents):
        """A reader may call a loss accepted only in a partition for which the scenario has accepted one."""
        accepted = {*contents.committed.accepted, *contents.uncommitted.accepted}

        def is_accepted(missing):
            return missing in accepted and f"{missing.topic}-{missing.partition}" in self.ledger.accepted_losses

        return [missing for missing in contents.missing if not is_accepted(missing)]

    def _check_key_index(self, snapshot, topics, reference):
        if not snapshot.keys(".keys") or not reference.records:
            return
        entries = self.ledger.entries
        key = entries[max(reference.records.values())].key
        found = self._identify(readers.read(snapshot, topics, key=key))
        expected = {place: value for place, value in reference.records.items() if entries[value].key == key}
        different = found.records.items() ^ expected.items()
        if any(not reference.missing.covers(*place) for place, _ in different) or (
            found.errors and not reference.errors
        ):
            raise Violation(f"3: a read by key differs in {different} {found.errors}")

    def check_index_erased(self, keys_before, erased):
        """Check that no object of the key index has outlived an erasure of its offsets. *erased* is a result row."""
        for key in set(keys_before).intersection(self.bucket.keys(".keys")):
            _, _, topic, partition, name = key.split("/")
            is_selected = topic.endswith(erased["topic_id"]) and int(partition) == erased["partition"]
            if is_selected and int(name[:20]) < erased["erased_to"]:
                raise Violation(f"2: {key} has hashes of erased keys")

    def check_agreement(self, *reads, is_expected=lambda missing: False):
        """Check that all readers, with those of *reads*, have the same records. Nothing may be changing.

        Only the ranges that *is_expected* accepts may be unreadable. Return the `Contents`.
        """
        contents = self.check_contents()
        reference, topics = contents.committed, list(self.ledger.topics)
        if unexpected := [missing for missing in contents.missing if not is_expected(missing)]:
            raise Violation(f"3: {unexpected[0]} is unreadable after the faults have stopped: {reference.errors}")
        excused = Reports(self.topic_of)
        excused.update(contents.missing)
        if contents.verification is not None:
            excused.add_verification(contents.verification)
        printed = self._identify(readers.cat(contents.snapshot, topics))
        if printed.records != reference.records or printed.tombstones != reference.tombstones:
            raise Violation(f"3: cat and the API differ in {printed.records.items() ^ reference.records.items()}")
        if {one.topic for one in printed.missing} != {one.topic for one in reference.missing}:
            raise Violation(f"3: cat reports {printed.errors}, but the API {reference.missing}")
        for read in (lambda: readers.restore(self.bucket, self.topic_of), *reads):
            _require_same(reference, self.check(read), excused, self.ledger.retention_ms)
        verified = {
            (self.topic_of(row["topic"], row["topic_id"]), row["partition"]): row["ranges"]
            for row in (contents.verification or {}).get("partitions", ())
        }
        for topic, partition, offset in reference.records:
            if not any(found["start"] <= offset < found["stop"] for found in verified.get((topic, partition), ())):
                raise Violation(f"3: verify did not check offset {offset} of {topic}-{partition}, which reads return")
        return contents


def _is_gap_after_end(bucket, row, found):
    """Whether the range *found* of `verify` is a recorded gap after offsets that are not uploaded, where reads end."""
    topics = (topic for topic in readers.list_topics(bucket) if topic["topic_id"] == row["topic_id"])
    gaps = (gap for topic in topics for gap in topic["partitions"][row["partition"]]["gaps"])
    is_recorded = any(gap["start"] <= found["start"] < gap["stop"] for gap in gaps)
    return is_recorded and found["start"] > (row["copied_to"] or 0)


def _awaits_other_marker(entry, reading):
    """In own mode, `tierd copy` covers a plain record, but not the later marker of a transaction before it."""
    is_hidden = reading.is_behind_open_transaction(entry.topic, entry.partition, entry.offset)
    return is_hidden and not entry.is_transactional


def _is_noted_as_hidden(entry, reading):
    """Whether the reader has named an open transaction before *entry*, or the unknown outcome of its own."""
    place = entry.topic, entry.partition
    unknown = (one for one in reading.unverified if one.kind == "transaction outcome" and one.is_in(*place))
    is_unknown = entry.is_transactional and any(one.start <= entry.offset < one.stop for one in unknown)
    return is_unknown or reading.is_behind_open_transaction(*place, entry.offset)


def _list_unreported(entries, reading):
    return [entry for entry in entries if not reading.missing.covers(entry.topic, entry.partition, entry.offset)]


def _require_same(reference, reading, excused, expiring):
    """*reading* may have errors only in the partitions that have *excused* ranges, and differ only in its errors.

    The *expiring* topics may have lost their start since the reference was read. Guarantee 1 checks how much.
    """
    ours, theirs = reference.records | reference.tombstones, reading.records | reading.tombstones
    for missing in reading.missing:
        # A consumer waits at compacted offsets if the next batch is after the last stable offset.
        is_at_end = missing.kind == readers.FAILED and (missing.topic, missing.partition) in reference.open_from
        if is_at_end and not any(missing.is_in(*place[:2]) and place[2] >= missing.start for place in ours):
            continue
        if not any(missing.is_in(one.topic, one.partition) for one in excused):
            raise Violation(f"3: {reading.reader} lacks {missing} after the faults have stopped: {reading.errors}")
    if reading.errors and not (excused or reading.missing):
        raise Violation(f"3: {reading.reader} fails after the faults have stopped: {reading.errors}")
    for place, _ in sorted(ours.items() ^ theirs.items()):
        lacking = reading if place in ours else reference
        if place[0] in expiring and not any(other[:2] == place[:2] and other <= place for other in theirs):
            continue
        if lacking is reading and _awaits_lost_marker(reference, reading, place):
            continue
        is_reported = lacking.missing.covers(*place) or excused.covers(*place)
        if reading.selects_topic(place[0]) and not (is_reported or lacking.is_behind_open_transaction(*place)):
            raise Violation(f"3: {reference.reader} and {reading.reader} disagree; {lacking.reader} lacks {place}")


def _awaits_lost_marker(reference, reading, place):
    """If the archive ends in a gap, a consumer waits at a transaction that is open there. Commands read past it."""
    stop = reading.last_stable.get(place[:2], math.inf)
    last = max(other[2] for other in reference.contents if other[:2] == place[:2])
    return stop <= place[2] and any(gap.is_in(*place[:2]) and gap.start > last for gap in reference.missing)


class _Frozen:
    """The ledger, without the reports that are newer than a snapshot of the bucket."""

    def __init__(self, ledger, expected):
        self.entries, self.identify, self.is_removable = ledger.entries, ledger.identify, ledger.is_removable
        written = ledger.list_written()
        self.list_written, self.may_be_discarded = lambda: written, ledger.may_be_discarded
        self.refresh = ledger.refresh
        self.expected = lambda *, committed: expected[committed]
