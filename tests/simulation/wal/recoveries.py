"""What a `read_committed` consumer finds after each kind of recovery, and what tierd has reported as missing."""

import shutil
from dataclasses import dataclass, field

from simulation import kafka_client, readers
from simulation.kernel import Violation, kernel
from simulation.programs import command
from simulation.reads.frozen_archive import parse_document
from simulation.reads.restore import read_group_offsets
from simulation.reports import Reports
from simulation.target.cluster import TargetCluster


@dataclass
class Recovery:
    name: str
    offsets: dict = field(default_factory=dict)
    """By value. None after a replay, which assigns new ones."""
    groups: dict = field(default_factory=dict)
    """The offset of each group. A group reads one partition."""
    missing: Reports = field(default_factory=Reports)
    unverified: Reports = field(default_factory=Reports)
    held_back: set = field(default_factory=set)
    """The partitions in which a replay has stopped at an open transaction."""
    failures: list = field(default_factory=list)
    """Those that concern the WAL and name no offsets. They count only if the exit code shows them."""
    error: str | None = None
    """Set if the command has no result."""

    def add(self, value, offset):
        if value in self.offsets:
            raise Violation(f"2: {self.name} has {value} twice")
        self.offsets[value] = offset


def _run(bucket, *words):
    """With the smallest thresholds, a replay commits a transaction for every few records, which can take minutes."""
    process = command(f"reader/{words[0]}", *words, "--remote", bucket.url, "--json", timeout_s=600)
    kernel.record(process.name, " ".join(f"exit {process.exit_code} {process.err}{process.out}".split()), "detail")
    return process, parse_document(process)


def restore(bucket):
    return _restore(bucket, readers.read_committed, lambda name, _: name, lambda _, value: value)


def restore_mirror(bucket, ledger):
    """Also return the records that are not committed. Topics and values have the names of the `MirrorLedger`."""

    def read_all(directory):
        return [record for batch in readers.read_log(directory) if not batch.is_control for record in batch.records]

    return _restore(bucket, read_all, ledger.add_history, ledger.identify)


def _restore(bucket, read_records, topic_of, identify):
    root = bucket.root / f"restored-{next(kernel.ids):08d}"
    process, document = _run(bucket, "restore", "--no-consistent", "--to", root / "data", "--zookeeper-broker", 1)
    if "partitions" not in document:
        return Recovery("restore", error=f"exit {process.exit_code}: {process.err}")
    recovery = Recovery("restore")
    for row in document["partitions"]:
        topic = topic_of(row["topic"], row["source_id"])
        for lost in row["lost"]:
            if process.exit_code == 0 and not lost["accepted"]:
                raise Violation(f"4: restore exits with 0, although it reports {lost}")
            recovery.missing.add(topic, row["partition"], lost["start"], lost["stop"], "lost")
        for record in read_records(root / "data" / f"{row['topic']}-{row['partition']}"):
            if record.offset >= row["log_start"] and record.value is not None:
                recovery.add(identify(topic, record.value), record.offset)
    recovery.groups = {group: offset for (group, *_), offset in read_group_offsets(root / "data").items()}
    _add_wal_report(recovery, process, document)
    shutil.rmtree(root)
    return recovery


def replay(bucket):
    target = TargetCluster(bucket.rng)
    process, document = _run(
        bucket, "replay", "--all", "--no-consistent", "--skip-missing", "--bootstrap", target.address
    )
    if "topics" not in document or any(result.get("error") for result in document["topics"]):
        return Recovery("replay", error=f"exit {process.exit_code}: {process.err}")
    recovery = Recovery("replay")
    for result in document["topics"]:
        for row in result["missing"]:
            recovery.missing.add(result["topic"], row["partition"], row["start"], row["stop"], row["cause"])
        for note in (note for note in result["not_covered"] if note["kind"] == "open_transaction"):
            recovery.held_back.update((result["topic"], number) for number in note["partitions"])
        for partition in target.topics[result["topic"]].partitions:
            for record in partition.read_committed():
                recovery.add(record.value, None)
    for group, offsets in target.group_offsets.items():
        for place, offset in offsets.items():  # the replay's own markers take offsets
            recovery.groups[group] = sum(record.offset < offset for record in target.read_committed(*place))
    _add_wal_report(recovery, process, document)
    return recovery


def _add_wal_report(recovery, process, document):
    for result in (document, *document["topics"]):
        recovery.unverified.add_unverified(result.get("unverified", ()))
    if (report := document.get("wal")) is None:
        return
    recovery.failures = report["failures"] if process.exit_code != 0 else []
    for row in (row for row in report["partitions"] if row["unlogged"]):
        recovery.missing.add(row["topic"], row["partition"], *row["unlogged"], "unlogged")


def consume(node, groups, input_place):
    """Read everything from a daemon that has no open transaction, and no gap that is not accepted."""
    status = node.command("status")[1]
    counts = {row["topic"]: row["partition"] + 1 for row in status["partitions"] if row["topic"][0] != "_"}
    reading = readers.fetch(node, counts)
    recovery = Recovery(reading.reader, error="; ".join(reading.errors) or None)
    recovery.unverified.add_unverified(status["unverified"])
    for row in (row for row in status["unverified"] if row["reason"] == "wal end"):
        recovery.missing.add(row["topic"], row["partition"], row["start"], None, row["reason"])
    for (_, _, offset), value in reading.records.items():
        recovery.add(value, offset)
    recovery.groups = {group: kafka_client.committed_offset(node, group, *input_place) for group in groups}
    return recovery
