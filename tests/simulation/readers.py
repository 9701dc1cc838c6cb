"""Reads an archive in each of the ways that a user can: `cat`, `restore`, `verify` and Fetch requests."""

import json
import math
import re
import shutil
from bisect import bisect_right
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from itertools import groupby, pairwise

from simulation import kafka_client
from simulation.kafka.formats import decode_aborted, decode_batches
from simulation.kernel import Violation, kernel
from simulation.programs import command


@dataclass
class Reading:
    """The records that one reader has returned."""

    reader: str
    is_committed: bool = True
    records: dict = field(default_factory=dict)
    """The values by (topic, partition, offset). Tombstones are left out."""
    errors: list = field(default_factory=list)
    """Empty if the reader has reported success."""
    open_from: dict = field(default_factory=dict)
    """By topic and partition, the first transaction that `restore` has aborted. Other readers stop there."""

    until_ms: int | None = None
    """The end of the selection, if it has one."""
    noted_from_ms: dict | None = None
    """By topic, the time from which a note or an error says that records may be lacking. None for a consumer."""

    def selects(self, entry):
        return self.until_ms is None or entry.timestamp_ms < self.until_ms

    def add(self, topic, partition, offset, value):
        if (topic, partition, offset) in self.records:
            raise Violation(f"{self.reader} returned offset {offset} of {topic}-{partition} twice")
        if value is not None:
            self.records[topic, partition, offset] = value


def cat(bucket, topics, *flags, until_ms=None):
    """A topic that the bucket does not have counts as empty."""
    flags += () if until_ms is None else ("--until", str(until_ms))
    reading = Reading(" ".join(["cat", *flags]), "read_uncommitted" not in flags, until_ms=until_ms)
    reading.noted_from_ms = dict.fromkeys(topics, math.inf)
    for topic in topics:
        process = command("reader/cat", "cat", topic, "--remote", bucket.url, "--json", *flags, usage_errors=True)
        for row in map(json.loads, process.out.splitlines()):
            reading.add(topic, row["partition"], row["offset"], row["value"] and row["value"].encode())
        if process.exit_code or re.search("has no end marker in the archive yet|at an unknown time", process.err):
            reading.noted_from_ms[topic] = 0
        elif end := re.search(r"^note: .*the archive of .* ends (?:at|between) (.*?) UTC", process.err, re.MULTILINE):
            reading.noted_from_ms[topic] = int(datetime.fromisoformat(f"{end[1]}Z").timestamp() * 1000)
        if process.exit_code not in (0, 2) and not _has_no_archive(process):
            reading.errors += [line for line in process.err.splitlines() if not line.startswith("note:")] or ["killed"]
    return reading


def _has_no_archive(process):
    return process.exit_code == 4 and ("no archive" in process.err or "no topic" in process.err)


def restore(bucket, topic_of=lambda name, topic_id: name):
    """Restore everything, and read the files as a broker and a `read_committed` consumer would.

    *topic_of* returns the ledger's name for a restored topic and its id in the bucket, or None to ignore it.
    """
    reading, target = Reading("restore"), bucket.root / f"restored-{next(kernel.ids):08d}"
    where = "--to", target / "data", "--zookeeper-broker", 1  # for Kafka, the restore aborts open transactions itself
    process = command("reader/restore", "restore", "--remote", bucket.url, *where, "--json")
    if process.exit_code != 0 and not _has_no_archive(process):
        reading.errors.append(f"exit {process.exit_code}: {process.err} {process.out}")
    report = json.loads(process.out or "{}")
    ids = {row["topic"]: row["source_id"] for row in report.get("partitions", ())}
    reading.noted_from_ms = defaultdict(int)  # a topic that the bucket lacks is not part of the selection
    reading.noted_from_ms |= {topic_of(name, topic_id): math.inf for name, topic_id in ids.items()}
    for note in report.get("not_covered", ()):
        if note["kind"] in ("archive_end", "archiving_stopped"):
            reading.noted_from_ms[topic_of(note["topic"], ids[note["topic"]])] = note["time_ms"]
    for row in report.get("partitions", ()):
        topic, directory = (
            topic_of(row["topic"], row["source_id"]),
            target / "data" / f"{row['topic']}-{row['partition']}",
        )
        if topic is None:
            continue
        dropped = [
            one for one in report["dropped_transactions"] if f"{one['topic']}-{one['partition']}" == directory.name
        ]
        if dropped:
            reading.open_from[topic, row["partition"]] = min(one["first_offset"] for one in dropped)
        for record in _read_committed(directory):
            if record.offset >= row["log_start"]:
                reading.add(topic, row["partition"], record.offset, record.value)
    shutil.rmtree(target, ignore_errors=True)
    return reading


def _read_committed(directory):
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


def fetch(node, topics):
    """Consume all partitions from a daemon. *topics* has the partition counts by name."""
    reading = Reading(f"Fetch from {node.name}")
    for topic, count in topics.items():
        for partition in range(count):
            try:
                _consume(node, topic, partition, reading)
            except OSError as error:
                reading.errors.append(f"{topic}-{partition}: {error}")
    return reading


def _consume(node, topic, partition, reading):
    offset, attempts = kafka_client.earliest_offset(node, topic, partition), 0
    while attempts < 8:
        attempts += 1
        with suppress(kafka_client.KafkaError):
            records, next_offset, last_stable = kafka_client.fetch_committed(node, topic, partition, offset)
            for record in records:
                reading.add(topic, partition, record.offset, record.value)
            if next_offset >= last_stable:
                return
            offset, attempts = next_offset, attempts * (next_offset == offset)
    raise OSError(f"the consumer does not get past offset {offset}")
