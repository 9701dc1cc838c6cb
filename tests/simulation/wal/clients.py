"""Own mode's clients. They use every daemon that runs, and record what its responses promise."""

from dataclasses import dataclass, field
from itertools import count

from simulation import kafka_client
from simulation.kafka.formats import Batch, Record
from simulation.kernel import kernel
from simulation.ledger import Entry

INPUT = "input", 0
"""Transactions commit offsets of this partition."""
TRANSACTIONS_PER_GROUP = 3
TRANSACTION_TIMEOUT_S = 6


@dataclass(eq=False)
class Transaction:
    name: str
    producer: tuple
    entries: list = field(default_factory=list)
    is_atomic: bool = True


class Clients:
    """Methods raise OSError, and do not repeat a request."""

    keys = (b"k",)

    def __init__(self, rng, ledger):
        self._rng, self._ledger = rng, ledger
        self._serial = count()
        self.acknowledged = {}
        """For each committed entry, the daemon that has acknowledged it."""

    def choose_place(self):
        topic = self._rng.choice([name for name in self._ledger.topics if name not in self._ledger.deleted_topics])
        return topic, self._rng.randrange(self._ledger.topics[topic])

    def produce(self, node, place=None, count=None):
        daemon = node.daemon
        self._record_success(daemon, entries := self._send(node, place or self.choose_place(), count=count))
        return entries

    def _send(self, node, place, transaction=None, count=None):
        values = [f"{node.name}{next(self._serial)}".encode() for _ in range(count or self._rng.randint(1, 3))]
        keys = (self.keys[int(value[1:]) % len(self.keys)] for value in values)
        entries = [Entry(*place, key, value, kernel.now_ms) for key, value in zip(keys, values, strict=True)]
        for entry in map(self._ledger.add, entries):
            entry.appended_ms, entry.run_started_ms, entry.node = kernel.now_ms, node.started_ms, node.name
        fields = self._add_to_transaction(transaction, place, entries) if transaction else {}
        records = tuple(Record(at, kernel.now_ms, entry.key, entry.value) for at, entry in enumerate(entries))
        batch = Batch(
            base=0, stop=len(values), leader_epoch=0, records=records, max_timestamp_ms=kernel.now_ms, **fields
        )
        base = kafka_client.produce(node, *place, batch, transaction and transaction.name)
        kernel.record(node.name, f"acknowledged {place[0]}-{place[1]} from {base}: {values}")
        for offset, entry in enumerate(entries, base):
            entry.offset, entry.acknowledged_ms = offset, kernel.now_ms
        return entries

    def _add_to_transaction(self, transaction, place, entries):
        """Return the producer's fields of the batch."""
        sequence = sum((entry.topic, entry.partition) == place for entry in transaction.entries)
        for entry in entries:
            entry.is_transactional, entry.may_be_committed = True, False
        transaction.entries += entries
        producer_id, epoch = transaction.producer
        return {"producer_id": producer_id, "producer_epoch": epoch, "sequence": sequence, "is_transactional": True}

    def _record_success(self, daemon, entries):
        self.acknowledged |= dict.fromkeys(entries, daemon)
        if any(entry.topic in self._ledger.durable_topics for entry in entries):
            self._ledger.promise(entries, f"which {daemon.name} has acknowledged")

    def run_application(self, node):
        """Run the transactions of a new group."""
        rng, group, daemon = self._rng, f"g{next(self._serial)}", node.daemon
        for _ in range(rng.randint(1, TRANSACTIONS_PER_GROUP)):
            if node.daemon is daemon:
                places = [self.choose_place() for _ in range(rng.randint(1, 3))]
                self.transact(node, group, places, commit=rng.random() < 0.75)
                kernel.sleep(0.1)  # the markers follow the response

    def transact(self, node, group, places, *, commit=True):
        producer = kafka_client.init_producer(node, group, 1000 * TRANSACTION_TIMEOUT_S)
        transaction, transactions, daemon = Transaction(group, producer), self._ledger.transactions[group], node.daemon
        transactions.append(transaction)
        for place in places:
            kafka_client.add_partition(node, group, producer, *place)
            self._send(node, place, transaction)
            kernel.sleep(self._rng.choice([0.01, 0.4]))
        kafka_client.commit_offset_in_transaction(node, group, producer, group, INPUT, len(transactions))
        for entry in transaction.entries:
            entry.may_be_committed = commit
        values = [entry.value for entry in transaction.entries]
        kernel.record(node.name, f"{group} {'commits' if commit else 'aborts'} {values}", "detail")
        kafka_client.end_transaction(node, group, producer, commit=commit)
        if commit:
            self._record_success(daemon, transaction.entries)

    def consume(self, node):
        """Read at the end of a partition, where the bucket may not have confirmed the records yet."""
        place = self.choose_place()
        if place[0] in self._ledger.durable_topics:
            offset = max(0, kafka_client.latest_offset(node, *place) - 4)
            for record in kafka_client.fetch_committed(node, *place, offset).records:
                entry = self._ledger.entries[record.value]
                entry.offset = record.offset if entry.offset is None else entry.offset
                self._ledger.promise([entry], f"which was consumed from {node.name}")
