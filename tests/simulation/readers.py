"""Reads an archive in each of the ways that a user can: the Python API, `cat`, `restore`, `verify` and Fetch."""

import json
import math
import shutil
from bisect import bisect_right
from collections.abc import Container
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import groupby, pairwise

from simulation import kafka_client
from simulation.kafka.formats import decode_aborted, decode_batches
from simulation.kernel import Process, Violation, kernel
from simulation.programs import command
from simulation.reports import Reports
from tierd.api import open_archive
from tierd.base.errors import StartRefused, TierdError, UsageError
from tierd.protocol.codes import ErrorCode

FAILED = "failed"
"""The kind of the offsets that a reader has not reached because of an error."""
_END_NOTES = ("archive_end", "archiving_stopped")
_EXIT_USAGE, _EXIT_REFUSED = 2, 4
_TIMEOUT_S = 120


@dataclass
class Reading:
    """The records that one reader has returned, and what it has reported about the others."""

    reader: str
    is_committed: bool = True
    records: dict = field(default_factory=dict)
    """The values by (topic, partition, offset), without tombstones."""
    tombstones: dict = field(default_factory=dict)
    """The keys, by the same."""
    contents: dict = field(default_factory=dict)
    """The key and the timestamp of each record, if the reader returns them."""
    errors: list = field(default_factory=list)
    """The messages. Empty if the reader has reported success."""
    missing: Reports = field(default_factory=Reports)
    """The offsets that these errors concern."""
    accepted: Reports = field(default_factory=Reports)
    """Those of `missing` whose loss is accepted. Only `read` fills it."""
    unverified: Reports = field(default_factory=Reports)
    """Only `read` and `restore` fill it."""
    open_from: dict = field(default_factory=dict)
    """By topic and partition, the offset from which it has reported that an open transaction hides records."""
    last_stable: dict = field(default_factory=dict)
    """By topic and partition, where a consumer has stopped."""
    resets: Reports = field(default_factory=Reports)
    """The offsets that a consumer has left out after OFFSET_OUT_OF_RANGE, by the topic's name on the daemon."""
    topics: Container | None = None
    """The selected topics, or None for all."""
    until_ms: int | None = None
    """The end of the selection, if it has one."""
    ends: dict | None = None
    """For each topic that the bucket has, the notes on where its archive ends. None if the reader has no typed ones."""

    def selects(self, entry):
        return self.selects_topic(entry.topic) and (self.until_ms is None or entry.timestamp_ms < self.until_ms)

    def selects_topic(self, topic):
        return self.topics is None or topic in self.topics

    def add(self, topic, partition, offset, value, key=None):
        place = topic, partition, offset
        if place in self.records or place in self.tombstones:
            raise Violation(f"{self.reader} returned offset {offset} of {topic}-{partition} twice")
        if value is None:
            self.tombstones[place] = key
        else:
            self.records[place] = value

    def add_error(self, message, topic, partition=None, start=0, stop=None, kind=FAILED):
        self.errors.append(message)
        self.missing.add(topic, partition, start, stop, kind)

    def find_pending_ms(self, topic, partition):
        """Return the time from which a note says that records may not be uploaded yet.

        A note that does not know of the partition claims its time for the whole topic.
        """
        if topic not in self.ends:
            return 0
        times = (ms for numbers, ms in self.ends[topic] if partition in numbers or partition > max(numbers))
        return min(times, default=math.inf)

    def is_behind_open_transaction(self, topic, partition, offset):
        return offset >= self.open_from.get((topic, partition), math.inf)

    def rename(self, rename):
        """Give the topics the names that *rename* returns for a name and, where there is one, a record's value."""
        self.records = {(rename(name, value), *place): value for (name, *place), value in self.records.items()}
        self.tombstones = {(rename(name, None), *place): key for (name, *place), key in self.tombstones.items()}
        self.last_stable = {(rename(name, None), number): at for (name, number), at in self.last_stable.items()}
        missing, self.missing = self.missing, Reports()
        self.missing.update(one._replace(topic=rename(one.topic, None)) for one in missing)
        return self


def read(bucket, topics, *, committed=True, until_ms=None, key=None, include_deleted=False):
    """Read with the Python API, whose errors and notes are typed. A topic that the bucket lacks counts as empty."""
    isolation = "read_committed" if committed else "read_uncommitted"
    reading = Reading(f"a {isolation} read", committed, topics=set(topics), until_ms=until_ms, ends={})
    unread = list(topics)

    def read_topics():
        with suppress(TierdError), open_archive(bucket.url, include_deleted=include_deleted) as archive:
            while unread:
                _read_topic(archive, unread[0], reading, isolation=isolation, until=until_ms, key=key)
                del unread[0]
        process.kill(0)

    kernel.count("read through the API")
    process = Process("reader/api")
    kernel.spawn(read_topics, process)
    process.wait(_TIMEOUT_S)
    process.kill()
    for topic in unread:
        reading.add_error(f"{topic} was not read", topic)
    return reading


def _read_topic(archive, topic, reading, **selection):
    notes = []
    stops = {}

    def add_missing(missing):
        reading.add_error(str(missing), topic, missing.partition, missing.start, missing.stop, str(missing.cause))
        if missing.is_accepted:
            reading.accepted.add(topic, missing.partition, missing.start, missing.stop, str(missing.cause))

    def add_unverified(found):
        name = found.topic if found.topic.endswith(found.topic_id) else topic  # a namesake that was never fetched
        reading.unverified.add(name, found.partition, found.start, found.stop, str(found.reason))

    callbacks = {"on_missing": add_missing, "on_not_covered": notes.append, "on_unverified": add_unverified}
    try:
        for record in archive.read(topic, **callbacks, **selection):
            if record.offset < stops.get(record.partition, 0):
                raise Violation(f"2: {reading.reader} returned {record} of {topic} out of order")
            stops[record.partition] = record.offset + 1
            reading.add(topic, record.partition, record.offset, record.value, record.key)
            reading.contents[topic, record.partition, record.offset] = record.key, record.timestamp
    except UsageError, StartRefused:  # the bucket has no such topic, or no archive
        return
    except TierdError as error:
        reading.add_error(f"{topic}: {error}", topic)
    reading.ends[topic] = [(note.partitions, note.time_ms) for note in notes if note.kind in _END_NOTES]
    for note in (note for note in notes if note.kind == "open_transaction"):
        reading.open_from |= {(topic, number): stops.get(number, 0) for number in note.partitions}


def cat(bucket, topics, *flags, until_ms=None):
    """A topic that the bucket does not have counts as empty. An error concerns the whole topic."""
    flags += () if until_ms is None else ("--until", str(until_ms))
    reading = Reading(" ".join(["cat", *flags]), "read_uncommitted" not in flags, topics=set(topics), until_ms=until_ms)
    for topic in topics:
        process = command("reader/cat", "cat", topic, "--remote", bucket.url, "--json", *flags, usage_errors=True)
        for row in map(json.loads, process.out.splitlines()):
            value = row["value"] and row["value"].encode()
            reading.add(topic, row["partition"], row["offset"], value, row["key"] and row["key"].encode())
        if process.exit_code not in (0, _EXIT_USAGE, _EXIT_REFUSED):
            reading.add_error(f"exit {process.exit_code}: {process.err}", topic)
    return reading


def restore(bucket, topic_of=lambda name, topic_id: name):
    """Restore everything, and read the files as a broker and a `read_committed` consumer would.

    *topic_of* returns the ledger's name for a restored topic and its id in the bucket, or None to ignore it.
    """
    reading, target = Reading("restore", ends={}), bucket.root / f"restored-{next(kernel.ids):08d}"
    where = "--to", target / "data", "--zookeeper-broker", 1  # for Kafka, the restore aborts open transactions itself
    process = command("reader/restore", "restore", "--no-consistent", "--remote", bucket.url, *where, "--json")
    report = json.loads(process.out or "{}")
    rows = report.get("partitions", ())
    names = {row["topic"]: topic_of(row["topic"], row["source_id"]) for row in rows}
    reading.ends = {topic: [] for topic in names.values()}
    for note in (note for note in report.get("not_covered", ()) if note["kind"] in _END_NOTES):
        reading.ends[names[note["topic"]]].append((note["partitions"], note["time_ms"]))
    for found in (found for found in report.get("unverified", ()) if names.get(found["topic"])):
        reading.unverified.add(
            names[found["topic"]], found["partition"], found["start"], found["stop"], found["reason"]
        )
    for dropped in report.get("dropped_transactions", ()):
        place = names[dropped["topic"]], dropped["partition"]
        reading.open_from[place] = min(dropped["first_offset"], reading.open_from.get(place, math.inf))
    for row in (row for row in rows if names[row["topic"]] is not None):
        place = names[row["topic"]], row["partition"]
        for lost in row["lost"]:
            reading.add_error(lost["reason"], *place, lost["start"], lost["stop"], "lost")
        for record in read_committed(target / "data" / f"{row['topic']}-{row['partition']}"):
            if record.offset >= row["log_start"]:
                reading.add(*place, record.offset, record.value, record.key)
                reading.contents[(*place, record.offset)] = record.key, record.timestamp_ms
    has_unaccepted_loss = any(not lost["accepted"] for row in rows for lost in row["lost"])
    if has_unaccepted_loss and process.exit_code == 0:
        raise Violation(f"4: restore exits with 0, although it reports {reading.missing}")
    if process.exit_code not in (0, _EXIT_REFUSED) and not has_unaccepted_loss:
        reading.errors.append(f"exit {process.exit_code}: {process.err} {process.out}")
        reading.topics = ()
    shutil.rmtree(target, ignore_errors=True)
    return reading


def run_restore(bucket, *flags):
    """Restore into a new directory. Return the exit code and the report."""
    target = bucket.root / f"restored-{next(kernel.ids)}" / "data"
    process = command("reader/restore", "restore", "--remote", bucket.url, "--to", target, "--json", *flags)
    assert process.out, process.err
    return process.exit_code, json.loads(process.out)


def find_cut_ms(bucket, *flags):
    """Return the time that a consistent restore chooses."""
    return run_restore(bucket, "--no-live-only", *flags)[1]["consistent"]["time_ms"]


def read_committed(directory):
    """A broker answers a Fetch from one segment, and lists the aborted transactions that end in it or later."""
    entries = [entry for path in directory.glob("*.txnindex") for entry in decode_aborted(path.read_bytes())]
    bases = sorted(int(path.stem) for path in directory.glob("*.log"))
    for count, batches in groupby(read_log(directory), key=lambda batch: bisect_right(bases, batch.base)):
        aborted = [entry[:2] for entry in entries if entry.marker_offset >= bases[count - 1]]
        yield from kafka_client.committed_records(batches, aborted)


def read_log(directory):
    """Return the batches of a partition directory."""
    batches = [batch for path in sorted(directory.glob("*.log")) for batch in decode_batches(path.read_bytes())]
    if any(first.stop > second.base for first, second in pairwise(batches)):
        raise Violation(f"the batches in {directory} overlap")
    return batches


def verify(bucket):
    """Return the report of `verify --deep`, or None if it did not complete."""
    process = command("reader/verify", "verify", "--deep", "--remote", bucket.url, "--json")
    report = json.loads(process.out or "{}")
    if "verdict" in report and (report["verdict"] == "FAILURE") != (process.exit_code == 1):
        raise Violation(f"verify exited with {process.exit_code} after the verdict {report['verdict']}")
    return report if "verdict" in report else None


def status(bucket):
    """Return the document of `status --remote`."""
    return json.loads(command("reader/status", "status", "--remote", bucket.url, "--json").out)


def list_topics(bucket):
    """Return the topics of `tierd ls`."""
    return json.loads(command("reader/ls", "ls", "--remote", bucket.url, "--json").out).get("topics", [])


def fetch(node, topics):
    """Consume all partitions from a daemon. *topics* has the partition counts by name."""
    reading = Reading(f"Fetch from {node.name}")
    for topic, count in topics.items():
        for partition in range(count):
            _consume(node, topic, partition, reading)
    return reading


def _consume(node, topic, partition, reading):
    offset = attempts = 0
    try:
        offset = kafka_client.earliest_offset(node, topic, partition)
        while attempts < 8:
            attempts += 1
            try:
                records, next_offset, last_stable = kafka_client.fetch_committed(node, topic, partition, offset)
            except kafka_client.KafkaError as error:
                is_out_of_range = error.code == ErrorCode.OFFSET_OUT_OF_RANGE
            else:
                for record in records:
                    reading.add(topic, partition, record.offset, record.value, record.key)
                if next_offset >= last_stable:
                    reading.last_stable[topic, partition] = last_stable
                    return
                offset, attempts = next_offset, attempts * (next_offset == offset)
                continue
            with suppress(kafka_client.KafkaError):  # like auto.offset.reset, if retention has passed the consumer
                earliest = kafka_client.earliest_offset(node, topic, partition)
                if is_out_of_range and earliest > offset:
                    reading.resets.add(topic, partition, offset, earliest, "reset")
                    offset = earliest
        raise OSError(f"the consumer does not get past offset {offset}")
    except OSError as error:
        reading.add_error(f"{topic}-{partition}: {error}", topic, partition, offset)
