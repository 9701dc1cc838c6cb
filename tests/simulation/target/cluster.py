"""One broker with transactions, fencing, idempotent appends and group offsets. It imports nothing of tierd."""

import math
from collections import defaultdict
from dataclasses import dataclass, field, replace
from enum import IntEnum
from itertools import count

from simulation.kafka.formats import decode_batches
from simulation.kernel import kernel

CLUSTERS = {}
"""By address."""
_REMEMBERED_BATCHES = 5


class Error(IntEnum):
    NONE = 0
    OUT_OF_ORDER_SEQUENCE_NUMBER = 45
    INVALID_PRODUCER_EPOCH = 47
    INVALID_TXN_STATE = 48
    INVALID_PRODUCER_ID_MAPPING = 49
    CONCURRENT_TRANSACTIONS = 51
    PRODUCER_FENCED = 90


@dataclass(eq=False)
class Transaction:
    partitions: dict = field(default_factory=dict)
    """Those that have no marker yet, as keys."""
    is_committed: bool | None = None


@dataclass(eq=False)
class Producer:
    """What the coordinator knows of a transactional id."""

    id: int
    timeout_ms: int
    epoch: int = -1
    previous_epoch: int | None = None
    """Set if the producer itself has asked for the current epoch, so that it can repeat the request."""
    transaction: Transaction = field(default_factory=Transaction)


@dataclass(eq=False)
class Partition:
    end: int = 0
    batches: list = field(default_factory=list)
    """Each with its transaction, or None."""
    epochs: dict = field(default_factory=dict)
    """By producer id, the newest epoch that a batch or a marker has shown to the leader."""

    @property
    def last_stable(self):
        return next((batch.base for batch, owner in self.batches if owner and self in owner.partitions), self.end)

    def read_committed(self, stop=math.inf):
        batches = (batch for batch, owner in self.batches if batch.base < stop and (not owner or owner.is_committed))
        return [record for batch in batches for record in batch.records]

    def append(self, batch, transaction=None):
        """Return the base offset."""
        base = self.end
        self.end += len(batch.records)
        records = tuple(record._replace(offset=offset) for offset, record in enumerate(batch.records, base))
        self.batches.append((replace(batch, base=base, stop=self.end, records=records), transaction))
        return base


@dataclass
class Topic:
    number: int
    settings: dict
    partitions: list


class TargetCluster:
    def __init__(self, rng):
        self.rng = rng
        self.address = f"127.0.0.1:{20_000 + len(CLUSTERS)}"
        self.failure_rate = 0
        """The share of requests that fail, lose their response, or take effect after the client has given up."""
        self.topics = {}
        self.group_offsets = defaultdict(dict)
        """By group, and by topic and partition."""
        self._producers = {}
        self._numbers = count(1)
        CLUSTERS[self.address] = self

    def create_topic(self, name, partitions, settings):
        self.topics[name] = Topic(next(self._numbers), settings, [])
        self.add_partitions(name, partitions)

    def add_partitions(self, name, total):
        if topic := self.topics.get(name):
            topic.partitions += [Partition() for _ in range(len(topic.partitions), total)]

    def read_committed(self, name, partition):
        """Return what a consumer gets once the markers of the committed transactions are written."""
        return self.topics[name].partitions[partition].read_committed() if name in self.topics else []

    def allocate_producer_id(self):
        return Error.NONE, next(self._numbers), 0

    def init_producer(self, transactional_id, timeout_ms, epoch):
        """Return an error, the producer id and the epoch. *epoch* is the caller's current one, or -1."""
        producer = self._producers.setdefault(transactional_id, Producer(next(self._numbers), timeout_ms))
        if epoch == producer.previous_epoch:
            return Error.NONE, producer.id, producer.epoch
        if epoch not in (-1, producer.epoch):
            return Error.PRODUCER_FENCED, -1, -1
        if producer.transaction.partitions:
            self._fence(producer, producer.transaction)
            return Error.CONCURRENT_TRANSACTIONS, -1, -1
        producer.epoch += 1
        producer.previous_epoch = None if epoch < 0 else epoch
        producer.transaction = Transaction()
        return Error.NONE, producer.id, producer.epoch

    def add_to_transaction(self, transactional_id, producer_id, epoch, places):
        if error := self._authorize(transactional_id, producer_id, epoch):
            return error
        producer = self._producers[transactional_id]
        if producer.transaction.partitions and producer.transaction.is_committed is not None:
            return Error.CONCURRENT_TRANSACTIONS
        if not producer.transaction.partitions:
            transaction = producer.transaction = Transaction()
            kernel.call_later(producer.timeout_ms / 1000, lambda: self._fence(producer, transaction))
        producer.transaction.partitions |= {self.topics[name].partitions[number]: None for name, number in places}
        return Error.NONE

    def end_transaction(self, transactional_id, producer_id, epoch, *, commit):
        if error := self._authorize(transactional_id, producer_id, epoch):
            return error
        producer = self._producers[transactional_id]
        transaction = producer.transaction
        if transaction.is_committed is None and transaction.partitions:
            self._decide(producer, transaction, commit=commit)
        return Error.NONE if transaction.is_committed == commit else Error.INVALID_TXN_STATE

    def produce(self, transactional_id, name, number, raw):
        """Return an error and the base offset."""
        partition = self.topics[name].partitions[number]
        (batch,) = decode_batches(raw)
        if batch.producer_id < 0:
            return Error.NONE, partition.append(batch)
        if batch.producer_epoch < partition.epochs.get(batch.producer_id, -1):
            return Error.INVALID_PRODUCER_EPOCH, -1
        if batch.is_transactional and self._authorize(transactional_id, batch.producer_id, batch.producer_epoch):
            return Error.INVALID_PRODUCER_EPOCH, -1
        writer = batch.producer_id, batch.producer_epoch
        earlier = [other for other, _ in partition.batches if (other.producer_id, other.producer_epoch) == writer]
        for other in earlier[-_REMEMBERED_BATCHES:]:
            if (other.sequence, len(other.records)) == (batch.sequence, len(batch.records)):
                return Error.NONE, other.base
        if earlier and batch.sequence != earlier[-1].sequence + len(earlier[-1].records):
            return Error.OUT_OF_ORDER_SEQUENCE_NUMBER, -1
        transaction = self._producers[transactional_id].transaction if batch.is_transactional else None
        if transaction and (partition not in transaction.partitions or transaction.is_committed is not None):
            return Error.INVALID_TXN_STATE, -1
        partition.epochs[batch.producer_id] = batch.producer_epoch
        return Error.NONE, partition.append(batch, transaction)

    def _authorize(self, transactional_id, producer_id, epoch):
        producer = self._producers.get(transactional_id)
        if producer is None or producer.id != producer_id:
            return Error.INVALID_PRODUCER_ID_MAPPING
        return Error.NONE if epoch == producer.epoch else Error.PRODUCER_FENCED

    def _fence(self, producer, transaction):
        if transaction.is_committed is None:
            producer.epoch += 1
            producer.previous_epoch = None
            self._decide(producer, transaction, commit=False)

    def _decide(self, producer, transaction, *, commit):
        """The markers follow the response, each after a delay of its own."""
        epoch = producer.epoch

        def write_marker(partition):
            partition.end += 1
            partition.epochs[producer.id] = max(epoch, partition.epochs.get(producer.id, -1))
            del transaction.partitions[partition]

        transaction.is_committed = commit
        for partition in transaction.partitions:
            delay_s = self.rng.uniform(0, self.rng.choice([0.002, 0.002, 0.5]))
            kernel.call_later(delay_s, lambda partition=partition: write_marker(partition))
