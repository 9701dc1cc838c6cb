"""Runs a plain restore or replay of a frozen archive, and reads what an application would find afterwards."""

import shutil
from dataclasses import dataclass, field

from simulation.kernel import kernel
from simulation.reads.frozen_archive import parse_document
from simulation.reads.restore import has_completed, read_group_offsets, read_partition
from simulation.target.cluster import TargetCluster


@dataclass
class Recovery:
    """A place is a topic's name and a partition's number."""

    name: str
    process: object
    records: dict = field(default_factory=dict)
    """The committed ones by place, with their new offsets."""
    offsets: dict = field(default_factory=dict)
    """By group, topic and partition."""
    bounds: dict = field(default_factory=dict)
    """By place, the log's start and end, if the records have kept their offsets."""
    has_earlier_run: bool = False
    """Whether a replay has continued from its checkpoints."""
    earlier_offsets: dict = field(default_factory=dict)
    """Those that a standby had before."""

    @property
    def cut(self):
        return parse_document(self.process).get("consistent")


def restore(archive, *options):
    root = archive.bucket.root / f"restored-{next(kernel.ids):08d}"
    words = "restore", *options, "--to", root / "data", "--zookeeper-broker", 1
    if archive.rng.random() < 0.2:
        archive.run_interrupted(*words, max_steps=100)
        if has_completed(root):
            shutil.rmtree(root)
    recovery = Recovery(_describe("restore", archive, options), archive.run(*words))
    for row in parse_document(recovery.process).get("partitions", ()):
        place, directory = (row["topic"], row["partition"]), root / "data" / f"{row['topic']}-{row['partition']}"
        _, recovery.records[place] = read_partition(directory, row["log_start"])
        recovery.bounds[place] = row["log_start"], row["log_end"] - row["markers"]
    recovery.offsets = read_group_offsets(root / "data")
    shutil.rmtree(root, ignore_errors=True)
    return recovery


def replay(archive, *options, standby_of=()):
    """The target is first a standby of the earlier archives *standby_of*."""
    target = TargetCluster(archive.rng)
    words = "replay", "--all", "--bootstrap", target.address
    for earlier in standby_of:
        earlier.run(*words, "--standby")
    earlier_offsets = _read_offsets(target)
    if is_interrupted := archive.rng.random() < 0.2:
        archive.run_interrupted(*words, *options, max_steps=25)
    command = "replay to a standby" if standby_of else "replay"
    recovery = Recovery(_describe(command, archive, options), archive.run(*words, *options))
    recovery.has_earlier_run = is_interrupted or bool(standby_of)
    for name, topic in target.topics.items():
        for number, partition in enumerate(topic.partitions):
            recovery.records[name, number] = partition.read_committed()
    recovery.offsets, recovery.earlier_offsets = _read_offsets(target), earlier_offsets
    return recovery


def _read_offsets(target):
    return {(group, *place): at for group, offsets in target.group_offsets.items() for place, at in offsets.items()}


def _describe(command, archive, options):
    return " ".join([command, *map(str, options), "at", kernel.format_time(1000 * archive.time_ms)])
