"""Producers and consumer groups that keep a ledger of what a cluster has acknowledged to them.

The ledger comes from delivery reports and commit responses alone, so it can judge any copy of that cluster.
"""

import itertools
import threading
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing, suppress
from dataclasses import dataclass, field
from random import Random
from typing import NamedTuple

from confluent_kafka import KafkaException, Producer, TopicPartition

from kit.workloads.disaster_clients import WAIT_S, new_consumer

_PAUSE_S = 0.2


class Entry(NamedTuple):
    """An acknowledged record. Its first header is unique."""

    offset: int
    timestamp_ms: int
    key: bytes | None
    value: bytes | None
    headers: tuple
    transaction: str | None
    sent_s: float
    acknowledged_s: float

    @property
    def contents(self):
        return self.timestamp_ms, self.key, self.value, self.headers


@dataclass
class Ledger:
    """Partitions are (topic, number), and times are those of `time.time`."""

    entries: dict = field(default_factory=lambda: defaultdict(list))
    """By partition, in the order of acknowledgment."""
    committed_s: dict = field(default_factory=dict)
    """When each committed transaction was confirmed."""
    offsets: dict = field(default_factory=lambda: defaultdict(dict))
    """The last offset that each group has committed in each partition."""

    def list_committed(self, part):
        """Return what a `read_committed` consumer of the partition gets, unless it is compacted."""
        entries = self.entries[part]
        return sorted(entry for entry in entries if entry.transaction is None or entry.transaction in self.committed_s)

    def get_commit_time_s(self, entry):
        return entry.acknowledged_s if entry.transaction is None else self.committed_s[entry.transaction]


class Writer:
    """A producer. With a *transactional_id*, it writes between `begin` and `end`."""

    _serials = itertools.count()

    def __init__(self, bootstrap, ledger, codec, transactional_id=None):
        settings = {"bootstrap.servers": bootstrap, "enable.idempotence": True, "compression.type": codec}
        settings |= {"batch.num.messages": 40, "log_level": 0}
        if transactional_id is not None:
            settings |= {"transactional.id": transactional_id, "transaction.timeout.ms": 900_000}
        self._producer, self._ledger, self._rng = Producer(settings), ledger, Random(codec)
        self._names, self._transaction = (f"{transactional_id}-{number}" for number in itertools.count()), None
        self._errors = []
        if transactional_id is not None:
            self._producer.init_transactions(WAIT_S)

    def write(self, parts, count, keys=None):
        """Write *count* records to each partition, and wait for them. Their keys are new unless *keys* are given."""
        for topic in {topic for topic, _ in parts}:
            self._producer.list_topics(topic, WAIT_S)
        for part, _ in itertools.product(parts, range(count)):
            serial = b"%d" % next(self._serials)
            value = None if self._rng.random() < 0.02 else b"%s %s" % (serial, b"text " * self._rng.randrange(40))
            self._send(part, self._rng.choice(keys) if keys else serial, value, (("serial", serial),))
        assert self._producer.flush(WAIT_S) == 0
        assert not self._errors, self._errors

    def begin(self):
        self._transaction = next(self._names)
        self._producer.begin_transaction()

    def end(self, *, commit):
        (self._producer.commit_transaction if commit else self._producer.abort_transaction)(WAIT_S)
        if commit:
            self._ledger.committed_s[self._transaction] = time.time()

    def _send(self, part, key, value, headers):
        transaction, sent_s = self._transaction, time.time()

        def on_delivery(error, message):
            if error is not None:
                self._errors.append(error)
                return
            entry = Entry(
                message.offset(), message.timestamp()[1], key, value, headers, transaction, sent_s, time.time()
            )
            self._ledger.entries[part].append(entry)

        self._producer.produce(part[0], value, key, part[1], on_delivery, headers=list(headers))


class Clients:
    """Runs writers and group members in threads. `close` lets each finish its step, so every outcome is known."""

    def __init__(self, bootstrap, ledger):
        self._bootstrap, self._ledger = bootstrap, ledger
        self._stopping, self._threads, self._futures = threading.Event(), ThreadPoolExecutor(16), []

    def start_writer(self, writer, parts):
        self._futures.append(self._threads.submit(self._write, writer, parts))

    def start_transactions(self, writer, parts):
        """Write transactions to all of *parts*, and abort every third."""
        self._futures.append(self._threads.submit(self._write_transactions, writer, parts))

    def start_group(self, group, topics, step_records):
        """Consume and commit at most *step_records* five times a second."""
        self._futures.append(self._threads.submit(self._consume, group, topics, step_records))

    def check(self):
        """Let the clients run for a moment, and raise the exception of one that has failed."""
        for future in wait(self._futures, _PAUSE_S).done:
            future.result()

    def close(self):
        self._stopping.set()
        self._threads.shutdown()
        self.check()

    def _write(self, writer, parts):
        while not self._stopping.wait(2 * _PAUSE_S):
            writer.write(parts, 1)

    def _write_transactions(self, writer, parts):
        for turn in itertools.count(1):
            writer.begin()
            for part in parts:
                writer.write([part], 2)
                self._stopping.wait(_PAUSE_S / 4)  # lets the transactions of different producers overlap
            writer.end(commit=turn % 3 != 0)
            if self._stopping.wait(_PAUSE_S):
                return

    def _consume(self, group, topics, step_records):
        with closing(new_consumer(self._bootstrap, group, "earliest")) as consumer:
            consumer.subscribe(list(topics))
            positions = {}
            while not self._stopping.wait(_PAUSE_S):
                for message in consumer.consume(step_records, _PAUSE_S):
                    if message.error() is None:
                        positions[message.topic(), message.partition()] = message.offset() + 1
                offsets = [TopicPartition(*part, offset) for part, offset in positions.items()]
                with suppress(KafkaException):  # the next commit makes up for a failed one
                    if offsets and not any(item.error for item in consumer.commit(offsets=offsets, asynchronous=False)):
                        self._ledger.offsets[group] = dict(positions)
