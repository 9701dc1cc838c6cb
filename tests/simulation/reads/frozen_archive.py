"""A copy of the bucket at one time, and what a complete read of it returns."""

import json
import math
from dataclasses import asdict, dataclass, field
from functools import cached_property
from itertools import count
from typing import NamedTuple

from simulation.bucket import Faults
from simulation.kafka.formats import Record
from simulation.kernel import Violation, kernel
from simulation.printed_notes import list_printed
from simulation.programs import start
from tierd.base.errors import RemoteUnavailable
from tierd.query.records.events import MissingRecords
from tierd.query.records.not_covered import NotCovered

EXIT_FAILED, EXIT_USAGE, EXIT_REFUSED = 1, 2, 4
_FAILURES = {"not_evaluated", "replaced"}
_STATE_FAILURES = {"compacted_start", "compacted_state", "moved_keys", "unknown_start"}
_WAITS = 4
"""A day may pass during a command, which ends one wait."""


class Missing(NamedTuple):
    """Offsets that a command has reported as unreadable."""

    partition: int
    start: int
    stop: float


@dataclass
class Report:
    """What a command has said about the records of one topic that its result lacks."""

    missing: list = field(default_factory=list)
    end_ms: dict = field(default_factory=dict)
    """By partition, the time from which the archive may lack records."""
    open_from: dict = field(default_factory=dict)
    """By partition, the offset from which records are left out because of an open transaction."""
    replaced: set = field(default_factory=set)
    """The partitions in which records that an earlier run has read were replaced."""
    split: set = field(default_factory=set)
    """The partitions in which the end time may be inside a transaction."""
    has_all_partitions: bool = True
    unaccepted: set = field(default_factory=set)
    """The partitions with a missing range whose loss is not accepted."""
    has_fixed_end: bool = False
    """Whether it leaves out records that were archived after the first run."""
    kinds: set = field(default_factory=set)
    """Those of its notes."""
    moved: set = field(default_factory=set)
    """The partitions with a key of which the latest partition is unknown."""

    @classmethod
    def from_cat(cls, process):
        document = {
            "missing": list(map(asdict, list_printed(process, MissingRecords))),
            "not_covered": list(map(asdict, list_printed(process, NotCovered))),
        }
        return cls.from_document(document, stops_at_missing=False)

    @classmethod
    def from_document(cls, document, *, stops_at_missing):
        report = cls()
        for row in document["missing"]:
            is_endless = row["stop"] is None or (stops_at_missing and not row["is_accepted"])
            report.missing.append(Missing(row["partition"], row["start"], math.inf if is_endless else row["stop"]))
        report.unaccepted = {row["partition"] for row in document["missing"] if not row["is_accepted"]}
        report.add_notes(document["not_covered"])
        return report

    def add_notes(self, notes):
        for note in notes:
            self.has_all_partitions &= note["kind"] != "unknown_partitions"
            self.has_fixed_end |= note["kind"] == "fixed_end"
            self.kinds.add(note["kind"])
            self.moved.update(note["partitions"] if note["kind"] == "moved_keys" else ())
            for partition in note["partitions"]:
                if note["kind"] in ("archive_end", "archiving_stopped"):
                    self.end_ms[partition] = note["time_ms"]
                elif note["kind"] == "open_transaction":
                    self.open_from[partition] = note["offset"]
                elif note["kind"] == "replaced":
                    self.replaced.add(partition)
                elif note["kind"] == "partial_transaction":
                    self.split.add(partition)

    def choose_exit_code(self, selection):
        failures = _FAILURES | _STATE_FAILURES if selection.latest_per_key else _FAILURES
        return EXIT_FAILED if self.missing or self.kinds & failures else 0

    def is_missing(self, partition, offset):
        return any(partition == number and first <= offset < stop for number, first, stop in self.missing)


class Reference(NamedTuple):
    records: dict
    """By partition, in offset order."""
    report: Report


def parse_lines(text):
    """Return the partition and the record of each JSON line."""
    return [
        (row["partition"], Record(row["offset"], row["timestamp"], row["key"].encode(), _encode(row["value"])))
        for row in map(json.loads, text.splitlines())
    ]


def parse_document(process):
    """A process that was killed has reported nothing."""
    return json.loads(process.out) if process.exit_code >= 0 and process.out else {}


def _encode(text):
    return None if text is None else text.encode()


class Topic:
    """A topic of a frozen archive."""

    def __init__(self, archive, row, ledger_name):
        self.archive = archive
        self.name = row["name"]
        self.id = row["topic_id"]
        self.ledger_name = ledger_name
        self.offsets = {one["partition"]: range(one["start"], one["stop"]) for one in row["partitions"]}
        self.has_gap = any(one["gaps"] for one in row["partitions"])
        """A gap may follow offsets that are not uploaded yet. Reads end before both, but a restore reports it."""
        self._references = {}

    def __str__(self):
        return self.name

    def read(self, *, is_committed=True):
        if is_committed not in self._references:
            flags = () if is_committed else ("--isolation", "read_uncommitted")
            process = self.archive.run("cat", self.name, *flags)
            records = {partition: [] for partition in self.offsets}
            for partition, record in parse_lines(process.out):
                self._require_written(partition, record)
                records[partition].append(record)
            self._references[is_committed] = Reference(records, Report.from_cat(process))
        return self._references[is_committed]

    def _require_written(self, partition, record):
        entry = self.find_entry(record)
        found = partition, record.key, record.timestamp_ms
        if record.value is not None and (entry is None or (entry.partition, entry.key, entry.timestamp_ms) != found):
            raise Violation(f"2: cat returned {record} in {self}-{partition}, but the ledger has {entry}")

    def find_entry(self, record):
        """Return None for a tombstone."""
        ledger = self.archive.ledger
        return record.value and ledger.entries.get(ledger.identify(self.ledger_name, record.value))

    def list_written(self):
        """Return the entries that were acknowledged before the copy was made, and that nothing may have removed."""
        ledger = self.archive.ledger
        entries = (entry for entry in self.archive.written if entry.topic == self.ledger_name)
        return [entry for entry in entries if not ledger.may_be_discarded(entry)]


class FrozenArchive:
    """*topic_of* returns the ledger's name for a topic and its id, or None for displaced records."""

    def __init__(self, bucket, ledger, topic_of, rng):
        self.ledger = ledger
        self._topic_of = topic_of
        self.rng = rng
        self.time_ms = kernel.now_ms
        ledger.follow_cluster()  # an event that is still in progress may have written to Kafka
        self.written = ledger.list_written()
        self.bucket = bucket.snapshot()
        self.bucket.rng = rng
        self.bucket.page_keys = bucket.page_keys
        listing = json.loads(self.run("ls").out).get("topics", ())
        rows = [row for row in listing if not row["name"].startswith("__") and row["deleted_ms"] is None]
        topics = [Topic(self, row, topic_of(row["name"], row["topic_id"])) for row in rows]
        self.topics = [topic for topic in topics if topic.ledger_name is not None]
        self.exclusions = [word for topic in topics if topic not in self.topics for word in ("--exclude-topic", topic)]
        """The options that leave out the topics with displaced records."""

    @property
    def cut_options(self):
        """The options that select a consistent recovery, which is the default only once a node has written a report."""
        return [] if any(self.bucket.store.list("tierd/nodes/")) else ["--consistent"]

    def copy(self, rng, lost_keys):
        """Return the same archive without the objects *lost_keys*. *rng* decides its faults."""
        bucket = self.bucket.snapshot()
        bucket.page_keys = self.bucket.page_keys
        bucket.store.delete(lost_keys)
        copy = FrozenArchive(bucket, self.ledger, self._topic_of, rng)
        copy.time_ms = self.time_ms
        copy.written = self.written
        return copy

    @cached_property
    def group_offsets(self):
        """The result of `tierd groups`, by group, topic id and partition."""
        return {
            (group["group"], row["topic_id"], row["partition"]): row["offset"]
            for group in json.loads(self.run("groups").out).get("groups", ())
            for row in group["offsets"]
        }

    def find(self, topic_id):
        return next((topic for topic in self.topics if topic.id == topic_id), None)

    def start(self, *words):
        if words[0] != "ls":
            kernel.record("reader", f"tierd {' '.join(map(str, words))} at {kernel.format_time(1000 * self.time_ms)}")
        return start(f"reader/{words[0]}", *words, "--remote", self.bucket.url, "--json")

    def finish(self, process):
        for _ in range(_WAITS):
            process.wait(300)
        if process.is_alive:
            raise Violation(f"3: {process.name} does not end: {process.err}")
        kernel.record(process.name, " ".join(f"exit {process.exit_code} {process.err}{process.out}".split()), "detail")
        if process.exit_code == EXIT_USAGE:
            raise Violation(f"usage error in {process.name}: {process.err}")
        return process

    def run(self, *words):
        """Run a command without faults, and return its ended process."""
        return self.finish(self.start(*words))

    def run_interrupted(self, *words, max_steps):
        """Run a command on a slow or failing bucket, which may become unreachable. Otherwise kill it at some step."""
        rng = self.rng
        self.bucket.is_snapshot = False
        self.bucket.faults = Faults(fail=rng.choice([0, 0, 0, 0.03]), slow=rng.choice([0, 0.1]))
        process = self.start(*words)
        if rng.random() < 0.4:
            self.bucket.before_send = self._plan_outage(rng.randrange(6))
        else:
            process.interrupt(rng.randrange(max_steps), process.kill)
        self.finish(process)
        self.bucket.before_send = lambda *_: None
        self.bucket.is_snapshot = True
        kernel.count(f"{words[0]}: killed" if process.exit_code < 0 else f"{words[0]}: ran with faults")
        return process

    def _plan_outage(self, downloads):
        """Return a `before_send` that fails all requests for segment data after so many."""
        numbers = count()

        def count_download(process, operation, key, weight):
            if key.endswith(".log") and next(numbers) >= downloads:
                kernel.sleep(self.bucket.latency_s)
                raise RemoteUnavailable(f"simulated fault: {operation} {key}")

        return count_download
