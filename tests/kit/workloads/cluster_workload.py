"""A workload on a Kafka cluster with watch mode tierds, and checks that the archive has every record once, in order."""

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Self

from kit.harnesses.bucket import BucketFixture
from kit.harnesses.daemon_ops import until
from kit.servers import kafka
from kit.servers.archive_daemon import ArchiveDaemon
from kit.servers.daemon import run_tierd
from kit.servers.kafka import Kafka
from kit.servers.watch_fleet import Fleet
from kit.workloads.cluster_clients import (
    IdempotentProducerThread,
    Ledger,
    LiveConsumer,
    Part,
    Row,
    TransactionalProducerThread,
    compare,
    offsets,
    read_all,
)

STEADY, PAID = "steady", "paid"
KEPT_MS = 300_000
SMALL = {"internal_segment_bytes": 100_000, "file_delete_delay_ms": 3_000, "retention_ms": KEPT_MS}
WAIT_S = 300


class ClusterWorkload:
    """An idempotent and a transactional producer, each with a topic, and live consumers on Kafka and on one tierd."""

    def __init__(self, fleet: Fleet, partitions: int = 2, **config: object) -> None:
        self._fleet = fleet
        self.ids = {topic: fleet.kafka.create(topic, partitions, **(SMALL | config)) for topic in (STEADY, PAID)}
        self.parts: list[Part] = [(topic, number) for topic in self.ids for number in range(partitions)]
        self.ledger = Ledger()
        bootstrap = fleet.kafka.bootstrap
        self._writers = [
            IdempotentProducerThread(bootstrap, self.ledger, [part for part in self.parts if part[0] == STEADY]),
            TransactionalProducerThread(bootstrap, self.ledger, [part for part in self.parts if part[0] == PAID]),
        ]
        self._kafka_consumer = LiveConsumer(bootstrap, self.parts)
        tierd = fleet.tierds[1]
        until("tierd has the topics", lambda: len(tierd.status()["partitions"]) >= len(self.parts), timeout_s=WAIT_S)
        self._tierd_consumer = LiveConsumer(tierd.address, self.parts)
        self.ends: dict[Part, int] = {}
        self.seen: dict[Part, list[Row]] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for thread in (*self._writers, self._kafka_consumer, self._tierd_consumer):
            thread.stopping.set()

    def wait_until_consumed(self, ends: Mapping[Part, int]) -> None:
        """Wait until the live consumer on Kafka has reached *ends*."""
        at = self._kafka_consumer.reader.next
        until(
            "the live consumer catches up", lambda: all(at[part] >= end for part, end in ends.items()), timeout_s=WAIT_S
        )

    def wait_for_records(self, records: int) -> None:
        """Wait until this many more records are acknowledged, spread evenly over the partitions."""
        self._kafka_consumer.check()
        self._tierd_consumer.check()
        acknowledged = self.ledger.acknowledged
        wanted = {part: len(acknowledged[part]) + records // len(self.parts) for part in self.parts}
        until(
            f"{records} more records",
            lambda: all(len(acknowledged[one]) >= wanted[one] for one in wanted),
            timeout_s=WAIT_S,
        )

    def finish(self) -> None:
        """End the producers, and wait until the bucket has all that was written, including the active segments."""
        for writer in self._writers:
            writer.finish()
        self.ends = {part: end for part, (_, end) in offsets(self._fleet.kafka.bootstrap, self.parts).items()}
        for part in self.parts:  # the last transaction's marker is written after the commit is acknowledged
            self.ends[part] = max(self.ends[part], self.ledger.end(part) + (part[0] == PAID))
        self.seen = self._kafka_consumer.finish(self.ends)
        compare(self._tierd_consumer.finish(self.ends), self.seen, self.ledger)
        until(
            "all records are uploaded",
            lambda: all(self._fleet.copied_to(self.ids, part) >= end for part, end in self.ends.items()),
            timeout_s=WAIT_S,
        )

    def compare(self, address: str) -> int:
        """Read everything from *address*, compare it with what was acknowledged and consumed, and return the count."""
        return compare(read_all(address, self.ends), self.seen, self.ledger)


@contextmanager
def archive(work_dir: Path, remote_bucket: BucketFixture) -> Iterator[ArchiveDaemon]:
    """Run an archive mode tierd on the bucket."""
    daemon = ArchiveDaemon(
        work_dir / "archive", remote_bucket.url, work_dir / "archive.state", remote_bucket.set_args, remote_bucket.env
    )
    try:
        yield daemon.start(timeout_s=WAIT_S)
    finally:
        daemon.kill()


@contextmanager
def restored(work_dir: Path, remote_bucket: BucketFixture) -> Iterator[Kafka]:
    """Run a new Kafka on a full restore of the bucket."""
    with kafka.formatted(work_dir / "restored") as broker:
        run_command(remote_bucket, "restore", "--no-consistent", "--to", str(broker.data), "--kafka")
        yield broker.start()


def verify(remote_bucket: BucketFixture) -> dict[str, Any]:
    """Run `tierd verify --deep`, assert success, and return its report."""
    report: dict[str, Any] = json.loads(run_command(remote_bucket, "verify", "--deep", "--json"))
    return report


def run_command(remote_bucket: BucketFixture, *words: str) -> str:
    """Run a command that needs no daemon, and return its output."""
    location = "--remote", remote_bucket.url, *remote_bucket.set_args
    done = run_tierd(*words, *location, env=remote_bucket.env, timeout_s=WAIT_S)
    assert done.returncode == 0, (words, done.stdout[-4000:], done.stderr[-4000:])
    return done.stdout
