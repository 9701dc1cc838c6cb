"""Transactional producers that keep a ledger, and the check of a recovered broker against it."""

import threading
import time
from collections import defaultdict
from dataclasses import dataclass

import confluent_kafka
from confluent_kafka import KafkaException, TopicPartition

from kit.clients import transactions

TOPICS = ("orders", "audit")
PARTITIONS = 2
SOURCE = "source"
"""Each transaction commits its number as its group's offset in this topic, which needs `MAX_TRANSACTIONS` records."""
MAX_TRANSACTIONS = 5_000
_PLACES = sorted((topic, number) for topic in TOPICS for number in range(PARTITIONS))
_ABORT_EVERY = 4


@dataclass
class LedgerEntry:
    is_commit_requested: bool = False
    committed_s: float | None = None
    """When the commit was acknowledged."""


class LedgerProducer(threading.Thread):
    """Until `stop`, writes transactions with one record in every partition. Its *name* is also its group."""

    def __init__(self, address: str, name: str) -> None:
        super().__init__(name=name, daemon=True)
        self.ledger: dict[int, LedgerEntry] = {}
        self.error: KafkaException | None = None
        self._address = address
        self._is_stopped = False

    @property
    def commits(self) -> int:
        return sum(entry.committed_s is not None for entry in list(self.ledger.values()))

    def stop(self) -> None:
        self._is_stopped = True

    def run(self) -> None:
        client = transactions.producer(self._address, self.name, log_level=0)
        consumer = _connect_group(self._address, self.name)
        group = consumer.consumer_group_metadata()
        consumer.close()
        try:
            for number in range(1, MAX_TRANSACTIONS):
                self._write(client, group, number)
        except KafkaException as error:
            self.error = None if self._is_stopped else error
        client.purge(blocking=False)

    def _write(self, client: confluent_kafka.Producer, group: object, number: int) -> None:
        entry = self.ledger[number] = LedgerEntry()
        client.begin_transaction()
        for topic, partition in _PLACES:
            client.produce(topic, f"{self.name} {number}".ljust(500).encode(), partition=partition)
        self._call(client.send_offsets_to_transaction, [TopicPartition(SOURCE, 0, number)], group)
        if number % _ABORT_EVERY == 0:
            client.flush(1)
            self._call(client.abort_transaction)
        else:
            entry.is_commit_requested = True
            self._call(client.commit_transaction)
            entry.committed_s = time.monotonic()

    def _call(self, operation, *arguments) -> None:
        while True:
            try:
                return operation(*arguments, 2)
            except KafkaException as error:
                if self._is_stopped or not error.args[0].retriable():
                    raise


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
    assert producer.error is None
    last = max(found, default=0)
    requested = {number for number, entry in producer.ledger.items() if entry.is_commit_requested and number <= last}
    assert found == requested, f"{producer.name}: aborted {found - requested}, skipped {requested - found}"
    consumer = _connect_group(address, producer.name)
    [position] = consumer.committed([TopicPartition(SOURCE, 0)], transactions.WAIT_S)
    consumer.close()
    assert max(position.offset, 0) == last, f"{producer.name} has offset {position.offset} after transaction {last}"
    lost = (entry.committed_s for number, entry in producer.ledger.items() if number > last)
    return min(filter(None, lost), default=None)


def _connect_group(address: str, group: str) -> confluent_kafka.Consumer:
    return confluent_kafka.Consumer({"bootstrap.servers": address, "group.id": group, "enable.auto.commit": False})
