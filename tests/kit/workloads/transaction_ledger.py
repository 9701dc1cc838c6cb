"""Transactional producers that keep a ledger, and the check of a recovered broker against it."""

import subprocess
import sys
import time
from collections import defaultdict
from pathlib import Path

import confluent_kafka
from confluent_kafka import TopicPartition

from kit.clients import transactions
from kit.paths import KIT

TOPICS = ("orders", "audit")
PARTITIONS = 2
SOURCE = "source"
"""Each transaction commits its number as its group's offset in this topic, which needs `MAX_TRANSACTIONS` records."""
MAX_TRANSACTIONS = 20_000
_PLACES = sorted((topic, number) for topic in TOPICS for number in range(PARTITIONS))
_ABORT_EVERY = 4


class LedgerProducer:
    """A process that writes transactions with one record in every partition. The name of *ledger* is its group."""

    def __init__(self, address: str, ledger: Path) -> None:
        self.name = ledger.name
        self._ledger = ledger
        with ledger.open("w") as file:
            command = [sys.executable, "-m", __name__, address, self.name]
            self._process = subprocess.Popen(command, stdout=file, cwd=KIT.parent)

    def read_times(self, event: str) -> dict[int, float]:
        """Return the monotonic time at which each transaction's commit was "requested" or "acknowledged"."""
        rows = map(str.split, self._ledger.read_text().split("\n")[:-1])
        return {int(number): float(time_s) for name, number, time_s in rows if name == event}

    def count_commits(self) -> int:
        assert self._process.poll() is None, f"{self.name} has failed"
        return len(self.read_times("acknowledged"))

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()


def _write_transactions(address: str, name: str) -> None:
    client = transactions.producer(address, name, log_level=0)
    group = _connect_group(address, name).consumer_group_metadata()
    for number in range(1, MAX_TRANSACTIONS):
        client.begin_transaction()
        for topic, partition in _PLACES:
            client.produce(topic, f"{name} {number}".ljust(500).encode(), partition=partition)
        client.send_offsets_to_transaction([TopicPartition(SOURCE, 0, number)], group)
        client.flush()
        if number % _ABORT_EVERY == 0:
            client.abort_transaction()
        else:
            print("requested", number, time.monotonic(), flush=True)
            client.commit_transaction()
            print("acknowledged", number, time.monotonic(), flush=True)


def read_transactions(address: str) -> dict[str, set[int]]:
    """Return the numbers of each producer's committed transactions. Each must have all its records, once."""
    places = defaultdict(list)
    for topic in TOPICS:
        for partition, _, value in transactions.read(address, topic, partitions=PARTITIONS):
            name, number = value.decode().split()
            places[name, int(number)].append((topic, partition))
    numbers = defaultdict(set)
    for (name, number), found in places.items():
        assert sorted(found) == _PLACES, f"transaction {number} of {name} has records in {found}"
        numbers[name].add(number)
    return numbers


def check_ledger(address: str, producer: LedgerProducer, found: set[int]) -> float | None:
    """Check the transactions *found* and the group's offset. Return when the first lost commit was acknowledged."""
    last = max(found, default=0)
    requested = {number for number in producer.read_times("requested") if number <= last}
    assert found == requested, f"{producer.name}: aborted {found - requested}, skipped {requested - found}"
    consumer = _connect_group(address, producer.name)
    [position] = consumer.committed([TopicPartition(SOURCE, 0)], transactions.WAIT_S)
    consumer.close()
    assert max(position.offset, 0) == last, f"{producer.name} has offset {position.offset} after transaction {last}"
    lost = (time_s for number, time_s in producer.read_times("acknowledged").items() if number > last)
    return min(lost, default=None)


def _connect_group(address: str, group: str) -> confluent_kafka.Consumer:
    return confluent_kafka.Consumer({"bootstrap.servers": address, "group.id": group, "enable.auto.commit": False})


if __name__ == "__main__":
    _write_transactions(*sys.argv[1:])
