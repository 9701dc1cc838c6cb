"""Clients of a Kafka cluster whose tierds archive it, and the reckoning: it has every record once, in order."""

import json
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Self

import confluent_kafka

from kit import kafka
from kit.archived import ArchiveDaemon
from kit.bucket import Remotely
from kit.daemon import Daemon
from kit.fleet import Fleet
from kit.kafka import Kafka
from kit.tiers import until
from kit.witness import Ledger, Part, ReadingAlong, Row, Steady, Transactions, compare, offsets, read_all

STEADY, PAID = "steady", "paid"
KEPT_MS = 300_000
SMALL = {"internal_segment_bytes": 100_000, "file_delete_delay_ms": 3_000, "retention_ms": KEPT_MS}
WAIT_S = 300
_AGAIN_S = 3
"""Until a broker has heard that segments are to be closed earlier."""


class Trial:
    """An idempotent and a transactional producer, each with a topic, and consumers that read along: at the
    cluster, and at one of its tierds."""

    def __init__(self, fleet: Fleet, partitions: int = 2, **config: object) -> None:
        self._fleet = fleet
        self.ids = {topic: fleet.kafka.create(topic, partitions, **(SMALL | config)) for topic in (STEADY, PAID)}
        self.parts: list[Part] = [(topic, number) for topic in self.ids for number in range(partitions)]
        self.ledger = Ledger()
        bootstrap = fleet.kafka.bootstrap
        self._writers = [
            Steady(bootstrap, self.ledger, [part for part in self.parts if part[0] == STEADY]),
            Transactions(bootstrap, self.ledger, [part for part in self.parts if part[0] == PAID]),
        ]
        self._along = ReadingAlong(bootstrap, self.parts)
        tierd = fleet.tierds[1]
        until("tierd has the topics", lambda: len(tierd.status()["partitions"]) >= len(self.parts), timeout_s=WAIT_S)
        self._at_tierd = ReadingAlong(tierd.address, self.parts)
        self.ends: dict[Part, int] = {}
        self.seen: dict[Part, list[Row]] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for thread in (*self._writers, self._along, self._at_tierd):
            thread.enough.set()

    def read_along_to(self, ends: Mapping[Part, int]) -> None:
        """Until the cluster's consumer is there."""
        at = self._along.reader.next
        until("it is read", lambda: all(at[part] >= end for part, end in ends.items()), timeout_s=WAIT_S)

    def more(self, records: int) -> None:
        """Until so many more are acknowledged, its share in each partition."""
        self._along.check()
        self._at_tierd.check()
        told = self.ledger.acknowledged
        wanted = {part: len(told[part]) + records // len(self.parts) for part in self.parts}
        until(f"{records} more records", lambda: all(len(told[one]) >= wanted[one] for one in wanted), timeout_s=WAIT_S)

    def finish(self) -> None:
        """End the producers, and wait until the bucket has all that was written."""
        for writer in self._writers:
            writer.finish()
        self.ends = {part: end for part, (_, end) in offsets(self._fleet.kafka.bootstrap, self.parts).items()}
        for part in self.parts:  # the marker of the last transaction follows its answer
            self.ends[part] = max(self.ends[part], self.ledger.end(part) + (part[0] == PAID))
        self.seen = self._along.finish(self.ends)
        compare(self._at_tierd.finish(self.ends), self.seen, self.ledger)
        self._close_segments()

    def _close_segments(self) -> None:
        """Records behind the last ones do that."""
        for topic in {topic for topic, _ in self.ends}:
            self._fleet.kafka.alter(topic, segment_ms=100)
        behind = confluent_kafka.Producer({"bootstrap.servers": self._fleet.kafka.bootstrap, "log_level": 0})
        due_s = 0.0

        def archived() -> bool:
            nonlocal due_s
            missing = [part for part, end in self.ends.items() if self._fleet.copied_to(self.ids, part) < end]
            if missing and time.monotonic() > due_s:
                for topic, partition in missing:
                    behind.produce(topic, b"behind", b"behind", partition=partition)
                behind.flush(WAIT_S)
                due_s = time.monotonic() + _AGAIN_S
            return not missing

        until("the bucket has all", archived, timeout_s=WAIT_S)

    def compare(self, address: str) -> int:
        """Read all again there, from offset 0 on, and hold it against what was told and seen; how many records."""
        return compare(read_all(address, self.ends), self.seen, self.ledger)


@contextmanager
def archive(place: Path, remotely: Remotely) -> Iterator[ArchiveDaemon]:
    """A tierd that has nothing but the bucket."""
    daemon = ArchiveDaemon(place / "archive", remotely.url, place / "archive.state", remotely.sets, remotely.env)
    try:
        yield daemon.start(timeout_s=WAIT_S)
    finally:
        daemon.kill()


@contextmanager
def restored(place: Path, remotely: Remotely) -> Iterator[Kafka]:
    """A fresh Kafka that was given all that the bucket has."""
    with kafka.formatted(place / "restored") as broker:
        verb(remotely, "restore", "--to", str(broker.data), "--kafka")
        yield broker.start()


def verify(remotely: Remotely) -> dict[str, Any]:
    """Every byte in the bucket; fails unless all is well."""
    report: dict[str, Any] = json.loads(verb(remotely, "verify", "--deep", "--json"))
    return report


def verb(remotely: Remotely, *words: str) -> str:
    """A verb that needs no daemon; what it printed."""
    command = [sys.executable, "-m", "tierd", *words, "--remote", remotely.url, *remotely.sets]
    env = Daemon(Path(), env=remotely.env).environment
    done = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S, check=False, env=env)
    assert done.returncode == 0, (words, done.stdout[-4000:], done.stderr[-4000:])
    return done.stdout
