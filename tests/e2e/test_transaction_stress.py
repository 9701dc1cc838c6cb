"""Consumers see exactly the committed records despite concurrent writers, uploads, evictions and kills."""

import random
import threading
import time
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import confluent_kafka
import pytest
from confluent_kafka.admin import AdminClient, NewTopic

from kit.clients.transactions import SMALL, WAIT_S, producer, read
from kit.servers.daemon import Daemon, running

pytestmark = [pytest.mark.e2e, pytest.mark.chaos, pytest.mark.timeout(0)]

WRITERS, PARTITIONS, LASTS_S = 4, 2, 60.0


@dataclass
class Writer:
    """Writes numbered records in transactions of any size and outcome until it is stopped."""

    address: str
    number: int
    stop: threading.Event
    committed: list[bytes] = field(default_factory=list)
    failed: list[BaseException] = field(default_factory=list)

    def run(self) -> None:
        try:
            self._run()
        except (confluent_kafka.KafkaException, AssertionError) as error:
            self.failed.append(error)

    def _run(self) -> None:
        rng, client = random.Random(self.number), producer(self.address, f"writer-{self.number}")
        numbers = iter(range(10**9))
        while not self.stop.is_set():
            client.begin_transaction()
            values = [b"%d %d" % (self.number, next(numbers)) for _ in range(rng.randrange(1, 20))]
            for value in values:
                client.produce("t", value.ljust(rng.randrange(16, 2000)), partition=rng.randrange(PARTITIONS))
            # If a kill loses its first request, librdkafka would abort a transaction that has not begun.
            assert client.flush(WAIT_S) == 0
            if self._end(client, commit=rng.random() < 0.6):
                self.committed += values

    def _end(self, client: confluent_kafka.Producer, *, commit: bool) -> bool:
        """End the transaction, retrying while the broker is down, and return whether it committed."""
        while True:
            try:
                (client.commit_transaction if commit else client.abort_transaction)(WAIT_S)
            except confluent_kafka.KafkaException as error:
                why = error.args[0]
                commit = commit and not why.txn_requires_abort()
                if not (why.retriable() or why.txn_requires_abort()):
                    raise
            else:
                return commit


@pytest.fixture
def tierd(tmp_path: Path) -> Iterator[Daemon]:
    with running(tmp_path / "data", f"file:{tmp_path / 'bucket'}", "--set", "segment.bytes=1MiB", *SMALL) as daemon:
        admin = AdminClient({"bootstrap.servers": daemon.address})
        admin.create_topics([NewTopic("t", PARTITIONS, 1)])["t"].result(WAIT_S)
        yield daemon


def seen(address: str) -> list[bytes]:
    """Return the values in partition order, checking that each writer's records are in sequence."""
    last: dict[tuple[int, int], int] = defaultdict(lambda: -1)
    values = []
    for partition, _, value in read(address, "t", partitions=PARTITIONS):
        writer, number = map(int, value.split())
        assert last[writer, partition] < number, (writer, partition, number)
        last[writer, partition] = number
        values.append(value.rstrip())
    return values


@pytest.mark.parametrize("kills", [False, True])
def test_consumers_see_exactly_the_committed_records(tierd: Daemon, kills: bool) -> None:
    stop = threading.Event()
    writers = [Writer(tierd.address, number, stop) for number in range(WRITERS)]
    threads = [threading.Thread(target=writer.run) for writer in writers]
    for thread in threads:
        thread.start()
    rng, ends = random.Random(1), time.monotonic() + LASTS_S
    while time.monotonic() < ends:
        tierd.run_command("copy", "--wait", "--roll", expect=None)
        tierd.run_command("evict", expect=None)
        if kills and rng.random() < 0.5:
            tierd.kill()
            tierd.start()
    stop.set()
    for thread in threads:
        thread.join()
    assert not [error for writer in writers for error in writer.failed]
    committed = sorted(value for writer in writers for value in writer.committed)
    assert len(committed) > 1000
    assert sorted(seen(tierd.address)) == committed
    tierd.run_command("copy", "--wait", "--roll")
    tierd.run_command("evict")
    assert tierd.partition("t")["local_start"] == tierd.partition("t")["log_end"]
    assert sorted(seen(tierd.address)) == committed
    assert tierd.stop() == 0
