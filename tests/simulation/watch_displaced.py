"""Guarantee 7: a truncation in Kafka removes nothing from the archive. It imports nothing of tierd.

Each record that a head has ever listed is in its topic, or in a displaced topic that `status --remote` reports. Only
retention and erasures remove it, and then also from the displaced topics. The same holds for new records at erased
offsets, and for confirmed pins of a lost replica, which may instead be stranded and reported.
"""

import json
from typing import NamedTuple

from simulation import readers
from simulation.head_pages import list_entries
from simulation.kernel import Violation
from simulation.watch_ledger import qualify, read_values


class _Listed(NamedTuple):
    name: str
    topic: str
    """The ledger's name."""
    partition: int
    offset: int


class DisplacedChecker:
    def __init__(self, ledger, bucket):
        self._ledger, self._bucket = ledger, bucket
        self._listed = {}
        """By value."""
        self._segments = set()
        self._erased = set()
        self._maybe_erased = set()
        """The values that were written before an erasure of their topic's name had completed."""
        bucket.store.after = self._follow_head

    def _follow_head(self, operation, key):
        store = self._bucket.store
        if operation != "put" or not key.startswith("tierd/partitions/") or ".displaced-" in key:
            return
        if not key.endswith(".json"):
            return
        head = json.loads(store.get(key))
        for row in list_entries(store, head):
            log = f"{head['topic']}-{head['topic_id']}/{head['partition']}/{row['base']:020}-{row['segment_id']}.log"
            if log not in self._segments and row["next_base"] > head["log_start"] and [*store.list(log)]:
                self._segments.add(log)
                place = head["topic"], qualify(head["topic"], head["topic_id"]), head["partition"]
                for offset, value in read_values(store.get(log)):
                    if offset >= head["log_start"]:
                        self._listed[value] = _Listed(*place, offset)

    def list_archived(self, name):
        """Return the values that the topics of this name have had in the archive so far."""
        return {value for value, listed in self._listed.items() if listed.name == name}

    def record_expiry(self):
        """Record that everything archived so far has expired, so that no displaced topic may have it."""
        self._erased |= self._listed.keys()

    def record_erasure(self, name, rows, archived_before, written_before):
        """Record a completed erasure of *name*, whose result has these *rows*."""
        self._ledger.follow_cluster()
        self._maybe_erased.update(value for value, entry in self._ledger.entries.items() if _name_of(entry) == name)
        stops = {(qualify(row["topic"], row["topic_id"]), row["partition"]): row["erased_to"] for row in rows}
        self._erased.update(e.value for e in written_before if e.offset < stops.get((e.topic, e.partition), 0))
        self._erased |= archived_before
        kept_as = [row["topic"] for row in rows if row["topic"] != name]
        snapshot = self._bucket.snapshot()
        for key in (key for key in snapshot.keys(".log") if key.startswith(tuple(kept_as))):
            self._erased.update(value for _, value in read_values(snapshot.store.get(key)))

    def check(self, settled=()):
        """Check the bucket as it is now. The leaders of the *settled* topics have caught up with their elections.

        In other topics, the valid part of a split segment may be only in its displaced copy, with --include-deleted.
        """
        listed, erased, snapshot = dict(self._listed), set(self._erased), self._bucket.snapshot()
        kept_as = sorted({json.loads(snapshot.store.get(key))["topic"] for key in _list_displaced(snapshot)})
        live = _read(snapshot, sorted({item.topic for item in listed.values()}))
        displaced = _read(snapshot, kept_as)
        hidden = _read(snapshot, kept_as, include_deleted=True)
        reported = _list_reported(snapshot) if displaced else {}
        if found := erased & hidden.keys():
            raise Violation(
                f"2: {min(found).decode()} was erased or has expired, but {hidden[min(found)]} still has it"
            )
        for value, item in listed.items():
            if value in live or self._may_be_removed(value, item):
                continue
            if value not in displaced and (item.topic in settled or value not in hidden):
                raise Violation(f"7: {value.decode()} was archived as {item}, and is in no topic now")
            spans = reported.get((item.name, item.partition), ())
            if value in displaced and not any(start <= item.offset < stop for start, stop in spans):
                raise Violation(f"7: status does not report {value.decode()}, which was displaced from {item}")

    def check_reused(self, values):
        """Check those of the *values* in Kafka's log that have erased offsets."""
        entries = filter(None, map(self._ledger.entries.get, values))
        reused = {e.value for e in entries if e.offset < self._ledger.deleted_below[e.topic, e.partition]}
        self.check_kept(reused, "was written at an erased offset after the erasure")

    def check_kept(self, values, why):
        """Check that some topic has each of the *values* that has not expired or been erased."""
        ledger, snapshot = self._ledger, self._bucket.snapshot()
        entries = filter(None, map(ledger.entries.get, sorted(values - self._maybe_erased)))
        required = [e for e in entries if _name_of(e) not in ledger.erasing and not ledger.has_expired(e)]
        required = [entry for entry in required if not ledger.may_have_erased_key(entry)]
        if not required:
            return
        kept_as = {json.loads(snapshot.store.get(key))["topic"] for key in _list_displaced(snapshot)}
        found = _read(snapshot, sorted(kept_as | {entry.topic for entry in required}))
        if missing := [entry for entry in required if entry.value not in found]:
            raise Violation(f"7: {missing[0]} {why}, and is in no topic now")

    def _may_be_removed(self, value, item):
        ledger = self._ledger
        if value in self._erased or item.name in ledger.erasing or item.offset < ledger.deleted_below[item[1:3]]:
            return True
        entry = ledger.entries.get(value)
        if entry is None:
            return ledger.has_retention(item.topic)
        return ledger.has_expired(entry) or ledger.may_be_compacted(entry) or ledger.may_have_erased_key(entry)


def _name_of(entry):
    return entry.topic.partition(".")[0]


def _list_displaced(snapshot):
    return [key for key in snapshot.keys(".json") if key.startswith("tierd/topics/") and ".displaced-" in key]


def _read(snapshot, topics, *, include_deleted=False):
    """Return the topic of each value."""
    reading = readers.read(snapshot, topics, committed=False, include_deleted=include_deleted)
    return {value: place[0] for place, value in reading.records.items()}


def _list_reported(snapshot):
    """Return the displaced offsets by topic name and partition."""
    reported = {}
    for row in readers.status(snapshot)["problems"]:
        if row["kind"] == "displaced":
            reported.setdefault((row["topic"], row["partition"]), []).append(row["offsets"])
    return reported
