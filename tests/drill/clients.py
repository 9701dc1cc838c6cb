"""The producer of the applications' input with its ledger, and a reader of committed records."""

import threading
import time
from collections import Counter, defaultdict
from contextlib import closing
from typing import NamedTuple

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, Producer, TopicPartition

from drill.clusters import WAIT_S
from kit.harnesses.daemon_ops import until

ACCOUNTS = [f"account{number}" for number in range(20)]
INPUT_TOPICS = ("payments", "receipts")
INPUT_PARTITIONS = 2
_MAX_BACKLOG_PAYMENTS = 300
_RECEIPT_LAG_PAYMENTS = 100
"""So that the join has payments in its state that get their receipt only after the recovery."""


class Record(NamedTuple):
    partition: int
    timestamp_ms: int
    key: str
    value: str


class InputWriter:
    """`ledger` has the records that were sent to each topic, in order."""

    def __init__(self, endpoint):
        self.ledger = {topic: [] for topic in INPUT_TOPICS}
        settings = {"enable.idempotence": True, "linger.ms": 50, "message.timeout.ms": 0, "log_level": 0}
        self._producer = Producer({"bootstrap.servers": endpoint.plaintext, **settings})

    def send_payment(self, serial, account, amount):
        self._send("payments", serial, f"{account},{amount}")

    def send_receipt(self, serial):
        self._send("receipts", serial, "paid")

    def flush(self):
        assert self._producer.flush(WAIT_S) == 0

    def close(self):
        """Drop what is not delivered yet."""
        self._producer.purge()
        self._producer.flush(0)
        self._producer = None

    def _send(self, topic, serial, value):
        record = Record(serial % INPUT_PARTITIONS, int(time.time() * 1000), str(serial), value)
        self.ledger[topic].append(record)
        self._producer.produce(topic, value, record.key, record.partition, timestamp=record.timestamp_ms)
        self._producer.poll(0)


class Load:
    """Writes payments, receipts and numbered lines in a thread, no faster than the applications process them."""

    def __init__(self, endpoint, source_file, protocols, rng, payment_interval_s):
        self._writer = InputWriter(endpoint)
        self._result_topics = [f"{protocol}-results" for protocol in protocols]
        self._reader = Reader(endpoint, self._result_topics)
        self._stopping = threading.Event()
        self.ledger = self._writer.ledger
        self.processed = 0
        """The number of payments that are in the committed sums of every application."""
        self.processed_ms = []
        """For each of them, when it was seen there."""
        self._thread = threading.Thread(target=self._write, args=(source_file, rng, payment_interval_s))
        self._thread.start()

    def close(self):
        self._stopping.set()
        self._thread.join()
        self._writer.close()
        self._reader.close()

    def _write(self, source_file, rng, payment_interval_s):
        sums = Counter()
        with source_file.open("x", buffering=1) as lines:
            while not self._stopping.wait(payment_interval_s):
                self._reader.poll(timeout_s=0)
                for topic in self._result_topics:
                    sums[topic] += sum(record.key.startswith("sum/") for record in self._reader.records.pop(topic, ()))
                self.processed = min(sums.values())
                self.processed_ms += [time.time() * 1000] * (self.processed - len(self.processed_ms))
                serial = len(self.ledger["payments"])
                if serial >= self.processed + _MAX_BACKLOG_PAYMENTS:
                    continue
                self._writer.send_payment(serial, rng.choice(ACCOUNTS), rng.randrange(1, 1000))
                if serial >= _RECEIPT_LAG_PAYMENTS:
                    self._writer.send_receipt(serial - _RECEIPT_LAG_PAYMENTS)
                lines.write(f"{serial}\n")


class Reader:
    """Reads topics from their start with `read_committed`, and collects the `records` of each. It commits nothing."""

    def __init__(self, endpoint, topics):
        self.records = defaultdict(list)
        settings = {"group.id": "reader", "enable.auto.commit": False, "enable.partition.eof": True, "log_level": 0}
        settings |= {"isolation.level": "read_committed", "auto.offset.reset": "earliest"}
        self._consumer = Consumer({"bootstrap.servers": endpoint.plaintext, **settings})
        self._unfinished = until(f"{topics} exist", lambda: self._list_partitions(topics), timeout_s=WAIT_S)
        self._consumer.assign([TopicPartition(*partition, OFFSET_BEGINNING) for partition in self._unfinished])

    def poll(self, timeout_s=0.1):
        """Return whether the end of each partition has been reached at least once."""
        for message in self._consumer.consume(10_000, timeout_s):
            if message.error() is None:
                key, value = ((raw or b"").decode() for raw in (message.key(), message.value()))
                self.records[message.topic()].append(Record(message.partition(), message.timestamp()[1], key, value))
            elif message.error().code() == KafkaError._PARTITION_EOF:
                self._unfinished.discard((message.topic(), message.partition()))
        return not self._unfinished

    def close(self):
        self._consumer.close()

    def _list_partitions(self, topics):
        known = self._consumer.list_topics(timeout=WAIT_S).topics
        if not known.keys() >= set(topics):
            return None
        return {(topic, number) for topic in topics for number in known[topic].partitions}


def read_topics(endpoint, topics):
    """Return the committed records of each topic."""
    with closing(Reader(endpoint, topics)) as reader:
        until(f"{topics} are read", reader.poll, timeout_s=WAIT_S)
        return reader.records
