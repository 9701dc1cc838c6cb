"""Builds an archive with a topic for each kind of loss, and in each topic a partition for each kind of transaction."""

import os
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from confluent_kafka import Producer

from kit.builders.logs import DataDirectory
from kit.builders.scripted_log import ScriptedLog
from kit.clients import transactions
from kit.servers.daemon import Daemon
from tierd.base.clock import SystemClock
from tierd.base.ids import TopicPartition, Uuid
from tierd.cli.main import run
from tierd.config.topic_settings import TopicSettings
from tierd.remote.format.heads import HEAD, EpochSpan, Expiry

LOGS = [
    ScriptedLog(f"{start} x X+ p / p")
    for start in (
        "p / p p / p p / p p / p p",
        "p / p x / p X+ / p p / p p",
        "p / p x / p X- / p p / p p",
        "p / p x / p p / p X+ / p p",
        "p / p x / p p / p p / x X+",
        "p / p x / p p / p p / x X-",
        "x / p p / p X+ / p p / p p",
        "p / y x / X+ x / p Y+ / x X-",
    )
]
"""By partition. The segments start at offsets 0, 1, 3, 5, 7 and 12."""
_LOST = {
    "first": [(0, 1), (1, 3)],
    "middle": [(3, 5), (5, 7)],
    "last": [(3, 5), (5, 7), (7, 12), (12, 13)],
    "part": [(4, 5), (6, 7)],  # the disk loses the last batch of two segments before their upload
    "indexes": [(3, 5), (5, 7)],
    "head": [(3, 5), (5, 7)],
}


class Case(NamedTuple):
    place: str
    state: str

    def __str__(self) -> str:
        """The name of its topic."""
        return f"{self.place}.{self.state}"

    @property
    def lost(self) -> list[int]:
        return [offset for span in _LOST[self.place] for offset in range(*span)]

    @property
    def unaccepted(self) -> list[int]:
        first_stop = _LOST[self.place][0][1]
        return {"unaccepted": self.lost, "partly": [at for at in self.lost if at >= first_stop]}.get(self.state, [])

    def list_cut(self, log: ScriptedLog) -> list[int]:
        """A segment that has lost only a part still has its transaction index, which decides every outcome."""
        return [] if self.place == "part" else log.list_cut(self.lost)

    def list_readable(self, log: ScriptedLog) -> list[int]:
        return log.list_committed(without=[*self.lost, *self.list_cut(log)])


ALL_CASES = [
    *(
        Case(place, state)
        for place in ("first", "middle", "last", "part", "indexes")
        for state in ("unaccepted", "accepted", "partly", "purged")
    ),
    Case("head", "unaccepted"),  # only the head can record another state
    Case("middle", "expired"),  # such a range is always between segments
]


def write_logs(root: Path, cases: Sequence[Case]) -> None:
    """Create the data directory `root/data`."""
    settings = TopicSettings(segment_index_bytes=1024)
    directory = DataDirectory(root, clock=SystemClock()).open(settings=settings)
    for case in cases:
        topic_id = Uuid(b"\x01" + os.urandom(15))
        for number, script in enumerate(LOGS):
            log = directory.create(TopicPartition(str(case), number), topic_id, settings)
            log.begin(0, 0)
            script.append_to(log)
    directory.close(clean=True)
    for number, script in enumerate(LOGS):
        batches = list(script.encode())
        for start, _ in _LOST["part"]:
            for path in root.glob(f"data/part.*-{number}/{start - 1:020}.log"):
                os.truncate(path, len(batches[start - 1]))


def upload_and_damage(daemon: Daemon, bucket: Path, cases: Sequence[Case]) -> None:
    """Move the logs to the bucket, delete objects, and accept losses as an operator does."""
    daemon.run_command("copy", "--wait", expect=3)
    daemon.run_command("evict", expect=3)
    for case in (case for case in cases if case.place != "part"):
        transactions.read(daemon.address, str(case), partitions=len(LOGS))  # fills the daemon's caches
        suffix = ".indexes" if case.place == "indexes" else ""
        for start, _ in _LOST[case.place]:
            for path in bucket.glob(f"{case}-*/*/{start:020}-*{suffix}"):
                path.unlink()
    daemon.run_command("verify", "--heal", expect=1)
    accept = "gaps", "accept", "--why", "test", *daemon.location_args
    for case in cases:
        if case.state == "partly":
            start, stop = _LOST[case.place][0]
            for number in range(len(LOGS)):
                assert run([*accept, f"{case}-{number}", "--offsets", f"{start}-{stop - 1}"]) == 0
        elif case.state != "unaccepted":
            assert run([*accept, str(case)]) == 0


def rewrite_heads(bucket: Path, cases: Sequence[Case]) -> None:
    """Produce the states that no command does. The daemon must be stopped."""
    for case in cases:
        for path in bucket.glob(f"tierd/partitions/{case}-*/*.json"):
            head = HEAD.parse(path.read_bytes(), str(path))
            if case.place == "head":
                path.unlink()
            elif case.state == "purged":
                gaps = tuple(replace(gap, purged_by="app") for gap in head.gaps)
                path.write_bytes(HEAD.encode(replace(head, gaps=gaps, purged_to=gaps[-1].stop)))
            elif case.state == "expired":
                expiry = Expiry(stop=12, archived=(EpochSpan(0, 3, 0), EpochSpan(7, 12, 0)))
                path.write_bytes(HEAD.encode(replace(head, gaps=(), log_start=12, expiry=expiry)))


def consume(daemon, topic):
    """Return the original offsets of the records in each partition."""
    records = transactions.read(daemon.address, str(topic), partitions=len(LOGS))
    return by_partition((partition, int(value)) for partition, _, value in records if value != b"end")


def append_and_consume(daemon, topic):
    """For a directory without gap files. Only a later record lets a consumer pass a gap at its end."""
    producer = Producer({"bootstrap.servers": daemon.address})
    for number in range(len(LOGS)):
        producer.produce(str(topic), b"end", partition=number)
    assert producer.flush(60) == 0
    return consume(daemon, topic)


def by_partition(pairs):
    found = [[] for _ in LOGS]
    for partition, item in pairs:
        found[partition].append(item)
    return found
